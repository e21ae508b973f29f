"""Models for node pools and their machines. No response contains a credential."""

from typing import Annotated, Self

from pydantic import Field, JsonValue, model_validator

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.features.nodes.schema.identity import DAY_S, LabelName, LabelValue
from swarmlet.model.machines import POOL_MACHINES_MAX, MachineOffer, ProviderKind
from swarmlet.model.service.placement import TaintEffect


class PoolTaint(RequestModel):
    """A taint that a pool's nodes have from the moment they join."""

    key: LabelName
    value: LabelValue = ""
    effect: TaintEffect = TaintEffect.NO_SCHEDULE


class NodePoolSpec(ApiModel):
    """The configuration of a node pool."""

    provider: ProviderKind
    settings: dict[str, JsonValue] = Field(default_factory=dict)
    """The provider's settings. Responses contain them only for admins."""
    min_count: int = Field(default=0, ge=0, le=POOL_MACHINES_MAX)
    max_count: int = Field(ge=0, le=POOL_MACHINES_MAX)
    max_hourly_cost: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    labels: dict[LabelName, LabelValue] = Field(default_factory=dict, max_length=32)
    taints: list[PoolTaint] = Field(default_factory=list, max_length=32)
    scale_down_after_s: float = Field(default=600.0, ge=0, le=366 * DAY_S)
    join_timeout_s: float = Field(default=900.0, gt=0, le=DAY_S)
    explain_only: bool = False
    """Whether the autoscaler only explains what it would create and delete."""


class NodePoolRequest(NodePoolSpec, RequestModel):
    """A request to create or replace a node pool."""

    credentials: dict[str, Annotated[str, Field(max_length=16_384)]] | None = Field(None, max_length=16, repr=False)
    """By name. Null keeps the stored ones. If the settings are also unchanged, the provider is not contacted."""

    @model_validator(mode="after")
    def _check_counts(self) -> Self:
        if self.min_count > self.max_count:
            raise ValueError(f"min_count ({self.min_count}) exceeds max_count ({self.max_count}): change one of them")
        return self


class MachineView(ApiModel):
    """A server of a node pool."""

    id: str
    name: str
    state: str
    """`requested`, `created`, `joined`, `draining` or `deleting`."""
    since: float
    reason: str
    offer: MachineOffer
    server_id: str
    node: str
    """The ID of its node. Empty until it has joined."""


class PoolDecisionView(ApiModel):
    """What the autoscaler does for a pool, or why it does nothing."""

    message: str
    machine: str
    """The ID of the machine that it concerns, if any."""
    problem: str
    """The kind of problem, if an operator is needed."""


class NodePoolView(NodePoolSpec):
    """A node pool, its machines, and the leader's current decisions."""

    name: str
    is_removed: bool
    """Its machines are being retired."""
    offers: list[MachineOffer]
    hourly_cost: float
    """The sum of its machines' known prices."""
    machines: list[MachineView]
    decisions: list[PoolDecisionView]

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name
