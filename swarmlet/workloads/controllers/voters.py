"""Automatic Raft membership: choose the voters and learners, one change at a time.

- Every live member joins at least as a learner, which does not affect the quorum.
- The target voter count is odd: 1 below three live nodes, 3 from three, 5 from seven. Five voters stay five while five
  nodes remain, and failures alone never reduce three. Nodes that left on purpose do not count.
- A voter that has been dead long enough is swapped for a live, caught-up learner in one change. Without a replacement
  it stays, unless fewer voters are wanted.
- Voters are spread across zones: a vacancy goes to the zone with the fewest, and voters in crowded zones are swapped
  for learners in emptier ones. A node without a zone is its own zone.
- Workers never vote and are not counted. A demoted or removed voter is replaced at once.
- The leader keeps its vote unless it is demoted. No change makes the count even.
- A change needs a live majority before and after it, and no other change in flight.
- A node that left for good is removed instead of staying a learner.

Operators can list the voters explicitly. New voters, and a majority of the list, must be alive at that time. The leader
applies the list once all on it have caught up, and keeps to it, dead or alive, until it is cleared.

Source: Ongaro's dissertation §4; etcd's learners; Consul's autopilot for stabilization time and redundancy zones.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct, field

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import VOTERS, VoterList
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.voting import AddLearners, ChangeVoters, MembershipChange, RemoveMember, majority
from swarmlet.model.warnings import WarningKind, WarningText
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, resolve_node_id

Zone = tuple[str, str]
"""A failure domain: ("zone", name), or ("node", id) for a node without a zone."""
_ABSENT = (Liveness.DEAD, Liveness.LEFT)


class VoterSettings(Struct, frozen=True):
    """Thresholds for replacing voters and promoting learners."""

    dead_after_s: float = 10.0
    """How long a voter may be absent before it is replaced.

    This is longer than an agent's restart, but shorter than the expected time until a second voter fails.
    """
    left_after_s: float = 30.0
    """How long after announcing its departure a node is removed from the Raft membership."""
    lag_entries_max: int = 100
    """How many log entries a learner may lag behind and still be promoted. They take about 0.1 s to replicate."""


DEFAULT_SETTINGS = VoterSettings()


class ConsensusStatus(Struct, frozen=True):
    """The leader's view of Raft membership and replication progress."""

    leader: NodeId
    voters: frozenset[NodeId]
    learners: frozenset[NodeId]
    commit_index: int
    match_index: Mapping[NodeId, int]
    """The Raft match index of each peer that responds to the leader."""
    change_in_flight: bool = False


class GossipView(Struct, frozen=True):
    """Each node's liveness, zone and role, as input to voter selection."""

    liveness: Mapping[NodeId, Liveness]
    """The liveness of each node, according to the gossip failure detector."""
    absent_since: Mapping[NodeId, float] = field(default_factory=dict)
    """When each node was declared dead or announced its departure. A missing entry means just now."""
    zones: Mapping[NodeId, str] = field(default_factory=dict)
    workers: frozenset[NodeId] = frozenset()
    """Nodes that must not vote: their role does not allow it, or they are learners that accept no connections."""

    def absent_for_s(self, node: NodeId, now: float) -> float:
        """Return how long the node has been dead or departed; 0 if it is neither."""
        if self.liveness.get(node) not in _ABSENT:
            return 0.0
        return now - self.absent_since.get(node, now)

    def zone(self, node: NodeId) -> Zone:
        """Return the node's failure domain: its zone, or the node itself if it has none."""
        name = self.zones.get(node, "")
        return ("zone", name) if name else ("node", node)


def target_voter_count(live_count: int, not_dead_count: int, not_departed_count: int, voter_count: int) -> int:
    """Return how many voters the cluster should have: 1, 3 or 5.

    Args:
        live_count: The number of nodes that are alive now.
        not_dead_count: The number of nodes that are alive, or absent for less than `dead_after_s`.
        not_departed_count: The number of nodes that have not left for good, including dead ones.
        voter_count: The current number of voters.
    """
    # Growing to five voters takes seven live nodes, but keeping five takes only five. This hysteresis keeps a node that
    # comes and goes from changing the count each time.
    if live_count >= 7 or (voter_count >= 5 and not_dead_count >= 5):
        return 5
    # Failures never shrink three voters to one, because the missing voter may only be partitioned.
    if live_count >= 3 or (voter_count >= 3 and not_departed_count >= 3):
        return 3
    return 1


