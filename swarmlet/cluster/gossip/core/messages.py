"""What agents say to each other, as values. `codec` turns them into bytes and back."""

from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import astuple, replace

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness
from swarmlet.model.releases.versions import GOSSIP_VERSIONS


class VersionRange(NamedTuple):
    """Which versions of the gossip protocol an agent speaks, so that clusters can be upgraded node by node.

    Every node says its range with its announcement and sends in the highest version that all live members read; before
    it knows any, in its own lowest. A node whose range has nothing in common with ours is no member here: it is
    refused, counted and reported. The first three fields of every packet (version, cluster, sender) keep their place
    for ever.
    """

    lowest: int
    highest: int

    def includes(self, version: int) -> bool:
        return self.lowest <= version <= self.highest

    def overlaps(self, other: "VersionRange") -> bool:
        return self.lowest <= other.highest and other.lowest <= self.highest

    def __str__(self) -> str:
        return str(self.lowest) if self.lowest == self.highest else f"{self.lowest} to {self.highest}"


SUPPORTED = VersionRange(*GOSSIP_VERSIONS)
"""What this code reads and writes."""


Span = tuple[int, int]
"""First and last version, both included."""


class KnownVersions(Struct):
    """Which of an owner's writes a copy has taken into account: all up to `base`, and all from `top_from` to `top`.

    Scuttlebutt (van Renesse, Dumitriu, Gough, Thomas 2008, section 3) describes a copy by its highest version alone, so
    deltas have to be sent oldest first. Writes that travel as news, and deltas that start with the newest, leave gaps;
    one gap is described exactly. Of several only the newest span is remembered: what is forgotten so comes once more.
    """

    base: int = 0
    top_from: int = 0
    top: int = 0

    @property
    def gapless(self) -> bool:
        return self.base == self.top

    def spans(self) -> list[Span]:
        spans = [(1, self.base)] if self.base else []
        return spans if self.gapless else [*spans, (self.top_from, self.top)]

    def add(self, first: int, last: int) -> None:
        if first <= self.base + 1:
            self.base = max(self.base, last)
        elif self.gapless or first > self.top + 1:
            self.top_from, self.top = first, last
        elif last >= self.top_from - 1:
            self.top_from, self.top = min(self.top_from, first), max(self.top, last)
        if self.top_from <= self.base + 1:
            self.base = self.top = self.top_from = max(self.base, self.top)

    def clear(self) -> None:
        self.base = self.top_from = self.top = 0

    def not_in(self, other: "KnownVersions") -> list[Span]:
        """What is known here and not there, the oldest first."""
        spans = self.spans()
        for first, last in other.spans():
            spans = [part for span in spans for part in _without(span, first, last)]
        return spans


def _without(span: Span, first: int, last: int) -> list[Span]:
    """What is left of a span when another is cut out of it."""
    below, above = (span[0], min(span[1], first - 1)), (max(span[0], last + 1), span[1])
    return [part for part in (below, above) if part[0] <= part[1]]


RANK = {Liveness.ALIVE: 0, Liveness.SUSPECT: 1, Liveness.DEAD: 2, Liveness.LEFT: 3}
Standing = tuple[int, int, int]
"""Of a statement about a node: its generation, its incarnation and the rank of the liveness. See `members`."""


class Member(Struct, frozen=True):
    """A node as somebody sees it. As a message it says that the node is alive: the node itself says so, others pass it
    on."""

    node_id: NodeId
    name: str
    address: Address
    generation: int
    """Which start of its agent; compared before `incarnation`."""
    incarnation: int = 0
    versions: VersionRange = SUPPORTED
    liveness: Liveness = Liveness.ALIVE
    signature: bytes = b""
    """The node's own (`signatures`)."""

    @property
    def standing(self) -> Standing:
        return self.generation, self.incarnation, RANK[self.liveness]

    def judged(self, verdict: "Verdict") -> "Member":
        _, liveness, generation, incarnation, _, signature = astuple(verdict)
        if liveness is not Liveness.LEFT:
            signature = self.signature if (generation, incarnation) == (self.generation, self.incarnation) else b""
        return replace(self, liveness=liveness, generation=generation, incarnation=incarnation, signature=signature)


