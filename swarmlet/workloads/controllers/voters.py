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
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, resolve_node_id

Zone = tuple[str, str]
GONE = (Liveness.DEAD, Liveness.LEFT)


class VoterSettings(Struct, frozen=True):
    """Thresholds for replacing voters and promoting learners."""

    dead_after_s: float = 10.0
    """Longer than an agent restart, shorter than the expected time to a second failure."""
    left_after_s: float = 30.0
    """After this long, a node that left is not expected back and loses its membership."""
    lag_entries_max: int = 100
    """A learner this close to the commit index has caught up: about 0.1 s of log replication."""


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

    of: Mapping[NodeId, Liveness]
    """The liveness of each node."""
    gone_since: Mapping[NodeId, float] = field(default_factory=dict)
    """When each DEAD or LEFT node became so, on the clock of `now`. A missing entry means just now."""
    zones: Mapping[NodeId, str] = field(default_factory=dict)
    workers: frozenset[NodeId] = frozenset()
    """Nodes whose identity does not allow them to vote, and learners that accept no connections."""

    def gone_for_s(self, node: NodeId, now: float) -> float:
        """Return how long the node has been dead or departed; 0 if it is neither."""
        if self.of.get(node) not in GONE:
            return 0.0
        return now - self.gone_since.get(node, now)

    def zone(self, node: NodeId) -> Zone:
        """Return the node's failure domain: its zone, or the node itself if it has none."""
        name = self.zones.get(node, "")
        return ("zone", name) if name else ("node", node)


def target_voter_count(live: int, lasting: int, staying: int, voters: int) -> int:
    """Return the target voter count.

    Args:
        live: The number of nodes that are alive now.
        lasting: The number of nodes that are alive, or absent for less than `dead_after_s`.
        staying: The number of nodes that have not left for good, including dead ones.
        voters: The current number of voters.
    """
    # Growing takes seven nodes but staying at five takes only five, so a node that flaps changes nothing.
    if live >= 7 or (voters >= 5 and lasting >= 5):
        return 5
    # Failures never shrink three voters to one, because the missing voter may only be partitioned.
    if live >= 3 or (voters >= 3 and staying >= 3):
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

    # An operator's list applies once every node on it can vote. Until then, only a demotion changes the voters.
    has_demoted_voter = bool(consensus.voters & members.workers)
    if listed is not None and listed <= snapshot.able_to_vote:
        new_voters = listed
    elif listed is None or has_demoted_voter:
        new_voters = _select_voters(snapshot)
    else:
        new_voters = consensus.voters

    # Joint consensus commits only with a majority of both the old and the new voters.
    is_safe = has_majority(consensus.voters, snapshot.live) and has_majority(new_voters, snapshot.live)
    if new_voters != consensus.voters and is_safe:
        former_voters = consensus.voters - new_voters
        return ChangeVoters(new_voters, former_voters & snapshot.departed)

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
        liveness = members.of.get(node)
        gone_for_s = members.gone_for_s(node, now)
        # Any absent node is first replaced as a voter. A node that left on purpose later loses its membership too.
        if liveness in GONE:
            waits_s.append(settings.dead_after_s - gone_for_s)
        if liveness is Liveness.LEFT:
            waits_s.append(settings.left_after_s - gone_for_s)
    return min((wait_s for wait_s in waits_s if wait_s > 0), default=None)


