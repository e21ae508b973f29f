"""Endpoints for the deployments of a stack, and for rollbacks.

A client that builds images opens a deployment, sends its output to the log, and then sends its files with
`DEPLOY_STACK`. A client with nothing to build can begin with that last request. Both then only watch.
"""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from swarmlet.api.endpoint import DryRun, Endpoint, filtered_listing, in_stack
from swarmlet.api.queries import Flag, Query, UnixTime, WholeNumber
from swarmlet.api.schema import ApiModel, RequestModel, WriteReply
from swarmlet.api.schema.services import FieldChangeView
from swarmlet.api.schema.stacks import DeploymentIntent, DeployReply, DeployRequest, RiskId, RiskView
from swarmlet.features.deployments.core.log import LINE_CHARACTERS_MAX, LogLine
from swarmlet.model.access import Permission
from swarmlet.model.deployments import DeploymentStatus, Origin, RehearsalReport, StatusChange

BUILD_SILENCE_S_MAX = 60.0
"""A deployment that is building fails if its client sends nothing to its log for this long, not even an empty list."""
BATCH_LINES_MAX = 1_000
REASON_CHARACTERS_MAX = 300


class DeploymentView(ApiModel):
    """One attempt to deploy a stack or to roll it back."""

    stack: str
    number: int
    status: DeploymentStatus
    is_current: bool
    """Whether the stack's services are those of this deployment."""
    reason: str = ""
    """Why it has not become healthy."""
    progress: str = ""
    """What it is waiting for, if that is not its tasks."""
    awaits_resume: bool = False
    """Whether its rollout is paused, or at a canary step, until a person resumes it. `progress` says how."""
    origin: Origin
    author: str = ""
    """Empty if the cluster has made it."""
    commit: str = ""
    message: str = ""
    commit_author: str = ""
    created_at: float
    activated_at: float = 0.0
    """When the stack got its services. 0 if it has not, so that no rollback can return to it."""
    ended_at: float = 0.0
    """0 while it has no outcome."""
    timeline: list[StatusChange] = Field(default_factory=list)
    warnings: list[str] = Field(default_factory=list)
    """Empty without the permission `inspect`, since they may quote the files."""
    risks: list[RiskView] = Field(default_factory=list)
    is_only_rehearsal: bool = False
    rehearsal: RehearsalReport | None = None
    """Null until its rehearsal has ended, and without the permission `inspect`."""
    changed: list[str] = Field(default_factory=list)
    """The services that got new tasks."""
    images: dict[str, str] = Field(default_factory=dict)
    """By service, with their digests."""
    snapshots: list[str] = Field(default_factory=list)
    """The volumes that were saved just before it."""
    rolled_back_by: int = 0
    """The deployment by which the cluster has undone it."""
    rollback_to: int = 0
    rolled_back_service: str = ""
    """For the rollback of one service, its name."""
    data_at: float = 0.0
    """For a rollback with data, the time of the restored data."""
    notes: list[str] = Field(default_factory=list)
    """What its rollback does not undo."""


class UnsettledDeploymentView(ApiModel):
    """A deployment that has not ended, or whose failure is still a problem. Its stack need not exist."""

    stack: str
    number: int
    status: DeploymentStatus
    problem: str = ""
    """The cluster's status lists this same text, if the deployment is held or has failed."""


class OpenReply(WriteReply):
    """The result of opening a deployment."""

    number: int
    opened_at: float
    """Send it back with the files, since numbers start again when a stack is removed."""


class BuildOutput(RequestModel):
    """The next lines of a build."""

    offset: int = Field(ge=0, le=2**53)
    """How many lines the client has sent before. It makes the request safe to repeat."""
    lines: list[Annotated[str, Field(max_length=LINE_CHARACTERS_MAX)]] = Field(max_length=BATCH_LINES_MAX, repr=False)


class BuildEnd(RequestModel):
    """A request to end a deployment whose client will not send any files."""

    outcome: Literal[DeploymentStatus.FAILED, DeploymentStatus.CANCELLED, DeploymentStatus.UNCHANGED]
    reason: str = Field(max_length=REASON_CHARACTERS_MAX)
    """Every reader of the stack sees it, so details that may quote a file belong in the log."""


class LogQuery(Query):
    """The query parameter that follows a log."""

    after: WholeNumber = 0
    """Return only the lines with a higher number."""


class LogView(ApiModel):
    """Lines of a deployment's log. A gap in their numbers stands for lines that were dropped from a long log."""

    lines: list[LogLine]


class ApprovalRequest(RequestModel):
    """A request to accept risks of a held deployment. It continues once all are accepted."""

    risks: list[RiskId] = Field(min_length=1, max_length=1_000)


class SourceView(ApiModel):
    """The Compose files and variables of a deployment."""

    number: int
    files: dict[str, str]
    variables: dict[str, str]
    profiles: list[str]
    version: str
    """Pass it as `edits` when you deploy changed files."""
    compose_files: list[str]
    """Those of `files` that are merged, in that order."""
    is_masked: bool
    """True if credentials are hidden in `files`, which therefore must not be deployed."""
    kept_paths: list[str]
    kept_builds: list[str]
    """The paths in the project's directory, and the services with built images, that an edit cannot change."""


