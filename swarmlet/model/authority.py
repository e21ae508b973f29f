"""What the log holds of the cluster's certificate authority: its roots, the certificates in use, and join tokens.

All moments are seconds since 1970.
"""

from pydantic import Field

from swarmlet.model.frozen import Stored
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.secrets import DataKeyId, Sealed

ROOTS, NODE_CERTIFICATES, JOIN_TOKENS = "roots/", "node_certificates/", "join_tokens/"


class RootCa(Stored, key=ROOTS + "{id}"):
    """Nodes trust all roots. The one with the highest number signs."""

    id: str
    number: int
    certificate: str
    """PEM."""
    cross_signed: tuple[str, ...] = ()
    """This root as its predecessor signed it, then that one likewise: they lead from an older root to this one."""
    private_key: Sealed
    first_sealed_by: DataKeyId
    """The vault replaces a data key when somebody has lost the right to it. That one may know this root's key."""
    made_at: float
    retires_at: float | None = None
    """Set by a rotation: the end of the overlap."""


class CertificateInUse(Stored, key=NODE_CERTIFICATES + "{node}"):
    """The certificate that a node last said it shows."""

    node: NodeId
    root: str
    ends_at: float


class JoinToken(Stored, key=JOIN_TOKENS + "{id}"):
    id: str
    secret_hash: str
    """SHA-256, which is enough for a random secret."""
    root: str
    """The token carries this root's hash, and ends with it."""
    role: NodeRole
    labels: dict[str, str] = Field(default_factory=dict)
    """For the nodes that join with it."""
    ends_at: float
    uses: int
    used_by: tuple[NodeId, ...] = ()
    is_revoked: bool = False
