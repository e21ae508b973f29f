"""Names and virtual addresses of one host, put together: what its tasks ask, and where they connect to."""

import asyncio
import socket
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import IPv4Network

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport import CannotListen
from swarmlet.cluster.transport.sockets import open_listener
from swarmlet.model.ids import Address, ServiceId
from swarmlet.network.dataplane.received_directory import ReceivedDirectory
from swarmlet.network.dns.server import Known, NameServer
from swarmlet.network.dns.upstream import UpstreamResolver
from swarmlet.network.kernel_path.keeper import KernelPath
from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.egress import EgressPolicy
from swarmlet.network.protocol.messages import RULES_MENDED
from swarmlet.network.protocol.shown import ShownPort
from swarmlet.network.protocol.table import AllowedCaller, ReceivedTable, Stamp
from swarmlet.network.service_ips.datagrams import TakeDatagram, VirtualDatagrams
from swarmlet.network.service_ips.host_rules import NAMES, READ_BACK_EVERY_S, DesiredRules, HostRules
from swarmlet.network.service_ips.kernel import name_server_of
from swarmlet.network.service_ips.virtual import VirtualAddresses

ALL_ADDRESSES = "0.0.0.0"
FIREWALL_EVERY_S = 60.0
UNLED_S_MAX = 5.0
FORWARDING_SHUT = (
    "a firewall of this node lets nothing through from one task to another, so they don't reach each other's own "
    "addresses: let it forward from them, as 'ufw route allow from {containers}' does"
)

log = structlog.get_logger()


