"""What carries users' bytes in one process: published ports, relays to and from other nodes, and what they follow.

It decides nothing: others tell it (`hear`), in the words of `messages`.
"""

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from swarmlet._util import interpreter
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet._util.counting import counters_of
from swarmlet.cluster.pki.peer_gate import PeerGate
from swarmlet.cluster.pki.peer_tls import PeerContexts
from swarmlet.cluster.transport import CannotListen, PeerNetwork
from swarmlet.cluster.transport.accepting import BATCH_MAX
from swarmlet.cluster.transport.sockets import end_lost, open_listener
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId
from swarmlet.network.dataplane.task_network import ALL_ADDRESSES, HostNames
from swarmlet.network.ingress.canary_counter import CountsByTask
from swarmlet.network.ingress.measures import Measured
from swarmlet.network.policy.relay_guard import RelayGuard
from swarmlet.network.protocol.messages import ControlKind, Setup, Start
from swarmlet.network.protocol.shown import ShownPort, together
from swarmlet.network.protocol.table import (
    ANY_PORT,
    BACKEND,
    HERE,
    PortProblem,
    PublishedAddress,
    ReceivedTable,
    Stamp,
    Update,
)
from swarmlet.network.proxy.call_notes import CallNotes
from swarmlet.network.proxy.proxy import Proxy
from swarmlet.network.proxy.relay import GuardedTasks, RelayServer
from swarmlet.network.proxy.to_nodes import ToNodes
from swarmlet.network.service_ips.host_rules import remove_rules

if TYPE_CHECKING:
    from swarmlet.network.ingress.engine import Ingress
    from swarmlet.network.ingress.envoy.front import EnvoyFront

LOST_CHECK_EVERY_S = 10.0
USE_TOLD_EVERY_S = 1.0

Report = tuple[dict[str, int], tuple[PortProblem, ...], list[str]]
"""Counters, published ports that don't listen, other problems."""


