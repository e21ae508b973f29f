"""The agent's controller for the node's data plane process.

The controller connects four parts: `supervisor` keeps the process running, `node_routes` derives the routes, `feeder`
sends them, and `reports` holds what the process sends back. The controller decides what is sent, and in which order.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from swarmlet._util.supervision import LoopSupervisor
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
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
from swarmlet.network.routing.egress_policy import EgressPolicyBuilder
from swarmlet.network.routing.encrypted_headers import HeaderDecryptor
from swarmlet.network.routing.feeder import RoutingTableSender
from swarmlet.network.routing.node_routes import NodeRoutes, RoutesUpdate
from swarmlet.network.routing.relay_sources import AllowedRelaySources
from swarmlet.network.routing.reports import DataPlaneReports, DataPlaneUnavailable, ShownPorts
from swarmlet.network.routing.supervisor import DataPlaneSupervisor

RULES_WAIT_S = 5.0


class CertificateFeed(Protocol):
    """The source of the ingress's TLS certificates."""

    def reset_sent_state(self) -> None:
        """Forget what was sent, because a new data plane process has connected."""

    def pending_updates(
        self, state: ClusterState, hosts: Collection[str], is_certain: bool
    ) -> Iterator[tuple[Any, ...]]:
        """Yield the control messages that bring the data plane's certificates up to date."""


