"""Who should vote: one change of the consensus' membership at a time, or none.

Rules:
- Every live member takes part, at least as a learner: adding a learner touches no quorum.
- The wanted number of voters is odd: 1 below three live nodes, 3 from three, 5 from seven. Five stay five while five
  nodes last, and three never become fewer by deaths alone: a quorum is not made smaller because some of it can't be
  heard. Nodes that left on purpose don't count.
- A voter that has been dead for long enough gives its place to a live learner that has caught up, in one change.
  It stays while nobody can take its place, unless fewer voters are wanted.
- Voters are spread over failure domains: a place goes to the zone with the fewest voters, and a voter of a crowded
  zone gives its place to a learner of an emptier one. A node without a zone is a zone of its own.
- Workers never vote, and count for none of these numbers. A voter that becomes one, or is removed, is replaced at once.
- The leader keeps its vote unless it is demoted. No number of voters is made even.
- Where people have listed the voters, the list is kept to: as soon as all on it can vote, they do, dead or alive.
- No change that its own voters could not commit: before and after it a majority of the voters lives. None while
  another change is in flight.
- Who left for good is removed, so that it does not stay a learner for ever.

People may choose the voters themselves. Who does not vote yet has to be alive then, and so has a majority of those that
are named. The leader follows the list as soon as all on it have the log, and keeps to it until it is taken back.

Source: Ongaro's dissertation §4; etcd's learners; Consul's autopilot for the stabilisation time, redundancy zones.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct, field

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import VOTERS, VoterList
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, write
from swarmlet.model.voting import AddLearners, ChangeVoters, MembershipChange, Remove, majority
from swarmlet.workloads.admission import AdmissionRefusal, Refused, named_node

Zone = tuple[str, str]
GONE = (Liveness.DEAD, Liveness.LEFT)


class VoterSettings(Struct, frozen=True):
    dead_after_s: float = 10.0
    """Longer than an agent's restart, shorter than what a second failure would take on average."""
    left_after_s: float = 30.0
    """After so long a node that left is not expected to return soon: another one votes in its place."""
    lag_entries_max: int = 100
    """A learner this close to the commit index has caught up: a tenth of a second's work of the log."""


DEFAULT_SETTINGS = VoterSettings()


class ConsensusStatus(Struct, frozen=True):
    """What the leader's own consensus knows."""

    leader: NodeId
    voters: frozenset[NodeId]
    learners: frozenset[NodeId]
    commit_index: int
    match_index: Mapping[NodeId, int]
    """How far the log of each peer that answers the leader is known to agree with the leader's own."""
    change_in_flight: bool = False


class GossipView(Struct, frozen=True):
    """What gossip says: the failure detector's verdicts, and what nodes say of themselves."""

    of: Mapping[NodeId, Liveness]
    gone_since: Mapping[NodeId, float] = field(default_factory=dict)
    """For nodes that are DEAD or LEFT: since when, in the clock of `now`. A missing one has died this moment."""
    zones: Mapping[NodeId, str] = field(default_factory=dict)
    workers: frozenset[NodeId] = frozenset()
    """Not by gossip: the nodes whose identities don't allow them to vote."""

    def gone_for_s(self, node: NodeId, now: float) -> float:
        if self.of.get(node) not in GONE:
            return 0.0
        return now - self.gone_since.get(node, now)

    def zone(self, node: NodeId) -> Zone:
        name = self.zones.get(node, "")
        return ("zone", name) if name else ("node", node)


def voters_wanted(live: int, lasting: int, staying: int, voters: int) -> int:
    """How many, of: nodes alive; nodes not given up as dead; nodes that have not left for good; present voters."""
    if live >= 7 or (voters >= 5 and lasting >= 5):
        return 5
    if live >= 3 or (voters >= 3 and staying >= 3):
        return 3
    return 1


