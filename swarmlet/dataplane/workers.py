"""Worker processes that spread a host's traffic over several CPU cores.

- Only the main process listens on published ports and talks to the agent. It forwards control messages to the workers.
- It distributes clients round robin, including to itself, by passing file descriptors. It keeps a client that cannot be
  passed at once, and all clients of services with a connection limit, which one process must count.
- A worker serves a client only after it has applied the control messages that were forwarded before that client.
- All processes accept relay connections from other nodes on one shared socket.
- A worker exits with its last connection once the main process is gone or draining. A worker that dies is replaced.
"""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.gate_file import reload_authorized_peers
from swarmlet.dataplane.ingress.mirror import merge_mirrored
from swarmlet.dataplane.ingress.route_metrics import RouteMetrics, merge_route_metrics
from swarmlet.dataplane.ingress.samples import merge_samples
from swarmlet.dataplane.launch import build_command_line, build_environment, launch_process
from swarmlet.dataplane.plane import DataPlane, DataPlaneHooks, DataPlaneReport
from swarmlet.dataplane.protocol.lifecycle import DataPlaneLifecycle, LifecycleStage
from swarmlet.dataplane.protocol.messages import (
    ControlKind,
    DataPlaneConfig,
    StartupState,
    forward_logs,
    log_forwarded_event,
    read_messages,
    write_message,
)
from swarmlet.dataplane.protocol.port_stats import PortStats, decode_port_stats, merge_port_stats
from swarmlet.dataplane.protocol.queries import PendingQueries
from swarmlet.dataplane.protocol.table import PublishedAddress

OUTPUT_FILE_NAME = "dataplane-helper.log"
"""The file that receives a worker's stdout and stderr."""
RESTART_DELAY_S = 1.0
TICK_S = 1.0
REPLY_WAIT_S = 0.2
SAMPLE_WAIT_S = 2.0
CLIENTS_PER_BATCH = 64
CLIENT_HEADER_BYTES_MAX = 256
STACK_QUERIES: dict[str, Callable[[list[Any]], list[Any]]] = {
    ControlKind.SAMPLE_REQUEST: merge_samples,
    ControlKind.MIRROR_REQUEST: merge_mirrored,
}
"""The queries about one stack that every process answers, each with the function that merges the answers."""

log = structlog.get_logger()


class _Worker:
    """The main process's handle on one worker process."""

    def __init__(self, control: asyncio.StreamWriter, clients: socket.socket) -> None:
        self.control = control
        self.clients = clients
        """The Unix socket over which the descriptors of accepted clients are passed to the worker."""
        self.forwarded_count = 0
        """The number of control messages that `WorkerPool.broadcast` has sent to it."""
        self.report: DataPlaneReport = {}, (), [], ()  # no counters and no problems yet
        self.port_stats: list[PortStats] = []
        self.route_metrics: list[RouteMetrics] = []


