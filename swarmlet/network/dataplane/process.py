"""The main data plane process of a host, which serves published ports and relays to and from other nodes.

User traffic never passes through the agent. The agent sends this process its routing table, and `Life` decides when it
exits. Log events go to the agent, and are buffered while no agent is connected.
"""

import asyncio
import os
import signal
import socket
import subprocess
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import structlog

from swarmlet.network.dataplane.gate_file import follow_gate, save_gate
from swarmlet.network.dataplane.helpers import Helpers
from swarmlet.network.dataplane.launch import OUTPUT_NAME, launch
from swarmlet.network.dataplane.plane import DataPlane, Report
from swarmlet.network.host.host_networks import ROUTES, has_links
from swarmlet.network.host.privileges import excess_rights
from swarmlet.network.ingress.measures import Measured
from swarmlet.network.protocol.life import Life, Stage
from swarmlet.network.protocol.messages import (
    ALIVE_EVERY_S,
    SOCKET_NAME,
    ControlKind,
    Setup,
    Start,
    read_all,
    short_path,
    tell_log,
    write,
)

if TYPE_CHECKING:
    from swarmlet.network.links.keeper import LinkKeeper

TICK_S = 1.0
EVENTS_KEPT_MAX = 200
"""The number of recent log events buffered while no agent is connected."""

log = structlog.get_logger()


