"""Send each Raft voter's list of failed nodes to the leader, and probe the hosts of unreachable agents.

- A voter sends its report over TCP when the report changes or the leader changes, and every `REPEAT_S` while the report
  is not empty. The leader thus never has to poll and does not depend on UDP.
- Only reports from voters are stored. Followers store them too, because a report may arrive just before the node learns
  that it has become the leader.
"""

import asyncio
import time
from collections.abc import Callable, Mapping

import structlog

from swarmlet._util.waiting import ChangeSignal, sleep_until_next_interval, subscribe_to_signals, wait_for_event
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import Notification, PeerNetwork, TrustLevel, accepts_connections
from swarmlet.cluster.transport.id_lists import IdList
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.workloads.controllers.nodes import failure_detection
from swarmlet.workloads.controllers.nodes.failure_detection import (
    SILENT,
    TCP_PROBE_INTERVAL_S,
    TCP_PROBE_TIMEOUT_S,
    HostReachabilityTracker,
    TcpProbeResult,
)
from swarmlet.workloads.controllers.outcome import DEFAULT_SETTINGS

FAILURE_REPORT = Notification("membership.gone", IdList, TrustLevel.VOTER)
REPEAT_S = 1.0

log = structlog.get_logger()


class FailureQuorum:
    """The service that collects voters' failure reports to confirm node failures by majority."""

    def __init__(self, consensus: Consensus, membership: Memberlist, network: PeerNetwork) -> None:
        self.changed = ChangeSignal()
        """Set when a voter's report changes."""
        self._consensus = consensus
        self._membership = membership
        self._network = network
        self._reports: dict[NodeId, failure_detection.FailureReport] = {}
        """The latest report from each other voter."""
        self._listening_since = time.monotonic()
        network.serve(FAILURE_REPORT, self._on_report)

    async def run(self) -> None:
        """Keep sending this voter's failure report to the leader."""
        last_sent: tuple[NodeId | None, frozenset[NodeId]] = (None, frozenset())
        with subscribe_to_signals(self._membership.liveness_changed, self._consensus.role_changed) as changed:
            while True:
                changed.clear()
                if not self._consensus.is_voter:
                    last_sent = None, frozenset()
                    await sleep_until_next_interval(REPEAT_S)
                    continue

                leader = self._consensus.leader_id
                failed_nodes = self._find_locally_failed_nodes()
                # A report that names failures is repeated. An empty one is sent only after a change.
                is_due = bool(failed_nodes) or (leader, failed_nodes) != last_sent
                if leader is not None and leader != self._consensus.node_id and is_due:
                    self._network.notify(leader, FAILURE_REPORT, IdList.of(sorted(failed_nodes)))
                last_sent = leader, failed_nodes
                await wait_for_event(changed, REPEAT_S)

    def confirmed_failures(self) -> frozenset[NodeId]:
        """Return the nodes that a majority of voters reports as failed. Meaningful on the leader."""
        own_id = self._consensus.node_id
        now = time.monotonic()
        membership = self._consensus.raft.membership
        # Forget the reports of nodes that no longer vote.
        self._reports = {voter: report for voter, report in self._reports.items() if membership.is_voter(voter)}

        own_report = failure_detection.FailureReport(self._find_locally_failed_nodes(), now)
        reports = self._reports | {own_id: own_report}
        # While Raft changes its membership, there are two sets of voters: the new one and the outgoing one.
        failed_nodes = failure_detection.quorum_failed_nodes((membership.voters, membership.outgoing), reports, now)
        # The leader itself is never failed: it is in contact with a majority, whatever the voters' reports say.
        return failed_nodes - {own_id}

    def confirmed_liveness(self, liveness: Mapping[NodeId, Liveness]) -> dict[NodeId, Liveness]:
        """Return the liveness map with DEAD downgraded to SUSPECT unless a majority of voters confirms it."""
        confirmed_failures = self.confirmed_failures()
        verdicts = dict(liveness)
        for node, verdict in liveness.items():
            if verdict is Liveness.DEAD and node not in confirmed_failures:
                verdicts[node] = Liveness.SUSPECT
        return verdicts

    def problems(self) -> list[str]:
        """Return the leader's warnings about node failures that no majority confirms."""
        if not self._consensus.is_leader:
            return []
        return [
            f"{name} appears down from this node, but no majority of voters confirms it: its tasks are not replaced"
            for name in self._unconfirmed_names()
        ]

    def _unconfirmed_names(self) -> list[str]:
        """Return the names of the nodes recorded as up that this node, but no majority, sees as failed."""
        unconfirmed_ids = self._find_locally_failed_nodes() - self.confirmed_failures()
        nodes = self._consensus.replica.state.nodes
        names = []
        for id_ in unconfirmed_ids:
            if id_ in nodes and nodes[id_].value.status is NodeStatus.UP:
                names.append(nodes[id_].value.name)
        return sorted(names)

    def _find_locally_failed_nodes(self) -> frozenset[NodeId]:
        """Return the nodes that this node's own failure detector considers failed."""
        return failure_detection.locally_failed_nodes(
            self._consensus.node_id,
            self._membership.observed(),
            self._consensus.replica.state.nodes,
            time.monotonic() - self._listening_since,
            DEFAULT_SETTINGS.unseen_after_s,
        )

    def _on_report(self, sender: NodeId, report: IdList) -> None:
        """Store a voter's failure report, and signal `changed` if it differs from the voter's previous report."""
        if not self._consensus.raft.membership.is_voter(sender):
            return
        failed_nodes = frozenset(map(NodeId, report.ids))
        previous_report = self._reports.get(sender)
        self._reports[sender] = failure_detection.FailureReport(failed_nodes, time.monotonic())
        if previous_report is None or previous_report.failed_nodes != failed_nodes:
            log.info("voter_reported_nodes_down", voter=sender, nodes=sorted(failed_nodes))
            self.changed.notify()


