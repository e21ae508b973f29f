"""Endpoints that list, check and apply the updates of images."""

from enum import StrEnum

from pydantic import Field

from swarmlet.api.endpoint import Endpoint, filtered_listing, in_stack
from swarmlet.api.queries import StackQuery
from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.api.schema.stacks import DeployReply, RiskId
from swarmlet.model.access import Permission
from swarmlet.model.image_versions import UpdateKind

CHECK_S_MAX = 90.0
TAG_PATTERN = r"^([A-Za-z0-9_][A-Za-z0-9_.-]{0,127})?$"


class UpdateStatus(StrEnum):
    """What has become of an update. The values are the words that users see."""

    UNKNOWN = "unknown"
    """The registry has not been asked yet, or has failed, so there may be updates that are not listed."""
    AVAILABLE = "available"
    SCHEDULED = "scheduled"
    """It will be applied by itself."""
    DEPLOYING = "deploying"
    HELD = "held"
    FAILED = "failed"
    """It was refused or has failed. It is not tried again by itself."""
    SKIPPED = "skipped"
    """It was cancelled, or was undone after it had become healthy. It is not tried again by itself."""
    DONE = "done"


class UpdateView(ApiModel):
    """An update of some services that move together."""

    stack: str
    services: list[str] = Field(default_factory=list)
    repository: str = ""
    """That of the first service's image, as are the tags."""
    current: str = ""
    target: str = ""
    kind: UpdateKind | None = None
    """Null if the status is `unknown`."""
    images: dict[str, str] = Field(default_factory=dict)
    """The new images with their digests, by service."""
    built_at: float = 0.0
    """When the new image says that it was built. 0 if that is not known."""
    seen_at: float = 0.0
    """When the cluster first saw it."""
    fixes: list[str] | None = None
    """The known vulnerabilities that it removes, the most severe first. Null unless both images have been scanned."""
    is_scanning: bool = False
    status: UpdateStatus
    deployment: int = 0
    can_apply: bool = False
    remark: str = ""
    """What it waits for, why it cannot be applied, or why it is unknown."""


class CheckRequest(RequestModel):
    """A request to ask the registries about a stack's images."""

    services: list[str] = Field(default_factory=list, max_length=1_000)
    """Empty means all."""
    tag: str = Field(default="", pattern=TAG_PATTERN)
    """A version to look up even if it is not the newest of its kind."""
    age_s_max: float = Field(default=0.0, ge=0, le=7 * 86_400)
    """Do not repeat a check that is younger than this."""


class UpdateRequest(RequestModel):
    """A request to deploy updates that the last check has found. The deployment is rehearsed first."""

    services: list[str] = Field(default_factory=list, max_length=1_000)
    """Empty means all. The services that move together with these are included."""
    to: str = Field(default=UpdateKind.MINOR.value, min_length=1, pattern=TAG_PATTERN)
    """The largest kind of update to take (`digest`, `patch`, `minor` or `major`), or else a tag."""
    accepted_risks: list[RiskId] = Field(default_factory=list, max_length=100)


LIST_UPDATES = filtered_listing("/v1/updates", UpdateView, lambda update: update.stack, StackQuery)
CHECK_UPDATES = Endpoint(
    "POST /v1/stacks/{stack}/updates/check", in_stack(Permission.DEPLOY), body=CheckRequest, timeout_s=CHECK_S_MAX + 30
)
APPLY_UPDATES = Endpoint(
    "POST /v1/stacks/{stack}/updates", in_stack(Permission.DEPLOY), body=UpdateRequest, reply=DeployReply, timeout_s=180
)
"""Its rehearsal runs no command of the caller's, and so needs no further permission."""
