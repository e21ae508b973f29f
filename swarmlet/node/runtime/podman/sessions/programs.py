"""Programs whose input and output a client has: a command in a container, its first process, or a debug container.

Each method accepts the channel when nothing speaks against the session, and returns the program's exit code.
"""

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any

import structlog

from swarmlet._util.channel import Channel, alongside
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.exec.frames import TERMINAL_SIZE, FrameType, SessionFailed, SessionFrame
from swarmlet.node.exec.orders import DebugOrder
from swarmlet.node.exec.requests import AttachRequest, ExecRequest
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    NODE_LABEL,
    ContainerEvent,
    ContainerId,
    ContainerSpec,
    EventKind,
    NoSuchContainer,
)
from swarmlet.node.runtime.podman import short_names
from swarmlet.node.runtime.podman.annotations import check_annotations, declared_label
from swarmlet.node.runtime.podman.answers import Inspection
from swarmlet.node.runtime.podman.container_spec import container_payload
from swarmlet.node.runtime.podman.defaults import EngineHost, with_defaults
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.sessions.connection import EngineConnection
from swarmlet.node.runtime.podman.sessions.leftovers import SessionLeftovers, SessionTrace
from swarmlet.node.runtime.processes import MARK

DEBUG_LABEL = "io.swarmlet.debug"
ATTACH_STALLED_S = 5.0
"""The engine makes a task wait for an attached reader, so one that takes nothing for so long is dropped."""
NEVER_DETACH = ",".join(["ctrl-^", *"swarmlet-never-detaches"])
"""A command can't be without detach keys, and the engine holds back their first one: by default Ctrl-P."""
ENGINE_CUT_OFF = re.compile(rb"Error: (?:read|write) unixpacket .*\n")
"""What the engine adds to the output of a program that never began, or has ended with input unread."""
NEVER_BEGAN = re.compile(rb"Error: .*: OCI ")
INPUT_AFTER_S = 0.1
"""Input waits so long for the first output. The engine loses half the outputs of short programs that get any."""
MAY_BE_MISSING = b"swarmlet: the program ended early, and Podman may have dropped the end of its output\n"
EXIT_TOLD_WITHIN_S = 30.0
END_OF_TRANSMISSION = b"\x04"

Resize = Callable[[int, int], Awaitable[None]]
"""Sets a terminal's rows and columns."""

log = structlog.get_logger()