class DataPlane:
    def __init__(self, start: Start) -> None:
        self._setup = start.setup
        self._shared = frozenset(Address(*each) for each in start.shared)
        self._budget = ConnectionBudget.of(interpreter.raise_descriptor_limit())
        self._subnet = ""
        self._contexts = PeerContexts(*start.certificates)
        self._nodes = ToNodes(start.setup.node, self._living_nodes)
        self._network = PeerNetwork(
            start.setup.node,
            self._contexts,
            start.setup.relays,
            self._nodes.addresses.get,
            self._budget,
        )
        self._network.set_gate(PeerGate(*start.gate))
        self._nodes.open_straight = self._network.open_relay
        inherited = {Address(host, port): socket.socket(fileno=number) for host, port, number in start.listeners}
        self._relay_listener = inherited.pop(start.setup.relays, None)
        self._relay_problem = ""
        node, host, published = start.setup.node, start.setup.listen_host, self._budget.published
        # Before the proxy sees them: it closes what no table names.
        names_at = Address(ALL_ADDRESSES, self._names_port)
        self._names_listener = inherited.pop(names_at, None) if start.setup.virtual else None
        self._table, self._here = ReceivedTable(), dict[tuple[TaskId, int], Address]()
        self._living: tuple[object, set[NodeId]] = None, set()
        """Of which routes, and the nodes whose tasks serve by them."""
        self.proxy = Proxy(node, host, self._nodes.open_relay, published, inherited, shared=self._shared)
        self._relays = RelayServer(self._endpoint, self._budget, self.proxy.tasks.here, self._nodes.pass_on)
        self._guard = RelayGuard(self._table)
        self._relays.admits, self.proxy.tasks.caller_at = self._guard.admits, self._guard.caller_at
        self._hear_of_peers(ControlKind.GUARDED, start.guarded)
        self._network.on_relay(self._relays)
        virtual = start.setup.virtual if start.helps is None else ""
        self._names = self._host_names(virtual) if virtual else None
        self.notes = self._names.notes if self._names is not None else CallNotes()
        self.proxy.tasks.on_refused = self.notes.refused
        self._may_find_rules = self._names is None and start.helps is None
        if self._names is not None:
            self.proxy.client_at = self._names.client_at
            self._names.wake_by(self._used)
        self._ingress: Ingress | None = None
        """Loaded with the first rule."""
        self.proxy.tasks.on_use = self._used
        self._uses_told: dict[ServiceId, float] = {}
        self.tell_use: Callable[[ServiceId], None] = lambda _service: None
        """Who hears that a service is used that sleeps otherwise."""
        self.tell_counted: Callable[[CountsByTask], None] = lambda _counts: None
        self._lost_check_at = time.monotonic() + LOST_CHECK_EVERY_S

    async def open(self, start: Start) -> None:
        if self._relay_listener is None:
            try:
                self._relay_listener = open_listener(self._setup.relays)
            except CannotListen as error:
                # Any other port: what is asked for elsewhere leaves through the same network.
                self._relay_problem = f"other nodes cannot reach this node's tasks: {error}"
                self._relay_listener = open_listener(Address(self._setup.relays.host, 0))
        await self._network.start(self._relay_listener)
        self._network.inbound.batch_max = BATCH_MAX  # relays keep pace with the clients of published ports
        self._network.inbound.open()
        self.hear(ControlKind.PEERS, (start.peers,))
        if start.rules:
            self.hear(ControlKind.INGRESS, start.rules)  # before the table, with which all that nobody names is closed
            self.hear(ControlKind.HOST_CERTIFICATES, start.host_certificates)
        if start.table:
            self.hear(ControlKind.UPDATE, (start.table,))
        for kind, what in zip(
            (ControlKind.SERVICES, ControlKind.CLIENTS, ControlKind.NODES, ControlKind.EGRESS),
            start.names,
            strict=False,
        ):
            self.hear(kind, what)
        if self._names is not None:
            await self._names.open(self._names_listener)
        if self._envoy is not None:
            await self._envoy.wait_until_it_serves()  # the process before this one lets go of its ports next

    @property
    def _envoy(self) -> "EnvoyFront | None":
        return self._ingress.front if self._ingress is not None else None

    @property
    def connections(self) -> int:
        of_envoy = self._envoy.connections if self._envoy is not None else 0
        return self.proxy.counters.active + self._relays.active + self.proxy.lingering + of_envoy

    # What it is told

    def hear(self, kind: str, what: tuple[Any, ...]) -> bool:
        """False: an update of the table that is refused."""
        match kind:
            case ControlKind.UPDATE:
                return self._take(Update.unpack(what[0]))
            case ControlKind.PEERS:
                self._learn_peers(what[0])
            case ControlKind.INGRESS:
                self._learn_rules(*what)
            case ControlKind.HOST_CERTIFICATES | ControlKind.CHALLENGES if self._ingress is not None:
                certificates = self._ingress.certificates
                (certificates.learn if kind == ControlKind.HOST_CERTIFICATES else certificates.learn_challenges)(*what)
            case ControlKind.CANARIES if self._ingress is not None:
                self.tell_counted(self._ingress.canaries.poll(what[0]))
            case ControlKind.SERVICES:
                self._learn_services(Stamp(*what[0]), *what[1:])
            case ControlKind.CLIENTS:
                self._learn_clients(*what)
            case ControlKind.NODES | ControlKind.EGRESS if self._names is not None:
                (self._names.learn_nodes if kind == ControlKind.NODES else self._names.learn_egress)(*what)
            case _:
                self._hear_of_peers(kind, what)
        return True

    def _hear_of_peers(self, kind: str, what: tuple[Any, ...]) -> None:
        match kind:
            case ControlKind.GATE:
                self._network.set_gate(PeerGate(*what))
            case ControlKind.GUARDED:
                guarded = tuple(GuardedTasks(*each) for each in what)
                self._relays.guarded = lambda: guarded
            case ControlKind.SILENT:
                self._network.end_unanswered(what[0])
            case ControlKind.CERTIFICATES:
                self._contexts.use(*what)

    def _learn_peers(self, peers: tuple[tuple[NodeId, str, int], ...]) -> None:
        self._nodes.addresses.update({node: Address(host, port) for node, host, port in peers})
        self._network.inbound.member_hosts = {address.host for address in self._nodes.addresses.values()}

    def _learn_services(self, stamp: Stamp, is_certain: bool, services: tuple[tuple[Any, ...], ...]) -> None:
        self._guard.learn_services(stamp, is_certain, services)
        if self._names is not None:
            self._names.learn_services(stamp, is_certain, services)

    def _learn_clients(self, clients: dict[str, ServiceId], is_whole: bool = True, subnet: str = "") -> None:
        self._guard.learn_clients(clients, is_whole)
        if is_whole or subnet:  # else its agent has just started, and does not know yet
            self._subnet = subnet
        if self._names is not None:
            self._names.learn_clients(clients, is_whole, subnet)

    def learn_links(self, agreed: frozenset[str], open_: frozenset[str]) -> None:
        if self._names is not None:
            self._names.learn_links(agreed, open_)

    def expect_sender(self) -> None:
        """Another one, who doesn't know yet what the table here says."""
        self._table.expect_sender()

    def when_fenced(self, tell: Callable[[], None]) -> None:
        """As `HostNames.on_fenced`."""
        if self._names is not None:
            self._names.on_fenced = tell

    def _take(self, update: Update) -> bool:
        if not self._table.take(update):
            return False
        routes = {
            each: route for each, route in self._table.routes.items() if not each.host_address.startswith(BACKEND)
        }
        here = routes.pop(HERE, None)
        self._here = {
            (each.task, each.target_port): each.local_address
            for each in (here.endpoints if here else ())
            if each.local_address is not None
        }
        self.proxy.update(routes, self._table.owners, is_whole=update.is_whole)
        if self._names is not None:
            self._names.table_changed()
        if self._ingress is not None:
            self._ingress.follow(self._table.routes)
        return True

    def _learn_rules(self, stamp: Stamp, is_certain: bool, rules: tuple[tuple[Any, ...], ...]) -> None:
        if self._ingress is None:
            if not rules:
                return
            from swarmlet.network.ingress.engine import Ingress  # most clusters do without

            self._ingress = Ingress(self._setup, self.proxy, self._budget.published)
            self._ingress.follow(self._table.routes)
        self._ingress.learn(Stamp(*stamp), is_certain, rules)

    def _used(self, service: ServiceId) -> None:
        """Told once a second."""
        now = time.monotonic()
        if now >= self._uses_told.get(service, 0.0) + USE_TOLD_EVERY_S:
            self._uses_told[service] = now
            self.tell_use(service)

    # What others begin with

    def start_of(self, setup: Setup, listening: dict[Address, socket.socket], **others: Any) -> Start:
        """Of another process, which is to know what this one knows."""
        return Start(
            setup,
            self._contexts.pem,
            self._table.as_update().pack() if self._table.stamp else b"",
            tuple((node, *address) for node, address in self._nodes.addresses.items()),
            tuple((*address, each.fileno()) for address, each in listening.items()),
            names=self._names.told if self._names is not None else (),
            rules=self._ingress.told if self._ingress is not None else (),
            host_certificates=(self._ingress.certificates.told,) if self._ingress is not None else (),
            gate=self._contexts.gate,
            guarded=self._relays.guarded(),
            **others,
        )

    def share(self) -> tuple[Address, ...]:
        """UDP ports, with the process that is to succeed this one."""
        return (*self.proxy.share(), *(self._names.share() if self._names is not None else ()))

    def names_listener(self) -> dict[Address, socket.socket]:
        return self._names.listening() if self._names is not None else {}

    def relay_listener(self) -> dict[Address, socket.socket]:
        """As `Proxy.listening`; none where it could not have its own port."""
        if self._relay_listener is None or self._relay_problem:
            return {}
        return {self._setup.relays: self._relay_listener}

    def show(self) -> list[ShownPort]:
        """What the proxy carries, and the kernel."""
        by_kernel = self._names.show() if self._names is not None else []
        return together((self.proxy.show(), by_kernel))

    # Now and then

    def report(self) -> Report:
        counters = counters_of(self.proxy.counters) | counters_of(self._network.counters.relays, "relays_")
        counters["datagrams_dropped"] += self._relays.answers_dropped
        problems = self._budget.problems(time.monotonic())
        if self._names is not None:
            counters |= self._names.counters
            problems += self._names.problems
        ports = self.proxy.problems()
        if self._envoy is not None and self._envoy.problem:
            ports += self._envoy.port_problems()
            problems.append(self._envoy.problem)
        return counters, ports, problems + ([self._relay_problem] if self._relay_problem else [])

    def measured(self) -> list[Measured]:
        """What the ingress has served."""
        return self._ingress.measured() if self._ingress is not None else []

    async def tick(self, has_agent: bool) -> None:
        """To be called every second or so."""
        if has_agent and self._names is not None:
            self._names.note_agent()
        sleepers = self.proxy.sleepers_in_use()
        if self._ingress is not None:
            self._ingress.tick()
            sleepers |= self._ingress.sleepers_in_use()
        for service in sleepers:
            self._used(service)
        self.proxy.tasks.here.tick(self._subnet, self._setup.containers)
        now = time.monotonic()
        if now >= self._lost_check_at:
            self._lost_check_at = now + LOST_CHECK_EVERY_S
            if self._may_find_rules:  # not at the start: the process before this one may still see to them
                self._may_find_rules = False
                await asyncio.to_thread(remove_rules, self._names_port)
            upstreams = self._ingress.upstreams if self._ingress is not None else ()
            await end_lost([*self.proxy.connections(), *upstreams, *self._relays.pipes()])

    def regain_relay_port(self) -> None:
        """Whoever had it may have gone: mostly a process before this one."""
        if self._relay_problem:
            with suppress(CannotListen):
                self._relay_listener = open_listener(self._setup.relays)
                self._network.inbound.move(self._relay_listener)
                self._relay_problem = ""

    def stop_accepting(self) -> None:
        """To be called again while connections last: some may have waited for another relay."""
        self.proxy.stop_accepting()
        if self._envoy is not None:
            self._envoy.stop_accepting()
        self._relays.end_datagrams()
        if self._names is not None:
            self._names.stop_accepting()
        self._network.inbound.stop_accepting()

    async def close(self) -> None:
        if self._names is not None:
            await self._names.close()
        await self.proxy.close()
        if self._ingress is not None:
            await self._ingress.close()
        await self._relays.close()
        await self._network.close()

    @property
    def _names_port(self) -> int:
        return self._setup.relays.port + 1

    def _host_names(self, virtual: str) -> HostNames:
        return HostNames(
            virtual,
            self._names_port,
            self._take_virtual,
            self.proxy.take_datagram,
            self._table,
            containers=self._setup.containers,
            is_direct=self._setup.is_direct,
            shared=self._shared,
        )

    def _take_virtual(self, asked: Address, client: socket.socket) -> None:
        published = PublishedAddress(*asked)
        if not self.proxy.hand_out(published, client):
            self.proxy.take(published, client)

    # What the network and the proxy ask

    def _endpoint(self, task: TaskId, target_port: int, protocol: str) -> Address | None:
        """For a relay. A published port of this node is none: it would send the connection round and round."""
        address = self._here.get((task, target_port))
        if address is None and (anywhere := self._here.get((task, ANY_PORT))) is not None:
            address = Address(anywhere.host, target_port)
        return None if address is None or self.proxy.is_own(address, protocol) else address

    def _living_nodes(self) -> set[NodeId]:
        """Whose tasks serve."""
        if self._living[0] is not self._table.routes:
            routes = self._table.routes.values()
            found = {each.node for route in routes for each in route.endpoints if not each.is_doubtful}
            self._living = self._table.routes, found
        return self._living[1]