class HostNames:
    def __init__(
        self,
        virtual: str,
        port: int,
        take: Callable[[Address, socket.socket], None],
        take_datagram: TakeDatagram,
        table: ReceivedTable,
        *,
        containers: str = "",
        is_direct: bool = False,
        shared: Collection[Address],
    ) -> None:
        """`virtual`: the range of addresses. `port`: of this host, where connections to them arrive.
        Datagrams do at the next one. `containers`: the range of their own addresses on all nodes.
        `is_direct`: the kernel may take connections past this process.
        `shared`: as for `VirtualDatagrams`."""
        self.at = Address(ALL_ADDRESSES, port)
        self._known, self._containers = Known(table), containers
        self.notes = self._known.notes
        ranges = tuple(IPv4Network(each) for each in (virtual, containers) if each)
        self._received = ReceivedDirectory(self._known.directory, ranges)
        """As it was told last. It is known once the kernel lets its tasks meet: who is given an address calls it."""
        self._led_at = time.monotonic()
        """When there last was an agent."""
        self._server = NameServer(self._known, UpstreamResolver())
        self._addresses = VirtualAddresses(self._known, self._server, name_server_of(virtual), take)
        self._datagrams = VirtualDatagrams(self._known, Address(ALL_ADDRESSES, port + 1), take_datagram, shared=shared)
        self._listener: socket.socket | None = None
        self._rules = HostRules(virtual, containers, port, is_direct=is_direct)
        self._kernel_path = KernelPath(self._rules, table, containers) if is_direct else None
        self._keeping_path: asyncio.Task[None] | None = None
        self._mended = 0
        self._scope = TaskScope("names")
        self._changed = asyncio.Event()
        self._lacking: dict[str, str] = {}
        """What of it this host can't have, and why."""
        self._has_egress = self._is_egress_certain = False
        self._held: DesiredRules | None = None
        """What the kernel was last told."""
        self._firewall_at = 0.0
        self._is_over = False
        self.on_fenced: Callable[[], None] | None = None
        """Called once, when the kernel has been told the rules for this node's subnet."""

    async def open(self, inherited: socket.socket | None) -> None:
        self._known.learn(self._received.directory)  # of the process before this one, which has told the kernel already
        if inherited is not None:
            self._listen(inherited)
        await self._reconcile()
        self._scope.spawn(self._keep())
        if self._kernel_path is not None:
            self._keeping_path = self._scope.spawn(self._kernel_path.keep())

    async def _keep(self) -> None:
        """Twice a second, and at once where tasks come and go."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(READ_BACK_EVERY_S):
                    await self._changed.wait()
            self._changed.clear()
            if self._is_over:
                continue  # another process sees to it
            try:
                await self._reconcile()
                await self._check_firewall()
                self._lead_kernel_path()
            except Exception:  # whatever this host's rules are like, the next pass may understand them
                log.exception("names_not_looked_after")

    async def _reconcile(self) -> None:
        directory = self._received.directory
        try:
            await self._hold()
        finally:
            if directory is not self._known.directory:
                self._known.learn(directory)

    async def _hold(self) -> None:
        """All that names need of this host."""
        lacking = dict[str, str]()
        try:
            if self._listener is None:
                self._listen(open_listener(self.at))
            if not self._server.is_open:
                self._server.open(*self.at)
        except (CannotListen, OSError) as error:
            lacking[NAMES] = str(error)
        try:
            self._datagrams.open()
        except (CannotListen, OSError) as error:
            lacking["services can't be reached by UDP at their names on this node"] = str(error)
        had_tasks, self._held = self._held is not None and bool(self._held.tasks), self._wanted()
        if self._held.tasks and not had_tasks:
            self._firewall_at = 0.0  # the engine has written its rules by now
        if await asyncio.to_thread(self._rules.hold, self._held):
            self._mended += 1
            self._firewall_at = 0.0  # it may have been loaded anew
            log.warning(RULES_MENDED, hint="somebody had changed the rules for tasks and virtual addresses")
        if self.on_fenced is not None and self._held.subnet:
            self.on_fenced()
            self.on_fenced = None
        lacking |= self._rules.problems
        for what, why in lacking.items():
            if self._lacking.get(what) != why:
                log.error("names_lack_something", problem=what, reason=why)
        self._lacking = lacking

    async def _check_firewall(self) -> None:
        if NAMES not in self._lacking and time.monotonic() >= self._firewall_at:
            self._firewall_at = time.monotonic() + FIREWALL_EVERY_S
            await asyncio.to_thread(self._rules.check_firewall)

    def _wanted(self) -> DesiredRules:
        datagrams = self.at.port + 1 if self._datagrams.is_open else 0
        is_listening, tasks = self._listener is not None, self._received.directory.clients
        egress = self._known.egress if self._has_egress else None
        return DesiredRules(
            is_listening,
            datagrams,
            self._received.subnet,
            tasks,
            self._callers(),
            self._received.has_all_clients,
            egress,
        )

    def _lead_kernel_path(self) -> None:
        if self._kernel_path is not None:
            # Without an agent nobody says which tasks are gone: then this process tries several.
            is_on = not self._rules.is_forwarding_shut and time.monotonic() < self._led_at + UNLED_S_MAX
            self._kernel_path.learn_tasks(
                self._known.directory if self._received.has_all_clients else None, self._received.subnet, is_on=is_on
            )

    def _callers(self) -> dict[ServiceId, tuple[AllowedCaller, ...]]:
        """Of services with tasks here that name them."""
        here = {each.id: each for each in self._received.directory.clients.values()}
        return {id_: named for id_, each in here.items() if (named := self._known.callers_of(each)) is not None}

    @property
    def problems(self) -> list[str]:
        shut = FORWARDING_SHUT.format(containers=self._containers) if self._rules.is_forwarding_shut else ""
        found = (f"{what}: {why}" for what, why in self._lacking.items())
        of_path = self._kernel_path.problem if self._kernel_path is not None else ""
        return [*found, *filter(None, [self._rules.firewall_problem, shut, of_path])]

    @property
    def counters(self) -> dict[str, int]:
        path = self._kernel_path
        of_path = {"direct_rules_mended": path.mended, "direct_flows_flushed": path.flushed} if path else {}
        return {"rules_mended": self._mended, **of_path}

    def show(self) -> list[ShownPort]:
        """What the kernel carries by itself."""
        return self._kernel_path.show() if self._kernel_path is not None else []

    def _listen(self, listener: socket.socket) -> None:
        self._listener = listener
        self._addresses.listen(listener)

    def listening(self) -> dict[Address, socket.socket]:
        return {self.at: self._listener} if self._listener is not None else {}

    def share(self) -> list[Address]:
        """UDP ports with the process that is to succeed this one."""
        return self._datagrams.share()

    def stop_accepting(self) -> None:
        self._is_over = True
        if self._keeping_path is not None:
            self._keeping_path.cancel()
        self._addresses.stop_accepting()
        self._server.stop_listening()
        self._datagrams.stop_listening()

    async def close(self) -> None:
        await self._scope.close()
        await self._datagrams.close()
        await self._addresses.close()
        await self._server.close()

    @property
    def told(self) -> tuple[tuple[object, ...], ...]:
        """For another process that is to go on with it: what the `learn_` methods take, in their order."""
        if not (directory := self._received.handover()):
            return ()
        egress = [(self._known.egress, self._is_egress_certain)] if self._has_egress else []
        return *directory, *egress

    # What it is told

    def learn_services(self, stamp: Stamp, is_certain: bool, services: tuple[tuple[object, ...], ...]) -> None:
        if self._received.set_services(stamp, is_certain, services):
            self._changed.set()

    def learn_clients(self, clients: dict[str, ServiceId], is_whole: bool = True, subnet: str = "") -> None:
        """`is_whole`: these are all. An agent that has just started does not know yet of all tasks that run here.
        `subnet`: of this node's containers."""
        for address, _ in clients.items() - self._received.clients.items():
            self.notes.begin(address)
        self._received.set_clients(clients, is_whole, subnet)
        self._changed.set()

    def learn_nodes(self, nodes: dict[str, str]) -> None:
        """Their addresses, by their names."""
        self._received.set_nodes(nodes)
        self._changed.set()

    def learn_egress(self, policy: tuple[object, ...], is_certain: bool) -> None:
        """An agent that has just started knows less than the one before it did."""
        if is_certain or not self._is_egress_certain:
            self._known.egress, self._is_egress_certain = EgressPolicy.unpack(policy), is_certain
            self._has_egress = True
            self._changed.set()

    def learn_links(self, agreed: frozenset[str], open_: frozenset[str]) -> None:
        """As `KernelPath.learn_links`."""
        if self._kernel_path is not None:
            self._kernel_path.learn_links(agreed, open_)

    def note_agent(self) -> None:
        """There is one; to be called every second or so."""
        self._led_at = time.monotonic()

    def wake_by(self, wake: Callable[[ServiceId], None]) -> None:
        """`wake` hears of each question about a service that sleeps."""
        self._server.wake = wake

    def client_at(self, address: str) -> NamedService | None:
        """Whose task on this node has it."""
        return self._known.directory.client(address)

    def table_changed(self) -> None:
        """Services may have named other callers, or have other tasks."""
        self._known.note_change()
        if self._held is not None and self._wanted() != self._held:
            self._changed.set()
        if self._kernel_path is not None:
            self._kernel_path.table_changed()