class WorkerPool:
    """The pool of worker processes, managed by the main data plane process."""

    def __init__(self, directory: Path, setup: DataPlaneConfig, plane: DataPlane) -> None:
        self._directory = directory
        self._setup = setup
        self._plane = plane
        self._scope = TaskScope("data plane workers")
        self._connected: list[_Worker] = []
        self._ready: list[_Worker] = []
        """The connected workers that have finished starting and can take clients."""
        self._next_index = 0
        self._queries = PendingQueries()
        self._supervisors: list[asyncio.Task[None]] = []
        self._disconnected: list[subprocess.Popen[bytes]] = []
        """Disconnected workers that may still have connections. They are polled so that they leave no zombies."""

    def start(self) -> None:
        """Start one worker for each additional CPU core."""
        self._supervisors = [self._scope.spawn(self._supervise_worker()) for _ in range(self._setup.cores - 1)]

    def drain(self) -> None:
        """Disconnect from the workers, which makes them drain."""
        for supervisor in self._supervisors:
            supervisor.cancel()

    async def close(self) -> None:
        """Stop supervising the workers."""
        await self._scope.close()

    def broadcast(self, kind: str, fields: tuple[object, ...]) -> None:
        """Forward a control message to all workers."""
        for worker in self._connected:
            write_message(worker.control, kind, *fields)
            worker.forwarded_count += 1

    def collect_ports(self, reply: Callable[[list[PortStats]], None]) -> None:
        """Collect the ports served by all processes, and pass them to the callback after a short wait for replies."""
        main_process_stats = self._plane.list_ports()
        if not self._ready:
            reply(main_process_stats)
            return
        for worker in self._ready:
            write_message(worker.control, ControlKind.PORT_STATS_REQUEST)

        def reply_for_all() -> None:
            reply(merge_port_stats([main_process_stats, *(worker.port_stats for worker in self._ready)]))

        asyncio.get_running_loop().call_later(REPLY_WAIT_S, reply_for_all)

    def answer_stack_query(
        self, reply: Callable[[list[Any]], None], kind: ControlKind, stack: str, stack_created: int
    ) -> None:
        """Put one of `STACK_QUERIES` to all processes, and pass their merged answers to the callback."""
        samples = [self._plane.answer_stack_query(kind, stack, stack_created)]

        async def ask(worker: _Worker) -> None:
            # Clients are distributed round robin, so the others' samples resemble that of a worker that has just died.
            with suppress(TimeoutError):
                async with asyncio.timeout(SAMPLE_WAIT_S):
                    samples.append(await self._queries.ask(worker.control, kind, stack, stack_created))

        async def ask_all() -> None:
            await asyncio.gather(*map(ask, self._ready))
            reply(STACK_QUERIES[kind](samples))

        self._scope.spawn(ask_all())

    def merge_reports(self, main_process_stats: DataPlaneReport) -> DataPlaneReport:
        """Merge the workers' counters and problems into the main process's report, except for ports."""
        counters, ports, problems, firewall = main_process_stats
        counters = dict(counters)
        for worker in self._ready:
            worker_counters, _, worker_problems, _ = worker.report
            for name in counters:
                if name != "ports":  # only the main process listens
                    counters[name] += worker_counters.get(name, 0)
            new_problems = [problem for problem in worker_problems if problem not in problems]
            problems = [*problems, *new_problems]
        return counters, ports, problems, firewall

    def merge_ingress_metrics(self, main_process_stats: list[RouteMetrics]) -> list[RouteMetrics]:
        """Merge the workers' ingress metrics into those of the main process."""
        if not self._ready:
            return main_process_stats
        return merge_route_metrics([main_process_stats, *(worker.route_metrics for worker in self._ready)])

    def dispatch_client(self, published: PublishedAddress, client: socket.socket) -> bool:
        """Pass a client's socket to the next worker in turn. Return False if the main process must serve it."""
        # The index after the last worker stands for the main process.
        self._next_index = (self._next_index + 1) % (len(self._ready) + 1)
        is_main_process_turn = self._next_index == len(self._ready)
        # The main process serves all clients of a service with a connection limit, since one process must count them.
        if is_main_process_turn or self._plane.proxy.has_connection_limit(published):
            return False
        worker = self._ready[self._next_index]
        header = msgpack.packb((worker.forwarded_count, published))
        try:
            socket.send_fds(worker.clients, [header], [client.fileno()])
        except OSError:
            return False  # the worker's queue is full, or it has just exited
        client.close()
        return True

    async def _supervise_worker(self) -> None:
        """Keep one worker running, by starting a replacement whenever it exits."""
        while True:
            try:
                await self._run_worker()
            except OSError as error:
                log.error("data_plane_worker_not_started", problem=str(error))
            await asyncio.sleep(RESTART_DELAY_S)

    async def _run_worker(self) -> None:
        """Start one worker and handle its messages until it disconnects."""
        control, worker_control = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        clients, worker_clients = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with clients:
            clients.setblocking(False)
            with worker_control, worker_clients:
                try:
                    process = self._launch(worker_control, worker_clients)
                except OSError:
                    control.close()
                    raise
            reader, writer = await asyncio.open_unix_connection(sock=control)
            worker = _Worker(writer, clients)
            self._connected.append(worker)
            try:
                async for kind, fields in read_messages(reader):
                    self._on_message(worker, kind, fields)
            finally:
                self._connected.remove(worker)
                if worker in self._ready:
                    self._ready.remove(worker)
                writer.close()
                # The worker may still be draining. Keep polling it and earlier ones, so that they leave no zombies.
                self._disconnected = [child for child in (*self._disconnected, process) if child.poll() is None]
        log.warning("data_plane_worker_exited", pid=process.pid, hint="starting a replacement")

    def _launch(self, control: socket.socket, clients: socket.socket) -> subprocess.Popen[bytes]:
        """Start a worker process that inherits the two sockets and the relay listener."""
        listening = self._plane.relay_listener()
        worker_descriptors = control.fileno(), clients.fileno()
        # `helps` marks the process as a worker, and gives it the descriptors of its two sockets.
        start = self._plane.build_start_parameters(self._setup, listening, helps=worker_descriptors)
        inherited = (*worker_descriptors, *(listener.fileno() for listener in listening.values()))
        data_dir = Path(sys.argv[-1])
        argv = build_command_line(data_dir)  # the directory identifies the process in `ps`
        return launch_process(argv, build_environment(), start, self._directory / OUTPUT_FILE_NAME, inherited)

    def _on_message(self, worker: _Worker, kind: str, fields: tuple[object, ...]) -> None:
        """Store a worker's statistics, or handle its event as if it had occurred in the main process."""
        match kind:
            case ControlKind.SETUP:
                self._ready.append(worker)
                pid = fields[1]  # after the worker's configuration
                log.info("data_plane_worker_started", pid=pid)
            case ControlKind.REPORT:
                worker.report = fields  # type: ignore[assignment]
            case ControlKind.INGRESS_METRICS:
                worker.route_metrics = [RouteMetrics(*row) for row in fields[0]]  # type: ignore[attr-defined]
            case ControlKind.PORT_STATS:
                worker.port_stats = decode_port_stats(fields[0])  # type: ignore[arg-type]
            case ControlKind.QUERY_RESULT:
                self._queries.on_result(*fields)  # type: ignore[arg-type]
            case ControlKind.SERVICE_USED:
                self._plane.hooks.on_service_used(*fields)  # type: ignore[arg-type]
            case ControlKind.CANARY_COUNTS:
                self._plane.hooks.on_canary_counts(*fields)  # type: ignore[arg-type]
            case ControlKind.REQUEST_OUTCOMES:
                self._plane.hooks.on_outcomes(*fields)  # type: ignore[arg-type]
            case ControlKind.CONNECTION_REFUSED:
                self._plane.notes.record_refusal(*fields)  # type: ignore[arg-type]
            case ControlKind.LOG:
                log_forwarded_event(*fields)  # type: ignore[arg-type]


