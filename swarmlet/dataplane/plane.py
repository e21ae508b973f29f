"""The components that carry user traffic in one process: published ports, relays between nodes, DNS and ingress.

The data plane makes no decisions. It is configured by the control messages that are passed to
`DataPlane.apply_message`.
"""

import asyncio
import os
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from swarmlet._util import interpreter
from swarmlet._util.connection_budget import ConnectionBudget
from swarmlet._util.counters import flatten_counters
from swarmlet._util.memory_budget import compute_bytes_max
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.cluster.transport import CannotListen, PeerHooks, PeerNetwork
from swarmlet.cluster.transport.accepting import BATCH_MAX
from swarmlet.cluster.transport.sockets import abort_lost_connections, open_listener
from swarmlet.dataplane.ingress.canary_counter import CountsByTask
from swarmlet.dataplane.ingress.outcome_counter import ShapeOutcomes
from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.dataplane.policy.relay_guard import RelayPolicyChecker
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.messages import ControlKind, DataPlaneConfig, RelayPeer, StartupState
from swarmlet.dataplane.protocol.port_stats import PortStats
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    BACKEND_PREFIX,
    LOCAL_TASKS_KEY,
    PortProblem,
    PublishedAddress,
    RoutingTable,
    RoutingUpdate,
    StateVersion,
)
from swarmlet.dataplane.proxy.call_log import TaskNetworkLog
from swarmlet.dataplane.proxy.node_connector import NodeConnector
from swarmlet.dataplane.proxy.proxy import Proxy, ProxyHooks
from swarmlet.dataplane.proxy.relay import RelayRestriction, RelayServer
from swarmlet.dataplane.proxy.task_connector import RecordRefusal
from swarmlet.dataplane.service_ips.handshakes import LOG_SOCKET, RAW_SOCKET
from swarmlet.dataplane.service_ips.host_rules import remove_nftables_rules
from swarmlet.dataplane.task_network import ALL_ADDRESSES, TaskNetwork
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId

if TYPE_CHECKING:
    from swarmlet.dataplane.ingress.engine import Ingress

DEAD_CONNECTION_CHECK_INTERVAL_S = 10.0
USE_REPORT_INTERVAL_S = 1.0

DataPlaneReport = tuple[dict[str, int], tuple[PortProblem, ...], list[str], tuple[str, ...]]
"""A process's status: counters, ports that failed to listen, all other problems, and those about the firewall."""


class DataPlaneHooks(Struct, frozen=True, kw_only=True):
    """The functions through which a data plane reaches its process, which is the main process or a worker."""

    offload_client: Callable[[PublishedAddress, socket.socket], bool]
    """Offers a client to a worker process, and returns whether that process took it."""
    on_service_used: Callable[[ServiceId], None]
    """Called when a service that can scale to zero receives traffic."""
    on_canary_counts: Callable[[CountsByTask], None]
    """Called with the response to a request for canary counts."""
    on_outcomes: Callable[[list[ShapeOutcomes]], None]
    """Called once a second with the outcomes of the ingress's requests, if it has had any."""
    on_refused: RecordRefusal
    """Called for a refused connection."""
    on_firewall_installed: Callable[[], None]
    """Called repeatedly while the firewall rules for this node's subnet are installed."""


