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
from swarmlet.dataplane.plane import DataPlane, DataPlaneHooks, DataPlaneReport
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
from swarmlet.dataplane.workers import STACK_QUERIES, WorkerPool

TICK_S = 1.0
BUFFERED_EVENTS_MAX = 200
"""The number of recent log events buffered while no agent is connected."""

log = structlog.get_logger()


class DataPlaneProcess:
    """The main data plane process: it talks to the agent, runs the workers and hands over to a successor."""

    def __init__(self, directory: Path, start: StartupState) -> None:
        self._directory = directory
        self._setup = start.setup
        self._initial_directory = directory.absolute()
        """Where the directory was at startup. `_directory` may be relative, and then follows it if it is moved."""
        # The lambdas refer to objects that are built from these hooks.
        hooks = DataPlaneHooks(
            offload_client=lambda published, client: self._workers.dispatch_client(published, client),  # noqa: PLW0108
            on_service_used=partial(self._send_to_agent, ControlKind.SERVICE_USED),
            on_canary_counts=partial(self._send_to_agent, ControlKind.CANARY_COUNTS),
            on_outcomes=partial(self._send_to_agent, ControlKind.REQUEST_OUTCOMES),
            on_refused=lambda *refusal: self._plane.notes.record_refusal(*refusal),  # noqa: PLW0108
            on_firewall_installed=self._announce_firewall,
        )
        self._plane: DataPlane = DataPlane(start, hooks)
        self._workers: WorkerPool = WorkerPool(directory, start.setup, self._plane)
        self._lifecycle = DataPlaneLifecycle(start.setup.agent_timeout_s, time.monotonic())
        self._server: asyncio.Server | None = None
        self._socket_inode = 0
        """Identifies this process's control socket file, which a successor replaces under the same name."""
        self._agent: asyncio.StreamWriter | None = None
        self._buffered_log_events: deque[tuple[str, str, dict[str, str]]] = deque(maxlen=BUFFERED_EVENTS_MAX)
        self._last_sent_report: DataPlaneReport | None = None
        self._last_sent_metrics: list[RouteMetrics] | None = None
        self._has_announced_firewall = False
        self._last_heartbeat_at = 0.0
        self._successor: subprocess.Popen[bytes] | None = None
        forward_logs(self._forward_log_event)

    @classmethod
    async def run(cls, directory: Path, start: StartupState) -> None:
        """Serve traffic until the process has drained."""
        # Only a successor has a `ready` descriptor, through which it tells its predecessor to start draining.
        is_successor = start.ready >= 0
        if not is_successor and await _has_running_process(directory):
            return  # a killed agent started another process just before this one
        process = cls(directory, start)
        await process._open(start)
        if is_successor:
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
        """Start serving traffic, start the workers, and listen for the agent on the control socket."""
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
        """Advance the lifecycle, do the periodic work of the current stage, and return that stage."""
        has_agent = self._agent is not None
        is_reachable = has_agent or self._owns_control_socket()
        connections = self._plane.connections
        stage = self._lifecycle.tick(
            time.monotonic(), has_agent=has_agent, can_be_found=is_reachable, connections=connections
        )
        if stage is LifecycleStage.SERVING:
            self._plane.rebind_relay_port()
            self._send_status()
        else:
            self._drain()
            self._plane.stop_accepting()
            # No agent talks to a draining process, so it reads the allowed peers from its successor's file.
            reload_authorized_peers(self._directory, self._plane)
        return stage

    def _owns_control_socket(self) -> bool:
        """Return whether an agent that connects to the control socket's path would still reach this process."""
        try:
            # `_directory` may be the working directory, whose absolute path changes if somebody moves it.
            is_moved = self._directory.absolute() != self._initial_directory
            return not is_moved and (self._directory / SOCKET_NAME).stat().st_ino == self._socket_inode
        except OSError:
            return False

    def _drain(self) -> None:
        """Stop accepting clients. The agent then connects to a successor or starts a new process."""
        self._lifecycle.start_draining(time.monotonic())
        if self._server is None:
            return  # already draining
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
        """Handle the messages of a newly connected agent, which replaces any previous agent connection."""
        if self._server is None:
            writer.close()  # the agent connected just as draining began; another process will serve it
            return
        previous = self._agent
        self._agent = writer
        # The new agent knows nothing yet, so forget what was sent to the previous agent.
        self._last_sent_report = None
        self._last_sent_metrics = None
        self._has_announced_firewall = False
        if previous is not None:
            previous.close()

        self._plane.expect_new_agent()
        write_message(writer, ControlKind.SETUP, self._setup, os.getpid())
        while self._buffered_log_events:
            write_message(writer, ControlKind.LOG, *self._buffered_log_events.popleft())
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
        """Answer a request from the agent, or apply a configuration message and forward it to the workers."""
        if kind == ControlKind.START_SUCCESSOR:
            self._start_successor(*fields)
        elif kind == ControlKind.BARRIER:
            self._plane.call_when_applied(partial(write_message, agent, ControlKind.BARRIER_PASSED, *fields))
        elif kind == ControlKind.PORT_STATS_REQUEST:
            self._send_ingress_metrics(agent)  # a diagnosis must see the request that its user has just made
            self._workers.collect_ports(lambda ports: write_message(agent, ControlKind.PORT_STATS, ports))
        elif kind == ControlKind.CALL_LOG_REQUEST:
            request_number, *query = fields
            write_message(agent, ControlKind.QUERY_RESULT, request_number, self._plane.notes.records_since(*query))
        elif kind == ControlKind.BLOCKED_ATTEMPTS_REQUEST:
            request_number, stack = fields
            write_message(agent, ControlKind.QUERY_RESULT, request_number, self._plane.notes.count_blocked(stack))
        elif kind in STACK_QUERIES:
            request_number, *query = fields
            reply = partial(write_message, agent, ControlKind.QUERY_RESULT, request_number)
            self._workers.answer_stack_query(reply, ControlKind(kind), *query)
        elif self._plane.apply_message(kind, fields):  # any other message is configuration, which may be rejected
            self._workers.broadcast(kind, fields)
            if kind == ControlKind.AUTHORIZED_PEERS:
                save_authorized_peers(self._directory, fields)  # for draining predecessors, which have no agent
        else:
            write_message(agent, ControlKind.UPDATE_REJECTED)

    # Handover to a successor

    def _start_successor(self, setup: DataPlaneConfig, argv: Sequence[str], environment: dict[str, str]) -> None:
        """Start the process that replaces this one, and pass it the listening sockets and current configuration."""
        if self._successor is not None and self._successor.poll() is None:
            return  # a successor is already starting
        ready_reader, ready_writer = os.pipe()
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
            os.close(ready_reader)
            log.error("data_plane_successor_not_started", problem=str(error))
            return
        finally:
            os.close(ready_writer)
        asyncio.get_running_loop().add_reader(ready_reader, self._on_successor_result, ready_reader)

    def _on_successor_result(self, ready_reader: int) -> None:
        """Start draining if the successor has written its ready byte. An EOF means that it has failed."""
        is_ready = bool(os.read(ready_reader, 1))
        asyncio.get_running_loop().remove_reader(ready_reader)
        os.close(ready_reader)
        if is_ready:
            self._drain()
        else:
            log.error("data_plane_successor_failed", hint=f"see {self._initial_directory / OUTPUT_FILE_NAME}")

    # Messages to the agent

    def _send_status(self) -> None:
        """Send the agent a heartbeat when one is due, and the metrics and status report when they have changed."""
        report = self._workers.merge_reports(self._plane.report())
        if self._agent is not None and time.monotonic() >= self._last_heartbeat_at + HEARTBEAT_INTERVAL_S:
            self._last_heartbeat_at = time.monotonic()
            self._send_ingress_metrics(self._agent)
            write_message(self._agent, ControlKind.HEARTBEAT)  # last, since it confirms that the metrics are current
        if self._agent is not None and report != self._last_sent_report:
            self._last_sent_report = report
            write_message(self._agent, ControlKind.REPORT, *report)

    def _send_ingress_metrics(self, agent: asyncio.StreamWriter) -> None:
        """Send the ingress's metrics if they have changed."""
        metrics = self._workers.merge_ingress_metrics(self._plane.ingress_metrics())
        if metrics != self._last_sent_metrics:
            self._last_sent_metrics = metrics
            write_message(agent, ControlKind.INGRESS_METRICS, metrics)

    def _send_to_agent(self, kind: ControlKind, payload: object) -> None:
        if self._agent is not None:
            write_message(self._agent, kind, payload)

    def _announce_firewall(self) -> None:
        """Tell each agent once that the firewall rules for this node's subnet are installed."""
        if self._agent is not None and not self._has_announced_firewall:
            write_message(self._agent, ControlKind.FIREWALL_INSTALLED)
            self._has_announced_firewall = True

    def _forward_log_event(self, *event: Any) -> None:
        """Send a log event to the agent, or buffer it while no agent is connected."""
        if self._agent is None:
            self._buffered_log_events.append(event)
        else:
            write_message(self._agent, ControlKind.LOG, *event)


async def _has_running_process(directory: Path) -> bool:
    """Return whether another process listens on the directory's control socket."""
    try:
        with short_socket_path(directory, SOCKET_NAME) as path:
            _, writer = await asyncio.open_unix_connection(path)
    except OSError:
        return False
    writer.close()
    return True
