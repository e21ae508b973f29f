"""Stored objects of the cluster CA: root certificates, node certificate records and join tokens.

All timestamps are Unix times.
"""

from pydantic import Field

from swarmlet.model.frozen import StoredModel
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.service.placement import Taint
from swarmlet.model.texts import PublicKeyMaterial, PublicName

ROOTS = "roots/"
NODE_CERTIFICATES = "node_certificates/"
JOIN_TOKENS = "join_tokens/"


class RootCa(StoredModel, key=ROOTS + "{id}"):
    """A root certificate of the cluster CA. Nodes trust all roots; the one with the highest number signs."""

    id: PublicName
    number: int
    certificate: PublicKeyMaterial
    """PEM."""
    cross_signed: tuple[PublicKeyMaterial, ...] = ()
    """A chain that links older roots to this one.

    It has this root signed by its predecessor, then that predecessor signed by its own predecessor, and so on.
    """
    private_key: Ciphertext
    first_encrypted_by: DataKeyId
    """The id of the data key (the key that encrypts secrets in the store) that first encrypted the private key.

    A data key is replaced when a voter loses access. If this one was replaced, that voter may know the private key.
    """
    created_at: float
    retires_at: float | None = None
    """End of the overlap period. Set by a CA rotation."""


class CertificateInUse(StoredModel, key=NODE_CERTIFICATES + "{node}"):
    """The certificate that a node last reported as its current one."""

    node: NodeId
    root: PublicName
    expires_at: float


class JoinToken(StoredModel, key=JOIN_TOKENS + "{id}"):
    """A token that authorizes nodes to join the cluster."""

    id: PublicName
    secret_hash: PublicKeyMaterial
    """SHA-256, which is sufficient for a random secret."""
    root: PublicName
    """The root CA whose hash the token pins. The token becomes invalid when that root is retired."""
    role: NodeRole
    labels: dict[PublicName, PublicName] = Field(default_factory=dict)
    """Assigned to the nodes that join with this token."""
    taints: tuple[Taint, ...] = ()
    """Assigned to those nodes as they join, so that no task is placed on a node before it is tainted."""
    expires_at: float
    uses: int
    """How many nodes may join with this token."""
    used_by: tuple[NodeId, ...] = ()
    is_revoked: bool = False
