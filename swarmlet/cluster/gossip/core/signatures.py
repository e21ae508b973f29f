"""What is signed in gossip, and by whom. The core does no cryptography itself: it is given `Signers`.

- A node signs each write of its records, each announcement, and that it leaves.
- A voter signs its verdicts on others.
"""

from typing import Protocol, TypeVar

from msgspec.msgpack import encode
from msgspec.structs import replace

from swarmlet.cluster.gossip.core.messages import Member, Record, Verdict
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness

PURPOSE = "gossip"

SignedT = TypeVar("SignedT", Member, Record, Verdict)


class Signers(Protocol):
    """Questions without effects. The shell says `TrustChanged` when a node is removed."""

    def name_of(self, node: NodeId) -> str | None:
        """None for a node that is unknown or removed."""

    def is_voter(self, node: NodeId) -> bool: ...

    def is_removed(self, node: NodeId) -> bool: ...

    def sign(self, purpose: str, message: bytes) -> bytes: ...

    def has_signed(self, node: NodeId, purpose: str, message: bytes, signature: bytes) -> bool: ...


def signed(said: SignedT, signers: Signers | None) -> SignedT:
    """Add this node's signature. The simulator has no `signers` and signs nothing."""
    if signers is None:
        return said
    return replace(said, signature=signers.sign(PURPOSE, _statement(said)))


def is_signed(said: Member | Record | Verdict, signers: Signers) -> bool:
    author = said.accuser if isinstance(said, Verdict) else said.node_id
    return bool(said.signature) and signers.has_signed(author, PURPOSE, _statement(said), said.signature)


def _statement(said: Member | Record | Verdict) -> bytes:
    match said:
        case Member(node_id, name, address, generation, incarnation, versions, liveness):
            kind = "left" if liveness is Liveness.LEFT else "alive"
            return encode((kind, node_id, name, address, generation, incarnation, versions))
        case Record(node_id, generation, version, key, value):
            return encode(("record", node_id, generation, version, key, value))
        case Verdict(node_id, liveness, generation, incarnation, accuser):
            return encode(("verdict", node_id, liveness, generation, incarnation, accuser))
