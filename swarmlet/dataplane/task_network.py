"""Networking for one host's tasks: DNS, service IPs and firewall rules."""

import asyncio
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from ipaddress import IPv4Network

import structlog

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport import CannotListen
from swarmlet.cluster.transport.sockets import open_listener
from swarmlet.dataplane.dns.server import DiscoveryState, DnsServer
from swarmlet.dataplane.dns.upstream import UpstreamResolver
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.egress import EgressPolicy
from swarmlet.dataplane.protocol.messages import RULES_RESTORED_EVENT
from swarmlet.dataplane.protocol.table import AllowedCaller, RoutingTable, StateVersion
from swarmlet.dataplane.received_directory import ReceivedServiceDirectory
from swarmlet.dataplane.service_ips.handshakes import CheckPort, HandshakeGate
from swarmlet.dataplane.service_ips.host_rules import (
    DISCOVERY_PROBLEM,
    VERIFY_INTERVAL_S,
    DesiredRules,
    NftablesReconciler,
)
from swarmlet.dataplane.service_ips.kernel import dns_server_ip
from swarmlet.dataplane.service_ips.tcp import ServiceIpTcpListener
from swarmlet.dataplane.service_ips.udp import ForwardDatagram, ServiceIpUdpListener
from swarmlet.model.ids import Address, ServiceId

ALL_ADDRESSES = "0.0.0.0"
FIREWALL_CHECK_INTERVAL_S = 60.0

log = structlog.get_logger()


