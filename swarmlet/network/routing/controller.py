"""Configures the node's data plane, the separate process that serves DNS, load balancing and HTTP ingress.

The controller connects four parts: `supervisor` keeps the process running, `node_routes` derives the routes, `feeder`
sends them, and `reports` holds what the process sends back. The controller decides what is sent, and in which order.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from swarmlet._util.supervision import LoopSupervisor
from swarmlet._util.waiting import ChangeSignal, sleep_until_next_interval, subscribe_to_signals, wait_for_event
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.dataplane.host.privileges import find_data_plane_uid
from swarmlet.dataplane.ingress.canary_counter import CountsByTask
from swarmlet.dataplane.protocol.messages import (
    ControlKind,
    DataPlaneConfig,
)
from swarmlet.dataplane.protocol.table import LOCAL_TASKS_KEY, PublishedAddress, StateVersion
from swarmlet.model.encrypted_fields import TextSource
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.observed import ObservedState, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.ceded_ports import CededPorts
from swarmlet.network.routing.egress_policy import EgressPolicyBuilder
from swarmlet.network.routing.encrypted_headers import HeaderDecryptor
from swarmlet.network.routing.feeder import RoutingTableSender
from swarmlet.network.routing.gates import RuleGates
from swarmlet.network.routing.node_routes import NodeRoutes, RoutesUpdate
from swarmlet.network.routing.relay_sources import AllowedRelaySources
from swarmlet.network.routing.reports import DataPlaneReports, DataPlaneUnavailable, RawPortStats
from swarmlet.network.routing.supervisor import DataPlaneSupervisor

RULES_WAIT_S = 5.0
"""How long starting tasks wait for the data plane to install the containers' firewall rules."""
CEDED_PORTS_INTERVAL_S = 1.0


class CertificateFeed(Protocol):
    """The source of the ingress's TLS certificates."""

    def reset_sent_state(self) -> None:
        """Forget what was sent, because a new data plane process has connected."""

    def pending_updates(
        self, state: ClusterState, hosts: Collection[str], is_certain: bool
    ) -> Iterator[tuple[Any, ...]]:
        """Yield the control messages that bring the data plane's certificates for the ingress `hosts` up to date.

        `is_certain` means that `state` contains everything that the cluster has committed.
        """


