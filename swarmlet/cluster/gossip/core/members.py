"""The member table: every known node, including this one, and the selection of peers to contact.

Statements about a node are totally ordered by (generation, incarnation, liveness rank). A node raises its generation
when its agent starts and its incarnation when it refutes, so its own statement overrides all earlier ones. On a tie the
worse liveness wins (SWIM, section 4.2). Peers therefore converge regardless of message order.
"""

from collections.abc import Callable, Mapping
from random import Random
from types import MappingProxyType

from msgspec import Struct, field

from swarmlet.cluster.gossip.core.distance import DistanceEstimator
from swarmlet.cluster.gossip.core.messages import Member, VersionRange
from swarmlet.cluster.gossip.core.settings import MEMBERS_MAX
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness
from swarmlet.model.voting import timeout_scale_factor

# The constants alpha, beta and K of TCP's round-trip time estimator (RFC 6298, section 2).
MEAN_GAIN = 1 / 8
VARIATION_GAIN = 1 / 4
VARIATION_MULTIPLIER = 4.0
RESPONSE_TIME_MAX_S = 1.0
"""Upper limit of a peer's estimated response time. It is enough for a geostationary satellite link."""


class RoundTripEstimator:
    """A peer's smoothed round-trip time, from which its probe timeout is derived (RFC 6298, section 2)."""

    __slots__ = ("_mean_s", "_variation_s")

    def __init__(self) -> None:
        self._mean_s: float | None = None
        self._variation_s = 0.0

    def add_sample(self, sample_s: float) -> None:
        """Update the estimate with a round-trip time sample."""
        if self._mean_s is None:
            self._mean_s = sample_s
            self._variation_s = sample_s / 2
            return
        error = sample_s - self._mean_s
        self._variation_s += VARIATION_GAIN * (abs(error) - self._variation_s)
        self._mean_s += MEAN_GAIN * error

    @property
    def response_time_s(self) -> float:
        """The time within which nearly all responses arrive, or 0 if there is no sample yet."""
        return min(RESPONSE_TIME_MAX_S, (self._mean_s or 0.0) + VARIATION_MULTIPLIER * self._variation_s)

    def timeout_s(self, min_s: float, max_s: float, stretch: float = 1.0) -> float:
        """Return how long to wait for this peer's ack.

        The estimated response time is clamped to `min_s` and `max_s`, and multiplied by `stretch` if this node is slow
        itself. The result is never below the response time, so that a distant peer has time to respond.
        """
        bounded_s = max_s if self._mean_s is None else min(max_s, max(min_s, self.response_time_s))
        return max(stretch * bounded_s, self.response_time_s)


LIVE = frozenset({Liveness.ALIVE, Liveness.SUSPECT})


class MemberEntry(Struct):
    """A member with the local bookkeeping about it."""

    member: Member
    changed_at: float
    """When the member's liveness last changed."""
    heard_at: float = float("-inf")
    """When the last datagram arrived directly from the member."""
    round_trip: RoundTripEstimator = field(default_factory=RoundTripEstimator)
    distance: DistanceEstimator = field(default_factory=DistanceEstimator)
    needs_stream: bool = False
    """Whether the last probe of the member succeeded only over TCP, and not over UDP."""
    moved_from: Address | None = None
    """The member's address before it last restarted at another address. Used to detect duplicate node IDs."""
    moved_at: float = float("-inf")

    @property
    def node_id(self) -> NodeId:
        """The member's node ID."""
        return self.member.node_id

    @property
    def address(self) -> Address:
        """The member's advertised address."""
        return self.member.address

    @property
    def liveness(self) -> Liveness:
        """The member's liveness state."""
        return self.member.liveness