def next_membership_change(
    consensus: ConsensusStatus,
    members: GossipView,
    now: float,
    listed: frozenset[NodeId] | None = None,
    settings: VoterSettings = DEFAULT_SETTINGS,
) -> MembershipChange | None:
    """Return the next safe Raft membership change, or None. The leader always counts as alive.

    `listed` holds the voters chosen by an operator; None selects them automatically.
    """
    if consensus.change_in_flight:
        return None
    snapshot = _MembershipSnapshot(consensus, members, now, settings)

    # New nodes come first. Adding learners is always safe, because they do not affect the quorum.
    new_nodes = snapshot.live - consensus.voters - consensus.learners
    if new_nodes:
        return AddLearners(new_nodes)

    # An operator's list of voters takes effect once every node on it is able to vote. Until then the voters stay as
    # they are, unless one of them has been demoted to a worker and must be replaced.
    has_demoted_voter = bool(consensus.voters & members.workers)
    if listed is not None and listed.issubset(snapshot.able_to_vote):
        new_voters = listed
    elif listed is None or has_demoted_voter:
        new_voters = _select_voters(snapshot)
    else:
        new_voters = consensus.voters

    # Raft changes voters by joint consensus, which commits only with a live majority of both the old and the new set.
    is_safe = has_majority(consensus.voters, snapshot.live) and has_majority(new_voters, snapshot.live)
    if new_voters != consensus.voters and is_safe:
        former_voters = consensus.voters - new_voters
        # Former voters become learners, except that those which have left for good are removed altogether.
        return ChangeVoters(new_voters, former_voters & snapshot.departed)

    # The voters stay as they are, so remove a learner that has left for good, if there is one.
    departed_learners = consensus.learners & snapshot.departed
    if departed_learners:
        return RemoveMember(min(departed_learners))
    return None


def next_membership_check_s(
    consensus: ConsensusStatus, members: GossipView, now: float, settings: VoterSettings = DEFAULT_SETTINGS
) -> float | None:
    """Return the seconds until a timeout may make a membership change due, or None."""
    waits_s = []
    for node in consensus.voters | consensus.learners:
        liveness = members.liveness.get(node)
        absent_for_s = members.absent_for_s(node, now)
        # Two timeouts apply. An absent voter is replaced after `dead_after_s`. A node that announced its departure is
        # also removed from the membership after `left_after_s`.
        if liveness in _ABSENT:
            waits_s.append(settings.dead_after_s - absent_for_s)
        if liveness is Liveness.LEFT:
            waits_s.append(settings.left_after_s - absent_for_s)
    return min((wait_s for wait_s in waits_s if wait_s > 0), default=None)


