"""Connect a client to a program's standard streams: an exec'd command, a main process or a debug container.

Each method accepts the channel once the session is set up, and returns the program's exit code.
"""

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any

import structlog

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.exec.authorized import AuthorizedDebugRequest
from swarmlet.node.exec.frames import TERMINAL_SIZE, FrameType, SessionFailed, SessionFrame
from swarmlet.node.exec.requests import AttachRequest, ExecRequest
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    NODE_LABEL,
    ContainerEvent,
    ContainerId,
    ContainerSpec,
    ContainerState,
    EventKind,
    NoSuchContainer,
)
from swarmlet.node.runtime.podman import short_names
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.runtime.podman.defaults import EngineHost, apply_container_defaults
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.execs import ENGINE_FAILED, FROZEN, FROZEN_RETRY_S
from swarmlet.node.runtime.podman.image_checks import check_created_container, declared_annotations_label
from swarmlet.node.runtime.podman.responses import ContainerInspection
from swarmlet.node.runtime.podman.sessions.cleanup import SessionCleaner, SessionRecord
from swarmlet.node.runtime.podman.sessions.connection import EngineConnection
from swarmlet.node.runtime.podman.state_cache import parse_container_state
from swarmlet.node.runtime.processes import EXEC_TAG_VARIABLE

DEBUG_LABEL = "io.swarmlet.debug"
ATTACH_STALLED_S = 5.0
"""A slow attached reader blocks the task, so one that stalls this long is dropped."""
NEVER_DETACH = ",".join(["ctrl-^", *"swarmlet-never-detaches"])
"""A detach key sequence that nobody will type.

Detach keys cannot be disabled, and the engine holds back the sequence's first key, which by default is Ctrl-P.
"""
BROKEN_STREAM_PATTERN = re.compile(rb"Error: (?:read|write) unixpacket .*\n")
"""The error that the engine appends to the output if a program never started, or exited with input unread."""
START_FAILURE_PATTERN = re.compile(rb"Error: .*: OCI ")
INPUT_DELAY_S = 0.1
"""Delay input this long, or until the first output.

Otherwise the engine loses the output of half of all short programs.
"""
TRUNCATED_OUTPUT_WARNING = b"swarmlet: the program ended early, and Podman may have dropped the end of its output\n"
PROGRAM_EXITED = "the task's program has just exited"
EXIT_EVENT_TIMEOUT_S = 30.0
UNFREEZE_TIMEOUT_S = 20.0
"""How long to retry a command in a frozen container. It is shorter than the time that clients wait for a session."""
END_OF_TRANSMISSION = b"\x04"

Resize = Callable[[int, int], Awaitable[None]]
"""Sets a terminal's rows and columns."""

log = structlog.get_logger()


