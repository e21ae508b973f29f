"""Node failure detection: a node has failed when a majority of voters' failure detectors agree.

- A single node's view, even the leader's, never moves work: to an isolated node, all others look dead.
- Only fresh reports count, so a silent voter counts against the quorum. Learners do not vote. During joint consensus
  both voter sets must agree.
- No node votes on itself. An agent that stops on purpose announces that and needs no quorum.
- A voter reports a node that it knows from the log but never heard through gossip, once it has listened long enough.

TCP probes tell a failed agent from a failed host. If only the agent is down, its containers keep running.

- A host that refuses a connection to the agent's port is up. Only a timeout marks the host as lost.
- Probing starts when a node is suspected, so the result is known before it is declared dead. A node that others
  declared dead first is undecided until the first probe ends.
- The latest probe counts. A host that accepts connections after refusing some is restarting its agent. One that has
  only ever accepted them has a hung agent and counts as lost.
- A returned agent stays failed in other voters' reports for a while, and its host counts as up for that long.
- Probing ends with the agent's grace period, after which the result no longer matters.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from enum import Enum, auto

from msgspec import Struct

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.voting import majority

FAILURE_REPORT_TTL_S = 3.0
"""How long a report stays valid. Reports are sent every second, so two may be lost."""


class FailureReport(Struct, frozen=True):
    """One voter's report of the nodes that it considers failed."""

    failed_nodes: frozenset[NodeId]
    heard_at: float
    """When the report was received, on the same clock as `now`."""


def locally_failed_nodes(
    local_node: NodeId,
    observed: ObservedState,
    stored_nodes: Iterable[NodeId],
    listened_s: float,
    unseen_after_s: float,
) -> frozenset[NodeId]:
    """Return the nodes that this node's own failure detector regards as failed.

    Args:
        local_node: This node, which never reports itself.
        observed: What gossip knows about each node.
        stored_nodes: The members according to the cluster state.
        listened_s: For how long this node has been receiving gossip.
        unseen_after_s: After how much of that time a member that was never heard from counts as failed.
    """
    failed_nodes = {id_ for id_, node in observed.nodes.items() if node.liveness is Liveness.DEAD}
    if listened_s >= unseen_after_s:
        # Gossip declares only nodes dead that it has seen before. That misses a node which stays off after a restart of
        # the whole cluster.
        failed_nodes |= set(stored_nodes) - observed.nodes.keys()
    return frozenset(failed_nodes - {local_node})


def quorum_failed_nodes(
    voter_sets: Iterable[frozenset[NodeId]], reports: Mapping[NodeId, FailureReport], now: float
) -> frozenset[NodeId]:
    """Return the nodes that a majority of every non-empty voter set reports as failed."""
    # While Raft changes its voters (joint consensus), there is an old and a new voter set, and both must agree.
    verdicts = [_failed_by_majority(voters, reports, now) for voters in voter_sets if voters]
    if not verdicts:
        return frozenset()
    return frozenset.intersection(*verdicts)


def _failed_by_majority(
    voters: frozenset[NodeId], reports: Mapping[NodeId, FailureReport], now: float
) -> frozenset[NodeId]:
    """Return the nodes that a majority of `voters` has recently reported as failed."""
    votes_by_node = Counter[NodeId]()
    for voter in voters:
        report = reports.get(voter)
        if report is not None and now - report.heard_at <= FAILURE_REPORT_TTL_S:
            votes_by_node.update(report.failed_nodes)
    # The majority is counted among all voters, not only those that have reported. Otherwise a leader that is cut off
    # from the network could declare all other nodes failed by itself.
    votes_needed = majority(len(voters))
    return frozenset(node for node, votes in votes_by_node.items() if votes >= votes_needed)


TCP_PROBE_INTERVAL_S = 1.0
"""The interval at which the leader tries to connect to a host whose agent has stopped responding to gossip."""
TCP_PROBE_TIMEOUT_S = 0.5
"""The timeout of one such connection attempt."""
CONCURRENT_PROBES_MAX = 32
"""Concurrent TCP probes. Each holds a few file descriptors for half a second."""
SILENT = (Liveness.SUSPECT, Liveness.DEAD)
"""The liveness values of a node that has stopped responding without announcing its departure."""


class TcpProbeResult(Enum):
    """The result of a TCP connection attempt to an agent's port."""

    REFUSED = auto()
    """The host is up, but no agent listens on the port."""
    TAKEN = auto()
    """The connection was accepted: the agent is starting, or it hangs."""
    UNANSWERED = auto()
    """The attempt got no answer, so the host is presumed down."""