class SessionPrograms:
    def __init__(self, engine: Engine, leftovers: SessionLeftovers) -> None:
        self._engine, self._leftovers = engine, leftovers

    async def execute(self, container: ContainerId, wanted: ExecRequest, channel: Channel) -> int:
        mark = secrets.token_hex(8)
        described = {
            "AttachStdin": wanted.stdin,
            "AttachStdout": True,
            "AttachStderr": True,
            "Tty": wanted.tty,
            "DetachKeys": NEVER_DETACH,
            "Cmd": wanted.command,
            "Env": [f"{name}={value}" for name, value in {**wanted.environment, MARK: mark}.items()],
            "User": wanted.user,
            "WorkingDir": wanted.working_dir or "",
        }
        exec_id = await self._engine.create_exec(container, described)
        trace = SessionTrace(mark, container, exec_id)
        with closing(EngineConnection(self._engine)) as connection:
            async with self._leftovers.ended(trace):
                await trace.uninterrupted(connection.start_exec(exec_id, wanted.tty, wanted.rows, wanted.columns))
                if wanted.stdin:  # the engine answers this only once the program has started
                    await self._engine.inspect_exec(exec_id)
                await self._converse(connection, partial(self._engine.resize_exec, exec_id), wanted, channel)
                ended = await self._engine.inspect_exec(exec_id)
                if ended is None or ended.running:
                    raise SessionFailed("the command was cut off: its task has ended, or the engine was restarted")
                trace.has_exited = True
                return ended.exit_code

    async def attach(
        self, container: ContainerId, wanted: AttachRequest, channel: Channel, events: AsyncIterator[ContainerEvent]
    ) -> int:
        """`events` tell the exit code: by the time the engine could be asked, the task may have been restarted."""
        await anext(events)
        resize = partial(self._engine.resize_container, container)
        with closing(EngineConnection(self._engine)) as connection:
            await connection.attach(container, wanted.stdin)
            if wanted.tty and wanted.stdin:
                await _try_resize(resize, wanted.rows, wanted.columns)
            exited = asyncio.create_task(_exit_code(container, events))
            try:
                await self._converse(connection, resize, wanted, channel, ATTACH_STALLED_S)
                async with asyncio.timeout(EXIT_TOLD_WITHIN_S):
                    return await exited
            finally:
                exited.cancel()
                await asyncio.wait([exited])

    async def debug(self, container: ContainerId, wanted: DebugOrder, channel: Channel) -> int:
        """Its image is here."""
        mark, terminal = secrets.token_hex(8), wanted.terminal
        trace = SessionTrace(mark, f"swarmlet-debug-{mark}")
        template = with_defaults(wanted.template, (await EngineHost.of(self._engine)).limits)
        target = await self._engine.inspect_container(container)
        payload = _debug_payload(trace.container, template, target)
        resize = partial(self._engine.resize_container, trace.container)
        payload["env"][MARK] = mark
        payload["image"] = await short_names.exact(self._engine, template.image)
        with closing(EngineConnection(self._engine)) as connection:
            async with self._leftovers.ended(trace):
                await trace.uninterrupted(self._engine.create_container(payload))
                check_annotations(await self._engine.inspect_container(trace.container))
                await trace.uninterrupted(self._engine.init_container(trace.container))
                await connection.attach(trace.container, terminal.stdin)
                if terminal.tty:
                    await _try_resize(resize, terminal.rows, terminal.columns)
                await trace.uninterrupted(self._engine.start_container(trace.container))
                await self._converse(connection, resize, terminal, channel)
                return await self._wait(trace.container)

    async def _wait(self, container: str) -> int:
        try:
            return await self._engine.streams.wait(container)
        except NoSuchContainer:
            raise SessionFailed("the task has ended, and its container was removed") from None

    async def _converse(
        self,
        connection: EngineConnection,
        resize: Resize,
        wanted: AttachRequest,
        channel: Channel,
        stalled_s: float | None = None,
    ) -> None:
        """Until the end of the output."""
        has_output = asyncio.Event()

        async def take_input() -> None:
            with suppress(TimeoutError):
                async with asyncio.timeout(INPUT_AFTER_S):
                    await has_output.wait()
            await self._take_input(connection, resize, wanted, channel)

        async def send_output() -> None:
            warning = MAY_BE_MISSING
            async for descriptor, data in connection.output(wanted.tty):
                has_output.set()
                warning = b"" if NEVER_BEGAN.match(data) else warning
                told = warning if descriptor != 1 and ENGINE_CUT_OFF.fullmatch(data) else data
                async with asyncio.timeout(stalled_s):
                    await channel.send((FrameType.OUTPUT if descriptor == 1 else FrameType.ERROR_OUTPUT).frame(told))

        await channel.accept()
        await alongside(send_output(), take_input())

    async def _take_input(
        self, connection: EngineConnection, resize: Resize, wanted: AttachRequest, channel: Channel
    ) -> None:
        while True:
            match SessionFrame.parse(await channel.receive()):
                case FrameType.INPUT, data if wanted.stdin:
                    await connection.write(data)
                case FrameType.EOF, _ if wanted.stdin and wanted.tty:
                    await connection.write(END_OF_TRANSMISSION)
                case FrameType.EOF, _ if wanted.stdin:
                    connection.write_eof()
                case FrameType.RESIZE, size if wanted.tty:
                    await _try_resize(resize, *TERMINAL_SIZE.unpack(size))


async def _try_resize(resize: Resize, rows: int, columns: int) -> None:
    try:
        await resize(rows, columns)
    except (EngineRefused, NoSuchContainer) as refused:  # the program has just ended; its output still counts
        log.info("terminal_not_resized", reason=str(refused))


async def _exit_code(container: ContainerId, events: AsyncIterator[ContainerEvent]) -> int:
    """Negative where nobody saw it."""
    async for event in events:
        if event.container_id == container and event.kind is EventKind.EXITED:
            return -1 if event.exit_code is None else event.exit_code
    return -1


def _debug_payload(name: str, template: TaskTemplate, target: Inspection) -> dict[str, Any]:
    payload = container_payload(ContainerSpec(TaskId(""), ServiceId(""), name, template), "", NodeId(""), "")
    shared = {"nsmode": "container", "value": target.id}
    payload = {key: value for key, value in payload.items() if key not in ("Networks", "idmappings")}
    return payload | {
        # Empty, or its image's labels could make the node take it for a task's container.
        "labels": {CLUSTER_LABEL: "", NODE_LABEL: "", DEBUG_LABEL: target.id, **declared_label(template)},
        "netns": shared,
        "pidns": shared,
        **({"userns": shared} if template.options.security.own_users else {}),
        **({"pod": target.pod} if target.pod else {}),
    }