class TrafficProcess:
    """The main data plane process: it talks to the agent, runs the workers and hands over to a successor."""

    def __init__(self, directory: Path, start: Start) -> None:
        self._directory, self._setup = directory, start.setup
        self._started_in = directory.absolute()
        self._plane = DataPlane(start)
        self._plane.tell_use = partial(self._tell_agent, ControlKind.USED)
        self._plane.tell_counted = partial(self._tell_agent, ControlKind.COUNTED)
        self._helpers = Helpers(directory, start.setup, self._plane)
        self._life = Life(start.setup.away_max_s, time.monotonic())
        self._server: asyncio.Server | None = None
        self._socket_inode = 0
        self._agent: asyncio.StreamWriter | None = None
        self._events: deque[tuple[str, str, dict[str, str]]] = deque(maxlen=EVENTS_KEPT_MAX)
        self._reported: Report | None = None
        self._served: list[Measured] = []
        self._alive_at = 0.0
        self._successor: subprocess.Popen[bytes] | None = None
        tell_log(self._tell_event)
        self._links = _link_keeper(directory, start.setup, self._plane)
        self._links_reported: object = None

    @classmethod
    async def run(cls, directory: Path, start: Start) -> None:
        """Serve traffic until the process has drained."""
        if start.ready < 0 and await _is_served(directory):
            return  # a killed agent started another process just before this one
        process = cls(directory, start)
        await process._open(start)
        if start.ready >= 0:
            os.write(start.ready, b"1")
            os.close(start.ready)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, process._let_go)
        log.info("traffic_process_started", pid=os.getpid(), version=start.setup.version)
        if problem := excess_rights():
            log.warning("traffic_process_privileged", problem=problem)
        while process._tick() is not Stage.OVER:
            await asyncio.sleep(TICK_S)
            await process._plane.tick(process._agent is not None)
        if process._links is not None:
            await process._links.close()
        await process._helpers.close()
        await process._plane.close()

    async def _open(self, start: Start) -> None:
        await self._plane.open(start)
        self._helpers.start()
        if self._links is not None:
            self._links.start()
        name = f"{SOCKET_NAME}.{os.getpid()}"
        control = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        with short_path(self._directory, name) as path:
            control.bind(path)
        self._server = await asyncio.start_unix_server(self._serve_agent, sock=control)
        (self._directory / name).rename(self._directory / SOCKET_NAME)
        self._socket_inode = (self._directory / SOCKET_NAME).stat().st_ino

    # Lifecycle

    def _tick(self) -> Stage:
        has_agent = self._agent is not None
        is_found = has_agent or self._can_be_found()
        connections = self._plane.connections
        stage = self._life.tick(time.monotonic(), has_agent=has_agent, can_be_found=is_found, connections=connections)
        if stage is Stage.SERVING:
            self._plane.regain_relay_port()
            self._report()
        else:
            self._let_go()
            self._plane.stop_accepting()
            follow_gate(self._directory, self._plane)
        return stage

    def _can_be_found(self) -> bool:
        try:
            is_moved = self._directory.absolute() != self._started_in
            return not is_moved and (self._directory / SOCKET_NAME).stat().st_ino == self._socket_inode
        except OSError:
            return False

    def _let_go(self) -> None:
        """Stop accepting clients. The agent then connects to a successor or starts a new process."""
        self._life.let_go(time.monotonic())
        if self._server is None:
            return
        if self._can_be_found():
            with suppress(OSError):
                (self._directory / SOCKET_NAME).unlink()
        log.info("traffic_process_drains", pid=os.getpid(), connections=self._plane.connections)
        self._server.close()
        self._server = None
        self._helpers.let_go()
        if self._links is not None:
            self._links.let_go()
        self._plane.stop_accepting()  # release all ports at once for the next process
        if self._agent is not None:
            self._agent.close()

    # Messages from the agent

    async def _serve_agent(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            writer.close()  # the agent connected just as draining began; another process will serve it
            return
        previous, self._agent, self._reported, self._served = self._agent, writer, None, []
        if previous is not None:
            previous.close()
        self._links_reported = None
        self._plane.expect_sender()
        write(writer, ControlKind.SETUP, self._setup, os.getpid())
        self._plane.when_fenced(partial(write, writer, ControlKind.FENCED))
        while self._events:
            write(writer, ControlKind.LOG, *self._events.popleft())
        try:
            async for kind, fields in read_all(reader):
                if self._agent is writer:
                    self._on_message(writer, kind, fields)
        except Exception:
            log.exception("agent_not_understood")
        finally:
            if self._agent is writer:
                self._agent = None
            writer.close()

    def _on_message(self, agent: asyncio.StreamWriter, kind: str, fields: tuple[Any, ...]) -> None:
        if kind == ControlKind.SUCCEED:
            self._succeed(*fields)
        elif kind == ControlKind.SHOW:
            self._helpers.show(lambda ports: write(agent, ControlKind.SHOWN, ports))
        elif kind == ControlKind.NOTES:
            write(agent, ControlKind.NOTED, fields[0], self._plane.notes.of(*fields[1:]))
        elif kind == ControlKind.ROSTER:
            if self._links is not None:
                self._links.learn(*fields)
        elif self._plane.hear(kind, fields):
            self._helpers.tell(kind, fields)
            if kind == ControlKind.GATE:
                save_gate(self._directory, fields)
        else:
            write(agent, ControlKind.REFUSED)

    # Handover to a successor

    def _succeed(self, setup: Setup, argv: Sequence[str], environment: dict[str, str]) -> None:
        if self._successor is not None and self._successor.poll() is None:
            return
        ready, ready_writer = os.pipe()
        listening = {**self._plane.proxy.listening(), **self._plane.relay_listener(), **self._plane.names_listener()}
        start = self._plane.start_of(setup, listening, ready=ready_writer, shared=self._plane.share())
        inherited = (ready_writer, *(listener.fileno() for listener in listening.values()))
        try:
            self._successor = launch(argv, environment, start, self._directory / OUTPUT_NAME, inherited)
        except OSError as error:
            os.close(ready)
            log.error("traffic_successor_not_started", problem=str(error))
            return
        finally:
            os.close(ready_writer)
        asyncio.get_running_loop().add_reader(ready, self._on_successor, ready)

    def _on_successor(self, ready: int) -> None:
        is_ready = bool(os.read(ready, 1))
        asyncio.get_running_loop().remove_reader(ready)
        os.close(ready)
        if is_ready:
            self._let_go()
        else:
            log.error("traffic_successor_failed", hint=f"see {self._started_in / OUTPUT_NAME}")

    # Messages to the agent

    def _report(self) -> None:
        report = self._helpers.with_theirs(self._plane.report())
        if self._agent is not None and time.monotonic() >= self._alive_at + ALIVE_EVERY_S:
            self._alive_at = time.monotonic()
            write(self._agent, ControlKind.ALIVE)
            if (served := self._helpers.with_served(self._plane.measured())) != self._served:
                self._served = served
                write(self._agent, ControlKind.SERVED, served)
        if self._agent is not None and report != self._reported:
            self._reported = report
            write(self._agent, ControlKind.REPORT, *report)
        if self._links is not None and (links := self._links.reports()) != self._links_reported:
            self._links_reported = links
            self._tell_agent(ControlKind.LINKS, links)

    def _tell_agent(self, kind: ControlKind, payload: object) -> None:
        if self._agent is not None:
            write(self._agent, kind, payload)

    def _tell_event(self, *event: Any) -> None:
        if self._agent is None:
            self._events.append(event)
        else:
            write(self._agent, ControlKind.LOG, *event)


def _link_keeper(directory: Path, setup: Setup, plane: DataPlane) -> "LinkKeeper | None":
    """Create the link manager if the host needs kernel links or has some to remove."""
    if not (setup.is_direct and setup.containers) and not has_links(setup.relays.port - 1, ROUTES.read_text()):
        return None
    from swarmlet.network.links.keeper import LinkKeeper  # lazy: most hosts have no links

    return LinkKeeper(directory, setup, plane.learn_links)


async def _is_served(directory: Path) -> bool:
    """Return whether another process listens on the directory's control socket."""
    try:
        with short_path(directory, SOCKET_NAME) as path:
            _, writer = await asyncio.open_unix_connection(path)
    except OSError:
        return False
    writer.close()
    return True