class _Host(Struct):
    """The probe history of a host whose agent has fallen silent."""

    silent_since: float
    probed_at: float | None = None
    is_up_without_agent: bool = False
    """Whether the probes show that the host is up while its agent is down or restarting."""
    agent_returned_at: float | None = None
    """When the agent responded to gossip again, or None while it is still silent."""


class HostReachabilityTracker:
    """TCP probe state that tracks which hosts are still up although their agent is unreachable."""

    def __init__(self, agent_grace_s: float) -> None:
        self.agent_grace_s = agent_grace_s
        self._hosts: dict[NodeId, _Host] = {}

    def observe(self, liveness: Mapping[NodeId, Liveness], now: float) -> list[NodeId]:
        """Update the unreachable hosts from gossip liveness and return those due for a probe, longest wait first."""
        silent_nodes = {node for node, node_liveness in liveness.items() if node_liveness in SILENT}

        # Stop tracking hosts whose agent responds again. Other voters' failure reports stay valid a little longer, so a
        # host that was known to be up is kept until they expire. Otherwise it would briefly count as down.
        for node in self._hosts.keys() - silent_nodes:
            host = self._hosts[node]
            if host.agent_returned_at is None:
                host.agent_returned_at = now
            have_reports_expired = now - host.agent_returned_at >= FAILURE_REPORT_TTL_S
            if not host.is_up_without_agent or have_reports_expired:
                del self._hosts[node]

        # Track the hosts whose agent is silent, and select those that are due for a probe.
        due_nodes = []
        for node in silent_nodes:
            # An agent that falls silent again after its return starts a new history.
            if node not in self._hosts or self._hosts[node].agent_returned_at is not None:
                self._hosts[node] = _Host(silent_since=now)
            if self._is_probe_due(self._hosts[node], now):
                due_nodes.append(node)
        # A host that was never probed gets the time 0, and so comes first.
        due_nodes.sort(key=lambda node: (self._hosts[node].probed_at or 0.0, node))
        return due_nodes[:CONCURRENT_PROBES_MAX]

    @property
    def needs_polling(self) -> bool:
        """Whether any host is tracked, so that `observe` must be called periodically."""
        return bool(self._hosts)

    def record_probe(self, node: NodeId, probe: TcpProbeResult, now: float) -> bool:
        """Record a probe result and return whether it changed the host's state."""
        host = self._hosts.get(node)
        if host is None:
            return False
        # The host counts as up if it refuses the connection, or accepts it after an earlier refusal (the agent is
        # restarting). If it has accepted all along, the silent agent hangs, which is treated like a failed host.
        is_accepted = probe is TcpProbeResult.TAKEN
        is_restarting = is_accepted and host.is_up_without_agent
        is_host_up = probe is TcpProbeResult.REFUSED or is_restarting
        has_changed = host.probed_at is None or host.is_up_without_agent != is_host_up
        host.probed_at = now
        host.is_up_without_agent = is_host_up
        return has_changed

    def hosts_up_without_agent(self, now: float) -> frozenset[NodeId]:
        """Return the hosts that are up although their agent is down."""
        return frozenset(
            node
            for node, host in self._hosts.items()
            if host.is_up_without_agent and self._is_in_grace_period(host, now)
        )

    def awaiting_first_probe(self, now: float) -> frozenset[NodeId]:
        """Return the hosts whose first probe is still in progress, so that it is too early to declare them down."""
        nodes = set()
        for node, host in self._hosts.items():
            is_undecided = host.probed_at is None and host.agent_returned_at is None
            # The wait is limited to twice a probe's timeout, in case no result arrives.
            if is_undecided and now - host.silent_since < 2 * TCP_PROBE_TIMEOUT_S:
                nodes.add(node)
        return frozenset(nodes)

    def _is_probe_due(self, host: _Host, now: float) -> bool:
        if not self._is_in_grace_period(host, now):
            # After the grace period the node's tasks count as lost whether or not its host is up.
            return False
        return host.probed_at is None or now - host.probed_at >= TCP_PROBE_INTERVAL_S

    def _is_in_grace_period(self, host: _Host, now: float) -> bool:
        """Return whether the grace period for tasks without an agent still lasts, extended by one probe interval."""
        return now - host.silent_since < self.agent_grace_s + TCP_PROBE_INTERVAL_S
