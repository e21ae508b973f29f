"""Models for rolling reboots."""

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RequestModel

NAMES_MAX = 10_000


class RebootRequest(RequestModel):
    """A request to reboot hosts one at a time. It is refused unless it accepts the consequences in the plan."""

    nodes: list[str] = Field(min_length=1, max_length=NAMES_MAX)
    """The nodes' names or IDs."""
    accepted_downtime: list[str] = Field(default_factory=list, max_length=NAMES_MAX)
    """The services that may be down while a host is away."""
    accepts_quorum_loss: bool = False
    """Whether a voter may reboot although the cluster has fewer than three."""
    force: bool = Field(default=False, exclude_if=lambda force: not force)
    """Whether the tasks that move may lose their files outside volumes."""
    health_timeout_s: float = Field(default=600.0, ge=10, le=86_400)
    """The time limit for preparing each host, for its return, and for its recovery."""


class RebootView(ApiModel):
    """The latest rolling reboot. All fields are empty if there is none."""

    id: str = ""
    is_active: bool = False
    is_aborted: bool = False
    health_timeout_s: float = 0.0
    rebooted: list[str] = Field(default_factory=list)
    """The names of the nodes that have rebooted and recovered."""
    remaining: list[str] = Field(default_factory=list)
    """The names of the other nodes, in order."""
    activity: str = ""
    problem: str = ""


class RebootNodeView(LossReport):
    """A node, and the consequences of rebooting it now."""

    id: str
    name: str
    is_responding: bool
    reboot_reason: str
    """Why the host needs a reboot; empty if it does not, or does not respond."""
    obstacle: str
    """Why it cannot be rebooted; empty if it can."""
    loses_quorum: bool
    """Whether the cluster accepts no changes while it is away."""
    downtime: list[str]
    """The services that have no ready task while it is away."""
    stacks_at_risk: list[str] = Field(default_factory=list)
    """The stacks that stay down or lose data if it does not return."""


class RebootPlanView(ApiModel):
    """The nodes, in the order in which they would be rebooted."""

    nodes: list[RebootNodeView]
