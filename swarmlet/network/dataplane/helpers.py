"""Worker processes that spread a host's traffic over several CPU cores.

- Only the main process listens on published ports and talks to the agent. It forwards control messages to the workers.
- It distributes clients round robin, including to itself, by passing file descriptors. It keeps a client that cannot be
  passed at once, and all clients of services with a connection limit, which one process must count.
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
from pathlib import Path

import msgpack
import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.network.dataplane.gate_file import follow_gate
from swarmlet.network.dataplane.launch import command, environment, launch
from swarmlet.network.dataplane.plane import DataPlane, Report
from swarmlet.network.ingress.measures import Measured
from swarmlet.network.ingress.measures import together as together_served
from swarmlet.network.protocol.life import Life, Stage
from swarmlet.network.protocol.messages import ControlKind, Setup, Start, log_told, read_all, tell_log, write
from swarmlet.network.protocol.shown import ShownPort, shown_ports, together
from swarmlet.network.protocol.table import PublishedAddress

OUTPUT_NAME = "traffic-helper.log"
"""The file that receives a worker's stdout and stderr."""
REPLACED_AFTER_S = 1.0
TICK_S = 1.0
SHOWN_WITHIN_S = 0.2
HANDED_AT_ONCE, PORT_BYTES_MAX = 64, 256

log = structlog.get_logger()


class _Helper:
    """The main process's handle on one worker process."""

    def __init__(self, control: asyncio.StreamWriter, clients: socket.socket) -> None:
        self.control, self.clients = control, clients
        self.report: Report = {}, (), []
        self.shown: list[ShownPort] = []
        self.served: list[Measured] = []


class Helpers:
    """The pool of worker processes, managed by the main data plane process."""

    def __init__(self, directory: Path, setup: Setup, plane: DataPlane) -> None:
        self._directory, self._setup, self._plane = directory, setup, plane
        self._scope = TaskScope("traffic helpers")
        self._told: list[_Helper] = []
        self._ready: list[_Helper] = []
        self._turn = 0
        self._keeping: list[asyncio.Task[None]] = []
        self._gone: list[subprocess.Popen[bytes]] = []
        """Disconnected workers that may still have connections. They are polled so that they leave no zombies."""

    def start(self) -> None:
        """Start one worker for each additional CPU core."""
        self._keeping = [self._scope.spawn(self._keep()) for _ in range(self._setup.cores - 1)]
        if self._keeping:
            self._plane.proxy.hand_out = self._hand_out

    def let_go(self) -> None:
        """Disconnect from the workers, which makes them drain."""
        for supervisor in self._keeping:
            supervisor.cancel()

    async def close(self) -> None:
        """Stop supervising the workers."""
        await self._scope.close()

    def tell(self, kind: str, fields: tuple[object, ...]) -> None:
        """Forward a control message to all workers."""
        for helper in self._told:
            write(helper.control, kind, *fields)

    def show(self, reply: Callable[[list[ShownPort]], None]) -> None:
        """Collect the ports served by all processes, and pass them to the callback after a short wait for replies."""
        own = self._plane.show()
        if not self._ready:
            reply(own)
            return
        for helper in self._ready:
            write(helper.control, ControlKind.SHOW)

        def reply_for_all() -> None:
            reply(together([own, *(helper.shown for helper in self._ready)]))

        asyncio.get_running_loop().call_later(SHOWN_WITHIN_S, reply_for_all)

    def with_theirs(self, own: Report) -> Report:
        """Merge the workers' counters and problems into the main process's report, except for ports."""
        counters, ports, problems = own
        for worker_counters, _, worker_problems in (helper.report for helper in self._ready):
            counters = {
                name: count + (worker_counters.get(name, 0) if name != "ports" else 0)
                for name, count in counters.items()
            }
            problems = [*problems, *(problem for problem in worker_problems if problem not in problems)]
        return counters, ports, problems

    def with_served(self, own: list[Measured]) -> list[Measured]:
        """Merge the workers' ingress metrics into those of the main process."""
        return together_served([own, *(helper.served for helper in self._ready)]) if self._ready else own

    def _hand_out(self, published: PublishedAddress, client: socket.socket) -> bool:
        self._turn = (self._turn + 1) % (len(self._ready) + 1)
        if self._turn == len(self._ready) or self._plane.proxy.is_limited(published):
            return False
        try:
            socket.send_fds(self._ready[self._turn].clients, [msgpack.packb(published)], [client.fileno()])
        except OSError:
            return False  # the worker's queue is full, or it has just exited
        client.close()
        return True

    async def _keep(self) -> None:
        while True:
            try:
                await self._run_one()
            except OSError as error:
                log.error("traffic_helper_not_started", problem=str(error))
            await asyncio.sleep(REPLACED_AFTER_S)

    async def _run_one(self) -> None:
        """Start one worker and handle its messages until it disconnects."""
        (control, worker_control), (clients, worker_clients) = (
            socket.socketpair(socket.AF_UNIX, kind) for kind in (socket.SOCK_STREAM, socket.SOCK_SEQPACKET)
        )
        with clients:
            clients.setblocking(False)
            with worker_control, worker_clients:
                try:
                    process = self._launch(worker_control, worker_clients)
                except OSError:
                    control.close()
                    raise
            reader, writer = await asyncio.open_unix_connection(sock=control)
            helper = _Helper(writer, clients)
            self._told.append(helper)
            try:
                async for kind, fields in read_all(reader):
                    self._on_message(helper, kind, fields)
            finally:
                self._told.remove(helper)
                if helper in self._ready:
                    self._ready.remove(helper)
                writer.close()
                self._gone = [child for child in (*self._gone, process) if child.poll() is None]
        log.warning("traffic_helper_gone", pid=process.pid, hint="another one is started")

    def _launch(self, control: socket.socket, clients: socket.socket) -> subprocess.Popen[bytes]:
        listening = self._plane.relay_listener()
        helps = control.fileno(), clients.fileno()
        start = self._plane.start_of(self._setup, listening, helps=helps)
        inherited = (*helps, *(listener.fileno() for listener in listening.values()))
        argv = command(Path(sys.argv[-1]))  # the data directory identifies the process in `ps`
        return launch(argv, environment(), start, self._directory / OUTPUT_NAME, inherited)

    def _on_message(self, helper: _Helper, kind: str, fields: tuple[object, ...]) -> None:
        match kind:
            case ControlKind.SETUP:
                self._ready.append(helper)
                log.info("traffic_helper_started", pid=fields[1])
            case ControlKind.REPORT:
                helper.report = fields  # type: ignore[assignment]
            case ControlKind.SERVED:
                helper.served = [Measured(*row) for row in fields[0]]  # type: ignore[attr-defined]
            case ControlKind.SHOWN:
                helper.shown = shown_ports(fields[0])  # type: ignore[arg-type]
            case ControlKind.USED:
                self._plane.tell_use(*fields)  # type: ignore[arg-type]
            case ControlKind.COUNTED:
                self._plane.tell_counted(*fields)  # type: ignore[arg-type]
            case ControlKind.CALL_REFUSED:
                self._plane.notes.refused(*fields)  # type: ignore[arg-type]
            case ControlKind.LOG:
                log_told(*fields)  # type: ignore[arg-type]