class MemberTable:
    """The table of all known nodes, indexed by ID, name and address."""

    def __init__(self, local: NodeId, rng: Random) -> None:
        self._local = local
        self._rng = rng
        self._entries: dict[NodeId, MemberEntry] = {}
        self._by_name_or_address: dict[str | Address, tuple[NodeId, ...]] = {}
        """Node IDs by name and by address."""
        self._members: dict[NodeId, Member] = {}
        """The same nodes as in `_entries`, without the local bookkeeping. `view` exposes this mapping."""
        # These three are caches, computed on first use and cleared by every change to the table.
        self._live: list[MemberEntry] | None = None
        self._dead: list[MemberEntry] | None = None
        self._common_version: int | None = None
        self.probe_order = ProbeOrder(rng)
        self.view: Mapping[NodeId, Member] = MappingProxyType(self._members)

    def get(self, node_id: NodeId) -> MemberEntry | None:
        """Return a node's entry, or None if the node is unknown."""
        return self._entries.get(node_id)

    def entries(self) -> list[MemberEntry]:
        """Return a list of all member entries."""
        return list(self._entries.values())

    @property
    def full(self) -> bool:
        """Whether the table has reached its size limit."""
        return len(self._entries) >= MEMBERS_MAX

    def put(self, member: Member, now: float) -> MemberEntry:
        """Store a member state that the caller has found to be newer, and return its entry."""
        entry = self._entries.get(member.node_id)
        if entry is None:
            assert not self.full
            entry = MemberEntry(member, now)
            self._entries[member.node_id] = entry
            self._index(member)
            if member.node_id != self._local:
                self.probe_order.add(member.node_id)
        else:
            before = entry.member
            if before.liveness is not member.liveness:
                entry.changed_at = now
            entry.member = member
            if (before.name, before.address) != (member.name, member.address):
                self._unindex(before)
                self._index(member)
        self._members[member.node_id] = member
        self._invalidate_caches()
        return entry

    def remove(self, node_id: NodeId) -> None:
        """Remove a node from the table."""
        self._unindex(self._members[node_id])
        del self._entries[node_id], self._members[node_id]
        self._invalidate_caches()

    def _invalidate_caches(self) -> None:
        self._live = None
        self._dead = None
        self._common_version = None

    @property
    def live(self) -> list[MemberEntry]:
        """The alive and suspected peers, excluding this node. Do not modify the list."""
        if self._live is None:
            self._live = [
                entry for entry in self._entries.values() if entry.liveness in LIVE and entry.node_id != self._local
            ]
        return self._live

    @property
    def dead(self) -> list[MemberEntry]:
        """The peers declared dead, excluding those that left. Do not modify the list."""
        if self._dead is None:
            self._dead = [entry for entry in self._entries.values() if entry.liveness is Liveness.DEAD]
        return self._dead

    def common_protocol_version(self, own: VersionRange) -> int:
        """Return the highest protocol version that this node and all live peers support.

        While no live peer is known, return this node's lowest version, which older peers are most likely to speak.
        """
        if self._common_version is None:
            highest = min((entry.member.versions.highest for entry in self.live), default=own.lowest)
            self._common_version = max(own.lowest, min(own.highest, highest))
        return self._common_version

    @property
    def node_count(self) -> int:
        """The number of live nodes, including this node. Timeouts and retransmissions scale with its logarithm."""
        return len(self.live) + 1

    @property
    def interval_scale_factor(self) -> float:
        """The factor by which intervals grow with the cluster size."""
        return timeout_scale_factor(self.node_count)

    def random_live_peers(
        self, count: int, excluded: NodeId | None = None, alive_only: bool = False
    ) -> list[MemberEntry]:
        """Return up to `count` random live peers. "Live" includes suspected peers, unless `alive_only` is set."""
        candidates = self.live
        if excluded is not None:
            candidates = [entry for entry in candidates if entry.node_id != excluded]
        if alive_only:
            candidates = [entry for entry in candidates if entry.liveness is Liveness.ALIVE]
        return self.sample(candidates, count)

    def is_randomly_selected(self, peers: float) -> bool:
        """Decide at random whether this node acts, such that on average `peers` nodes in the cluster do."""
        candidate_count = max(1, len(self.live) - 1)  # the live peers, without the peer that the action concerns
        return self._rng.random() < peers / candidate_count

    def sample(self, entries: list[MemberEntry], count: int) -> list[MemberEntry]:
        """Return up to `count` of the entries, chosen at random."""
        return self._rng.sample(entries, min(count, len(entries)))

    def live_peers_at_address(self, address: Address) -> list[MemberEntry]:
        """Return the live peers at an address."""
        entries = (self._entries[node_id] for node_id in self._by_name_or_address.get(address, ()))
        return [entry for entry in entries if entry.liveness in LIVE and entry.node_id != self._local]

    def members_with_same_name(self, member: Member) -> list[Member]:
        """Return the other live nodes that have this member's name."""
        same_name = (self._members[node_id] for node_id in self._by_name_or_address.get(member.name, ()))
        return [other for other in same_name if other.node_id != member.node_id and other.liveness in LIVE]

    def _index(self, member: Member) -> None:
        """Add a member to the lookup by name and by address."""
        for key in (member.name, member.address):
            self._by_name_or_address[key] = (*self._by_name_or_address.get(key, ()), member.node_id)

    def _unindex(self, member: Member) -> None:
        """Remove a member from the lookup by name and by address."""
        for key in (member.name, member.address):
            others = tuple(other for other in self._by_name_or_address.pop(key) if other != member.node_id)
            if others:
                self._by_name_or_address[key] = others


class ProbeOrder:
    """The order of probe targets: round-robin over a list that is reshuffled each round (SWIM, section 4.3).

    This guarantees that each node is probed within two rounds.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._remaining_in_round: list[NodeId] = []

    def add(self, node_id: NodeId) -> None:
        """Insert a new member at a random position in the current round."""
        self._remaining_in_round.insert(self._rng.randint(0, len(self._remaining_in_round)), node_id)

    def next(self, candidates: list[NodeId], probeable: Callable[[NodeId], bool]) -> NodeId | None:
        """Return the next node that is still `probeable`, starting a new round of `candidates` if needed."""
        while self._remaining_in_round:
            node_id = self._remaining_in_round.pop()
            if probeable(node_id):
                return node_id
        self._remaining_in_round = list(candidates)
        self._rng.shuffle(self._remaining_in_round)
        return self._remaining_in_round.pop() if self._remaining_in_round else None