class _MembershipSnapshot:
    """The nodes, classified at one moment as live, dead, departed or ready for promotion to voter."""

    def __init__(self, consensus: ConsensusStatus, members: GossipView, now: float, settings: VoterSettings) -> None:
        self.consensus = consensus
        self.members = members
        seen_alive = frozenset(node for node, liveness in members.liveness.items() if liveness is Liveness.ALIVE)
        self.live = seen_alive | {consensus.leader}
        all_nodes = consensus.voters | consensus.learners | self.live

        # An absent node counts as present until its timeout, so that an agent's restart changes nothing.
        self.dead: set[NodeId] = set()
        """Nodes that have been absent, for any reason, long enough to be replaced as voters."""
        self.departed: set[NodeId] = set()
        """Nodes that left on purpose and are no longer expected back."""
        for node in all_nodes - {consensus.leader}:
            absent_for_s = members.absent_for_s(node, now)
            if absent_for_s >= settings.dead_after_s:
                self.dead.add(node)
            if members.liveness.get(node) is Liveness.LEFT and absent_for_s >= settings.left_after_s:
                self.departed.add(node)

        # The number of voters depends on the cluster's size. Workers never vote, so they do not count towards it.
        eligible = all_nodes - members.workers
        live_count = len(eligible & self.live)
        not_dead_count = len(eligible - self.dead)
        not_departed_count = len(eligible - self.departed)
        self.target_count = target_voter_count(live_count, not_dead_count, not_departed_count, len(consensus.voters))

        # A voter that lags behind could not acknowledge new entries, so a learner must catch up first.
        required_index = consensus.commit_index - settings.lag_entries_max
        caught_up = {node for node, index in consensus.match_index.items() if index >= required_index}
        self.promotable = consensus.learners & self.live & eligible & caught_up
        """The learners that could become voters now."""
        self.able_to_vote = (consensus.voters - members.workers) | self.promotable
        """The voters that may keep their vote, dead or alive, and the learners that could get one."""

    def choose_promotion(self, candidates: Iterable[NodeId], voters: Iterable[NodeId]) -> NodeId:
        """Pick the candidate to add to `voters`: from the emptiest zone, then with the longest log."""
        voters_per_zone = self.count_per_zone(voters)

        def rank(node: NodeId) -> tuple[int, int, NodeId]:
            log_length = self.consensus.match_index.get(node, 0)
            return voters_per_zone[self.members.zone(node)], -log_length, node

        return min(candidates, key=rank)

    def choose_demotion(self, candidates: Iterable[NodeId], voters: Iterable[NodeId]) -> NodeId:
        """Pick the candidate to remove from `voters`: unreachable first, then by most crowded zone and shortest log."""
        voters_per_zone = self.count_per_zone(voters)

        def rank(node: NodeId) -> tuple[bool, int, int, NodeId]:
            log_length = self.consensus.match_index.get(node, 0)
            is_alive = node in self.live
            voters_in_zone = voters_per_zone[self.members.zone(node)]
            return is_alive, -voters_in_zone, log_length, node

        return min(candidates, key=rank)

    def count_per_zone(self, nodes: Iterable[NodeId]) -> Counter[Zone]:
        """Count the given nodes in each failure domain."""
        return Counter(map(self.members.zone, nodes))


def has_majority(voters: frozenset[NodeId], live: frozenset[NodeId]) -> bool:
    """Return whether a majority of the voters is alive."""
    return len(voters & live) >= majority(len(voters))


def _select_voters(snapshot: _MembershipSnapshot) -> frozenset[NodeId]:
    """Return the voters that the cluster should have next."""
    # Start with the current voters, except those that were demoted to workers or have been absent for too long.
    current_voters = snapshot.consensus.voters - snapshot.members.workers
    dead_voters = current_voters & snapshot.dead
    selected = set(current_voters - dead_voters)
    surviving_count = len(selected)

    # Shrink to the target count. The leader keeps its vote.
    while len(selected) > snapshot.target_count:
        demoted = snapshot.choose_demotion(selected - {snapshot.consensus.leader}, selected)
        selected.discard(demoted)

    # Grow to the target count by promoting learners. If there are too few, keep dead voters, which may yet return.
    last_added: NodeId | None = None
    for candidates in (snapshot.promotable, dead_voters):
        while len(selected) < snapshot.target_count and candidates - selected:
            last_added = snapshot.choose_promotion(candidates - selected, selected)
            selected.add(last_added)

    # If the candidates ran out at an even count, undo the last addition. An even number of voters tolerates no more
    # failures than the odd number below it.
    has_grown = len(selected) > surviving_count
    is_count_even = len(selected) % 2 == 0
    if last_added is not None and has_grown and is_count_even:
        selected.discard(last_added)

    # Spreading the voters across zones is the least urgent change, so it is made only when no other is needed.
    if selected == current_voters:
        return _improve_zone_spread(snapshot, frozenset(selected))
    return frozenset(selected)


def _improve_zone_spread(snapshot: _MembershipSnapshot, voters: frozenset[NodeId]) -> frozenset[NodeId]:
    """Swap one voter for a learner in an emptier zone, if all voters are alive and it improves the spread."""
    followers = voters - {snapshot.consensus.leader}
    are_all_alive = voters <= snapshot.live
    if not followers or not snapshot.promotable or not are_all_alive:
        return voters

    demoted = snapshot.choose_demotion(followers, voters)
    remaining_voters = voters - {demoted}
    promoted = snapshot.choose_promotion(snapshot.promotable, remaining_voters)
    new_voters = remaining_voters | {promoted}
    if _zone_imbalance(snapshot, new_voters) < _zone_imbalance(snapshot, voters):
        return new_voters
    return voters


