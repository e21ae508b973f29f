"""Endpoints for clones. A clone is a stack, so the endpoints for stacks show, deploy and remove it."""

from pydantic import Field

from swarmlet.api.endpoint import DryRun, Endpoint, filtered_listing, in_stack
from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.features.stacks.schema.one_off import Argument
from swarmlet.model.access import Permission
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.clones import CloneAllowance
from swarmlet.model.ids import NAME_PATTERN
from swarmlet.model.warnings import WarningText

TTL_S_MAX = 365 * 86_400.0


class CloneLifetime(RequestModel):
    """When a clone is removed with its volumes."""

    ttl_s: float | None = Field(default=None, gt=0, le=TTL_S_MAX)
    """Counted from now. Null keeps it."""


class CloneRequest(CloneLifetime):
    """A request to clone a stack with its present data. A restore under another name clones earlier data."""

    name: str = Field(pattern=NAME_PATTERN)
    is_empty: bool = False
    """Copy no data, and leave the services stopped until a deploy or a start."""
    allowances: list[CloneAllowance] = Field(default_factory=list, max_length=len(CloneAllowance))
    has_routes: bool = True
    """Serve the parent's routes under the host names `NAME.HOST`."""
    sanitizer: list[Argument] = Field(default_factory=list, max_length=256, repr=False)
    """A service and a command, which runs as with `swarmlet run` before the clone's other services start."""


class CloneView(ApiModel):
    """A clone and its progress."""

    name: str
    parent: str
    purpose: ClonePurpose = ClonePurpose.PREVIEW
    author: str
    step: str
    """`copying`, `sanitizing`, `created`, `failed` or `removing`. The stack's state tells whether it is healthy."""
    progress: str = ""
    error: str = ""
    exceeded_limit: str = ""
    """The first disk or memory limit that it has reached, with the remedy."""
    created_at: float
    expires_at: float | None = None
    data_at: float
    allowances: list[str] = Field(default_factory=list)
    warnings: list[WarningText] = Field(default_factory=list)
    """The data of the parent that it lacks."""
    lacks_database: bool = False

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name


LIST_CLONES = filtered_listing("/v1/clones", CloneView, lambda clone: clone.name)
CLONE_STACK = Endpoint(
    "POST /v1/stacks/{stack}/clones",
    in_stack(Permission.EXEC),
    body=CloneRequest,
    reply=CloneView,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet preview ls",
)
"""It also needs the permission `deploy` on the new name."""
SET_CLONE_LIFETIME = Endpoint(
    "PUT /v1/stacks/{stack}/lifetime", in_stack(Permission.DEPLOY), body=CloneLifetime, dry_run=DryRun.PLAN
)
