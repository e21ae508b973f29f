"""The main data plane process of a host, which serves published ports and relays to and from other nodes.

User traffic never passes through the agent. The agent sends this process its routing table, and `DataPlaneLifecycle`
decides when it exits. Log events go to the agent, and are buffered while no agent is connected.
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
from typing import Any

import structlog

from swarmlet.dataplane.gate_file import reload_authorized_peers, save_authorized_peers
from swarmlet.dataplane.host.privileges import describe_excess_privileges
from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.dataplane.launch import OUTPUT_FILE_NAME, launch_process
from swarmlet.dataplane.plane import DataPlane, DataPlaneReport
from swarmlet.dataplane.protocol.lifecycle import DataPlaneLifecycle, LifecycleStage
from swarmlet.dataplane.protocol.messages import (
    HEARTBEAT_INTERVAL_S,
    SOCKET_NAME,
    ControlKind,
    DataPlaneConfig,
    StartupState,
    forward_logs,
    read_messages,
    short_socket_path,
    write_message,
)
from swarmlet.dataplane.workers import WorkerPool

TICK_S = 1.0
BUFFERED_EVENTS_MAX = 200
"""The number of recent log events buffered while no agent is connected."""

log = structlog.get_logger()


class DataPlaneProcess:
    """The main data plane process: it talks to the agent, runs the workers and hands over to a successor."""

    def __init__(self, directory: Path, start: StartupState) -> None:
        self._directory = directory
        self._setup = start.setup
        self._started_in = directory.absolute()
        self._plane = DataPlane(start)
        self._plane.on_service_used = partial(self._send_to_agent, ControlKind.SERVICE_USED)
        self._plane.on_canary_counts = partial(self._send_to_agent, ControlKind.CANARY_COUNTS)
        self._workers = WorkerPool(directory, start.setup, self._plane)
        self._life = DataPlaneLifecycle(start.setup.agent_timeout_s, time.monotonic())
        self._server: asyncio.Server | None = None
        self._socket_inode = 0
        self._agent: asyncio.StreamWriter | None = None
        self._events: deque[tuple[str, str, dict[str, str]]] = deque(maxlen=BUFFERED_EVENTS_MAX)
        self._reported: DataPlaneReport | None = None
        self._served: list[RouteMetrics] | None = None
        self._alive_at = 0.0
        self._successor: subprocess.Popen[bytes] | None = None
        forward_logs(self._forward_log_event)

    @classmethod
    async def run(cls, directory: Path, start: StartupState) -> None:
        """Serve traffic until the process has drained."""
        if start.ready < 0 and await _is_served(directory):
            return  # a killed agent started another process just before this one
        process = cls(directory, start)
        await process._open(start)
        if start.ready >= 0:
            os.write(start.ready, b"1")
            os.close(start.ready)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, process._drain)
        log.info("data_plane_started", pid=os.getpid(), version=start.setup.version)
        if problem := describe_excess_privileges():
            log.warning("data_plane_privileged", problem=problem)

        while process._tick() is not LifecycleStage.OVER:
            await asyncio.sleep(TICK_S)
            await process._plane.tick()
        await process._workers.close()
        await process._plane.close()

    async def _open(self, start: StartupState) -> None:
        await self._plane.open(start)
        self._workers.start()

        # The socket is bound under a temporary name, so that it replaces a predecessor's in one step.
        name = f"{SOCKET_NAME}.{os.getpid()}"
        control = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        with short_socket_path(self._directory, name) as path:
            control.bind(path)
        self._server = await asyncio.start_unix_server(self._serve_agent, sock=control)
        (self._directory / name).rename(self._directory / SOCKET_NAME)
        self._socket_inode = (self._directory / SOCKET_NAME).stat().st_ino

    # Lifecycle

    def _tick(self) -> LifecycleStage:
        has_agent = self._agent is not None
        is_found = has_agent or self._owns_control_socket()
        connections = self._plane.connections
        stage = self._life.tick(time.monotonic(), has_agent=has_agent, can_be_found=is_found, connections=connections)
        if stage is LifecycleStage.SERVING:
            self._plane.rebind_relay_port()
            self._report()
        else:
            self._drain()
            self._plane.stop_accepting()
            reload_authorized_peers(self._directory, self._plane)
        return stage

    def _owns_control_socket(self) -> bool:
        try:
            is_moved = self._directory.absolute() != self._started_in
            return not is_moved and (self._directory / SOCKET_NAME).stat().st_ino == self._socket_inode
        except OSError:
            return False

    def _drain(self) -> None:
        """Stop accepting clients. The agent then connects to a successor or starts a new process."""
        self._life.start_draining(time.monotonic())
        if self._server is None:
            return
        if self._owns_control_socket():
            with suppress(OSError):
                (self._directory / SOCKET_NAME).unlink()
        log.info("data_plane_draining", pid=os.getpid(), connections=self._plane.connections)
        self._server.close()
        self._server = None
        self._workers.drain()
        self._plane.stop_accepting()  # release all ports at once for the next process
        if self._agent is not None:
            self._agent.close()

    # Messages from the agent

    async def _serve_agent(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            writer.close()  # the agent connected just as draining began; another process will serve it
            return
        previous = self._agent
        self._agent = writer
        self._reported = None
        self._served = None
        if previous is not None:
            previous.close()

        self._plane.expect_new_agent()
        write_message(writer, ControlKind.SETUP, self._setup, os.getpid())
        self._plane.on_firewall_installed(partial(write_message, writer, ControlKind.FIREWALL_INSTALLED))
        while self._events:
            write_message(writer, ControlKind.LOG, *self._events.popleft())
        try:
            async for kind, fields in read_messages(reader):
                if self._agent is writer:
                    self._on_message(writer, kind, fields)
        except Exception:
            log.exception("agent_message_invalid")
        finally:
            if self._agent is writer:
                self._agent = None
            writer.close()

    def _on_message(self, agent: asyncio.StreamWriter, kind: str, fields: tuple[Any, ...]) -> None:
        if kind == ControlKind.START_SUCCESSOR:
            self._start_successor(*fields)
        elif kind == ControlKind.PORT_STATS_REQUEST:
            self._workers.collect_ports(lambda ports: write_message(agent, ControlKind.PORT_STATS, ports))
        elif kind == ControlKind.CALL_LOG_REQUEST:
            write_message(agent, ControlKind.CALL_LOG, fields[0], self._plane.notes.records_since(*fields[1:]))
        elif self._plane.apply_message(kind, fields):
            self._workers.broadcast(kind, fields)
            if kind == ControlKind.AUTHORIZED_PEERS:
                save_authorized_peers(self._directory, fields)
        else:
            write_message(agent, ControlKind.UPDATE_REJECTED)

    # Handover to a successor

    def _start_successor(self, setup: DataPlaneConfig, argv: Sequence[str], environment: dict[str, str]) -> None:
        if self._successor is not None and self._successor.poll() is None:
            return
        ready, ready_writer = os.pipe()
        listening = {
            **self._plane.proxy.listening_sockets(),
            **self._plane.relay_listener(),
            **self._plane.service_ip_listener(),
        }
        start = self._plane.build_start_parameters(
            setup, listening, ready=ready_writer, shared=self._plane.share_udp_ports()
        )

        inherited = (ready_writer, *(listener.fileno() for listener in listening.values()))
        try:
            self._successor = launch_process(argv, environment, start, self._directory / OUTPUT_FILE_NAME, inherited)
        except OSError as error:
            os.close(ready)
            log.error("data_plane_successor_not_started", problem=str(error))
            return
        finally:
            os.close(ready_writer)
        asyncio.get_running_loop().add_reader(ready, self._on_successor, ready)

    def _on_successor(self, ready: int) -> None:
        is_ready = bool(os.read(ready, 1))
        asyncio.get_running_loop().remove_reader(ready)
        os.close(ready)
        if is_ready:
            self._drain()
        else:
            log.error("data_plane_successor_failed", hint=f"see {self._started_in / OUTPUT_FILE_NAME}")

    # Messages to the agent

    def _report(self) -> None:
        report = self._workers.merge_reports(self._plane.report())
        if self._agent is not None and time.monotonic() >= self._alive_at + HEARTBEAT_INTERVAL_S:
            self._alive_at = time.monotonic()
            if (metrics := self._workers.merge_ingress_metrics(self._plane.ingress_metrics())) != self._served:
                self._served = metrics
                write_message(self._agent, ControlKind.INGRESS_METRICS, metrics)
            write_message(self._agent, ControlKind.HEARTBEAT)  # last, since it confirms that the metrics are current
        if self._agent is not None and report != self._reported:
            self._reported = report
            write_message(self._agent, ControlKind.REPORT, *report)

    def _send_to_agent(self, kind: ControlKind, payload: object) -> None:
        if self._agent is not None:
            write_message(self._agent, kind, payload)

    def _forward_log_event(self, *event: Any) -> None:
        if self._agent is None:
            self._events.append(event)
        else:
            write_message(self._agent, ControlKind.LOG, *event)


async def _is_served(directory: Path) -> bool:
    """Return whether another process listens on the directory's control socket."""
    try:
        with short_socket_path(directory, SOCKET_NAME) as path:
            _, writer = await asyncio.open_unix_connection(path)
    except OSError:
        return False
    writer.close()
    return True