def next_change(
    consensus: ConsensusStatus,
    members: GossipView,
    now: float,
    listed: frozenset[NodeId] | None = None,
    settings: VoterSettings = DEFAULT_SETTINGS,
) -> MembershipChange | None:
    """The one change that is most wanted and safe; the leader's own node always counts as alive.

    `listed` are the voters that people have chosen; None leaves the choice to the rules.
    """
    if consensus.change_in_flight:
        return None
    scene = _Scene(consensus, members, now, settings)
    outsiders = scene.live - consensus.voters - consensus.learners
    if outsiders:
        return AddLearners(outsiders)
    if listed is not None and listed <= scene.able:
        target = listed
    elif listed is None or consensus.voters & members.workers:
        target = _chosen(scene)
    else:  # until everybody on the list can vote
        target = consensus.voters
    is_safe = has_majority(consensus.voters, scene.live) and has_majority(target, scene.live)
    if target != consensus.voters and is_safe:
        return ChangeVoters(target, (consensus.voters - target) & scene.left)
    departed = consensus.learners & scene.left
    return Remove(min(departed)) if departed else None


def next_change_s(
    consensus: ConsensusStatus, members: GossipView, now: float, settings: VoterSettings = DEFAULT_SETTINGS
) -> float | None:
    """In how many seconds the passing of time alone may change the answer; None if never."""
    limits = {Liveness.DEAD: (settings.dead_after_s,), Liveness.LEFT: (settings.dead_after_s, settings.left_after_s)}
    ahead = [
        limit - members.gone_for_s(node, now)
        for node in consensus.voters | consensus.learners
        for limit in limits.get(members.of.get(node, Liveness.ALIVE), ())
    ]
    return min((each for each in ahead if each > 0), default=None)


class _Scene:
    """Who is what, at one moment."""

    def __init__(self, consensus: ConsensusStatus, members: GossipView, now: float, settings: VoterSettings) -> None:
        self.consensus, self.members = consensus, members
        self.live = frozenset(n for n, each in members.of.items() if each is Liveness.ALIVE) | {consensus.leader}
        known = consensus.voters | consensus.learners | self.live
        gone_for_s = {node: members.gone_for_s(node, now) for node in known - {consensus.leader}}
        self.given_up = frozenset(node for node, gone_s in gone_for_s.items() if gone_s >= settings.dead_after_s)
        self.left = frozenset(
            node
            for node, gone_s in gone_for_s.items()
            if members.of.get(node) is Liveness.LEFT and gone_s >= settings.left_after_s
        )
        known -= members.workers
        lasting, staying = len(known - self.given_up), len(known - self.left)
        self.wanted = voters_wanted(len(self.live - members.workers), lasting, staying, len(consensus.voters))
        near = consensus.commit_index - settings.lag_entries_max
        match = consensus.match_index
        self.ready = frozenset(n for n in consensus.learners & self.live & known if n in match and match[n] >= near)
        self.able = (consensus.voters - members.workers) | self.ready

    def best(self, candidates: Iterable[NodeId], beside: Iterable[NodeId]) -> NodeId:
        """Of the emptiest zone; of equals the one with the longest log."""
        crowd = Counter(map(self.members.zone, beside))
        match = self.consensus.match_index
        return min(candidates, key=lambda node: (crowd[self.members.zone(node)], -match.get(node, 0), node))

    def worst(self, candidates: Iterable[NodeId], among: Iterable[NodeId]) -> NodeId:
        """One that can't be heard, else of the most crowded zone, else with the shortest log."""
        crowd = Counter(map(self.members.zone, among))
        match = self.consensus.match_index
        return min(
            candidates,
            key=lambda node: (node in self.live, -crowd[self.members.zone(node)], match.get(node, 0), node),
        )


def has_majority(voters: frozenset[NodeId], live: frozenset[NodeId]) -> bool:
    return len(voters & live) >= majority(len(voters))


