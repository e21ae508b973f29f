"""Message types of the gossip protocol. `codec` encodes and decodes them."""

from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import astuple, replace

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address, Liveness
from swarmlet.model.releases.versions import GOSSIP_VERSIONS


class VersionRange(NamedTuple):
    """The gossip protocol versions that an agent supports, which allows rolling upgrades.

    A node announces its range and sends in the highest version that all live members support, or in its own lowest
    while it knows no members. A node whose range does not overlap ours is rejected, counted and reported. The first
    three fields of a packet (version, cluster, sender) are the same in all versions.
    """

    lowest: int
    highest: int

    def includes(self, version: int) -> bool:
        """Return whether the version is in this range."""
        return self.lowest <= version <= self.highest

    def overlaps(self, other: "VersionRange") -> bool:
        """Return whether the two ranges have a version in common."""
        return self.lowest <= other.highest and other.lowest <= self.highest

    def __str__(self) -> str:
        return str(self.lowest) if self.lowest == self.highest else f"{self.lowest} to {self.highest}"


SUPPORTED_VERSIONS = VersionRange(*GOSSIP_VERSIONS)
"""The protocol versions that this code supports."""


Span = tuple[int, int]
"""An inclusive range of versions, as (first, last)."""


class KnownVersions(Struct):
    """The versions of a node's gossip records seen so far: all up to `base`, and all from `top_from` to `top`.

    Scuttlebutt (van Renesse, Dumitriu, Gough, Thomas 2008, section 3) tracks only the highest version, which forces
    deltas to be sent oldest first. Broadcasts and newest-first deltas leave gaps. One gap is represented exactly; with
    several, only the newest span is kept and the forgotten versions are transferred again.
    """

    base: int = 0
    top_from: int = 0
    top: int = 0

    @property
    def has_no_gaps(self) -> bool:
        """Whether every version up to `top` has been seen."""
        return self.base == self.top

    def spans(self) -> list[Span]:
        """Return the record versions seen so far as at most two ranges, oldest first."""
        spans = [(1, self.base)] if self.base else []
        return spans if self.has_no_gaps else [*spans, (self.top_from, self.top)]

    def add(self, first: int, last: int) -> None:
        """Mark the versions from `first` to `last` as seen."""
        if first <= self.base + 1:
            # The versions continue the lower range, 1 to `base`.
            self.base = max(self.base, last)
        elif self.has_no_gaps or first > self.top + 1:
            # The versions lie above a new gap and become the upper range. Any previous upper range is forgotten.
            self.top_from = first
            self.top = last
        elif last >= self.top_from - 1:
            # The versions touch or overlap the upper range, `top_from` to `top`.
            self.top_from = min(self.top_from, first)
            self.top = max(self.top, last)

        # Merge the two ranges once no gap is left between them.
        if self.top_from <= self.base + 1:
            self.base = max(self.base, self.top)
            self.top_from = self.base
            self.top = self.base

    def clear(self) -> None:
        """Mark all versions as unseen."""
        self.base = 0
        self.top_from = 0
        self.top = 0

    def spans_missing_from(self, other: "KnownVersions") -> list[Span]:
        """Return the ranges of record versions that were seen here but not in `other`, oldest first."""
        spans = self.spans()
        for first, last in other.spans():
            remaining: list[Span] = []
            for span in spans:
                remaining += _subtract_range(span, first, last)
            spans = remaining
        return spans


def _subtract_range(span: Span, first: int, last: int) -> list[Span]:
    """Return the parts of a span that lie outside `first` to `last`."""
    span_first, span_last = span
    below = (span_first, min(span_last, first - 1))
    above = (max(span_first, last + 1), span_last)
    return [(start, end) for start, end in (below, above) if start <= end]


# If two statements about a node are equally recent, the statement with the higher rank wins.
RANK = {Liveness.ALIVE: 0, Liveness.SUSPECT: 1, Liveness.DEAD: 2, Liveness.LEFT: 3}
Precedence = tuple[int, int, int]
"""Sort key of a statement about a node: (generation, incarnation, liveness rank). See `members`."""


class Member(Struct, frozen=True):
    """The state of a cluster member. As a message, it is the node's own announcement that it is alive."""

    node_id: NodeId
    name: str
    address: Address
    generation: int
    """Increases with each start of the node's agent. Compared before `incarnation`."""
    incarnation: int = 0
    """Increases within a generation whenever the node refutes a report of its failure or changes its address."""
    versions: VersionRange = SUPPORTED_VERSIONS
    liveness: Liveness = Liveness.ALIVE
    signature: bytes = b""
    """The node's own signature; see `signatures`."""

    @property
    def precedence(self) -> Precedence:
        """The sort key that decides which of two statements about a node wins."""
        return self.generation, self.incarnation, RANK[self.liveness]

    def with_verdict(self, verdict: "LivenessVerdict") -> "Member":
        """Return a copy of this member with the verdict's liveness applied."""
        _node_id, liveness, generation, incarnation, _accuser, signature = astuple(verdict)
        # A member stores only signatures made by the node itself. A LEFT verdict carries such a signature. For other
        # verdicts, the existing signature is kept as long as it covers the same generation and incarnation.
        if liveness is not Liveness.LEFT:
            signature = self.signature if (generation, incarnation) == (self.generation, self.incarnation) else b""
        return replace(self, liveness=liveness, generation=generation, incarnation=incarnation, signature=signature)


