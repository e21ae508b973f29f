"""Models for join tokens and the cluster CA. Timestamps are Unix times in seconds."""

from typing import Annotated

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RequestModel
from swarmlet.model.identity import NodeRole

HOUR_S = 3_600.0
DAY_S = 86_400.0
LabelName = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9._/-]{0,127}$")]
LabelValue = Annotated[str, Field(max_length=256)]


class JoinTokenRequest(RequestModel):
    """A request to create a join token."""

    role: NodeRole = NodeRole.NODE
    ttl_s: float = Field(default=HOUR_S, gt=0, le=366 * DAY_S)
    uses: int = Field(default=1, ge=1, le=1_000)
    labels: dict[LabelName, LabelValue] = Field(default_factory=dict, max_length=32)


class JoinTokenView(ApiModel):
    """A join token, without its secret."""

    id: str
    role: NodeRole
    labels: dict[str, str]
    expires_at: float
    uses: int
    used_by: list[str]
    """The names of the nodes that joined with it."""
    state: str
    """`valid`, or the reason why it is not."""


class NewJoinToken(ApiModel):
    """A newly created join token, including its secret."""

    id: str
    token: str
    """The token. It cannot be retrieved later."""
    addresses: list[str]
    """The addresses of voters to join through."""


class CaRotationRequest(RequestModel):
    """A request to rotate the cluster CA."""

    overlap_s: float = Field(default=DAY_S, ge=0, le=30 * DAY_S)


class CaRootView(ApiModel):
    """A root certificate of the cluster CA."""

    id: str
    certificate: str
    created_at: float
    retires_at: float | None
    """Null for the current signing root."""


class NodeCertificateView(ApiModel):
    """The CA root and expiry of a node's certificate."""

    name: str
    role: NodeRole
    root: str | None = None
    expires_at: float | None = None


class CaView(LossReport):
    """The cluster CA's roots and the nodes' certificates."""

    roots: list[CaRootView]
    nodes: list[NodeCertificateView]
    outdated_credentials: list[str] = Field(default_factory=list)
    """API credentials whose root no longer verifies the API. Set only in the response to a rotation."""
