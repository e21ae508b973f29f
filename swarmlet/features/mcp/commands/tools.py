"""MCP tools for coding agents. Each runs one CLI command, so it has the same permissions, checks and redaction.

No argument can become an option, and no tool removes a stack or a volume, or restores older data.
"""

import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from subprocess import DEVNULL, STDOUT
from typing import Annotated

import anyio
from anyio.abc import Process
from anyio.lowlevel import checkpoint_if_cancelled
from anyio.to_thread import run_sync
from mcp.server import MCPServer
from mcp.server.mcpserver import Context
from mcp.server.mcpserver.exceptions import ToolError
from mcp.types import ToolAnnotations
from pydantic import Field

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.cli.failures import RISK_STATUS
from swarmlet.cli.options import CONTEXT
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import SwarmletError
from swarmlet.features.mcp.commands.responses import format_response
from swarmlet.features.projects.commands.dot_env import load_variables
from swarmlet.features.stacks.commands.variables import fetch_stored_variables
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.redaction import SOUNDS_SECRET, label_variables

COMMAND_TIMEOUT_S = 3600.0
CLEANUP_TIMEOUT_S = 10.0
"""How long a command may take to end after SIGTERM, before it is killed."""
OUTPUT_BYTES_MAX = 1 << 20
CLONE_TTL = "1d"
INSTRUCTIONS = (
    "Compose projects run here as stacks. To fix a failing one: diagnose it, read its logs and history, edit the "
    "project's files, then rehearse. Deploy to production only if the user has asked for that."
)
Stack = Annotated[str, Field(pattern=NAME_PATTERN, description="The stack's exact name.")]
Service = Annotated[
    str, Field(pattern=r"^([a-zA-Z0-9][a-zA-Z0-9_.-]{0,126})?$", description="A service's name. Default: all.")
]
Time = Annotated[str, Field(max_length=40, description="A duration ago, such as 2h, or an ISO 8601 time.")]
DeploymentNumber = Annotated[int, Field(ge=0, description="A deployment from history. 0 is the default.")]
File = Annotated[str, Field(max_length=500, description="A Compose file in the project. Default: compose.yaml.")]


