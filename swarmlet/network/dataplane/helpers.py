"""More than one core for a host's traffic: helping processes, to which the first one hands clients.

Rules:
- The first process alone has the published ports, and talks to the agent. What it is told it passes on.
- Clients it hands out in turn, itself included, each as a descriptor. Who can't be handed out at once is its own. So
  are all clients of a service that limits their number: one process has to count them.
- Relays from other nodes are accepted by all: they listen at one socket.
- A helper whose first process is gone, or has let go, ends with its last connection. One that ends is replaced.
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
"""As that of the first process."""
REPLACED_AFTER_S = 1.0
TICK_S = 1.0
SHOWN_WITHIN_S = 0.2
HANDED_AT_ONCE, PORT_BYTES_MAX = 64, 256

log = structlog.get_logger()


class _Helper:
    """As the first process sees it."""

    def __init__(self, control: asyncio.StreamWriter, clients: socket.socket) -> None:
        self.control, self.clients = control, clients
        self.report: Report = {}, (), []
        self.shown: list[ShownPort] = []
        self.served: list[Measured] = []


class Helpers:
    def __init__(self, directory: Path, setup: Setup, plane: DataPlane) -> None:
        self._directory, self._setup, self._plane = directory, setup, plane
        self._scope = TaskScope("traffic helpers")
        self._told: list[_Helper] = []
        self._ready: list[_Helper] = []
        self._turn = 0
        self._keeping: list[asyncio.Task[None]] = []
        self._gone: list[subprocess.Popen[bytes]] = []
        """They may have connections left; the system keeps something of each until it is asked how it ended."""

    def start(self) -> None:
        self._keeping = [self._scope.spawn(self._keep()) for _ in range(self._setup.cores - 1)]
        if self._keeping:
            self._plane.proxy.hand_out = self._hand_out

    def let_go(self) -> None:
        for keeping in self._keeping:
            keeping.cancel()

    async def close(self) -> None:
        await self._scope.close()

    def tell(self, kind: str, what: tuple[object, ...]) -> None:
        for helper in self._told:
            write(helper.control, kind, *what)

    def show(self, answer: Callable[[list[ShownPort]], None]) -> None:
        """What all of them carry, as soon as they have had time to say it."""
        own = self._plane.show()
        if not self._ready:
            answer(own)
            return
        for helper in self._ready:
            write(helper.control, ControlKind.SHOW)

        def answer_for_all() -> None:
            answer(together([own, *(helper.shown for helper in self._ready)]))

        asyncio.get_running_loop().call_later(SHOWN_WITHIN_S, answer_for_all)

    def with_theirs(self, own: Report) -> Report:
        """What all of them did. Ports are the first process's own matter."""
        counters, ports, problems = own
        for theirs, _, others in (helper.report for helper in self._ready):
            counters = {
                name: count + (theirs.get(name, 0) if name != "ports" else 0) for name, count in counters.items()
            }
            problems = [*problems, *(problem for problem in others if problem not in problems)]
        return counters, ports, problems

    def with_served(self, own: list[Measured]) -> list[Measured]:
        return together_served([own, *(helper.served for helper in self._ready)]) if self._ready else own

    def _hand_out(self, published: PublishedAddress, client: socket.socket) -> bool:
        self._turn = (self._turn + 1) % (len(self._ready) + 1)
        if self._turn == len(self._ready) or self._plane.proxy.is_limited(published):
            return False
        try:
            socket.send_fds(self._ready[self._turn].clients, [msgpack.packb(published)], [client.fileno()])
        except OSError:
            return False  # it has too many waiting, or has just ended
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
        """Until it is gone."""
        (control, its_control), (clients, its_clients) = (
            socket.socketpair(socket.AF_UNIX, kind) for kind in (socket.SOCK_STREAM, socket.SOCK_SEQPACKET)
        )
        with clients:
            clients.setblocking(False)
            with its_control, its_clients:
                try:
                    process = self._launch(its_control, its_clients)
                except OSError:
                    control.close()
                    raise
            reader, writer = await asyncio.open_unix_connection(sock=control)
            helper = _Helper(writer, clients)
            self._told.append(helper)
            try:
                async for kind, what in read_all(reader):
                    self._on_message(helper, kind, what)
            finally:
                self._told.remove(helper)
                if helper in self._ready:
                    self._ready.remove(helper)
                writer.close()
                self._gone = [each for each in (*self._gone, process) if each.poll() is None]
        log.warning("traffic_helper_gone", pid=process.pid, hint="another one is started")

    def _launch(self, control: socket.socket, clients: socket.socket) -> subprocess.Popen[bytes]:
        listening = self._plane.relay_listener()
        helps = control.fileno(), clients.fileno()
        start = self._plane.start_of(self._setup, listening, helps=helps)
        inherited = (*helps, *(each.fileno() for each in listening.values()))
        words = command(Path(sys.argv[-1]))  # the data directory, by which people tell whose process it is
        return launch(words, environment(), start, self._directory / OUTPUT_NAME, inherited)

    def _on_message(self, helper: _Helper, kind: str, what: tuple[object, ...]) -> None:
        match kind:
            case ControlKind.SETUP:
                self._ready.append(helper)
                log.info("traffic_helper_started", pid=what[1])
            case ControlKind.REPORT:
                helper.report = what  # type: ignore[assignment]
            case ControlKind.SERVED:
                helper.served = [Measured(*each) for each in what[0]]  # type: ignore[attr-defined]
            case ControlKind.SHOWN:
                helper.shown = shown_ports(what[0])  # type: ignore[arg-type]
            case ControlKind.USED:
                self._plane.tell_use(*what)  # type: ignore[arg-type]
            case ControlKind.COUNTED:
                self._plane.tell_counted(*what)  # type: ignore[arg-type]
            case ControlKind.CALL_REFUSED:
                self._plane.notes.refused(*what)  # type: ignore[arg-type]
            case ControlKind.LOG:
                log_told(*what)  # type: ignore[arg-type]