class SourceQuery(Query):
    """The query parameters that select a deployment's source."""

    deployment: WholeNumber | None = None
    """Default: the current one."""
    reveal: Flag = False
    """Do not mask credentials. This needs the permission `read-secrets`."""


class ServiceDiffView(ApiModel):
    """How a service differs between two deployments."""

    name: str
    action: str
    """`add`, `change` or `remove`."""
    fields: list[FieldChangeView]


class StackDiffView(ApiModel):
    """The differences between two deployments."""

    old: int
    new: int
    services: list[ServiceDiffView]


class DiffQuery(Query):
    """The query parameters that select two deployments."""

    old: WholeNumber | None = None
    """Default: the one before `new`."""
    new: WholeNumber | None = None
    """Default: the current one."""


class StackRollbackRequest(RequestModel):
    """A request to return all services of a stack to an earlier deployment."""

    to: int | None = Field(default=None, ge=1)
    """Default: the previous healthy deployment."""
    with_data: bool = False
    """Also restore the volumes as that deployment left them."""
    at: float | None = Field(default=None, ge=0, le=1e10)
    """Restore the volumes as they were at this Unix time, with the deployment that ran then."""

    @model_validator(mode="after")
    def _has_one_target(self) -> Self:
        if self.to is not None and self.at is not None:
            raise ValueError("give a deployment or a time, not both")
        return self


class RollbackQuery(Query):
    """The fields of a `StackRollbackRequest`, as query parameters."""

    to: WholeNumber | None = None
    with_data: Flag = False
    at: UnixTime | None = None


class RollbackPreview(ApiModel):
    """What a rollback would do."""

    to: int
    changes_services: bool
    kept_services: list[str]
    """The databases that keep their new image."""
    volumes: dict[str, float]
    """The time of the data that each restored volume gets."""
    notes: list[str]


class StackRollbackReply(WriteReply):
    """The result of a committed rollback."""

    number: int
    """The stack's new deployment."""


OPEN_DEPLOYMENT = Endpoint(
    "POST /v1/stacks/{stack}/deployments",
    in_stack(Permission.DEPLOY),
    body=DeploymentIntent,
    reply=OpenReply,
    shown_by="swarmlet history {stack}",
)
SEND_BUILD_OUTPUT = Endpoint(
    "POST /v1/stacks/{stack}/deployments/{number}/log", in_stack(Permission.DEPLOY), body=BuildOutput
)
END_BUILD = Endpoint("POST /v1/stacks/{stack}/deployments/{number}/end", in_stack(Permission.DEPLOY), body=BuildEnd)
DEPLOY_STACK = Endpoint(
    "PUT /v1/stacks/{stack}",
    in_stack(Permission.DEPLOY),
    body=DeployRequest,
    reply=DeployReply,
    dry_run=DryRun.PLAN,
    consumes=("application/yaml", "application/x-yaml", "text/yaml"),
)
APPROVE_DEPLOYMENT = Endpoint(
    "POST /v1/stacks/{stack}/deployments/{number}/approvals",
    in_stack(Permission.DEPLOY),
    body=ApprovalRequest,
    dry_run=DryRun.PLAN,
)
CANCEL_DEPLOYMENT = Endpoint(
    "POST /v1/stacks/{stack}/deployments/{number}/cancel", in_stack(Permission.DEPLOY), dry_run=DryRun.PLAN
)
LIST_DEPLOYMENTS = Endpoint("GET /v1/stacks/{stack}/deployments", in_stack(Permission.READ), reply=list[DeploymentView])
LIST_UNSETTLED = filtered_listing("/v1/deployments", UnsettledDeploymentView, lambda view: view.stack)
GET_DEPLOYMENT = Endpoint(
    "GET /v1/stacks/{stack}/deployments/{number}", in_stack(Permission.READ), reply=DeploymentView
)
READ_LOG = Endpoint(
    "GET /v1/stacks/{stack}/deployments/{number}/log", in_stack(Permission.INSPECT), query=LogQuery, reply=LogView
)
GET_SOURCE = Endpoint(
    "GET /v1/stacks/{stack}/source", in_stack(Permission.INSPECT), query=SourceQuery, reply=SourceView
)
DIFF_DEPLOYMENTS = Endpoint(
    "GET /v1/stacks/{stack}/diff", in_stack(Permission.READ), query=DiffQuery, reply=StackDiffView
)
PREVIEW_ROLLBACK = Endpoint(
    "GET /v1/stacks/{stack}/rollback", in_stack(Permission.READ), query=RollbackQuery, reply=RollbackPreview
)
ROLL_BACK_STACK = Endpoint(
    "POST /v1/stacks/{stack}/rollback",
    in_stack(Permission.DEPLOY),
    body=StackRollbackRequest,
    reply=StackRollbackReply,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet history {stack}",
)
