"""Run a command with a task's environment, working directory and user, in its own process group.

If the host is out of file descriptors, memory or processes, the runtime is reported unavailable instead of the command
failing.
"""

import asyncio
import contextlib
import errno
import os
import secrets
import signal
from asyncio.subprocess import PIPE, STDOUT
from typing import Any

from swarmlet._util.child_process import ChildProcess, start_child
from swarmlet.node.runtime.interface import EXEC_OUTPUT_BYTES_MAX, ExecResult, ExecTimedOut, RuntimeUnavailable
from swarmlet.node.runtime.process.command import resolve_uid_gid
from swarmlet.node.runtime.processes import EXEC_TAG_VARIABLE, kill_tagged_processes

CANNOT_RUN = 126
NOT_FOUND = 127
RESOURCE_EXHAUSTION_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EAGAIN)


async def run_in_task_environment(
    argv: tuple[str, ...], environment: dict[str, str], working_dir: str, user: str, timeout_s: float
) -> ExecResult:
    """Run a command in a task's environment and return its exit code and output.

    As in a shell, the code is 127 if the command does not exist and 126 if it cannot be executed.
    """
    account = resolve_uid_gid(user)
    identity: dict[str, Any] = {"user": account[0], "group": account[1], "extra_groups": []} if account else {}
    # All of the command's processes inherit this tag in their environment, so that a timeout can find and kill them.
    tag = secrets.token_hex(8)
    starting = start_child(
        argv,
        env={**environment, EXEC_TAG_VARIABLE: tag},
        cwd=working_dir,
        stdout=PIPE,
        stderr=STDOUT,
        start_new_session=True,
        **identity,
    )

    async with contextlib.AsyncExitStack() as cleanup:
        try:
            process = await cleanup.enter_async_context(starting)
        except FileNotFoundError as error:
            return ExecResult(NOT_FOUND, f"{error.filename}: {error.strerror}")
        except OSError as error:
            if error.errno in RESOURCE_EXHAUSTION_ERRNOS:
                raise RuntimeUnavailable("process", f"{argv[0]} can't be started: {error.strerror}") from None
            return ExecResult(CANNOT_RUN, f"{error.filename}: {error.strerror}")
        try:
            return await _wait_for_result(process, tag, timeout_s)
        except TimeoutError:
            raise ExecTimedOut(argv, timeout_s) from None


async def _wait_for_result(process: ChildProcess, tag: str, timeout_s: float) -> ExecResult:
    """Wait for the command, and then kill what remains of its process group."""
    has_finished = False
    try:
        async with asyncio.timeout(timeout_s):
            output = await _read_output(process)
            exit_code = await process.wait()
        has_finished = True
    finally:
        if not has_finished:  # timed out or cancelled
            await asyncio.to_thread(kill_tagged_processes, tag)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    # A negative code is the number of the signal that killed the process. A shell reports it as 128 + signal.
    return ExecResult(exit_code if exit_code >= 0 else 128 - exit_code, output.decode(errors="replace"))


async def _read_output(process: ChildProcess) -> bytes:
    """Read a process's output to the end, keeping at most `EXEC_OUTPUT_BYTES_MAX`."""
    output = bytearray()
    while data := await process.stdout.read(EXEC_OUTPUT_BYTES_MAX):
        output += data[: EXEC_OUTPUT_BYTES_MAX - len(output)]
    return bytes(output)