class DataPlaneController:
    """The agent's controller that keeps the data plane's configuration in sync with the cluster state."""

    def __init__(
        self,
        directory: Path,
        config: DataPlaneConfig,
        tls_contexts: PeerTlsContexts,
        get_raft_log_identity: Callable[[], tuple[str, int, str]],
        decryptor: TextSource,
        *,
        needed: asyncio.Event,
        get_certificates: Callable[[], CertificateFeed | None],
        on_use: Callable[[ServiceId], None],
        on_canary_counts: Callable[[CountsByTask], None],
    ) -> None:
        """Prepare the controller, which starts no process yet. `DataPlaneReports` describes the two callbacks.

        Args:
            directory: The node's data directory.
            config: The settings with which the data plane process must run.
            tls_contexts: The node's mTLS certificates and its rules for accepting other nodes.
            get_raft_log_identity: Identifies the Raft log. State revisions are comparable only within one log.
            decryptor: Decrypts the encrypted values in ingress rules, such as headers and password hashes.
            needed: The controller sets it once this node needs the process.
            get_certificates: Returns the source of TLS certificates, or None while this node serves no ingress.
        """
        self.supervisor = DataPlaneSupervisor(directory, config, tls_contexts, self, needed)
        self.reports = DataPlaneReports(lambda: self.supervisor.writer, on_use, on_canary_counts)
        self._get_certificates = get_certificates
        self.ingress_ports: tuple[int, ...] = ()
        """The cluster's ingress ports, even if this node does not serve them."""
        self._config = config
        self._tls_contexts = tls_contexts
        self._get_raft_log_identity = get_raft_log_identity
        self._routes = NodeRoutes(config)
        self._egress_builder = EgressPolicyBuilder(config.node)
        self._gates = RuleGates()
        self._relay_sources = AllowedRelaySources()
        self._ceded_ports = CededPorts(directory, config.node, find_data_plane_uid(), config.listen_host)
        self._header_decryptor = HeaderDecryptor(decryptor)
        self._sender: RoutingTableSender | None = None
        """Sends messages to the data plane process. None while no process is connected."""
        self._is_running_tasks = False
        """Whether the agent has finished starting and runs this node's tasks."""
        self._is_caught_up = False
        """Whether this node has received all committed cluster state since the agent started."""
        self._last_barrier = 0
        """The number of the latest call of `wait_until_applied`."""
        self._reconcile_requested = ChangeSignal()
        self._loops = LoopSupervisor(time.monotonic)
        # With a service IP range (`virtual`), tasks need the data plane's DNS as soon as they start.
        if config.virtual:
            self.supervisor.needed.set()

    async def run(
        self,
        get_state: Callable[[], ClusterState],
        get_observed: Callable[[], ObservedState],
        get_local_statuses: Callable[[], Mapping[TaskId, TaskStatus]],
        *signals: ChangeSignal,
    ) -> None:
        """Keep the data plane running and its tables up to date until cancelled.

        The tables are derived again whenever one of `signals` fires. The three callbacks return the current desired
        state, the state observed by gossip, and the statuses of this node's tasks.
        """

        async def follow_routes() -> None:
            with subscribe_to_signals(self._reconcile_requested, *signals) as changed:
                while True:
                    changed.clear()
                    self._reconcile(get_state(), get_observed(), dict(get_local_statuses()))
                    await wait_for_event(changed, self._routes.next_update_s)

        await self._ceded_ports.load()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.supervisor.run())
            # The decryptor fetches missing header values in the background, and then asks for the rules to be resent.
            group.create_task(self._loops.run(partial(self._header_decryptor.run, self._reconcile_requested.notify)))
            group.create_task(self._loops.run(partial(self._follow_busy_ports, get_state)))
            await self._loops.run(follow_routes)

    async def _follow_busy_ports(self, get_state: Callable[[], ClusterState]) -> None:
        """Keep the data plane away from the ports that other programs use, until cancelled."""
        while True:
            failing_ports = [problem.published for problem in self.reports.port_problems]
            if self._is_caught_up and await self._ceded_ports.update(get_state(), failing_ports, self.ingress_ports):
                if self._sender is not None:
                    self._sender.forget_routes()  # their addresses depend on the ceded ports
                self._reconcile_requested.notify()
            await sleep_until_next_interval(CEDED_PORTS_INTERVAL_S)

    def reconfigure(self, config: DataPlaneConfig) -> None:
        """Replace the data plane process with one that uses the new settings. The IP ranges must stay the same."""
        self._config = config
        self._ceded_ports.listen_host = config.listen_host
        self.supervisor.reconfigure(config)
        self._reconcile_requested.notify()

    def mark_serving(self, *, is_caught_up: bool) -> None:
        """Record that this agent is about to run tasks, so the data plane needs all of its tables.

        The data plane outlives the agent, and may have newer tables than a restarted agent that is still replaying its
        Raft log. It accepts an older table only if `is_caught_up` says that the agent has all committed state.
        """
        self._is_running_tasks = True
        self._is_caught_up = is_caught_up
        self._reconcile_requested.notify()

    async def wait_for_firewall_rules(self) -> None:
        """Wait until the data plane has installed the containers' firewall rules, which are missing after a boot.

        Returns after `RULES_WAIT_S` in any case, because tasks must also run while the data plane is down.
        """
        await wait_for_event(self.reports.rules_installed, RULES_WAIT_S)

    async def wait_until_applied(self, timeout_s: float) -> bool:
        """Wait until the data plane's DNS and firewall reflect the current state and task statuses.

        The wait outlasts a restart of the process. Returns False after the timeout, or at once while no process can be
        started.
        """
        if self.supervisor.start_problem:
            return False
        self._last_barrier += 1
        self._reconcile_requested.notify()
        return await self.reports.passed_barrier.wait_until_reached(self._last_barrier, timeout_s)

    def renew_certificates(self) -> None:
        """Send the node's current mTLS certificates to the data plane."""
        if self._sender is not None:
            self._sender.send(ControlKind.CERTIFICATES, *self._tls_contexts.relay_pem)

    def send_authorized_peers(self, authorizer: PeerAuthorizer) -> None:
        """Tell the data plane which nodes may open mTLS connections to it, if that has changed."""
        if self._sender is not None:
            self._sender.send_if_changed(ControlKind.AUTHORIZED_PEERS, *authorizer)

    def poll_canaries(self, latency_limits_s: Mapping[TaskId, float]) -> None:
        """Ask the data plane for the request counts of the canary tasks, given with their latency limits.

        The response arrives later, through the callback `on_canary_counts`.
        """
        if self._sender is not None:
            self._sender.send(ControlKind.CANARY_COUNTS_REQUEST, latency_limits_s)

    async def list_ports(self) -> RawPortStats:
        """Return the ports and endpoints that the process serves. Raises `DataPlaneUnavailable`."""
        if self.supervisor.writer is None:
            raise DataPlaneUnavailable(self.supervisor.start_problem or "this node is not serving traffic (yet)")
        return await self.reports.request_ports(self.supervisor.writer)

    def ingress_unavailable_reason(self) -> str:
        """Return why this node cannot serve requests from outside, or an empty string."""
        if not self._is_caught_up:
            return "the node has not caught up with the cluster yet"
        if self.supervisor.is_missing:
            return "the data plane is not running"
        # The node cannot serve requests if its HTTP or HTTPS port failed to open. "" is the default listen address.
        ingress_addresses = PublishedAddress("", self._config.http_port), PublishedAddress("", self._config.https_port)
        for problem in self.reports.port_problems:
            if problem.published in ingress_addresses:
                return str(problem)
        return ""

    def problems(self) -> list[str]:
        """Return the current problems of the data plane process, its ports and its routes."""
        process_problem = self.supervisor.problem()
        problems = [process_problem] if process_problem else []
        problems += map(str, self.reports.port_problems)
        problems += map(str, self._routes.table.conflicts)
        problems += map(str, self._routes.table.faults)
        problems += map(str, self.reports.problems)
        problems += self._header_decryptor.problems()
        problems += self._loops.problems()
        return problems

    # Events of the connection to the data plane process, called by `DataPlaneSupervisor`

    def on_connected(self, writer: asyncio.StreamWriter) -> None:
        """Send the initial configuration to a newly connected data plane process."""
        self._sender = RoutingTableSender(writer, self._config.node)
        self.renew_certificates()
        self.send_authorized_peers(self._tls_contexts.gate)
        if (feed := self._get_certificates()) is not None:
            feed.reset_sent_state()
        self._reconcile_requested.notify()

    def on_message(self, kind: str, fields: tuple[Any, ...]) -> None:
        """Record a report from the data plane, or resend the whole table after a rejected update."""
        if kind != ControlKind.UPDATE_REJECTED:
            self.reports.receive(kind, fields)
        elif self._sender is not None:
            # Without a record of the routes sent earlier, the next update contains the whole table.
            self._sender.forget_routes()
            # While the agent is behind, an immediate retry would be rejected too. Catching up triggers one later.
            if self._is_caught_up:
                self._reconcile_requested.notify()

    def on_disconnected(self) -> None:
        """Discard the state of the lost connection to the data plane."""
        self._sender = None
        self.reports.ingress_metrics_at = None

    # Reconciliation

    def _reconcile(self, state: ClusterState, observed: ObservedState, statuses: Mapping[TaskId, TaskStatus]) -> None:
        """Derive this node's routes from the cluster state, and send the changes to the data plane."""
        update = self._routes.update(state, observed, statuses, self._is_running_tasks)

        # Even without service discovery, the data plane process is needed once there is a port or an ingress rule.
        if self._routes.table.routes or self._routes.table.rules:
            self.supervisor.needed.set()
        # All routes are derived again once a minute. That is also the time to retry an upgrade of the data plane
        # process, in case the new process failed to start.
        if update.completes_full_pass:
            self.supervisor.replace_if_outdated()

        if self._sender is not None:
            self._send_tables(self._sender, update, state, observed)

    def _send_tables(
        self, sender: RoutingTableSender, update: RoutesUpdate, state: ClusterState, observed: ObservedState
    ) -> None:
        """Send every changed table to the data plane: peers, network policy, DNS, routes and ingress rules."""
        # The version lets the data plane reject tables that are older than the ones it has.
        state_version = StateVersion(self._get_raft_log_identity(), state.revision)
        is_caught_up = self._is_caught_up

        # Connections between nodes: the peers' addresses, and which peers may connect to which local tasks.
        sender.send_peers(observed.nodes)
        if self._is_running_tasks:
            sender.send_if_changed(
                ControlKind.RELAY_RESTRICTIONS, *self._relay_sources.derive_relay_restrictions(state)
            )
        # Service discovery is enabled only on a node that has a service IP range (`virtual`).
        if self._config.virtual:
            self._send_task_network(sender, state_version, state, observed)

        # This precedes the routes and the ingress rules, which open ports.
        sender.send_if_changed(ControlKind.CEDED_PORTS, *sorted(self._ceded_ports.ports))

        # Normally only changed routes are sent. After the periodic derivation of all routes, the whole table is sent.
        if update.has_changes or update.completes_full_pass or not sender.has_sent_routes:
            service_routes = self._ceded_ports.narrow_routes(self._routes.table.routes)
            routes = {**service_routes, LOCAL_TASKS_KEY: self._routes.local_tasks_route}
            sender.send_routes(routes, state_version, is_caught_up=is_caught_up, in_full=update.completes_full_pass)

        # Ingress rules refer to routes, so they follow them.
        self._send_ingress(sender, state_version, state)

        # A new process gets a barrier that its predecessor has not passed, since each connection has its own sender.
        if self._last_barrier > self.reports.passed_barrier.value:
            sender.send_if_changed(ControlKind.BARRIER, self._last_barrier)

    def _send_task_network(
        self, sender: RoutingTableSender, state_version: StateVersion, state: ClusterState, observed: ObservedState
    ) -> None:
        """Send what the local tasks need for DNS and outgoing connections.

        The egress policy and the services go before the local tasks' addresses, because the data plane refuses a task's
        connections while it lacks the policy or the service of that task.
        """
        table = self._routes.table
        policy = self._egress_builder.update(state, observed, table, self.ingress_ports)
        sender.send_if_changed(ControlKind.EGRESS, policy, self._is_caught_up)
        sender.send_services(table, state_version, is_caught_up=self._is_caught_up)
        sender.send_if_changed(ControlKind.LOCAL_TASKS, *self._routes.local_task_ips)
        # An agent that is still starting knows few nodes, so it would send an incomplete list of names.
        if self._is_running_tasks:
            sender.send_node_names(observed.nodes.values())

    def _send_ingress(self, sender: RoutingTableSender, state_version: StateVersion, state: ClusterState) -> None:
        """Send the changed ingress rules, and the TLS certificates for their hosts."""
        table = self._routes.table
        certificate_messages = []
        feed = self._get_certificates()
        if feed is not None and table.rules:
            # Signing certificates is slow, so it is done before the rules are sent. The rules open the HTTPS port, on
            # which handshakes fail until the certificates follow.
            hosts = {rule.host for rule in table.rules}
            certificate_messages = list(feed.pending_updates(state, hosts, self._is_caught_up))

        # A node without ingress ports gets no rules, since it may not be allowed to decrypt their headers.
        serves_ingress = self._config.http_port or self._config.https_port
        rules = self._header_decryptor.decrypt(table.rules if serves_ingress else ())
        rules = self._gates.add_volumes(state, rules)
        sender.send_ingress_rules(rules, state_version, is_caught_up=self._is_caught_up)
        for message in certificate_messages:
            sender.send(*message)
