"""Two that claim to be one: two live nodes with one name, or two running agents with one node id.

One id twice (a copied data directory, a cloned machine) shows in two ways:
- to the agent itself: somebody announces it, above what it said, at another address; or at its own address again and
  again, although an earlier life of its own would be outbid for good by one answer;
- to everyone else: the node moves to another address and back with a new generation each time.

Both agents outbid the other whenever they hear of it, which would go on as fast as news travels. So an agent that has
found its twin answers it seldom, and says with each answer that the twin is there. Conflicts are reported once each;
what to do is for people to decide.
"""

from collections.abc import Callable, Hashable
from math import inf
from typing import TypeVar

from swarmlet.cluster.gossip.core.codec import ForeignCluster, ForeignVersion, decode_exchange, decode_packet
from swarmlet.cluster.gossip.core.events import Conflict, ConflictKind, Effect, Incompatible, Malformed, TwinSeen
from swarmlet.cluster.gossip.core.members import LIVE, MemberEntry
from swarmlet.cluster.gossip.core.messages import ExchangeState, Member, Packet, VersionRange
from swarmlet.cluster.gossip.core.shared import GossipPart, Shared
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

REPORTED_MAX = 1000
"""Remembered, so that each is reported once."""
FLIGHT_S = 60.0
"""A node that comes back to its earlier address within this time, as another start of its agent, is two."""
TWIN_GAP_S = 5.0
"""Between answers to a twin."""
OWN_LIVES = 3
"""Announcements above ours at our own address that earlier lives explain: copies of one may still be on their way."""
LIVES_WITHIN_S = 30.0


class Reporter(GossipPart):
    """A part that tells people of what they should look at: once, however often it is seen."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._reported: set[Hashable] = set()

    def _report_once(self, what: Hashable, effect: Effect) -> None:
        if what not in self._reported and len(self._reported) < REPORTED_MAX:
            self._reported.add(what)
            self._effects.append(effect)


class Conflicts(Reporter):
    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._answered_at = -inf
        self._lives = 0
        self._lives_since = -inf

    def check_name(self, member: Member) -> None:
        if member.liveness in LIVE:
            for other in self._members.namesakes(member):
                self._report(ConflictKind.NAME, *sorted((other, member), key=lambda one: one.node_id))

    def check_moved(self, entry: MemberEntry, member: Member, now: float) -> None:
        """A newer announcement of a peer, not taken over yet."""
        before = entry.member
        if before.address == member.address or before.generation == member.generation:
            return
        if entry.moved_from == member.address and now - entry.moved_at < FLIGHT_S:
            self._report(ConflictKind.NODE_ID, before, member)
        entry.moved_from, entry.moved_at = before.address, now

    def check_twin(self, local: Member, claimed: Member, now: float) -> bool:
        """Somebody announces this node above what it said of itself. Whether to answer that now."""
        if now - self._lives_since > LIVES_WITHIN_S:
            self._lives, self._lives_since = 0, now
        self._lives += claimed.generation > local.generation
        if claimed.address == local.address and self._lives <= OWN_LIVES:
            return True
        self._report(ConflictKind.NODE_ID, local, claimed)
        if now - self._answered_at < TWIN_GAP_S:
            return False
        self._answered_at = now
        self._effects.append(TwinSeen(claimed.address))
        return True

    def _report(self, kind: ConflictKind, first: Member, second: Member) -> None:
        by_name = kind is ConflictKind.NAME
        low, high = sorted((first.node_id, second.node_id) if by_name else (str(first.address), str(second.address)))
        self._report_once((kind, low, high), Conflict(kind, first.name, first, second))


T = TypeVar("T")


class PacketDecoder(Reporter):
    """The gate for bytes from outside: what does not decode is counted by its reason and dropped, never raised.

    A node of this cluster whose agent speaks no version of ours is reported too, once: somebody has to upgrade it.
    """

    def datagram(self, payload: bytes, source: Address, sender: NodeId | None) -> Packet | None:
        packet = self._accepted(decode_packet, payload, source)
        return packet if packet and self._is_sender(packet.sender, sender) else None

    def exchange(self, payload: bytes, sender: NodeId | None) -> ExchangeState | None:
        state = self._accepted(decode_exchange, payload, None)
        return state if state and self._is_sender(state.sender, sender) else None

    def welcomes(self, member: Member) -> bool:
        """Whether this node can be a member here."""
        if member.versions.overlaps(self._local.versions):
            return True
        self._counters.incompatible_members += 1
        self._report(member.node_id, member.address, member.versions)
        return False

    def _is_sender(self, named: NodeId, proven: NodeId | None) -> bool:
        signers = self._local.signers
        if signers is None or (named == proven and not signers.is_removed(named)):
            return True
        self._counters.senders_refused += 1
        return False

    def _accepted(
        self, decode: Callable[[bytes, str, VersionRange], T], payload: bytes, source: Address | None
    ) -> T | None:
        try:
            return decode(payload, self._local.cluster, self._local.versions)
        except Malformed:
            self._counters.malformed += 1
        except ForeignCluster:
            self._counters.foreign_cluster += 1
        except ForeignVersion as error:
            self._counters.foreign_version += 1
            self._report(error.sender, source, VersionRange(error.version, error.version))
        return None

    def _report(self, node_id: NodeId, address: Address | None, theirs: VersionRange) -> None:
        self._report_once((node_id, theirs), Incompatible(node_id, address, theirs, self._local.versions))
