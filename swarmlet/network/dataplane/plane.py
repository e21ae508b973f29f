"""The components that carry user traffic in one process: published ports, relays between nodes, DNS and ingress.

The data plane makes no decisions. It is configured by the control messages that are passed to `DataPlane.hear`.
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
"""A process's status: counters, published ports that failed to listen, and other problems."""


class DataPlane:
    """The proxy, relay server, DNS server and ingress of one process, configured by control messages."""

    def __init__(self, start: Start) -> None:
        self._setup = start.setup
        self._shared = frozenset(Address(*address) for address in start.shared)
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
        # Take this listener before the proxy closes it for not being in the routing table.
        names_at = Address(ALL_ADDRESSES, self._names_port)
        self._names_listener = inherited.pop(names_at, None) if start.setup.virtual else None
        self._table, self._here = ReceivedTable(), dict[tuple[TaskId, int], Address]()
        self._living: tuple[object, set[NodeId]] = None, set()
        """A cache: the routes, and the nodes that have serving tasks according to them."""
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
        """Loaded lazily with the first ingress rule."""
        self.proxy.tasks.on_use = self._used
        self._uses_told: dict[ServiceId, float] = {}
        self.tell_use: Callable[[ServiceId], None] = lambda _service: None
        """Called when a service that can scale to zero receives traffic."""
        self.tell_counted: Callable[[CountsByTask], None] = lambda _counts: None
        self._lost_check_at = time.monotonic() + LOST_CHECK_EVERY_S

    async def open(self, start: Start) -> None:
        """Start listening and apply the configuration that was passed at startup."""
        if self._relay_listener is None:
            try:
                self._relay_listener = open_listener(self._setup.relays)
            except CannotListen as error:
                # Fall back to any port, since outgoing relays use the same network.
                self._relay_problem = f"other nodes cannot reach this node's tasks: {error}"
                self._relay_listener = open_listener(Address(self._setup.relays.host, 0))
        await self._network.start(self._relay_listener)
        self._network.inbound.batch_max = BATCH_MAX  # accept relays as fast as clients of published ports
        self._network.inbound.open()
        self.hear(ControlKind.PEERS, (start.peers,))
        if start.rules:
            self.hear(ControlKind.INGRESS, start.rules)  # before the table, which closes all unclaimed listeners
            self.hear(ControlKind.HOST_CERTIFICATES, start.host_certificates)
        if start.table:
            self.hear(ControlKind.UPDATE, (start.table,))
        for kind, fields in zip(
            (ControlKind.SERVICES, ControlKind.CLIENTS, ControlKind.NODES, ControlKind.EGRESS),
            start.names,
            strict=False,
        ):
            self.hear(kind, fields)
        if self._names is not None:
            await self._names.open(self._names_listener)
        if self._envoy is not None:
            await self._envoy.wait_until_it_serves()  # the previous process releases its ports next

    @property
    def _envoy(self) -> "EnvoyFront | None":
        return self._ingress.front if self._ingress is not None else None

    @property
    def connections(self) -> int:
        """The number of open connections, including Envoy's."""
        of_envoy = self._envoy.connections if self._envoy is not None else 0
        return self.proxy.counters.active + self._relays.active + self.proxy.lingering + of_envoy

    # Control messages

    def hear(self, kind: str, fields: tuple[Any, ...]) -> bool:
        """Apply a control message. Return False if it is a routing table update that was rejected."""
        match kind:
            case ControlKind.UPDATE:
                return self._take(Update.unpack(fields[0]))
            case ControlKind.PEERS:
                self._learn_peers(fields[0])
            case ControlKind.INGRESS:
                self._learn_rules(*fields)
            case ControlKind.HOST_CERTIFICATES | ControlKind.CHALLENGES if self._ingress is not None:
                certificates = self._ingress.certificates
                (certificates.learn if kind == ControlKind.HOST_CERTIFICATES else certificates.learn_challenges)(
                    *fields
                )
            case ControlKind.CANARIES if self._ingress is not None:
                self.tell_counted(self._ingress.canaries.poll(fields[0]))
            case ControlKind.SERVICES:
                self._learn_services(Stamp(*fields[0]), *fields[1:])
            case ControlKind.CLIENTS:
                self._learn_clients(*fields)
            case ControlKind.NODES | ControlKind.EGRESS if self._names is not None:
                (self._names.learn_nodes if kind == ControlKind.NODES else self._names.learn_egress)(*fields)
            case _:
                self._hear_of_peers(kind, fields)
        return True

    def _hear_of_peers(self, kind: str, fields: tuple[Any, ...]) -> None:
        match kind:
            case ControlKind.GATE:
                self._network.set_gate(PeerGate(*fields))
            case ControlKind.GUARDED:
                guarded = tuple(GuardedTasks(*row) for row in fields)
                self._relays.guarded = lambda: guarded
            case ControlKind.SILENT:
                self._network.end_unanswered(fields[0])
            case ControlKind.CERTIFICATES:
                self._contexts.use(*fields)

    def _learn_peers(self, peers: tuple[tuple[NodeId, str, int], ...]) -> None:
        self._nodes.addresses.update({node: Address(host, port) for node, host, port in peers})
        self._network.inbound.member_hosts = {address.host for address in self._nodes.addresses.values()}

    def _learn_services(self, stamp: Stamp, is_certain: bool, services: tuple[tuple[Any, ...], ...]) -> None:
        self._guard.learn_services(stamp, is_certain, services)
        if self._names is not None:
            self._names.learn_services(stamp, is_certain, services)

    def _learn_clients(self, clients: dict[str, ServiceId], is_whole: bool = True, subnet: str = "") -> None:
        self._guard.learn_clients(clients, is_whole)
        if is_whole or subnet:  # otherwise the agent has just started and does not know the subnet yet
            self._subnet = subnet
        if self._names is not None:
            self._names.learn_clients(clients, is_whole, subnet)

    def learn_links(self, agreed: frozenset[str], open_: frozenset[str]) -> None:
        """Update the node subnets whose kernel links are agreed on, and those whose links are open."""
        if self._names is not None:
            self._names.learn_links(agreed, open_)

    def expect_sender(self) -> None:
        """Prepare for a newly connected agent, which does not know the current routing table."""
        self._table.expect_sender()

    def when_fenced(self, callback: Callable[[], None]) -> None:
        """Register a callback for when the firewall rules for this node's subnet are installed."""
        if self._names is not None:
            self._names.on_fenced = callback

    def _take(self, update: Update) -> bool:
        if not self._table.take(update):
            return False
        routes = {
            published: route
            for published, route in self._table.routes.items()
            if not published.host_address.startswith(BACKEND)
        }
        here = routes.pop(HERE, None)
        self._here = {
            (endpoint.task, endpoint.target_port): endpoint.local_address
            for endpoint in (here.endpoints if here else ())
            if endpoint.local_address is not None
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
            from swarmlet.network.ingress.engine import Ingress  # lazy: most clusters have no ingress

            self._ingress = Ingress(self._setup, self.proxy, self._budget.published)
            self._ingress.follow(self._table.routes)
        self._ingress.learn(Stamp(*stamp), is_certain, rules)

    def _used(self, service: ServiceId) -> None:
        """Report traffic to a service, at most once a second."""
        now = time.monotonic()
        if now >= self._uses_told.get(service, 0.0) + USE_TOLD_EVERY_S:
            self._uses_told[service] = now
            self.tell_use(service)

    # Handover to other processes

    def start_of(self, setup: Setup, listening: dict[Address, socket.socket], **others: Any) -> Start:
        """Build the start parameters that give a successor or worker process the current configuration."""
        return Start(
            setup,
            self._contexts.pem,
            self._table.as_update().pack() if self._table.stamp else b"",
            tuple((node, *address) for node, address in self._nodes.addresses.items()),
            tuple((*address, listener.fileno()) for address, listener in listening.items()),
            names=self._names.told if self._names is not None else (),
            rules=self._ingress.told if self._ingress is not None else (),
            host_certificates=(self._ingress.certificates.told,) if self._ingress is not None else (),
            gate=self._contexts.gate,
            guarded=self._relays.guarded(),
            **others,
        )

    def share(self) -> tuple[Address, ...]:
        """Share the UDP ports with a successor process, and return their addresses."""
        return (*self.proxy.share(), *(self._names.share() if self._names is not None else ()))

    def names_listener(self) -> dict[Address, socket.socket]:
        """Return the listening socket for service IPs, by address. Empty if there is none."""
        return self._names.listening() if self._names is not None else {}

    def relay_listener(self) -> dict[Address, socket.socket]:
        """Return the listening socket for relays, by address. Empty if the relay port could not be bound."""
        if self._relay_listener is None or self._relay_problem:
            return {}
        return {self._setup.relays: self._relay_listener}

    def show(self) -> list[ShownPort]:
        """Return the ports served by the proxy and by the kernel path."""
        by_kernel = self._names.show() if self._names is not None else []
        return together((self.proxy.show(), by_kernel))

    # Reporting and housekeeping

    def report(self) -> Report:
        """Return the current counters and problems."""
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
        """Return the ingress request metrics."""
        return self._ingress.measured() if self._ingress is not None else []

    async def tick(self, has_agent: bool) -> None:
        """Run periodic housekeeping. Call about once a second."""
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
            if self._may_find_rules:  # not at startup, when the previous process may still maintain the rules
                self._may_find_rules = False
                await asyncio.to_thread(remove_rules, self._names_port)
            upstreams = self._ingress.upstreams if self._ingress is not None else ()
            await end_lost([*self.proxy.connections(), *upstreams, *self._relays.pipes()])

    def regain_relay_port(self) -> None:
        """Retry binding the relay port if it was in use, usually by the previous process."""
        if self._relay_problem:
            with suppress(CannotListen):
                self._relay_listener = open_listener(self._setup.relays)
                self._network.inbound.move(self._relay_listener)
                self._relay_problem = ""

    def stop_accepting(self) -> None:
        """Stop accepting connections. Call repeatedly while draining, since some may have waited for a relay."""
        self.proxy.stop_accepting()
        if self._envoy is not None:
            self._envoy.stop_accepting()
        self._relays.end_datagrams()
        if self._names is not None:
            self._names.stop_accepting()
        self._network.inbound.stop_accepting()

    async def close(self) -> None:
        """Close all listeners and connections."""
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

    def _take_virtual(self, destination: Address, client: socket.socket) -> None:
        published = PublishedAddress(*destination)
        if not self.proxy.hand_out(published, client):
            self.proxy.take(published, client)

    # Callbacks of the peer network and the proxy

    def _endpoint(self, task: TaskId, target_port: int, protocol: str) -> Address | None:
        """Return a local task's address for a relay. This node's published ports are excluded, as they would loop."""
        address = self._here.get((task, target_port))
        if address is None and (anywhere := self._here.get((task, ANY_PORT))) is not None:
            address = Address(anywhere.host, target_port)
        return None if address is None or self.proxy.is_own(address, protocol) else address

    def _living_nodes(self) -> set[NodeId]:
        """Return the nodes that have serving tasks."""
        if self._living[0] is not self._table.routes:
            routes = self._table.routes.values()
            nodes = {endpoint.node for route in routes for endpoint in route.endpoints if not endpoint.is_doubtful}
            self._living = self._table.routes, nodes
        return self._living[1]
