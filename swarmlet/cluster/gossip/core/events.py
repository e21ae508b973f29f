"""Input events, output effects and errors of the gossip core."""

from enum import StrEnum

from msgspec import Struct

from swarmlet.cluster.gossip.core.messages import Member, VersionRange
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

# Events


class GossipTick(Struct, frozen=True):
    """A timer event, due by `Gossip.next_deadline`. Early ticks are harmless."""


class JoinCluster(Struct, frozen=True):
    """A request to join the cluster through seed addresses, which are retried while no live peer is known."""

    addresses: tuple[Address, ...]


class DatagramReceived(Struct, frozen=True):
    """A gossip datagram received from a peer."""

    source: Address
    payload: bytes
    sender: NodeId | None = None
    """The sender as authenticated by the datagram's encryption."""


class ExchangeRequested(Struct, frozen=True):
    """A push-pull request from a peer. The same step returns the `ExchangeReply`."""

    payload: bytes
    sender: NodeId | None = None
    """The sender as authenticated by the connection."""


class ExchangeResponseReceived(Struct, frozen=True):
    """A peer's response to a push-pull request of this node."""

    payload: bytes
    sender: NodeId | None = None


class TrustChanged(Struct, frozen=True):
    """A notification that the node identities and roles known to `NodeSignatures` may have changed."""


class ExchangeFailed(Struct, frozen=True):
    """A push-pull request that got no response."""

    address: Address


class SetRecord(Struct, frozen=True):
    """A request to publish a record of this node. Raises `RecordRefused` if it exceeds a limit."""

    key: str
    value: bytes


class DeleteRecord(Struct, frozen=True):
    """A request to delete a record of this node. A missing key is ignored."""

    key: str


class AddressChanged(Struct, frozen=True):
    """A change of this node's advertised address."""

    address: Address


class LeaveCluster(Struct, frozen=True):
    """A request to leave the gossip cluster because this agent is shutting down. Later events are ignored."""


class PortUnreachable(Struct, frozen=True):
    """A report from the host at this address that the gossip port is closed."""

    address: Address


class PeerUnresponsive(Struct, frozen=True):
    """A hint that a request to a node timed out elsewhere in the agent. Triggers an extra probe."""

    node_id: NodeId


class TcpProbeOutcome(StrEnum):
    """The result of probing a peer over TCP."""

    ANSWERED = "answered"
    REFUSED = "refused"
    """The host refused the connection."""
    ACCEPTED = "accepted"
    """The host accepted the connection but the agent did not respond: the host is up, the agent stalled."""
    SILENT = "silent"
    """Neither the host nor the agent responded in time."""


class TcpProbeFinished(Struct, frozen=True):
    """An event that reports the outcome of a TCP fallback probe of a peer."""

    probe: int
    """The sequence number of the probe, copied from `SendTcpProbe`."""
    outcome: TcpProbeOutcome


Event = (
    GossipTick
    | JoinCluster
    | DatagramReceived
    | ExchangeRequested
    | ExchangeResponseReceived
    | ExchangeFailed
    | TrustChanged
    | SetRecord
    | DeleteRecord
    | AddressChanged
    | LeaveCluster
    | PortUnreachable
    | PeerUnresponsive
    | TcpProbeFinished
)


# Effects


class SendDatagram(Struct, frozen=True):
    """An instruction to send a gossip datagram."""

    address: Address
    payload: bytes
    receiver: NodeId | None = None


class SendTcpProbe(Struct, frozen=True):
    """An instruction to probe a node over TCP because UDP got no ack. Report back with `TcpProbeFinished`."""

    probe: int
    """The sequence number that identifies the probe."""
    node_id: NodeId
    address: Address
    timeout_s: float
    ping_agent: bool
    """Whether to also ping the agent over the peer connection."""


class StartPushPull(Struct, frozen=True):
    """An instruction to send a push-pull request. Report back with `ExchangeResponseReceived` or `ExchangeFailed`."""

    address: Address
    payload: bytes
    receiver: NodeId | None = None
    """None for a seed address."""


class ExchangeReply(Struct, frozen=True):
    """The response to return for a peer's push-pull request."""

    payload: bytes


class LivenessChanged(Struct, frozen=True):
    """A new member, or a change of its liveness, address or name. The first step reports this node itself."""

    member: Member


class RecordChanged(Struct, frozen=True):
    """A record that was written, or deleted (`value` is None). Never precedes its node's first `LivenessChanged`."""

    node_id: NodeId
    key: str
    value: bytes | None


class MemberForgotten(Struct, frozen=True):
    """A node dropped from the member list, because it was removed from the cluster or has long been gone.

    The deletion of its records is reported before this effect.
    """

    node_id: NodeId


class ConflictKind(StrEnum):
    """The identifier that two nodes have in common."""

    NAME = "name"
    """Two live nodes have the same name."""
    NODE_ID = "node id"
    """Two agents have the same node ID, perhaps from a copied data directory."""


class NodeIdentityConflict(Struct, frozen=True):
    """A report of two nodes with the same name or node ID."""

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


class DuplicateNodeSeen(Struct, frozen=True):
    """A report of another agent running with this node's ID, repeated every few seconds while it runs."""

    address: Address


class IncompatiblePeer(Struct, frozen=True):
    """A report of a node that was rejected because it shares no gossip protocol version with this agent."""

    node_id: NodeId
    address: Address | None
    """None if the packet came over a stream."""
    theirs: VersionRange
    ours: VersionRange

    def __str__(self) -> str:
        where = f" at {self.address}" if self.address else ""
        return (
            f"node {self.node_id}{where} speaks gossip protocol {self.theirs}, this agent {self.ours}: upgrade the "
            "older of the two, via a version compatible with both"
        )


Effect = (
    SendDatagram
    | SendTcpProbe
    | StartPushPull
    | ExchangeReply
    | LivenessChanged
    | RecordChanged
    | MemberForgotten
    | NodeIdentityConflict
    | DuplicateNodeSeen
    | IncompatiblePeer
)


class GossipError(SwarmletError):
    """Base class of gossip errors."""


class MalformedPacket(GossipError):
    """An invalid gossip packet. Never propagates out of `Gossip.step`."""


class RecordRefused(GossipError):
    """A record of this node that exceeds a limit and was not published."""

    def __init__(self, key: str, reason: str) -> None:
        super().__init__(f"record {key[:64]!r} can't be published: {reason}")