class _PassedClient(NamedTuple):
    """A client that a worker has received from the main process."""

    forwarded_count: int
    """The number of control messages that the main process had forwarded by then."""
    published: PublishedAddress
    connection: socket.socket


class _ClientReceiver:
    """A worker's end of the socket over which clients are passed.

    Control messages arrive over another socket, so a client can overtake the message that has opened its port. Reading
    then pauses until the worker has caught up. Later clients wait in the socket, and once that is full, the main
    process serves them itself.
    """

    def __init__(self, clients: socket.socket, plane: DataPlane) -> None:
        self._clients = clients
        self._plane = plane
        self._loop = asyncio.get_running_loop()
        self._applied_count: float = 0
        self._early_client: _PassedClient | None = None
        self._loop.add_reader(clients, self._receive_batch)

    def on_message_applied(self) -> None:
        """Count a forwarded control message, and serve the client that has waited for it."""
        self._applied_count += 1
        self._resume()

    def on_last_message(self) -> None:
        """Stop waiting for control messages, because the main process has disconnected."""
        self._applied_count = inf
        self._resume()

    def _resume(self) -> None:
        client = self._early_client
        if client is None or client.forwarded_count > self._applied_count:
            return
        self._early_client = None
        self._loop.add_reader(self._clients, self._receive_batch)
        self._plane.proxy.serve_client(client.published, client.connection)

    def _receive_batch(self) -> None:
        for _ in range(CLIENTS_PER_BATCH):
            try:
                header, descriptors, _, _ = socket.recv_fds(
                    self._clients, CLIENT_HEADER_BYTES_MAX, 1, socket.MSG_CMSG_CLOEXEC
                )
            except BlockingIOError:
                return
            if not header:  # the main process has closed the socket
                self._loop.remove_reader(self._clients)
                return
            if not descriptors:  # the kernel has dropped it, because this process has too many open files
                continue

            forwarded_count, address = msgpack.unpackb(header)
            published = PublishedAddress(*address)
            connection = socket.socket(fileno=descriptors[0])
            connection.setblocking(False)
            if forwarded_count > self._applied_count:
                self._early_client = _PassedClient(forwarded_count, published, connection)
                self._loop.remove_reader(self._clients)
                return
            self._plane.proxy.serve_client(published, connection)