class InteractiveSessions:
    """Runner of interactive exec, attach and debug sessions."""

    def __init__(self, engine: PodmanEngine, cleaner: SessionCleaner) -> None:
        self._engine = engine
        self._cleaner = cleaner

    async def execute(self, container: ContainerId, request: ExecRequest, channel: Channel) -> int:
        """Run a command in a container, connected to the client, and return its exit code.

        A container that is frozen for a snapshot refuses commands, so the start is repeated for a while.
        """
        loop = asyncio.get_running_loop()
        retry_until = loop.time() + UNFREEZE_TIMEOUT_S
        while (exit_code := await self._try_execute(container, request, channel)) is None:
            if loop.time() >= retry_until:
                raise SessionFailed("the task is frozen for a snapshot or a backup: try again when that has ended")
            await asyncio.sleep(FROZEN_RETRY_S)
        return exit_code

    async def _try_execute(self, container: ContainerId, request: ExecRequest, channel: Channel) -> int | None:
        """Return the command's exit code, or None if the container is frozen. Then the channel has not been used."""
        tag = secrets.token_hex(8)
        config = {
            "AttachStdin": request.stdin,
            "AttachStdout": True,
            "AttachStderr": True,
            "Tty": request.tty,
            "DetachKeys": NEVER_DETACH,
            "Cmd": request.command,
            "Env": [f"{name}={value}" for name, value in {**request.environment, EXEC_TAG_VARIABLE: tag}.items()],
            "User": request.user,
            "WorkingDir": request.working_dir or "",
        }
        exec_id = await self._engine.create_exec(container, config)
        session = SessionRecord(tag, container, exec_id)
        with closing(EngineConnection(self._engine)) as connection:
            async with self._cleaner.track_session(session):
                await session.run_shielded(connection.start_exec(exec_id, request.tty, request.rows, request.columns))
                started = await self._engine.inspect_exec(exec_id)  # returns only once the program has started
                # The engine could not start the command. If the container is frozen, let the caller try again.
                if started and not started.running and started.exit_code == ENGINE_FAILED:
                    is_frozen = FROZEN.search(await connection.peek_output())
                    if is_frozen:
                        session.has_exited = True  # nothing was started, so the cleanup has nothing to kill
                        return None
                await self._relay_streams(connection, partial(self._engine.resize_exec, exec_id), request, channel)
                ended = await self._engine.inspect_exec(exec_id)
                if ended is None or ended.running:
                    raise SessionFailed("the command was interrupted: its task has exited, or the engine was restarted")
                session.has_exited = True
                return ended.exit_code

    async def attach(
        self, container: ContainerId, request: AttachRequest, channel: Channel, events: AsyncIterator[ContainerEvent]
    ) -> int:
        """Attach the client to a container's main process and return its exit code.

        The code comes from `events`, because the task may restart before it could be inspected.
        """
        # The first event (RESYNC) shows that the subscription is active, so the exit cannot be missed.
        await anext(events)
        resize = partial(self._engine.resize_container, container)
        with closing(EngineConnection(self._engine)) as connection:
            await self._attach_if_running(connection, container, request)
            if request.tty and request.stdin:
                await _try_resize(resize, request.rows, request.columns)
            exit_code_task = asyncio.create_task(_wait_for_exit_code(container, events))
            try:
                await self._relay_streams(connection, resize, request, channel, ATTACH_STALLED_S)
                async with asyncio.timeout(EXIT_EVENT_TIMEOUT_S):
                    return await exit_code_task
            finally:
                exit_code_task.cancel()
                await asyncio.wait([exit_code_task])

    async def _attach_if_running(
        self, connection: EngineConnection, container: ContainerId, request: AttachRequest
    ) -> None:
        """Attach to a container's main process. Raises `SessionFailed` if that has exited.

        Podman prepares a container that has exited for its next run instead of refusing. That erases the exit code, and
        the session then waits for a start that never comes. The agent's own record is no guard, because it lags while
        Podman cleans up.
        """
        before = await self._engine.inspect_container(container)
        if parse_container_state(before.state.status) is not ContainerState.RUNNING:
            raise SessionFailed(PROGRAM_EXITED)
        try:
            await connection.attach(container, request.stdin, request.with_log)
        except EngineRefused:
            # Podman does refuse between the exit and its cleanup.
            after = await self._engine.inspect_container(container)
            if parse_container_state(after.state.status) is ContainerState.RUNNING:
                raise
            raise SessionFailed(PROGRAM_EXITED) from None
        after = await self._engine.inspect_container(container)
        if parse_container_state(after.state.status) is ContainerState.CREATED:  # it exited between the two calls
            raise SessionFailed(PROGRAM_EXITED)

    async def debug(self, container: ContainerId, request: AuthorizedDebugRequest, channel: Channel) -> int:
        """Run a debug container in the target's namespaces and return its exit code. Its image must be present."""
        tag = secrets.token_hex(8)
        terminal = request.terminal
        session = SessionRecord(tag, f"swarmlet-debug-{tag}")
        template = apply_container_defaults(request.template, (await EngineHost.detect(self._engine)).limits)
        target = await self._engine.inspect_container(container)
        payload = _debug_payload(session.container, template, target)
        resize = partial(self._engine.resize_container, session.container)
        payload["env"][EXEC_TAG_VARIABLE] = tag
        payload["image"] = await short_names.resolve_image_name(self._engine, template.image)

        with closing(EngineConnection(self._engine)) as connection:
            async with self._cleaner.track_session(session):
                # Attach between the initialisation and the start, so that the program's first output is not missed.
                # The session's cleanup removes the container afterwards.
                await session.run_shielded(self._engine.create_container(payload))
                await check_created_container(self._engine, session.container)
                await session.run_shielded(self._engine.init_container(session.container))
                await connection.attach(session.container, terminal.stdin)
                if terminal.tty:
                    await _try_resize(resize, terminal.rows, terminal.columns)
                await session.run_shielded(self._engine.start_container(session.container))
                await self._relay_streams(connection, resize, terminal, channel)
                return await self._wait(session.container)

    async def _wait(self, container: str) -> int:
        try:
            return await self._engine.streams.wait(container)
        except NoSuchContainer:
            raise SessionFailed("the task has exited, and its container was removed") from None

    async def _relay_streams(
        self,
        connection: EngineConnection,
        resize: Resize,
        request: AttachRequest,
        channel: Channel,
        stall_timeout_s: float | None = None,
    ) -> None:
        """Relay input and output until the output ends."""
        has_output = asyncio.Event()

        async def forward_input() -> None:
            # Hold back the input briefly, or the engine often loses the output of a short program.
            with suppress(TimeoutError):
                async with asyncio.timeout(INPUT_DELAY_S):
                    await has_output.wait()
            await self._forward_input(connection, resize, request, channel)

        async def send_output() -> None:
            has_start_failed = False
            async for descriptor, data in connection.read_output(request.tty):
                has_output.set()
                is_stdout = descriptor == 1
                # Replace the engine's error about a broken stream with a warning. If the program never started, no
                # output was lost, so the error is dropped instead.
                if START_FAILURE_PATTERN.match(data):
                    has_start_failed = True
                warning = b"" if has_start_failed else TRUNCATED_OUTPUT_WARNING
                is_broken_stream_error = not is_stdout and BROKEN_STREAM_PATTERN.fullmatch(data)
                output = warning if is_broken_stream_error else data
                frame_type = FrameType.OUTPUT if is_stdout else FrameType.ERROR_OUTPUT
                async with asyncio.timeout(stall_timeout_s):
                    await channel.send(frame_type.frame(output))

        await channel.accept()
        await run_with_background(send_output(), forward_input())

    async def _forward_input(
        self, connection: EngineConnection, resize: Resize, request: AttachRequest, channel: Channel
    ) -> None:
        """Pass the client's input, end of input and terminal resizes to the program, until cancelled."""
        while True:
            match SessionFrame.parse(await channel.receive()):
                case FrameType.INPUT, data if request.stdin:
                    await connection.write(data)
                case FrameType.EOF, _ if request.stdin and request.tty:
                    # On a terminal, the end of input is Ctrl-D.
                    await connection.write(END_OF_TRANSMISSION)
                case FrameType.EOF, _ if request.stdin:
                    connection.write_eof()
                case FrameType.RESIZE, size if request.tty:
                    await _try_resize(resize, *TERMINAL_SIZE.unpack(size))


