"""Node identities: public keys and roles."""

from enum import StrEnum
from hashlib import sha256

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NodeId
from swarmlet.model.service.placement import Taint
from swarmlet.model.texts import PublicKeyMaterial, PublicName

IDENTITIES = "identities/"
REGISTRATION_LOCK = "registration_lock/"


class NodeRole(StrEnum):
    """The level of trust that a node has in the cluster."""

    NODE = "node"
    """A worker: it runs tasks and carries traffic."""
    VOTER = "voter"
    """May also vote in Raft, lead, write desired state and decrypt secrets, even while it is not an active voter."""


class PublicKeys(FrozenModel):
    """A node's public keys, in base64. The private keys never leave the node."""

    signing: PublicKeyMaterial
    """ECDSA P-256, as a compressed point. It is also the key of the node's certificate."""
    wrapping: PublicKeyMaterial
    """An X25519 key, to which other nodes encrypt the keys that they share with this node."""


class NodeIdentity(StoredModel, key=IDENTITIES + "{node}"):
    """The registered name, role and public keys of a node."""

    node: NodeId
    name: PublicName
    role: NodeRole
    keys: PublicKeys
    labels: dict[PublicName, PublicName] = Field(default_factory=dict)
    """Labels from the node's join token."""
    taints: tuple[Taint, ...] = ()
    """Taints from the node's join token."""
    is_removed: bool = False
    """The record is kept as a tombstone, so that peers keep rejecting the node."""
    removed_at: float = 0.0
    known_roots: tuple[PublicKeyMaterial, ...] = ()
    """For a former voter: the `root_digest` of each root CA whose private key it could decrypt."""
    relay_key: PublicKeyMaterial = ""
    """Public key of the node's data plane, in the format of `PublicKeys.signing`."""


def root_digest(certificate: str) -> str:
    """Return a short fingerprint of a root CA certificate given as PEM."""
    return sha256(certificate.encode()).hexdigest()[:16]


class RegistrationLock(StoredModel, key=REGISTRATION_LOCK + "cluster"):
    """Every registration of a node rewrites this object, so two concurrent joins can't take the same name."""