class TaskNetwork:
    """The DNS server, service IP listeners and firewall rules that serve this host's tasks."""

    def __init__(
        self,
        service_ip_range: str,
        port: int,
        forward_connection: Callable[[Address, socket.socket], None],
        forward_datagram: ForwardDatagram,
        table: RoutingTable,
        *,
        containers: str = "",
        shared: Collection[Address],
        wake: Callable[[ServiceId], None],
        on_firewall_installed: Callable[[], None],
        check_port: CheckPort | None,
        handshake_sockets: Mapping[Address, socket.socket],
    ) -> None:
        """Create the components without opening any socket.

        `containers` is the cluster-wide task IP range. Connections to service IPs are redirected to `port`, and
        datagrams to the next port. `shared` lists the UDP ports that the predecessor process still has open.

        `wake` is called for DNS queries about services that are scaled to zero. `on_firewall_installed` is called after
        each reconciliation that leaves the rules for this node's subnet installed.

        With `check_port`, a task's TCP handshake is held until the service's port is checked, and refused if that is
        closed. `handshake_sockets` are the predecessor's sockets for this purpose.
        """
        self.at = Address(ALL_ADDRESSES, port)
        """The local address to which nftables redirects DNS queries and TCP connections to service IPs."""
        self._discovery = DiscoveryState(table)
        self.notes = self._discovery.notes
        """The log of the tasks' DNS lookups and refused connections."""
        ranges = tuple(IPv4Network(cidr) for cidr in (service_ip_range, containers) if cidr)
        self._received_directory = ReceivedServiceDirectory(self._discovery.directory, ranges)
        """The latest directory from the agent.

        DNS serves it only after the firewall admits its tasks, since clients connect as soon as a name resolves.
        """
        self._dns_server = DnsServer(self._discovery, UpstreamResolver(), wake)
        self._tcp_listener = ServiceIpTcpListener(
            self._discovery, self._dns_server, dns_server_ip(service_ip_range), forward_connection
        )
        self._udp_listener = ServiceIpUdpListener(
            self._discovery, Address(ALL_ADDRESSES, port + 1), forward_datagram, shared=shared
        )
        self._listener: socket.socket | None = None
        self._handshakes: HandshakeGate | None = None
        if check_port is not None:
            self._handshakes = HandshakeGate(self._discovery, port, check_port, handshake_sockets)
        self._rules = NftablesReconciler(service_ip_range, containers, port)
        self._repair_count = 0
        self._scope = TaskScope("names")
        self._changed = asyncio.Event()
        self._unavailable: dict[str, str] = {}
        """Features that are unavailable on this host, with the reason."""
        self._has_egress = False
        """True once an egress policy has been received."""
        self._is_egress_up_to_date = False
        """True if that policy came from an agent that had all committed cluster state."""
        self._applied_rules: DesiredRules | None = None
        """The rules that were last applied to the kernel."""
        self._next_firewall_check_at = 0.0
        self._is_draining = False
        self._on_firewall_installed = on_firewall_installed
        self._is_reconciling = False
        self._after_this_pass: Callable[[], None] | None = None
        self._after_next_pass: Callable[[], None] | None = None

    async def open(self, inherited: socket.socket | None) -> None:
        """Start serving, on the predecessor's listener if there is one."""
        # The previous process has already installed the rules for this directory.
        self._discovery.set_directory(self._received_directory.directory)
        if inherited is not None:
            self._listen(inherited)
        await self._reconcile()
        self._scope.spawn(self._reconcile_loop())

    async def _reconcile_loop(self) -> None:
        """Reconcile twice a second, and immediately when tasks change."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(VERIFY_INTERVAL_S):
                    await self._changed.wait()
            self._changed.clear()
            if self._is_draining:
                continue  # the next process has taken over
            try:
                await self._reconcile()
                await self._check_firewall()
            except Exception:  # the next pass may succeed, whatever is wrong with the host's rules
                log.exception("task_network_sync_failed")

    async def _reconcile(self) -> None:
        """Apply the firewall rules for the latest directory, and then let DNS serve that directory."""
        directory = self._received_directory.directory
        self._is_reconciling = True
        self._after_this_pass, self._after_next_pass = self._after_next_pass, None
        try:
            await self._apply_host_setup()
        finally:  # DNS is updated even if the rules could not be applied
            if directory is not self._discovery.directory:
                self._discovery.set_directory(directory)
            self._is_reconciling = False
            if self._after_this_pass is not None:
                self._after_this_pass()

    async def _apply_host_setup(self) -> None:
        """Open the listeners and apply the firewall rules."""
        unavailable = dict[str, str]()
        try:
            if self._listener is None:
                self._listen(open_listener(self.at))
            if not self._dns_server.is_open:
                self._dns_server.open(*self.at)
        except (CannotListen, OSError) as error:
            unavailable[DISCOVERY_PROBLEM] = str(error)
        try:
            self._udp_listener.open()
        except (CannotListen, OSError) as error:
            unavailable["services can't be reached by name over UDP on this node"] = str(error)

        # Once this node has tasks, open the gate that holds their TCP handshakes until the service's port is checked. A
        # closed port then refuses the connection.
        has_tasks = self._received_directory.subnet or self._received_directory.clients
        if self._handshakes is not None and self._listener is not None and has_tasks:
            self._handshakes.open()

        # Apply the nftables rules. A check time of 0 makes the next pass inspect the host's other firewalls.
        had_tasks = self._applied_rules is not None and bool(self._applied_rules.tasks)
        self._applied_rules = self._desired_rules()
        if self._applied_rules.tasks and not had_tasks:
            self._next_firewall_check_at = 0.0  # the container engine has written its rules by now
        were_rules_restored = await asyncio.to_thread(self._rules.reconcile, self._applied_rules)
        if were_rules_restored:
            self._repair_count += 1
            self._next_firewall_check_at = 0.0  # the firewall may have been reloaded
            log.warning(RULES_RESTORED_EVENT, hint="another program changed the rules for tasks and service IPs")
        if self._applied_rules.subnet:  # the rules now cover this node's containers
            self._on_firewall_installed()

        # Log each problem only when it appears or changes.
        unavailable |= self._rules.problems
        for feature, reason in unavailable.items():
            if self._unavailable.get(feature) != reason:
                log.error("task_network_degraded", problem=feature, reason=reason)
        self._unavailable = unavailable

    async def _check_firewall(self) -> None:
        """Check whether another firewall on the host blocks the tasks, if that check is due."""
        is_discovery_working = DISCOVERY_PROBLEM not in self._unavailable
        if is_discovery_working and time.monotonic() >= self._next_firewall_check_at:
            self._next_firewall_check_at = time.monotonic() + FIREWALL_CHECK_INTERVAL_S
            await asyncio.to_thread(self._rules.check_firewall)

    def _desired_rules(self) -> DesiredRules:
        """Collect the current inputs from which the nftables rules are generated."""
        tcp_port = self.at.port
        # The UDP listener uses the port after the TCP listener's. 0 means that it is not open.
        udp_port = tcp_port + 1 if self._udp_listener.is_open else 0
        is_listening = self._listener is not None
        tasks = self._received_directory.directory.services_by_task_ip
        egress = self._discovery.egress if self._has_egress else None
        return DesiredRules(
            is_listening,
            udp_port,
            self._received_directory.subnet,
            tasks,
            self._allowed_callers_by_service(),
            self._received_directory.has_all_clients,
            egress,
            holds_handshakes=self._handshakes is not None and self._handshakes.is_open,
        )

    def _allowed_callers_by_service(self) -> dict[ServiceId, tuple[AllowedCaller, ...]]:
        """Return the allowed callers of each service that has local tasks and a network policy."""
        local_services = {
            service.id: service for service in self._received_directory.directory.services_by_task_ip.values()
        }
        callers_by_service = {}
        for service_id, service in local_services.items():
            callers = self._discovery.allowed_callers(service)
            if callers is not None:
                callers_by_service[service_id] = callers
        return callers_by_service

    @property
    def problems(self) -> list[str]:
        """The current problems with listeners and the firewall."""
        unavailable = (f"{feature}: {reason}" for feature, reason in self._unavailable.items())
        return [*unavailable, *self.firewall_problems, *filter(None, [self._rules.check_problem])]

    @property
    def firewall_problems(self) -> tuple[str, ...]:
        """The problems caused by another firewall on the host that drops the tasks' packets."""
        rules = self._rules
        return tuple(filter(None, (rules.firewall_problem, rules.forwarding_problem, rules.ipv6_problem)))

    @property
    def counters(self) -> dict[str, int]:
        """How often the rules had to be restored, by metric name."""
        return {"rules_restored": self._repair_count}

    def _listen(self, listener: socket.socket) -> None:
        self._listener = listener
        self._tcp_listener.listen(listener)

    def listening_sockets(self) -> dict[Address, socket.socket]:
        """Return the sockets for service IPs that a successor inherits, by address."""
        handshake_sockets = self._handshakes.sockets if self._handshakes is not None else {}
        if self._listener is None:
            return handshake_sockets
        listen_address = self.at
        return {**handshake_sockets, listen_address: self._listener}

    def share_udp_ports(self) -> list[Address]:
        """Share the UDP ports with a successor process, and return their addresses."""
        return self._udp_listener.share_port()

    def stop_accepting(self) -> None:
        """Stop listening and leave the firewall rules to the next process."""
        self._is_draining = True
        if self._handshakes is not None:
            self._handshakes.stop_listening()
        self._tcp_listener.stop_accepting()
        self._dns_server.stop_listening()
        self._udp_listener.stop_listening()

    async def close(self) -> None:
        """Close all listeners and connections."""
        await self._scope.close()
        if self._handshakes is not None:
            await self._handshakes.close()
        await self._udp_listener.close()
        await self._tcp_listener.close()
        await self._dns_server.close()

    @property
    def handover_state(self) -> tuple[tuple[object, ...], ...]:
        """The arguments with which another process restores the services, clients, nodes and egress policy."""
        if not (directory := self._received_directory.export_for_successor()):
            return ()
        egress = [(self._discovery.egress, self._is_egress_up_to_date)] if self._has_egress else []
        return *directory, *egress

    # Control messages

    def update_services(
        self, version: StateVersion, is_up_to_date: bool, services: tuple[tuple[object, ...], ...]
    ) -> None:
        """Replace the known services, unless the message is outdated."""
        if self._received_directory.set_services(version, is_up_to_date, services):
            self._changed.set()

    def update_local_tasks(
        self, clients: dict[str, ServiceId], is_complete: bool = True, subnet: str = "", one_off_ips: Iterable[str] = ()
    ) -> None:
        """Update the service of each local task address, and the subnet of this node's containers.

        `is_complete` is False while a newly started agent does not know all local tasks yet.
        """
        # An IP that is new or has moved to another service must not show the refusals of its previous owner.
        for address, _ in clients.items() - self._received_directory.clients.items():
            self.notes.clear_refusals(address)
        self._received_directory.set_clients(clients, is_complete, subnet, one_off_ips)
        self._changed.set()

    def update_nodes(self, nodes: dict[str, str]) -> None:
        """Replace the mapping of node names to addresses."""
        self._received_directory.set_nodes(nodes)
        self._changed.set()

    def update_egress_policy(self, policy: tuple[object, ...], is_up_to_date: bool) -> None:
        """Replace the egress policy, unless a provisional policy would replace a complete one."""
        if is_up_to_date or not self._is_egress_up_to_date:
            self._discovery.egress = EgressPolicy.unpack(policy)
            self._is_egress_up_to_date = is_up_to_date
            self._has_egress = True
            self._changed.set()

    def call_when_applied(self, callback: Callable[[], None]) -> None:
        """Call back once DNS and the firewall reflect all updates so far. This may replace a callback that waits."""
        if self._is_draining:
            return  # the agent asks the next process
        if self._changed.is_set():
            self._after_next_pass = callback
        elif self._is_reconciling:
            self._after_this_pass = callback
        else:
            callback()

    def service_of_task_ip(self, address: str) -> ServiceEntry | None:
        """Return the service of the local task that has this address."""
        return self._discovery.directory.service_of_task_ip(address)

    def on_table_changed(self) -> None:
        """React to a new routing table, in which allowed callers or tasks may have changed."""
        self._discovery.notify_change()
        if self._applied_rules is not None and self._desired_rules() != self._applied_rules:
            self._changed.set()
