"""Who the nodes are: their public keys and roles."""

from enum import StrEnum
from hashlib import sha256

from pydantic import Field

from swarmlet.model.frozen import Frozen, Stored
from swarmlet.model.ids import NodeId

IDENTITIES, REGISTRATION_LOCK = "identities/", "registration_lock/"


class NodeRole(StrEnum):
    NODE = "node"
    """A worker: it runs tasks and carries traffic."""
    VOTER = "voter"
    """It may also vote, lead, write desired state and open the cluster's secrets, whether or not it votes now."""


class PublicKeys(Frozen):
    """Of one node, in base64. Their private halves never leave it (`security.node_key`)."""

    signing: str
    """ECDSA P-256, as a compressed point. It is also the key of the node's certificate."""
    wrapping: str
    """X25519."""
    link: str = ""
    """X25519, for WireGuard. A node without one has no links."""


class NodeIdentity(Stored, key=IDENTITIES + "{node}"):
    node: NodeId
    name: str
    role: NodeRole
    keys: PublicKeys
    labels: dict[str, str] = Field(default_factory=dict)
    """Of the token that it joined with."""
    is_removed: bool = False
    """The record stays, so that everybody goes on refusing the node."""
    knows_roots: tuple[str, ...] = ()
    """Of a former voter: the roots whose keys it could open, each by its `root_digest`."""
    relay_key: str = ""
    """The key of its traffic process, written as `PublicKeys.signing` is."""


def root_digest(certificate: str) -> str:
    return sha256(certificate.encode()).hexdigest()[:16]


class RegistrationLock(Stored, key=REGISTRATION_LOCK + "cluster"):
    """Every registration of a node rewrites this object, so two concurrent joins can't take the same name."""
