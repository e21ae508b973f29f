"""Join tokens and the cluster's certificate authority. Moments are seconds since 1970."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.schema import Request, Schema
from swarmlet.model.identity import NodeRole

HOUR_S, DAY_S = 3_600.0, 86_400.0
LabelName = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._/-]{0,127}$")]
LabelValue = Annotated[str, Field(max_length=256)]


class JoinTokenRequest(Request):
    role: NodeRole = NodeRole.NODE
    ttl_s: float = Field(default=HOUR_S, gt=0, le=366 * DAY_S)
    uses: int = Field(default=1, ge=1, le=1_000)
    labels: dict[LabelName, LabelValue] = Field(default_factory=dict, max_length=32)


class JoinTokenView(Schema):
    id: str
    role: NodeRole
    labels: dict[str, str]
    ends_at: float
    uses: int
    used_by: list[str]
    """Names of nodes."""
    state: str
    """`valid`, or why not."""


class NewJoinToken(Schema):
    id: str
    token: str
    """Shown this once."""
    addresses: list[str]
    """Of voters."""


class RotationRequest(Request):
    overlap_s: float = Field(default=DAY_S, ge=0, le=30 * DAY_S)


class RootView(Schema):
    id: str
    certificate: str
    made_at: float
    retires_at: float | None
    """None for the root that signs."""


class NodeCertificateView(Schema):
    name: str
    role: NodeRole
    root: str | None = None
    ends_at: float | None = None


class CaView(Schema):
    roots: list[RootView]
    nodes: list[NodeCertificateView]
    outdated_credentials: list[str] = Field(default_factory=list)
    """Only in the answer to a rotation: see `CredentialView.is_outdated`."""
