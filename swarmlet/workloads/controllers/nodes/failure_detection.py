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

    gone: frozenset[NodeId]
    heard_at: float
    """When the report was received, on the same clock as `now`."""


def locally_failed_nodes(
    own: NodeId, observed: ObservedState, committed: Iterable[NodeId], listened_s: float, unseen_after_s: float
) -> frozenset[NodeId]:
    """Return the nodes that the local failure detector declared dead, or never saw within `unseen_after_s`."""
    failed_nodes = {id_ for id_, node in observed.nodes.items() if node.liveness is Liveness.DEAD}
    if listened_s >= unseen_after_s:
        # Gossip cannot declare a node dead that it has never seen, such as one that stays off after a cluster restart.
        failed_nodes |= set(committed) - observed.nodes.keys()
    return frozenset(failed_nodes - {own})


def quorum_failed_nodes(
    voter_sets: Iterable[frozenset[NodeId]], opinions: Mapping[NodeId, FailureReport], now: float
) -> frozenset[NodeId]:
    """Return the nodes that a majority of every non-empty voter set reports as failed."""
    # During joint consensus there are two voter sets, and both must agree.
    verdicts = [_failed_by_majority(voters, opinions, now) for voters in voter_sets if voters]
    if not verdicts:
        return frozenset()
    return frozenset.intersection(*verdicts)


def _failed_by_majority(
    voters: frozenset[NodeId], reports: Mapping[NodeId, FailureReport], now: float
) -> frozenset[NodeId]:
    votes_by_node = Counter[NodeId]()
    for voter in voters:
        report = reports.get(voter)
        if report is not None and now - report.heard_at <= FAILURE_REPORT_TTL_S:
            votes_by_node.update(report.gone)
    # The majority is that of all voters, including the silent ones, so an isolated leader cannot fail the others.
    votes_needed = majority(len(voters))
    return frozenset(node for node, votes in votes_by_node.items() if votes >= votes_needed)


def count_reachable_voters(own: NodeId, voters: frozenset[NodeId], observed: ObservedState) -> int:
    """Count the voters that this node sees as alive, including itself.

    Suspected voters do not count: an isolated node suspects everyone but declares nobody dead for a while.
    """
    return sum(voter == own or observed.liveness(voter) is Liveness.ALIVE for voter in voters)


TCP_PROBE_EVERY_S = 1.0
TCP_PROBE_WITHIN_S = 0.5
CONCURRENT_PROBES_MAX = 32
"""Concurrent TCP probes. Each holds a few file descriptors for half a second."""
SILENT = (Liveness.SUSPECT, Liveness.DEAD)


class TcpProbeResult(Enum):
    """The result of a TCP connection attempt to an agent's port."""

    REFUSED = auto()
    TAKEN = auto()
    UNANSWERED = auto()


class _Host(Struct):
    """The probe history of a host whose agent has fallen silent."""

    silent_since: float
    probed_at: float | None = None
    refused: bool = False
    """The host has refused a connection, which shows that it is up."""
    back_at: float | None = None
    """When its agent became reachable again."""


class HostReachabilityTracker:
    """TCP probe state that tracks which hosts are still up although their agent is unreachable."""

    def __init__(self, agent_grace_s: float) -> None:
        self.agent_grace_s = agent_grace_s
        self._hosts: dict[NodeId, _Host] = {}

    def observe(self, liveness: Mapping[NodeId, Liveness], now: float) -> list[NodeId]:
        """Update the unreachable hosts from gossip liveness and return those due for a probe, longest wait first."""
        silent_nodes = {node for node, node_liveness in liveness.items() if node_liveness in SILENT}

        # A returned agent stays failed in other voters' reports for a while. Its host counts as up for that long.
        for node in self._hosts.keys() - silent_nodes:
            host = self._hosts[node]
            if host.back_at is None:
                host.back_at = now
            if not host.refused or now - host.back_at >= FAILURE_REPORT_TTL_S:
                del self._hosts[node]

        due_nodes = []
        for node in silent_nodes:
            # An agent that falls silent again after its return starts a new history.
            if node not in self._hosts or self._hosts[node].back_at is not None:
                self._hosts[node] = _Host(silent_since=now)
            if self._is_probe_due(self._hosts[node], now):
                due_nodes.append(node)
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
        # Accepting after a refusal means that the agent is restarting. Accepting from the start means that it hangs.
        is_restarting = probe is TcpProbeResult.TAKEN and host.refused
        is_host_up = probe is TcpProbeResult.REFUSED or is_restarting
        has_changed = host.probed_at is None or host.refused != is_host_up
        host.probed_at = now
        host.refused = is_host_up
        return has_changed

    def hosts_up_without_agent(self, now: float) -> frozenset[NodeId]:
        """Return the hosts that are up although their agent is down."""
        return frozenset(
            node for node, host in self._hosts.items() if host.refused and self._is_in_grace_period(host, now)
        )

    def awaiting_first_probe(self, now: float) -> frozenset[NodeId]:
        """Return the hosts whose first probe is still in progress."""
        nodes = set()
        for node, host in self._hosts.items():
            is_undecided = host.probed_at is None and host.back_at is None
            if is_undecided and now - host.silent_since < 2 * TCP_PROBE_WITHIN_S:
                nodes.add(node)
        return frozenset(nodes)

    def _is_probe_due(self, host: _Host, now: float) -> bool:
        if not self._is_in_grace_period(host, now):
            return False  # its tasks are replaced whatever a probe finds
        return host.probed_at is None or now - host.probed_at >= TCP_PROBE_EVERY_S

    def _is_in_grace_period(self, host: _Host, now: float) -> bool:
        return now - host.silent_since < self.agent_grace_s + TCP_PROBE_EVERY_S