class _MembershipSnapshot:
    """A snapshot that classifies the nodes for voter selection."""

    def __init__(self, consensus: ConsensusStatus, members: GossipView, now: float, settings: VoterSettings) -> None:
        self.consensus = consensus
        self.members = members
        seen_alive = frozenset(node for node, liveness in members.of.items() if liveness is Liveness.ALIVE)
        self.live = seen_alive | {consensus.leader}
        all_nodes = consensus.voters | consensus.learners | self.live

        # An absent node counts as present until its timeout, so that an agent's restart changes nothing.
        self.dead: set[NodeId] = set()
        """Nodes that have been absent, for any reason, long enough to be replaced as voters."""
        self.departed: set[NodeId] = set()
        """Nodes that left on purpose and are no longer expected back."""
        for node in all_nodes - {consensus.leader}:
            gone_for_s = members.gone_for_s(node, now)
            if gone_for_s >= settings.dead_after_s:
                self.dead.add(node)
            if members.of.get(node) is Liveness.LEFT and gone_for_s >= settings.left_after_s:
                self.departed.add(node)

        # Workers never vote, so they do not raise the number of voters either.
        eligible = all_nodes - members.workers
        live_count = len(eligible & self.live)
        not_dead_count = len(eligible - self.dead)
        not_departed_count = len(eligible - self.departed)
        self.target_count = target_voter_count(live_count, not_dead_count, not_departed_count, len(consensus.voters))

        # A voter that lags behind could not acknowledge new entries, so a learner must catch up first.
        required_index = consensus.commit_index - settings.lag_entries_max
        caught_up = {node for node, index in consensus.match_index.items() if index >= required_index}
        self.promotable = consensus.learners & self.live & eligible & caught_up
        self.able_to_vote = (consensus.voters - members.workers) | self.promotable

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
            return node in self.live, -voters_per_zone[self.members.zone(node)], log_length, node

        return min(candidates, key=rank)

    def count_per_zone(self, nodes: Iterable[NodeId]) -> Counter[Zone]:
        return Counter(map(self.members.zone, nodes))


def has_majority(voters: frozenset[NodeId], live: frozenset[NodeId]) -> bool:
    """Return whether a majority of the voters is alive."""
    return len(voters & live) >= majority(len(voters))


def _select_voters(snapshot: _MembershipSnapshot) -> frozenset[NodeId]:
    """Return the voters that the cluster should have next."""
    current_voters = snapshot.consensus.voters - snapshot.members.workers
    dead_voters = current_voters & snapshot.dead
    selected = set(current_voters - dead_voters)
    surviving_count = len(selected)

    # Shrink to the target count. The leader keeps its vote.
    while len(selected) > snapshot.target_count:
        demoted = snapshot.choose_demotion(selected - {snapshot.consensus.leader}, selected)
        selected.discard(demoted)

    # Fill the free seats with learners. A dead voter keeps its seat while there is no replacement.
    last_added: NodeId | None = None
    for candidates in (snapshot.promotable, dead_voters):
        while len(selected) < snapshot.target_count and candidates - selected:
            last_added = snapshot.choose_promotion(candidates - selected, selected)
            selected.add(last_added)

    # Too few candidates may leave an even count, which tolerates no more failures than one voter fewer.
    has_grown = len(selected) > surviving_count
    if last_added is not None and has_grown and len(selected) % 2 == 0:
        selected.discard(last_added)

    # Improving the spread is the least urgent change, so it waits until no other is needed.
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
    """Measure zone imbalance. Each swap must lower it, so swaps cannot oscillate."""
    # The sum of squares is smallest when the voters are spread evenly.
    return sum(count * count for count in snapshot.count_per_zone(voters).values())


VOTER_LIST = VOTERS + "list"
VOTERS_MAX = 9
"""Each commit waits for a majority, and more voters add no useful fault tolerance."""


def pin_voters(
    state: ClusterState, observed: ObservedState, voters: frozenset[NodeId], names: Sequence[str]
) -> Transaction:
    """Return the transaction that pins the voters to the named nodes. Raises `AdmissionError`.

    `voters` holds the current voters.
    """
    # Gossip may still mention nodes that are no longer members. Those have no role.
    members = {}
    for node_id, node in observed.nodes.items():
        if state.role_of(node_id):
            members[node_id] = (node.name, node.liveness is Liveness.ALIVE)
    names_by_node = {resolve_node_id(name, members): name for name in names}
    _check_voter_list(state, observed, voters, names_by_node)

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
                "not-a-voter", f"'{name}' does not have the role voter: run `swarmlet node promote {name}` first"
            )

    # An absent voter may stay on the list, as long as a majority is alive. A new voter has to catch up first.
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


def voter_count_warnings(count: int) -> list[str]:
    """Return warnings about a voter count that is allowed but unwise: one, or an even number."""
    if count == 1:
        return ["with a single voter, the cluster accepts no changes while that node is down"]
    if count % 2 == 0:
        return [f"{count} voters tolerate no more failures than {count - 1}, and each change waits for one more node"]
    return []


def _refused(rule: str, message: str) -> AdmissionError:
    return AdmissionError(AdmissionRefusal(rule, VOTER_LIST, message))