def _zone_imbalance(snapshot: _MembershipSnapshot, voters: frozenset[NodeId]) -> int:
    """Measure how unevenly the voters are spread across zones. Each swap must lower this, so swaps cannot repeat."""
    # The sum of squares is smallest when the voters are spread evenly.
    return sum(count * count for count in snapshot.count_per_zone(voters).values())


VOTER_LIST = VOTERS + "list"
"""The store key of the voters that an operator has chosen."""
VOTERS_MAX = 9
"""The limit for an operator's list. Each commit waits for a majority, and more voters add little fault tolerance."""


def pin_voters(
    state: ClusterState, observed: ObservedState, voters: frozenset[NodeId], names: Sequence[str]
) -> Transaction:
    """Return the transaction that makes the named nodes the voters, in place of the automatic selection.

    `voters` holds the current voters. Raises `AdmissionError`.
    """
    # Resolve the names among the members. Gossip may still mention removed nodes, which have no role.
    members = {}
    for node_id, node in observed.nodes.items():
        if state.role_of(node_id):
            is_alive = node.liveness is Liveness.ALIVE
            members[node_id] = (node.name, is_alive)
    names_by_node = {resolve_node_id(name, members): name for name in names}
    _check_voter_list(state, observed, voters, names_by_node)

    # Only the list is stored here. The leader then changes the Raft membership to match it.
    voter_list = VoterList(nodes=tuple(sorted(names_by_node)))
    stored = state.voter_list
    names_text = ", ".join(sorted(names))
    if stored is not None and stored.value == voter_list:
        return Transaction((stored.unchanged_precondition,), (), reason=f"voters: {names_text} already")
    return build_write(voter_list, stored, f"voters: {names_text}")


def _check_voter_list(
    state: ClusterState, observed: ObservedState, current_voters: frozenset[NodeId], names_by_node: Mapping[NodeId, str]
) -> None:
    """Raise `AdmissionError` unless the listed nodes may vote and could form a quorum now."""
    count = len(names_by_node)
    if count == 0:
        raise _refused("no-voters", "a cluster needs at least one voter: specify at least one node")
    if count > VOTERS_MAX:
        problem = f"{count} voters are too many: every change would wait for a majority"
        raise _refused("too-many-voters", f"{problem}; specify {VOTERS_MAX} at most")
    for node, name in names_by_node.items():
        if state.role_of(node) is not NodeRole.VOTER:
            raise _refused(
                "not-a-voter", f"'{name}' does not have the role voter: run `swarmlet machine promote {name}` first"
            )

    # A current voter may be listed while it is down, as long as a majority of the list is alive. A new voter must be
    # alive, because it has to catch up on the Raft log before it can vote.
    absent_names = []
    for node, name in names_by_node.items():
        liveness = observed.liveness(node)
        if liveness is Liveness.ALIVE:
            continue
        if node not in current_voters:
            problem = f"'{name}' is {liveness or 'unknown'} and is not a voter yet"
            raise _refused("voter-not-alive", f"{problem}, so it cannot receive the Raft log: start its agent first")
        absent_names.append(name)
    alive_count = count - len(absent_names)
    if alive_count < majority(count):
        problem = f"only {alive_count} of these {count} are alive ({', '.join(sorted(absent_names))} not)"
        raise _refused("no-quorum", f"{problem}, but a quorum needs a majority: specify more nodes that are alive")


def unpin_voters(state: ClusterState) -> Transaction:
    """Return the transaction that clears the pinned voter list, restoring automatic selection."""
    stored = state.voter_list
    if stored is None:
        return Transaction((), (), reason="voters: chosen by the leader already")
    return stored.build_delete("voters: chosen by the leader again")


def voter_count_warnings(count: int) -> list[WarningText]:
    """Return warnings about a voter count that is allowed but unwise: one, or an even number."""
    if count == 1:
        return [
            WarningKind.SINGLE_VOTER.describe(
                "with a single voter, the cluster accepts no changes while that node is down"
            )
        ]
    if count % 2 == 0:
        text = f"{count} voters tolerate no more failures than {count - 1}, and each change waits for one more node"
        return [WarningKind.EVEN_VOTERS.describe(text)]
    return []


def _refused(rule: str, message: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal(rule, VOTER_LIST, message))
