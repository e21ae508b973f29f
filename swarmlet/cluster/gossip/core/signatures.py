"""Signing and verification of gossip messages. The cryptography itself is delegated to `NodeSignatures`.

- A node signs its record writes, its announcements and its leave message.
- A voter signs its verdicts about other nodes.
"""

from typing import Protocol, TypeVar

from msgspec.msgpack import encode
from msgspec.structs import replace

from swarmlet.cluster.gossip.core.messages import LivenessVerdict, Member, Record
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness

PURPOSE = "gossip"
"""Signed together with each message, so that a gossip signature is not valid in any other protocol."""

SignedT = TypeVar("SignedT", Member, Record, LivenessVerdict)


class NodeSignatures(Protocol):
    """Node identities and signature checks for gossip, without side effects. A removal triggers `TrustChanged`."""

    def name_of(self, node: NodeId) -> str | None:
        """Return a node's registered name, or None if it is unknown or removed."""

    def is_voter(self, node: NodeId) -> bool:
        """Return whether the node is a Raft voter."""

    def is_removed(self, node: NodeId) -> bool:
        """Return whether the node has been removed from the cluster."""

    def sign(self, purpose: str, message: bytes) -> bytes:
        """Sign a message with this node's key."""

    def verify_signature(self, node: NodeId, purpose: str, message: bytes, signature: bytes) -> bool:
        """Return whether the signature of the message is valid for the given node."""


def sign_message(message: SignedT, signers: NodeSignatures | None) -> SignedT:
    """Return the message with this node's signature, or unchanged without `signers` (in the simulator)."""
    if signers is None:
        return message
    return replace(message, signature=signers.sign(PURPOSE, _signed_bytes(message)))


def has_valid_signature(message: Member | Record | LivenessVerdict, signers: NodeSignatures) -> bool:
    """Return whether the message has a valid signature by its author."""
    author = message.accuser if isinstance(message, LivenessVerdict) else message.node_id
    return bool(message.signature) and signers.verify_signature(
        author, PURPOSE, _signed_bytes(message), message.signature
    )


def _signed_bytes(message: Member | Record | LivenessVerdict) -> bytes:
    """Return the bytes that a message's signature covers. A leading tag distinguishes the message types."""
    match message:
        case Member(node_id, name, address, generation, incarnation, versions, liveness):
            # Suspect and dead count as "alive", so that the node's own signature stays valid after a peer's verdict.
            kind = "left" if liveness is Liveness.LEFT else "alive"
            return encode((kind, node_id, name, address, generation, incarnation, versions))
        case Record(node_id, generation, version, key, value):
            return encode(("record", node_id, generation, version, key, value))
        case LivenessVerdict(node_id, liveness, generation, incarnation, accuser):
            return encode(("verdict", node_id, liveness, generation, incarnation, accuser))