class DataPlane:
    """The proxy, relay server, DNS server and ingress of one process, configured by control messages."""

    def __init__(self, start: StartupState, hooks: DataPlaneHooks) -> None:
        self.hooks = hooks
        self._setup = start.setup
        main_process_sockets = start.helps  # a worker's connections to the main process, which itself has None
        is_main_process = main_process_sockets is None
        self._shared_udp_ports = frozenset(Address(*address) for address in start.shared)
        host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        memory_bytes_max = compute_bytes_max(host_bytes, start.setup.cores)
        self._budget = ConnectionBudget.from_descriptor_limit(interpreter.raise_descriptor_limit(), memory_bytes_max)
        self._subnet = ""

        # Connections to other nodes ("peers"). A relay is an encrypted stream to a task on such a node.
        self._tls_contexts = PeerTlsContexts(*start.certificates, gate=PeerAuthorizer(*start.gate))
        self._relay_addresses: dict[NodeId, Address] = {}
        """Each node's relay address. Removed nodes stay in it, at a few bytes each."""
        peer_hooks = PeerHooks(
            # Agents make no RPCs to a data plane. Relays are authorized separately, by the relay server.
            is_authorized=lambda _peer, _rpc: False,
            # `NodeConnector` relays through a third node when it must, so the peer network needs no gateways.
            list_gateways=list,  # always an empty list
            is_alive=lambda _node: False,
            list_warm_peers=self._list_distant_nodes,
            on_join=None,
        )
        self._network = PeerNetwork(
            start.setup.node,
            self._tls_contexts,
            start.setup.relays,
            self._relay_addresses.get,
            self._budget,
            hooks=peer_hooks,
        )
        self._node_connector = NodeConnector(
            start.setup.node,
            self._serving_nodes,
            self._network.open_relay,
            self._network.can_relay_to,
            self._relay_addresses,
        )
        self._offered_connection_counts: dict[NodeId, int] = {}
        """For each peer, how many spare connections this node opens to it, because the peer cannot dial this node."""

        # Sockets that a predecessor has passed on.
        inherited = {Address(host, port): socket.socket(fileno=number) for host, port, number in start.listeners}
        self._relay_listener = inherited.pop(start.setup.relays, None)
        self._relay_problem = ""
        node = start.setup.node
        host = start.setup.listen_host
        descriptor_quota = self._budget.published
        # The listener for DNS and service IPs is not in the routing table. It is removed from `inherited`, because the
        # proxy closes the inherited sockets that it has no route for.
        dns_address = Address(ALL_ADDRESSES, self._redirect_port)
        has_service_discovery = bool(start.setup.virtual)  # `virtual` is the service IP range, or empty
        self._dns_listener = inherited.pop(dns_address, None) if has_service_discovery else None
        handshake_sockets = {key: inherited.pop(key) for key in (RAW_SOCKET, LOG_SOCKET) if key in inherited}

        # The proxy for this node's clients, and the relay server for those of other nodes.
        self._table = RoutingTable()
        self._local_endpoints = dict[tuple[TaskId, int], Address]()
        self._serving_nodes_cache: tuple[object, set[NodeId]] = None, set()
        """A cache: the routes, and the nodes that have serving tasks according to them."""
        self._relay_policy = RelayPolicyChecker(self._table)
        self._relay_restrictions = tuple(RelayRestriction(*row) for row in start.guarded)
        """The tasks that accept relays only from certain nodes."""
        proxy_hooks = ProxyHooks(
            # Both look up the service of a task IP. `caller_at` returns its ID, and `client_at` its directory entry.
            caller_at=self._relay_policy.service_of_task_ip,
            client_at=self._find_client_service,
            offload_client=hooks.offload_client,
            on_use=self._report_service_use,
            on_refused=hooks.on_refused,
        )
        self.proxy = Proxy(
            node,
            host,
            self._node_connector.open_relay,
            descriptor_quota,
            inherited,
            hooks=proxy_hooks,
            listens=is_main_process,
            shared=self._shared_udp_ports,
            memory=self._budget.memory,
        )
        local_task_connector = self.proxy.tasks.here
        self._relay_server = RelayServer(
            self._find_local_endpoint,
            self._budget,
            local_task_connector,
            self._node_connector.forward_relay,
            admits=self._relay_policy.is_allowed,
            list_restrictions=lambda: self._relay_restrictions,
            stack_of_task=self._relay_policy.stack_of_task,
        )
        self._network.on_relay(self._relay_server)

        # DNS, service IPs and the firewall belong to the main process, not to its workers.
        service_ip_range = start.setup.virtual if is_main_process else ""
        self._task_network = (
            self._create_task_network(service_ip_range, handshake_sockets) if service_ip_range else None
        )
        self.notes = self._task_network.notes if self._task_network is not None else TaskNetworkLog()
        """The log of the tasks' DNS lookups and refused connections."""
        self._may_have_stale_rules = self._task_network is None and is_main_process
        """True if service discovery is off, so that nftables rules from an earlier configuration must be removed."""

        self._ingress: Ingress | None = None
        """Loaded lazily with the first ingress rule."""
        self._use_reported_at: dict[ServiceId, float] = {}
        self._next_dead_connection_check_at = time.monotonic() + DEAD_CONNECTION_CHECK_INTERVAL_S

    async def open(self, start: StartupState) -> None:
        """Start listening and apply the configuration that was passed at startup."""
        if self._relay_listener is None:
            try:
                self._relay_listener = open_listener(self._setup.relays)
            except CannotListen as error:
                # Bind any free port instead. The peer network must start, because outgoing relays use it too.
                self._relay_problem = f"other nodes cannot reach this node's tasks: {error}"
                self._relay_listener = open_listener(Address(self._setup.relays.host, 0))
        await self._network.start(self._relay_listener)
        self._network.inbound.batch_max = BATCH_MAX  # accept relays as fast as clients of published ports
        self._network.inbound.open()

        self.apply_message(ControlKind.PEERS, (start.peers,))
        if start.rules:
            # The ingress must claim its inherited listeners before the routing table closes all unclaimed ones.
            self.apply_message(ControlKind.INGRESS, start.rules)
            self.apply_message(ControlKind.HOST_CERTIFICATES, start.host_certificates)
        if start.table:
            self.apply_message(ControlKind.ROUTING_UPDATE, (start.table,))
        # `start.names` holds the payloads of these service discovery messages, in this order.
        discovery_kinds = ControlKind.SERVICES, ControlKind.LOCAL_TASKS, ControlKind.NODES, ControlKind.EGRESS
        for kind, fields in zip(discovery_kinds, start.names, strict=False):
            self.apply_message(kind, fields)
        if self._task_network is not None:
            await self._task_network.open(self._dns_listener)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return self.proxy.counters.active + self._relay_server.connection_count + self.proxy.lingering_udp_ports

    # Control messages

    def apply_message(self, kind: str, fields: tuple[Any, ...]) -> bool:
        """Apply a control message. Return False if it is a routing table update that was rejected."""
        match kind:
            case ControlKind.ROUTING_UPDATE:
                return self._apply_table_update(RoutingUpdate.unpack(fields[0]))
            case ControlKind.CEDED_PORTS:
                self.proxy.set_ceded_ports({PublishedAddress(*row) for row in fields})
            case ControlKind.PEERS:
                self._update_peers(fields[0])
            case ControlKind.INGRESS:
                self._update_ingress_rules(*fields)
            case ControlKind.HOST_CERTIFICATES if self._ingress is not None:
                self._ingress.certificates.apply_update(*fields)
            case ControlKind.CHALLENGES if self._ingress is not None:
                self._ingress.certificates.set_challenges(*fields)
            case ControlKind.CANARY_COUNTS_REQUEST if self._ingress is not None:
                self.hooks.on_canary_counts(self._ingress.canaries.poll(fields[0]))
            case ControlKind.SERVICES:
                version, *other_fields = fields
                self._update_services(StateVersion(*version), *other_fields)
            case ControlKind.LOCAL_TASKS:
                self._update_clients(*fields)
            case ControlKind.NODES if self._task_network is not None:
                self._task_network.update_nodes(*fields)
            case ControlKind.EGRESS if self._task_network is not None:
                self._task_network.update_egress_policy(*fields)
            case _:
                self._apply_peer_message(kind, fields)
        return True

    def _apply_peer_message(self, kind: str, fields: tuple[Any, ...]) -> None:
        """Apply a control message about connections between nodes. Other kinds are ignored."""
        match kind:
            case ControlKind.AUTHORIZED_PEERS:
                self._network.set_peer_authorizer(PeerAuthorizer(*fields))
            case ControlKind.RELAY_RESTRICTIONS:
                self._relay_restrictions = tuple(RelayRestriction(*row) for row in fields)
            case ControlKind.NODE_UNREACHABLE:
                self._network.abort_unresponsive_connections(fields[0])
            case ControlKind.CERTIFICATES:
                self._tls_contexts.load_certificates(*fields)

    def _update_peers(self, rows: tuple[tuple[Any, ...], ...]) -> None:
        """Record the relay addresses of the other nodes, and how many spare connections to open to each."""
        peers = [RelayPeer(*row) for row in rows]
        self._relay_addresses.update({peer.node: Address(peer.host, peer.port) for peer in peers})
        self._network.inbound.member_hosts = {address.host for address in self._relay_addresses.values()}
        self._offered_connection_counts = {peer.node: peer.offers for peer in peers}
        self._network.offered_relays.maintain(self._offered_connection_counts)

    def _update_services(
        self, version: StateVersion, is_up_to_date: bool, services: tuple[tuple[Any, ...], ...]
    ) -> None:
        self._relay_policy.update_services(version, is_up_to_date, services)
        if self._task_network is not None:
            self._task_network.update_services(version, is_up_to_date, services)

    def _update_clients(
        self, clients: dict[str, ServiceId], is_complete: bool = True, subnet: str = "", one_off_ips: Iterable[str] = ()
    ) -> None:
        """Update the mapping of local task IPs to services, and the subnet of this node's containers."""
        self._relay_policy.update_local_tasks(clients, is_complete)
        if is_complete or subnet:  # otherwise the agent has just started and does not know the subnet yet
            self._subnet = subnet
        if self._task_network is not None:
            self._task_network.update_local_tasks(clients, is_complete, subnet, one_off_ips)

    def call_when_applied(self, callback: Callable[[], None]) -> None:
        """Call back once all messages so far are in effect. This may replace a callback that waits."""
        if self._task_network is None:
            callback()
        else:
            self._task_network.call_when_applied(callback)

    def expect_new_agent(self) -> None:
        """Prepare for a newly connected agent, which does not know the current routing table."""
        self._table.require_full_update()

    def _apply_table_update(self, update: RoutingUpdate) -> bool:
        """Apply a routing table update and pass the routes to all components. Return False if it was rejected."""
        if not self._table.apply_update(update):
            return False

        # Ingress backends and the route to local tasks have no listener.
        routes = {
            published: route
            for published, route in self._table.routes.items()
            if not published.host_address.startswith(BACKEND_PREFIX)
        }
        local_route = routes.pop(LOCAL_TASKS_KEY, None)
        # The route to local tasks gives the addresses to which relays from other nodes are connected.
        self._local_endpoints = {}
        if local_route:
            for endpoint in local_route.endpoints:
                if endpoint.local_address is not None:
                    self._local_endpoints[endpoint.task, endpoint.target_port] = endpoint.local_address

        self.proxy.update(routes, self._table.service_ip_by_task_ip, is_whole=update.is_full)
        if self._task_network is not None:
            self._task_network.on_table_changed()
        if self._ingress is not None:
            self._ingress.update_routes(self._table.routes)
        return True

    def _update_ingress_rules(
        self, version: StateVersion, is_up_to_date: bool, rules: tuple[tuple[Any, ...], ...]
    ) -> None:
        """Replace the ingress rules, and create the ingress when the first rule arrives."""
        if self._ingress is None:
            if not rules:
                return
            from swarmlet.dataplane.ingress.engine import Ingress  # lazy: most clusters have no ingress

            self._ingress = Ingress(self._setup, self.proxy, self._budget.published)
            self._ingress.update_routes(self._table.routes)
        self._ingress.update_rules(StateVersion(*version), is_up_to_date, rules)

    def _report_service_use(self, service: ServiceId) -> None:
        """Report traffic to a service, at most once a second."""
        now = time.monotonic()
        if now >= self._use_reported_at.get(service, 0.0) + USE_REPORT_INTERVAL_S:
            self._use_reported_at[service] = now
            self.hooks.on_service_used(service)

    # Handover to other processes

    def build_start_parameters(
        self, setup: DataPlaneConfig, listening: dict[Address, socket.socket], **others: Any
    ) -> StartupState:
        """Build the start parameters that give a successor or worker process the current configuration."""
        has_received_table = bool(self._table.stamp)
        return StartupState(
            setup=setup,
            certificates=self._tls_contexts.pem,
            table=self._table.as_update().pack() if has_received_table else b"",
            peers=tuple(
                (node, *address, self._offered_connection_counts.get(node, 0))
                for node, address in self._relay_addresses.items()
            ),
            listeners=tuple((*address, listener.fileno()) for address, listener in listening.items()),
            # `names` is the state of service discovery, and `rules` that of the ingress.
            names=self._task_network.handover_state if self._task_network is not None else (),
            rules=self._ingress.handover_state if self._ingress is not None else (),
            host_certificates=(self._ingress.certificates.by_host,) if self._ingress is not None else (),
            gate=self._tls_contexts.gate,  # which peers may connect
            guarded=self._relay_restrictions,
            **others,
        )

    def share_udp_ports(self) -> tuple[Address, ...]:
        """Share the UDP ports with a successor process, and return their addresses."""
        return (
            *self.proxy.share_udp_ports(),
            *(self._task_network.share_udp_ports() if self._task_network is not None else ()),
        )

    def service_ip_listener(self) -> dict[Address, socket.socket]:
        """Return the sockets for service IPs, by address. Empty if there are none."""
        return self._task_network.listening_sockets() if self._task_network is not None else {}

    def relay_listener(self) -> dict[Address, socket.socket]:
        """Return the listening socket for relays, by address. Empty if the relay port could not be bound."""
        if self._relay_listener is None or self._relay_problem:
            return {}
        return {self._setup.relays: self._relay_listener}

    def list_ports(self) -> list[PortStats]:
        """Return the ports that the proxy serves."""
        return list(self.proxy.port_stats())

    # Reporting and housekeeping

    def report(self) -> DataPlaneReport:
        """Return the current counters and problems."""
        counters = flatten_counters(self.proxy.counters) | flatten_counters(self._network.counters.relays, "relays_")
        counters["datagrams_dropped"] += self._relay_server.replies_dropped
        counters["shed_for_memory"] = self._budget.memory.shed_count
        problems = self._budget.problems(time.monotonic())
        if self._task_network is not None:
            counters |= self._task_network.counters
            problems += self._task_network.problems
        if self._ingress is not None and self._ingress.http2_problem:
            problems.append(self._ingress.http2_problem)
        if self._relay_problem:
            problems.append(self._relay_problem)
        firewall = self._task_network.firewall_problems if self._task_network is not None else ()
        return counters, self.proxy.problems(), problems, firewall

    def ingress_metrics(self) -> list[RouteMetrics]:
        """Return the ingress request metrics."""
        return self._ingress.collect_metrics() if self._ingress is not None else []

    def answer_stack_query(self, kind: str, stack: str, stack_created: int) -> list[Any]:
        """Return the URLs that this process has recently served for a stack, or its copies of the stack's requests."""
        if self._ingress is None:
            return []
        if kind == ControlKind.MIRROR_REQUEST:
            return self._ingress.collect_mirrored(stack, stack_created)
        return self._ingress.list_sampled_urls(stack, stack_created)

    async def tick(self) -> None:
        """Run periodic housekeeping. Call about once a second."""
        self._budget.memory.tick()
        busy_services = self.proxy.busy_scale_to_zero_services()
        if self._ingress is not None:
            self._ingress.tick()
            if outcomes := self._ingress.collect_outcomes():
                self.hooks.on_outcomes(outcomes)
            busy_services |= self._ingress.busy_scale_to_zero_services()
        for service in busy_services:
            self._report_service_use(service)

        # Check again whether connections to local tasks can keep the client's source IP.
        self.proxy.tasks.here.tick(self._subnet, self._setup.containers)
        # Less often, reset the connections whose peer has vanished without closing them.
        now = time.monotonic()
        if now >= self._next_dead_connection_check_at:
            self._next_dead_connection_check_at = now + DEAD_CONNECTION_CHECK_INTERVAL_S
            # Once, remove the nftables rules that an earlier configuration may have left. This is not done at startup,
            # when the previous process may still maintain them.
            if self._may_have_stale_rules:
                self._may_have_stale_rules = False
                await asyncio.to_thread(remove_nftables_rules, self._redirect_port)
            upstreams = self._ingress.upstreams if self._ingress is not None else ()
            await abort_lost_connections([*self.proxy.connections(), *upstreams, *self._relay_server.pipes()])

    def rebind_relay_port(self) -> None:
        """Retry binding the relay port if it was in use, usually by the previous process."""
        if self._relay_problem:
            with suppress(CannotListen):
                self._relay_listener = open_listener(self._setup.relays)
                self._network.inbound.replace_socket(self._relay_listener)
                self._relay_problem = ""

    def stop_accepting(self) -> None:
        """Stop accepting connections. Call repeatedly while draining, to close the relays that have become idle."""
        self.proxy.stop_accepting()
        self._relay_server.close_udp_relays()
        if self._task_network is not None:
            self._task_network.stop_accepting()
        self._network.stop_accepting()

    async def close(self) -> None:
        """Close all listeners and connections."""
        if self._task_network is not None:
            await self._task_network.close()
        await self.proxy.close()
        if self._ingress is not None:
            await self._ingress.close()
        await self._relay_server.close()
        await self._network.close()

    @property
    def _redirect_port(self) -> int:
        """The local port to which nftables redirects DNS queries and TCP connections to service IPs."""
        return self._setup.relays.port + 1

    def _create_task_network(
        self, service_ip_range: str, handshake_sockets: dict[Address, socket.socket]
    ) -> TaskNetwork:
        return TaskNetwork(
            service_ip_range,
            self._redirect_port,
            self._accept_service_ip_client,
            self.proxy.forward_datagram,
            self._table,
            containers=self._setup.containers,
            shared=self._shared_udp_ports,
            wake=self._report_service_use,
            on_firewall_installed=self.hooks.on_firewall_installed,
            check_port=self.proxy.port_checker.is_open,
            handshake_sockets=handshake_sockets,
        )

    def _accept_service_ip_client(self, destination: Address, client: socket.socket) -> None:
        """Pass a connection to a service IP to a worker process, or else serve it in this process."""
        published = PublishedAddress(*destination)
        if not self.hooks.offload_client(published, client):
            self.proxy.serve_client(published, client)

    # Callbacks of the peer network and the proxy

    def _find_client_service(self, address: str) -> ServiceEntry | None:
        """Return the service of the local task with an IP address, if this process runs service discovery."""
        return self._task_network.service_of_task_ip(address) if self._task_network is not None else None

    def _find_local_endpoint(self, task: TaskId, target_port: int, protocol: str) -> Address | None:
        """Return a local task's address for a relay. This node's published ports are excluded, as they would loop."""
        address = self._local_endpoints.get((task, target_port))
        # An `ANY_PORT` entry means that every port of the task is reachable at its IP.
        if address is None and (any_port_address := self._local_endpoints.get((task, ANY_PORT))) is not None:
            address = Address(any_port_address.host, target_port)
        return None if address is None or self.proxy.listens_on(address, protocol) else address

    def _list_distant_nodes(self) -> list[NodeId]:
        """Return the high-latency nodes that new connections may go to, those with the most endpoints first."""
        counts = Counter[NodeId]()
        for route in self._table.routes.values():
            for endpoint in route.endpoints:
                # An endpoint marked `is_far` is used only when no closer one is available.
                is_last_resort = endpoint.is_far or endpoint.is_unconfirmed
                is_distant = endpoint.distance_ms > 0  # nearby nodes have no recorded distance
                if is_distant and not is_last_resort:
                    counts[endpoint.node] += 1
        return [node for node, _ in counts.most_common()]

    def _serving_nodes(self) -> set[NodeId]:
        """Return the nodes that have serving tasks."""
        cached_routes, nodes = self._serving_nodes_cache
        if cached_routes is not self._table.routes:  # each table update creates a new object
            nodes = set()
            for route in self._table.routes.values():
                nodes.update(endpoint.node for endpoint in route.endpoints if not endpoint.is_unconfirmed)
            self._serving_nodes_cache = self._table.routes, nodes
        return nodes