async def help_out(directory: Path, start: Start) -> None:
    """Run a worker process until it has drained."""
    assert start.helps is not None
    control, clients = (socket.socket(fileno=number) for number in start.helps)
    clients.setblocking(False)
    reader, main_process = await asyncio.open_unix_connection(sock=control)
    tell_log(lambda *event: write(main_process, ControlKind.LOG, *event))
    plane = DataPlane(start)
    plane.proxy.listens = False
    plane.tell_use = lambda service: write(main_process, ControlKind.USED, service)
    plane.tell_counted = lambda counts: write(main_process, ControlKind.COUNTED, counts)
    plane.proxy.tasks.on_refused = lambda *refusal: write(main_process, ControlKind.CALL_REFUSED, *refusal)
    await plane.open(start)
    loop, life = asyncio.get_running_loop(), Life(0.0, time.monotonic())
    loop.add_signal_handler(signal.SIGTERM, main_process.close)
    loop.add_reader(clients, _take_clients, clients, plane)
    write(main_process, ControlKind.SETUP, start.setup, os.getpid())
    receiver, reported, served = asyncio.create_task(_hear(reader, main_process, plane)), None, list[Measured]()
    while True:
        now, has_main_process = time.monotonic(), not receiver.done()
        stage = life.tick(now, has_agent=has_main_process, can_be_found=False, connections=plane.connections)
        if stage is Stage.OVER:
            break
        if stage is Stage.DRAINING:
            plane.stop_accepting()
            follow_gate(directory, plane)
        elif (report := plane.report()) != reported:
            write(main_process, ControlKind.REPORT, *report)
            reported = report
        if (measured := plane.measured()) != served:
            write(main_process, ControlKind.SERVED, measured)
            served = measured
        await asyncio.sleep(TICK_S)
        await plane.tick(has_main_process)
    await receiver
    await plane.close()


async def _hear(reader: asyncio.StreamReader, main_process: asyncio.StreamWriter, plane: DataPlane) -> None:
    async for kind, fields in read_all(reader):
        if kind == ControlKind.SHOW:
            write(main_process, ControlKind.SHOWN, plane.show())
        else:
            plane.hear(kind, fields)


def _take_clients(clients: socket.socket, plane: DataPlane) -> None:
    for _ in range(HANDED_AT_ONCE):
        try:
            port, descriptors, _, _ = socket.recv_fds(clients, PORT_BYTES_MAX, 1, socket.MSG_CMSG_CLOEXEC)
        except BlockingIOError:
            return
        if not port:
            asyncio.get_running_loop().remove_reader(clients)
            return
        for descriptor in descriptors:
            client = socket.socket(fileno=descriptor)
            client.setblocking(False)
            plane.proxy.take(PublishedAddress(*msgpack.unpackb(port)), client)