class LivenessVerdict(Struct, frozen=True):
    """A claim by `accuser` that a node is SUSPECT or DEAD, or by the node itself that it has LEFT."""

    node_id: NodeId
    liveness: Liveness
    generation: int
    incarnation: int
    accuser: NodeId
    signature: bytes = b""
    """The accuser's signature if it is a voter. For LEFT, the signature of the `Member` that left."""

    @classmethod
    def for_member(cls, member: Member, accuser: NodeId, liveness: Liveness | None = None) -> "LivenessVerdict":
        """Create a verdict about a member, by default with the member's current liveness."""
        liveness = liveness or member.liveness
        signature = member.signature if liveness is Liveness.LEFT else b""
        return cls(member.node_id, liveness, member.generation, member.incarnation, accuser, signature)

    @property
    def precedence(self) -> Precedence:
        """The sort key that decides which of two statements about a node wins."""
        return self.generation, self.incarnation, RANK[self.liveness]


class Ping(Struct, frozen=True):
    """A direct probe, to which the target responds with an `Ack`."""

    sequence: int
    target: NodeId
    """The intended receiver, since another agent may have taken over the address."""


class PingRequest(Struct, frozen=True):
    """A request to probe a target on the sender's behalf and respond with `Ack` or `Nack`."""

    sequence: int
    target: NodeId
    address: Address


class Ack(Struct, frozen=True):
    """The response to a successful probe."""

    sequence: int


class Nack(Struct, frozen=True):
    """A report by a node that was asked to probe a target on the receiver's behalf: the target did not respond."""

    sequence: int


class Record(Struct, frozen=True):
    """A write to one key of a node's records. A `value` of None deletes the key."""

    node_id: NodeId
    generation: int
    version: int
    key: str
    value: bytes | None
    signature: bytes = b""

    @property
    def entry(self) -> "RecordEntry":
        """This gossip record write, without the ID and generation of the node that made it."""
        return RecordEntry(self.key, self.version, self.value, self.signature)


class DigestEntry(Struct, frozen=True):
    """A compact summary of the sender's copy of one node's records.

    The sender has seen the record versions from 1 to `base` and from `top_from` to `top`.
    """

    node_id: NodeId
    generation: int
    base: int
    top_from: int
    top: int
    fingerprint: int
    """Hash of the keys and versions of all live records. Equal copies have equal fingerprints."""

    @property
    def known_versions(self) -> KnownVersions:
        """The record versions that the sender has seen."""
        return KnownVersions(self.base, self.top_from, self.top)


class Digest(Struct, frozen=True):
    """A message with summaries of several nodes' records."""

    entries: tuple[DigestEntry, ...]


Message = Ping | PingRequest | Ack | Nack | Member | LivenessVerdict | Record | Digest


class Packet(Struct, frozen=True):
    """A decoded gossip datagram."""

    sender: NodeId
    messages: tuple[Message, ...]


class MemberClaim(Struct, frozen=True):
    """A member's state according to the sender of a state exchange, and how long it has had that liveness."""

    member: Member
    age_s: float


class RecordEntry(Struct, frozen=True):
    """A versioned write to one key, as carried in a `NodeDelta`."""

    key: str
    version: int
    value: bytes | None
    signature: bytes = b""

    def to_record(self, node_id: NodeId, generation: int) -> Record:
        """Return this write as a standalone gossip message about the given node."""
        return Record(node_id, generation, self.version, self.key, self.value, self.signature)


class NodeDelta(Struct, frozen=True):
    """The writes to one node's records that a peer lacks, newest first."""

    node_id: NodeId
    generation: int
    spans: tuple[Span, ...]
    """The versions that this delta covers. Those without an entry were overwritten by newer writes."""
    entries: tuple[RecordEntry, ...]
    reset: bool = False
    """Whether this is the sender's full copy, sent because the peer may have missed purged tombstones."""
    floor: int = 0
    """Tombstones up to this version have been purged."""


class ExchangeState(Struct, frozen=True):
    """The body of a push-pull exchange.

    A request has members and digests. A response has members, deltas for the requester, and digests of the records that
    the responder lacks. The final push has only deltas and gets no response.
    """

    sender: NodeId
    wants_response: bool
    members: tuple[MemberClaim, ...] = ()
    digests: tuple[DigestEntry, ...] = ()
    deltas: tuple[NodeDelta, ...] = ()
    truncated: bool = False
    """Whether deltas were omitted for size, so that another exchange is needed."""