async def _try_resize(resize: Resize, rows: int, columns: int) -> None:
    try:
        await resize(rows, columns)
    except (EngineRefused, NoSuchContainer) as refused:  # the program has just exited; still deliver its output
        log.info("terminal_not_resized", reason=str(refused))


async def _wait_for_exit_code(container: ContainerId, events: AsyncIterator[ContainerEvent]) -> int:
    """Wait for a container's exit code. Return -1 if it was not observed."""
    async for event in events:
        if event.container_id == container and event.kind is EventKind.EXITED:
            return -1 if event.exit_code is None else event.exit_code
    return -1


def _debug_payload(name: str, template: TaskTemplate, target: ContainerInspection) -> dict[str, Any]:
    """Return the request for a debug container that joins the network and PID namespaces of `target`."""
    # The container belongs to no task, cluster or node and has no network of its own, so those names are empty.
    payload = container_payload(ContainerSpec(TaskId(""), ServiceId(""), name, template), "", NodeId(""), "")
    target_namespace = {"nsmode": "container", "value": target.id}
    # The container joins the target's namespaces, so it must not ask for networks or user ID mappings of its own.
    payload = {key: value for key, value in payload.items() if key not in ("Networks", "idmappings")}
    return payload | {
        # Blank the identity labels, or labels in the image could make this container look like a task's.
        "labels": {CLUSTER_LABEL: "", NODE_LABEL: "", DEBUG_LABEL: target.id, **declared_annotations_label(template)},
        "netns": target_namespace,
        "pidns": target_namespace,
        **({"userns": target_namespace} if template.options.security.private_userns else {}),
        **({"pod": target.pod} if target.pod else {}),
    }
