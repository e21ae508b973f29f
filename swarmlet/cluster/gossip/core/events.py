"""What goes into the gossip core and what comes out of it, and what it says of a node."""

from enum import StrEnum

from msgspec import Struct

from swarmlet.cluster.gossip.core.messages import Member, VersionRange
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

# Events


class GossipTick(Struct, frozen=True):
    """Time passed. Due no later than `Gossip.next_deadline` said; sooner does no harm."""


class Join(Struct, frozen=True):
    """Find the cluster at any of these addresses; they are tried for ever while no live peer is known."""

    addresses: tuple[Address, ...]


class DatagramReceived(Struct, frozen=True):
    source: Address
    payload: bytes
    sender: NodeId | None = None
    """Whom the seal proves to have sent it."""


class ExchangeRequested(Struct, frozen=True):
    """A peer's state came over a stream; the `ExchangeReply` of the same step is its answer."""

    payload: bytes
    sender: NodeId | None = None
    """Whom the stream proves to have sent it."""


class ExchangeAnswered(Struct, frozen=True):
    payload: bytes
    sender: NodeId | None = None


class TrustChanged(Struct, frozen=True):
    """The core's `Signers` may have other answers than before."""


class ExchangeFailed(Struct, frozen=True):
    address: Address


class SetRecord(Struct, frozen=True):
    """Publish a record of this node. Raises a `RecordRefused` for one that exceeds a limit."""

    key: str
    value: bytes


class DeleteRecord(Struct, frozen=True):
    """Deleting what does not exist is no error."""

    key: str


class Moved(Struct, frozen=True):
    """Peers reach this agent at another address from now on."""

    address: Address


class Leave(Struct, frozen=True):
    """This agent stops on purpose. Whatever is fed afterwards has no effect."""


class PortUnreachable(Struct, frozen=True):
    """The host at this address says that nobody listens there."""

    address: Address


class Missed(Struct, frozen=True):
    """Another part of this agent has waited for that node in vain: it is probed out of turn, and judged as ever."""

    node_id: NodeId


class StreamOutcome(StrEnum):
    ANSWERED = "answered"
    REFUSED = "refused"
    """The host says that nobody listens there."""
    ACCEPTED = "accepted"
    """The host took a connection, its agent said nothing: the host lives, and the agent stands still."""
    SILENT = "silent"


class StreamProbed(Struct, frozen=True):
    """How a `ProbeStream` ended."""

    probe: int
    outcome: StreamOutcome


Event = (
    GossipTick
    | Join
    | DatagramReceived
    | ExchangeRequested
    | ExchangeAnswered
    | ExchangeFailed
    | TrustChanged
    | SetRecord
    | DeleteRecord
    | Moved
    | Leave
    | PortUnreachable
    | Missed
    | StreamProbed
)


# Effects


class SendDatagram(Struct, frozen=True):
    address: Address
    payload: bytes


class ProbeStream(Struct, frozen=True):
    """Find out whether this node's host takes a connection, as datagrams don't reach it; feed the outcome in time."""

    probe: int
    node_id: NodeId
    address: Address
    timeout_s: float
    asks_agent: bool
    """Ask its agent, too, over the peers' streams."""


class Exchange(Struct, frozen=True):
    """Call the peer at this address with the payload; feed its answer, or that there was none."""

    address: Address
    payload: bytes


class ExchangeReply(Struct, frozen=True):
    payload: bytes


class LivenessChanged(Struct, frozen=True):
    """A node is new, or its liveness, address or name changed. This node itself is reported at the first step."""

    member: Member


class RecordChanged(Struct, frozen=True):
    """A record was written or (`value` None) is no more. Follows the first `LivenessChanged` of its node, always."""

    node_id: NodeId
    key: str
    value: bytes | None


class Forgotten(Struct, frozen=True):
    """A node was removed, or is long dead or gone: nothing of it is kept. Its records were reported gone before."""

    node_id: NodeId


class ConflictKind(StrEnum):
    NAME = "name"
    """Two live nodes have one name."""
    NODE_ID = "node id"
    """Two agents claim to be one node (a copied data directory?)."""


class Conflict(Struct, frozen=True):
    kind: ConflictKind
    name: str
    first: Member
    second: Member

    def __str__(self) -> str:
        if self.kind is ConflictKind.NAME:
            return (
                f"nodes {self.first.node_id} at {self.first.address} and {self.second.node_id} at "
                f"{self.second.address} both have the name {self.name!r}"
            )
        return f"agents at {self.first.address} and {self.second.address} both claim to be node {self.first.node_id}"


class TwinSeen(Struct, frozen=True):
    """Another agent was just heard that runs as this node: said every few seconds while it does."""

    address: Address


class Incompatible(Struct, frozen=True):
    """A node of this cluster was refused: its agent and ours have no version of the protocol in common."""

    node_id: NodeId
    address: Address | None
    """None where it came over a stream."""
    theirs: VersionRange
    ours: VersionRange

    def __str__(self) -> str:
        where = f" at {self.address}" if self.address else ""
        return (
            f"node {self.node_id}{where} speaks gossip protocol {self.theirs}, this agent {self.ours}: upgrade the "
            "older of the two, through a version that both can speak with"
        )


Effect = (
    SendDatagram
    | ProbeStream
    | Exchange
    | ExchangeReply
    | LivenessChanged
    | RecordChanged
    | Forgotten
    | Conflict
    | TwinSeen
    | Incompatible
)


class GossipError(SwarmletError):
    """The branch of the error tree for gossip."""


class Malformed(GossipError):
    """Bytes that no agent of this cluster's protocol writes. Never leaves `Gossip.step`."""


class RecordRefused(GossipError):
    """A record of this node that can't be published; nothing was changed."""

    def __init__(self, key: str, reason: str) -> None:
        super().__init__(f"record {key[:64]!r} can't be published: {reason}")