class Verdict(Struct, frozen=True):
    """Somebody (`accuser`) holds a node for SUSPECT or DEAD, or the node itself says that it has LEFT."""

    node_id: NodeId
    liveness: Liveness
    generation: int
    incarnation: int
    accuser: NodeId
    signature: bytes = b""
    """The accuser's, if that is a voter. For LEFT: that of the `Member` which has left."""

    @classmethod
    def on(cls, member: Member, accuser: NodeId, liveness: Liveness | None = None) -> "Verdict":
        """`liveness`: another one than the member has so far."""
        liveness = liveness or member.liveness
        signature = member.signature if liveness is Liveness.LEFT else b""
        return cls(member.node_id, liveness, member.generation, member.incarnation, accuser, signature)

    @property
    def standing(self) -> Standing:
        return self.generation, self.incarnation, RANK[self.liveness]


class Ping(Struct, frozen=True):
    sequence: int
    target: NodeId
    """Who should answer: another agent may have taken over the address."""


class PingRequest(Struct, frozen=True):
    """Ping the target for me; say `Ack` if it answers you, `Nack` if it does not."""

    sequence: int
    target: NodeId
    address: Address


class Ack(Struct, frozen=True):
    sequence: int


class Nack(Struct, frozen=True):
    sequence: int


class Record(Struct, frozen=True):
    """One write of a node's own record; `value` None deletes it."""

    node_id: NodeId
    generation: int
    version: int
    key: str
    value: bytes | None
    signature: bytes = b""

    @property
    def entry(self) -> "RecordEntry":
        return RecordEntry(self.key, self.version, self.value, self.signature)


class DigestEntry(Struct, frozen=True):
    """What the sender holds of one node's records, in a few bytes; the versions as in `KnownVersions`."""

    node_id: NodeId
    generation: int
    base: int
    top_from: int
    top: int
    fingerprint: int
    """Over key and version of every live record: equal exactly when two peers hold the same."""

    @property
    def known(self) -> KnownVersions:
        return KnownVersions(self.base, self.top_from, self.top)


class Digest(Struct, frozen=True):
    entries: tuple[DigestEntry, ...]


Message = Ping | PingRequest | Ack | Nack | Member | Verdict | Record | Digest


class Packet(Struct, frozen=True):
    sender: NodeId
    messages: tuple[Message, ...]


class MemberClaim(Struct, frozen=True):
    """One member as the sender of an exchange holds it, and for how long it has had this liveness."""

    member: Member
    age_s: float


class RecordEntry(Struct, frozen=True):
    key: str
    version: int
    value: bytes | None
    signature: bytes = b""

    def record_of(self, node_id: NodeId, generation: int) -> Record:
        return Record(node_id, generation, self.version, self.key, self.value, self.signature)


class NodeDelta(Struct, frozen=True):
    """Writes to one node's records that a peer lacks, the newest first."""

    node_id: NodeId
    generation: int
    spans: tuple[Span, ...]
    """The versions that are accounted for: whatever of them is not among the entries was overtaken by newer writes."""
    entries: tuple[RecordEntry, ...]
    reset: bool = False
    """All that the sender holds: deletions that it no longer remembers may be new to the peer."""
    floor: int = 0
    """Deletions up to this version are no longer remembered one by one."""


class ExchangeState(Struct, frozen=True):
    """The body of an exchange. A request has members and digests; an answer members, what the asker lacks, and digests
    of what the answerer lacks; a push (which needs no answer) only that."""

    sender: NodeId
    wants_answer: bool
    members: tuple[MemberClaim, ...] = ()
    digests: tuple[DigestEntry, ...] = ()
    deltas: tuple[NodeDelta, ...] = ()
    truncated: bool = False
    """There was more than fits: ask again."""