class HostProbes:
    """TCP probes of the hosts whose agents are unreachable, to distinguish a failed host from a stopped agent."""

    def __init__(self, membership: Memberlist, agent_grace_s: float, may_lead: Callable[[], bool]) -> None:
        self.changed = ChangeSignal()
        """Set when a host's probe result is first known or changes."""
        self._membership = membership
        self._may_lead = may_lead
        self.presence = HostReachabilityTracker(agent_grace_s)

    async def run(self) -> None:
        """Keep probing the hosts of unreachable agents while this node is eligible to lead."""
        with subscribe_to_signals(self._membership.liveness_changed) as liveness_changed:
            while True:
                liveness_changed.clear()
                liveness = {id_: member.liveness for id_, member in self._membership.members().items()}
                # A node that cannot become the leader tracks no hosts.
                due_hosts = self.presence.observe(liveness if self._may_lead() else {}, time.monotonic())
                if due_hosts:
                    await asyncio.gather(*map(self._probe_host, due_hosts))
                elif self.presence.needs_polling or any(verdict in SILENT for verdict in liveness.values()):
                    # Poll, because a probe can fall due, or this node become eligible, without a change of liveness.
                    await wait_for_event(liveness_changed, TCP_PROBE_INTERVAL_S)
                else:
                    await liveness_changed.wait()

    async def _probe_host(self, node: NodeId) -> None:
        """Try to connect to a node's agent, and record whether its host accepted, refused or did not answer."""
        address = self._membership.route(node)
        if address is None:
            result = TcpProbeResult.UNANSWERED
        else:
            try:
                is_accepted = await accepts_connections(address, TCP_PROBE_TIMEOUT_S)
                result = TcpProbeResult.TAKEN if is_accepted else TcpProbeResult.UNANSWERED
            except ConnectionRefusedError:
                result = TcpProbeResult.REFUSED
            except OSError as error:
                # This node lacks the resources to probe, which says nothing about the other host. So no result is
                # recorded, and the pause avoids a busy loop.
                log.warning("host_probe_failed", node=node, error=error.strerror)
                await asyncio.sleep(TCP_PROBE_TIMEOUT_S)
                return
        if self.presence.record_probe(node, result, time.monotonic()):  # true if the host's state has changed
            log.info("unresponsive_host_probed", node=node, result=result.name.lower())
            self.changed.notify()