async def run_worker(directory: Path, start: StartupState) -> None:
    """Run a worker process until it has drained."""
    inherited_descriptors = start.helps  # of the two sockets that lead to the main process
    assert inherited_descriptors is not None
    control, clients = (socket.socket(fileno=number) for number in inherited_descriptors)
    clients.setblocking(False)
    reader, main_process = await asyncio.open_unix_connection(sock=control)
    forward_logs(lambda *event: write_message(main_process, ControlKind.LOG, *event))

    hooks = DataPlaneHooks(
        offload_client=lambda _published, _client: False,  # a worker serves every client that it receives
        on_service_used=partial(write_message, main_process, ControlKind.SERVICE_USED),
        on_canary_counts=partial(write_message, main_process, ControlKind.CANARY_COUNTS),
        on_outcomes=partial(write_message, main_process, ControlKind.REQUEST_OUTCOMES),
        on_refused=partial(write_message, main_process, ControlKind.CONNECTION_REFUSED),
        on_firewall_installed=lambda: None,  # the firewall belongs to the main process
    )
    plane = DataPlane(start, hooks)
    await plane.open(start)

    loop = asyncio.get_running_loop()
    # For a worker, the main process plays the agent's role. The worker drains as soon as that connection ends.
    lifecycle = DataPlaneLifecycle(agent_timeout_s=0.0, now=time.monotonic())
    loop.add_signal_handler(signal.SIGTERM, main_process.close)
    client_receiver = _ClientReceiver(clients, plane)
    write_message(main_process, ControlKind.SETUP, start.setup, os.getpid())
    receiver = asyncio.create_task(_receive_messages(reader, main_process, plane, client_receiver))

    # Report changes to the main process until the worker has drained.
    reported = None
    reported_metrics = list[RouteMetrics]()
    while True:
        now = time.monotonic()
        has_main_process = not receiver.done()
        # `can_be_found` is false because a restarted main process does not reconnect to old workers.
        stage = lifecycle.tick(now, has_agent=has_main_process, can_be_found=False, connections=plane.connections)
        if stage is LifecycleStage.OVER:
            break
        if stage is LifecycleStage.DRAINING:
            plane.stop_accepting()
            reload_authorized_peers(directory, plane)  # no control message reports removed nodes any more
        elif (report := plane.report()) != reported:
            write_message(main_process, ControlKind.REPORT, *report)
            reported = report
        if (metrics := plane.ingress_metrics()) != reported_metrics:
            write_message(main_process, ControlKind.INGRESS_METRICS, metrics)
            reported_metrics = metrics
        await asyncio.sleep(TICK_S)
        await plane.tick()
    await receiver
    await plane.close()


async def _receive_messages(
    reader: asyncio.StreamReader, main_process: asyncio.StreamWriter, plane: DataPlane, clients: _ClientReceiver
) -> None:
    """Handle the main process's control messages until it disconnects."""
    async for kind, fields in read_messages(reader):
        if kind == ControlKind.PORT_STATS_REQUEST:
            write_message(main_process, ControlKind.PORT_STATS, plane.list_ports())
        elif kind in STACK_QUERIES:
            request_number, *query = fields
            write_message(
                main_process, ControlKind.QUERY_RESULT, request_number, plane.answer_stack_query(kind, *query)
            )
        else:
            plane.apply_message(kind, fields)
            clients.on_message_applied()
    clients.on_last_message()