class DataPlaneController:
    """The agent's controller that keeps the data plane's configuration in sync with the cluster state."""

    def __init__(
        self,
        directory: Path,
        setup: DataPlaneConfig,
        contexts: PeerTlsContexts,
        lineage: Callable[[], tuple[str, int, str]],
        texts: TextSource,
        *,
        needed: asyncio.Event,
        get_certificates: Callable[[], CertificateFeed | None],
        on_use: Callable[[ServiceId], None],
        on_canary_counts: Callable[[CountsByTask], None],
    ) -> None:
        """Prepare the controller, which starts no process yet. `DataPlaneReports` describes the two callbacks.

        Args:
            directory: The node's data directory.
            lineage: Identifies the Raft log that the state comes from.
            needed: The controller sets it once this node needs the process.
            get_certificates: Returns the source of TLS certificates, or None while this node serves no ingress.
        """
        self.supervisor = DataPlaneSupervisor(directory, setup, contexts, self, needed)
        self.reports = DataPlaneReports(lambda: self.supervisor.writer, on_use, on_canary_counts)
        self._get_certificates = get_certificates
        self.ingress_ports: tuple[int, ...] = ()
        """The cluster's ingress ports, even if this node does not serve them."""
        self._setup = setup
        self._contexts = contexts
        self._lineage = lineage
        self._routes = NodeRoutes(setup)
        self._egress = EgressPolicyBuilder(setup.node)
        self._sources = AllowedRelaySources()
        self._headers = HeaderDecryptor(texts)
        self._feeder: RoutingTableSender | None = None
        self._is_serving = self._is_caught_up = False
        self._needs_pass = ChangeSignal()
        self._loops = LoopSupervisor()
        if setup.virtual:
            self.supervisor.needed.set()  # tasks need DNS as soon as they start

    async def run(
        self,
        state: Callable[[], ClusterState],
        observed: Callable[[], ObservedState],
        statuses: Callable[[], Mapping[TaskId, TaskStatus]],
        *signals: ChangeSignal,
    ) -> None:
        """Reconcile on every signal until cancelled. `statuses` returns those of this node's tasks."""

        async def follow_routes() -> None:
            with subscribe_to_signals(self._needs_pass, *signals) as woken:
                while True:
                    woken.clear()
                    self._reconcile(state(), observed(), dict(statuses()))
                    await wait_for_event(woken, self._routes.next_update_s)

        async with asyncio.TaskGroup() as group:
            group.create_task(self.supervisor.run())
            group.create_task(self._loops.run(partial(self._headers.run, self._needs_pass.notify)))
            await self._loops.run(follow_routes)

    def reconfigure(self, setup: DataPlaneConfig) -> None:
        """Have the process hand over to a successor with new settings. Its IP ranges cannot change."""
        self._setup = setup
        self.supervisor.reconfigure(setup)
        self._needs_pass.notify()

    def mark_serving(self, *, is_caught_up: bool) -> None:
        """Record that this agent is about to run tasks, so the data plane needs all of its tables.

        Only with the whole committed state (`is_caught_up`) may they replace newer ones of a previous run.
        """
        self._is_serving = True
        self._is_caught_up = is_caught_up
        self._needs_pass.notify()

    async def wait_for_firewall_rules(self) -> None:
        """Wait until the process has installed the rules for containers, which the kernel lacks after a boot.

        Gives up after `RULES_WAIT_S`, because tasks must also run without the process. `problems` reports that.
        """
        await wait_for_event(self.reports.rules_installed, RULES_WAIT_S)

    def renew_certificates(self) -> None:
        """Send the node's current mTLS certificates to the data plane."""
        if self._feeder is not None:
            self._feeder.send(ControlKind.CERTIFICATES, *self._contexts.relay_pem)

    def send_authorized_peers(self, gate: PeerAuthorizer) -> None:
        """Send the peer admission rules to the data plane if they have changed."""
        if self._feeder is not None:
            self._feeder.send_if_changed(ControlKind.AUTHORIZED_PEERS, *gate)

    def poll_canaries(self, limits_s: Mapping[TaskId, float]) -> None:
        """Request the canaries' counts, which arrive at `on_canary_counts`."""
        if self._feeder is not None:
            self._feeder.send(ControlKind.CANARY_COUNTS_REQUEST, limits_s)

    async def list_ports(self) -> ShownPorts:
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
        ingress_addresses = PublishedAddress("", self._setup.http_port), PublishedAddress("", self._setup.https_port)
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
        problems += self._headers.problems()
        problems += self._loops.problems()
        return problems

    # Called by the supervisor

    def on_connected(self, writer: asyncio.StreamWriter) -> None:
        """Send the initial configuration to a newly connected data plane process."""
        self._feeder = RoutingTableSender(writer, self._setup.node)
        self.renew_certificates()
        self.send_authorized_peers(self._contexts.gate)
        if (feed := self._get_certificates()) is not None:
            feed.reset_sent_state()
        self._needs_pass.notify()

    def on_message(self, kind: str, fields: tuple[Any, ...]) -> None:
        """Record a report from the data plane, or resend the whole table after a rejected update."""
        if kind != ControlKind.UPDATE_REJECTED:
            self.reports.receive(kind, fields)
        elif self._feeder is not None:
            self._feeder.forget_routes()
            if self._is_caught_up:  # otherwise catching up triggers the next pass
                self._needs_pass.notify()

    def on_disconnected(self) -> None:
        """Discard the state of the lost connection to the data plane."""
        self._feeder = None
        self.reports.ingress_metrics_at = None

    # Reconciliation

    def _reconcile(self, state: ClusterState, observed: ObservedState, statuses: Mapping[TaskId, TaskStatus]) -> None:
        update = self._routes.update(state, observed, statuses, self._is_serving)
        if self._routes.table.routes or self._routes.table.rules:
            self.supervisor.needed.set()
        if update.completes_full_pass:
            self.supervisor.replace_if_outdated()  # in case the first successor failed to start
        if self._feeder is not None:
            self._send_tables(self._feeder, update, state, observed)

    def _send_tables(
        self, feeder: RoutingTableSender, update: RoutesUpdate, state: ClusterState, observed: ObservedState
    ) -> None:
        stamp = StateVersion(self._lineage(), state.revision)
        is_caught_up = self._is_caught_up
        feeder.send_peers(observed.nodes)
        if self._is_serving:
            feeder.send_if_changed(ControlKind.RELAY_RESTRICTIONS, *self._sources.derive_relay_restrictions(state))
        if self._setup.virtual:
            self._send_task_network(feeder, stamp, state, observed)
        if update.has_changes or update.completes_full_pass or not feeder.has_sent_routes:
            routes = {**self._routes.table.routes, LOCAL_TASKS_KEY: self._routes.local_route}
            feeder.send_routes(routes, stamp, is_caught_up=is_caught_up, in_full=update.completes_full_pass)
        self._send_ingress(feeder, stamp, state)  # after the routes that its rules lead to

    def _send_task_network(
        self, feeder: RoutingTableSender, stamp: StateVersion, state: ClusterState, observed: ObservedState
    ) -> None:
        """Send policy and services before the clients: the process refuses a client that lacks either."""
        table = self._routes.table
        policy = self._egress.update(state, observed, table, self.ingress_ports)
        feeder.send_if_changed(ControlKind.EGRESS, policy, self._is_caught_up)
        feeder.send_services(table, stamp, is_caught_up=self._is_caught_up)
        feeder.send_if_changed(ControlKind.LOCAL_TASKS, *self._routes.clients)
        if self._is_serving:  # before that, most nodes are still unknown
            feeder.send_node_names(observed.nodes.values())

    def _send_ingress(self, feeder: RoutingTableSender, stamp: StateVersion, state: ClusterState) -> None:
        table = self._routes.table
        certificates = []
        feed = self._get_certificates()
        if feed is not None and table.rules:
            # Sign first, which takes a while: the rules open the port, and handshakes fail without certificates.
            hosts = {rule.host for rule in table.rules}
            certificates = list(feed.pending_updates(state, hosts, self._is_caught_up))

        # A node that does not serve the ingress may not have the headers.
        rules = self._headers.decrypt(table.rules if self._setup.http_port or self._setup.https_port else ())
        feeder.send_ingress_rules(rules, stamp, is_caught_up=self._is_caught_up)
        for message in certificates:
            feeder.send(*message)