class Tools:
    """The tools for one cluster and one project directory. Their docstrings are shown to the model."""

    def __init__(self, client: ApiClient, clones_only: bool) -> None:
        self._client = client
        self._clones_only = clones_only
        self._write_lock = anyio.Lock()

    async def status(self, context: Context, stack: Annotated[str, Field(pattern=f"^$|{NAME_PATTERN}")] = "") -> str:
        """List the stacks and their health, or show the services, tasks and URLs of one stack."""
        command = ("inspect", f"{stack}.") if stack else ("ls",)
        return await self._run(context, stack, *command)

    async def diagnose(self, context: Context, stack: Stack, service: Service = "") -> str:
        """Show the evidence for why a stack or a service fails, and the cause if a measurement supports one."""
        return await self._run(context, stack, "diagnose", _format_target(stack, service))

    async def logs(
        self,
        context: Context,
        stack: Stack,
        service: Service = "",
        since: Time = "1h",
        until: Time = "",
        grep: Annotated[str, Field(max_length=1000, description="A regular expression.")] = "",
        revision: DeploymentNumber = 0,
        tail: Annotated[int, Field(ge=1, le=500, description="The number of last lines of each replica.")] = 100,
    ) -> str:
        """Search the last seven days of a stack's logs, including those of replaced tasks."""
        options = _format_options(since=since, until=until, grep=grep, revision=revision, tail=tail)
        return await self._run(context, stack, "logs", _format_target(stack, service), *options)

    async def activity(self, context: Context, stack: Stack, since: Time = "1d") -> str:
        """List what has happened to a stack: deploys, crashes, alerts and backups."""
        return await self._run(context, stack, "events", stack, *_format_options(since=since))

    async def history(
        self, context: Context, stack: Stack, log_of: DeploymentNumber = 0, changes_of: DeploymentNumber = 0
    ) -> str:
        """List a stack's deployments, or show the log and the risks of one, or how one differs from the one before."""
        if changes_of:
            return await self._run(context, stack, "history", stack, str(changes_of), "--diff")
        return await self._run(context, stack, "history", stack, *([str(log_of)] if log_of else []))

    async def source(self, context: Context, stack: Stack, revision: DeploymentNumber = 0) -> str:
        """Show the Compose files that the current or an earlier deployment was deployed from."""
        return await self._run(context, stack, "history", "--source", stack, *([str(revision)] if revision else []))

    async def plan(self, context: Context, stack: Stack, file: File = "") -> str:
        """Show what a deploy of the project's files would change. It changes nothing."""
        return await self._run(context, stack, "plan", stack, *_select_file(file))

    async def clone(self, context: Context, stack: Stack, name: Stack) -> str:
        """Start an isolated copy of a stack with its data, to reproduce a bug and try fixes. It expires in a day."""
        return await self._run_exclusively(context, stack, "preview", "create", stack, name, f"--ttl={CLONE_TTL}")

    async def rehearse(
        self,
        context: Context,
        stack: Stack,
        file: File = "",
        check: Annotated[str, Field(max_length=2000, description="A service and a command that must succeed.")] = "",
    ) -> str:
        """Try the project's files on a temporary copy of a stack and its data. The stack does not change."""
        options = (*_select_file(file), *_format_options(check=check))
        return await self._run_exclusively(context, stack, "deploy", stack, "--rehearse", *options)

    async def deploy(self, context: Context, stack: Stack, file: File = "") -> str:
        """Deploy the project's files to an existing stack or clone, and wait for the outcome. Rehearse first.

        A deployment that could lose data is held, and only the user can approve it.
        """
        await self._check_target(stack)
        return await self._run_exclusively(context, stack, "deploy", stack, *_select_file(file))

    async def rollback(self, context: Context, stack: Stack, to: DeploymentNumber = 0) -> str:
        """Return a stack's services to the previous healthy deployment, or to another. Its data stays as it is."""
        await self._check_target(stack)
        # The dot keeps the name from being taken for a service of the project, which may be in production.
        return await self._run_exclusively(context, stack, "rollback", f"{stack}.", *_format_options(to=to))

    async def _check_target(self, stack: str) -> None:
        """Raise `ToolError` unless this server may change the stack."""
        try:
            view = await run_sync(partial(self._client.latest.call, GET_STACK, stack))
        except SwarmletError as error:
            raise ToolError(format_response(str(error), ())) from error
        if self._clones_only and view.purpose is not ClonePurpose.PREVIEW:
            raise ToolError(f"{stack} is not a clone, and this server changes only clones: ask the user to deploy it")

    async def _run_exclusively(self, context: Context, stack: str, *arguments: str) -> str:
        """Run a command that changes the cluster. Only one such command runs at a time."""
        async with self._write_lock:
            return await self._run(context, stack, *arguments)

    async def _run(self, context: Context, stack: str, *arguments: str) -> str:
        """Run a command and return its output. Raises `ToolError` with that output if it fails."""
        context_option = _format_options(context=CONTEXT.get())
        command = (
            sys.executable,
            "-P",  # imports no module from the project's directory
            "-c",
            "from swarmlet.main.entry import main; main()",
            *arguments,
            *context_option,
        )
        output = bytearray()
        try:
            secret_values = await run_sync(self._list_secrets, stack)
        except SwarmletError as error:
            raise ToolError(format_response(str(error), ())) from error

        async with _start_process(command) as process:
            assert process.stdout is not None
            with anyio.move_on_after(COMMAND_TIMEOUT_S):
                async for chunk in process.stdout:
                    output += chunk
                    # Progress notifications keep the MCP client from timing out.
                    await context.report_progress(len(output))
                    if len(output) > OUTPUT_BYTES_MAX:
                        # Drop the older half, up to the end of a line.
                        line_break = output.find(b"\n", OUTPUT_BYTES_MAX // 2)
                        dropped_bytes = len(output) if line_break < 0 else line_break + 1
                        del output[:dropped_bytes]
                await process.wait()

        response = format_response(output.decode(errors="replace"), secret_values)
        # A rehearsal that has passed but has found a risk is no error. A deployment that is held is one.
        is_unsafe_rehearsal = process.returncode == RISK_STATUS and "--rehearse" in arguments
        if process.returncode and not is_unsafe_rehearsal:
            raise ToolError(response)
        return response

    def _list_secrets(self, stack: str) -> list[str]:
        """Return the values to mask in output: stored variables, those of `.env`, and the shell's secrets."""
        # The shell's working directories only sound like passwords.
        local_variables = [(name, value) for name, value in os.environ.items() if name not in ("PWD", "OLDPWD")]
        secret_values = [value for name, value in local_variables if SOUNDS_SECRET.search(name)]
        with suppress(SwarmletError):  # the command reports a malformed file
            secret_values += label_variables(load_variables(Path(), {}).items())

        stacks = [stack] if stack else [view.name for view in self._client.call(LIST_STACKS)]
        for name in stacks:
            try:
                secret_values += fetch_stored_variables(self._client, name).values()
            except ApiError as error:
                # A caller that may not read the variables cannot see their values in any command's output either.
                if error.problem.status != HTTPStatus.FORBIDDEN:
                    raise
        return secret_values


def build_server(client: ApiClient, *, writes: bool, clones_only: bool) -> MCPServer:
    """Return a server with the read-only tools, and with `writes` also the others."""
    tools = Tools(client, clones_only)
    server = MCPServer("swarmlet", instructions=INSTRUCTIONS, log_level="WARNING")
    reading = (tools.status, tools.diagnose, tools.logs, tools.activity, tools.history, tools.source, tools.plan)
    copying = (tools.clone, tools.rehearse)
    changing = (tools.deploy, tools.rollback)
    offered = (*reading, *copying, *changing) if writes else reading
    for tool in offered:
        hints = ToolAnnotations(read_only_hint=tool in reading, destructive_hint=tool in changing)
        server.add_tool(tool, annotations=hints, structured_output=False)
    return server


@asynccontextmanager
async def _start_process(command: Sequence[str]) -> AsyncIterator[Process]:
    """Start a command, and end and reap it however the block ends.

    `start_child` would not do: it needs Linux, and this server runs wherever the CLI does.
    """
    await checkpoint_if_cancelled()
    # A cancellation during the start would leave a child that nothing waits for.
    with anyio.CancelScope(shield=True):
        process = await anyio.open_process(command, stdin=DEVNULL, stderr=STDOUT)
    async with process:
        try:
            yield process
        finally:
            # In a cancelled call, every unshielded wait would end at once.
            with anyio.CancelScope(shield=True):
                await _end_process(process)


async def _end_process(process: Process) -> None:
    """Send SIGTERM to a process that still runs, then SIGKILL if it outlasts the time to clean up, and reap it."""
    if process.returncode is not None:
        return
    process.terminate()
    with anyio.move_on_after(CLEANUP_TIMEOUT_S):
        async with anyio.create_task_group() as readers:
            # A full or closed pipe would interrupt a cleanup that prints.
            readers.start_soon(_discard_output, process)
            await process.wait()
            readers.cancel_scope.cancel()  # a child of the process may keep the pipe open
    if process.returncode is None:
        process.kill()
        await process.wait()


async def _discard_output(process: Process) -> None:
    assert process.stdout is not None
    async for _chunk in process.stdout:
        pass


def _format_options(**values: str | int | None) -> list[str]:
    return [f"--{name}={value}" for name, value in values.items() if value]


def _format_target(stack: str, service: str) -> str:
    """Accept a service's name, or its id as the other tools show it."""
    return f"{stack}.{service.removeprefix(f'{stack}.')}" if service else stack


def _select_file(file: str) -> list[str]:
    """Return the `--file` option for a Compose file. Raises `ToolError` if it is outside the project's directory."""
    if "\0" in file or file == "-" or not Path(file).resolve().is_relative_to(Path.cwd().resolve()):
        raise ToolError("the file must be in the project's directory")
    return _format_options(file=file)