def _chosen(scene: _Scene) -> frozenset[NodeId]:
    voters = scene.consensus.voters - scene.members.workers
    target = set(voters - scene.given_up)
    while len(target) > scene.wanted:
        target.discard(scene.worst(target - {scene.consensus.leader}, target))
    added: list[NodeId] = []
    for spare in (scene.ready, voters & scene.given_up):
        # A voter that was given up keeps its place while nobody can take it.
        while len(target) < scene.wanted and spare - target:
            added.append(scene.best(spare - target, target))
            target.add(added[-1])
    if len(target) % 2 == 0 and len(target) > len(voters) - len(voters & scene.given_up) and added:
        target.discard(added[-1])
    if target == voters:
        return _spread(scene, frozenset(target))
    return frozenset(target)


def _spread(scene: _Scene, voters: frozenset[NodeId]) -> frozenset[NodeId]:
    """One voter exchanged for a learner of an emptier zone, where that spreads them better and all are well."""
    others = voters - {scene.consensus.leader}
    if not (others and scene.ready and voters <= scene.live):
        return voters
    leaving = scene.worst(others, voters)
    staying = voters - {leaving}
    spread = staying | {scene.best(scene.ready, staying)}
    return spread if _crowding(scene, spread) < _crowding(scene, voters) else voters


def _crowding(scene: _Scene, voters: frozenset[NodeId]) -> int:
    """Least where all zones have equally many; an exchange that makes it smaller can't be followed by its reverse."""
    return sum(count * count for count in Counter(map(scene.members.zone, voters)).values())


VOTER_LIST = VOTERS + "list"
VOTERS_MAX = 9
"""Each commit waits for a majority of them; more bear no failure that people have to fear."""


def choose(
    state: ClusterState, observed: ObservedState, voters: frozenset[NodeId], names: Sequence[str]
) -> Transaction:
    """Let exactly the named nodes vote; `voters` are the present ones. Raises `Refused`."""
    known = {id_: (node.name, node.liveness is Liveness.ALIVE) for id_, node in observed.nodes.items()}
    known = {id_: each for id_, each in known.items() if state.role_of(id_)}
    chosen = {named_node(name, known): name for name in names}
    if not chosen:
        raise _refused("no-voters", "a cluster without voters could decide nothing: name at least one node")
    if len(chosen) > VOTERS_MAX:
        many = f"{len(chosen)} voters are too many: every change would wait for a majority"
        raise _refused("too-many-voters", f"{many}; name {VOTERS_MAX} at most")
    for node, name in chosen.items():
        if state.role_of(node) is not NodeRole.VOTER:
            raise _refused(
                "not-a-voter", f"'{name}' does not have the role voter: run `swarmlet node promote {name}` first"
            )
    gone = {node: name for node, name in chosen.items() if observed.liveness(node) is not Liveness.ALIVE}
    for node, name in gone.items():
        if node not in voters:
            absent = f"'{name}' is {observed.liveness(node) or 'unknown'} and does not vote yet"
            raise _refused("voter-not-alive", f"{absent}, so it can't get the log: start its agent first")
    alive = len(chosen) - len(gone)
    if alive < majority(len(chosen)):
        few = f"only {alive} of these {len(chosen)} are alive ({', '.join(sorted(gone.values()))} not)"
        raise _refused("no-living-quorum", f"{few}, and a majority has to be: name more nodes that are alive")
    wanted = VoterList(nodes=tuple(sorted(chosen)))
    stored = state.voter_list
    shown = ", ".join(sorted(names))
    if stored is not None and stored.value == wanted:
        return Transaction((stored.compare,), (), reason=f"voters: {shown} already")
    return write(wanted, stored, f"voters: {shown}")


def release(state: ClusterState) -> Transaction:
    """Leave the choice to the leader again."""
    stored = state.voter_list
    if stored is None:
        return Transaction((), (), reason="voters: chosen by the leader already")
    return stored.deleted("voters: chosen by the leader again")


def warnings(count: int) -> list[str]:
    """What is allowed and yet seldom meant."""
    if count == 1:
        return ["with one voter alone nothing can be changed while that node is down"]
    if count % 2 == 0:
        return [f"{count} voters bear no more failures than {count - 1}, and each change waits for one node more"]
    return []


def _refused(rule: str, message: str) -> Refused:
    return Refused(AdmissionRefusal(rule, VOTER_LIST, message))