async def help_out(directory: Path, start: Start) -> None:
    """What a helping process does."""
    assert start.helps is not None
    control, clients = (socket.socket(fileno=number) for number in start.helps)
    clients.setblocking(False)
    reader, first = await asyncio.open_unix_connection(sock=control)
    tell_log(lambda *event: write(first, ControlKind.LOG, *event))
    plane = DataPlane(start)
    plane.proxy.listens = False
    plane.tell_use = lambda service: write(first, ControlKind.USED, service)
    plane.tell_counted = lambda counts: write(first, ControlKind.COUNTED, counts)
    plane.proxy.tasks.on_refused = lambda *refusal: write(first, ControlKind.CALL_REFUSED, *refusal)
    await plane.open(start)
    loop, life = asyncio.get_running_loop(), Life(0.0, time.monotonic())
    loop.add_signal_handler(signal.SIGTERM, first.close)
    loop.add_reader(clients, _take_clients, clients, plane)
    write(first, ControlKind.SETUP, start.setup, os.getpid())
    hearing, reported, served = asyncio.create_task(_hear(reader, first, plane)), None, list[Measured]()
    while True:
        now, is_led = time.monotonic(), not hearing.done()
        stage = life.tick(now, has_agent=is_led, can_be_found=False, connections=plane.connections)
        if stage is Stage.OVER:
            break
        if stage is Stage.DRAINING:
            plane.stop_accepting()
            follow_gate(directory, plane)
        elif (report := plane.report()) != reported:
            write(first, ControlKind.REPORT, *report)
            reported = report
        if (measured := plane.measured()) != served:
            write(first, ControlKind.SERVED, measured)
            served = measured
        await asyncio.sleep(TICK_S)
        await plane.tick(is_led)
    await hearing
    await plane.close()


async def _hear(reader: asyncio.StreamReader, first: asyncio.StreamWriter, plane: DataPlane) -> None:
    async for kind, what in read_all(reader):
        if kind == ControlKind.SHOW:
            write(first, ControlKind.SHOWN, plane.show())
        else:
            plane.hear(kind, what)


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
