"""Endpoints for the deployments of a stack, and for rollbacks and restores.

A client that builds images opens a deployment, sends its output to the log, and then sends its files with
`DEPLOY_STACK`. A client with nothing to build can begin with that last request. Both then only watch.
"""

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from swarmlet.api.endpoint import DryRun, Endpoint, filtered_listing, in_stack
from swarmlet.api.queries import Flag, Query, UnixTime, WholeNumber
from swarmlet.api.schema import ApiModel, RequestModel, WriteReply
from swarmlet.api.schema.services import FieldChangeView
from swarmlet.api.schema.stacks import DeploymentIntent, DeployReply, DeployRequest, PlanView, RiskId, RiskView
from swarmlet.features.deployments.core.log import LINE_CHARACTERS_MAX, LogLine
from swarmlet.model.access import Permission
from swarmlet.model.deployments import DeploymentStatus, Origin, RestorePointKind, StatusChange
from swarmlet.model.ids import NAME_PATTERN, SERVICE_NAME_PATTERN
from swarmlet.model.probation import Probation, ProbationStatus
from swarmlet.model.rehearsals import RehearsalReport
from swarmlet.model.warnings import WarningText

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
    failed_task: str = ""
    """The task that has made it fail, if one has."""
    progress: str = ""
    """What it is waiting for, if that is not its tasks."""
    awaits_resume: bool = False
    """Whether its rollout is paused, or at a canary step, until a person resumes it. `progress` says how."""
    can_cancel: bool = False
    origin: Origin
    author: str = ""
    """Empty if the cluster has made it."""
    commit: str = ""
    message: str = ""
    commit_author: str = ""
    promoted_from: str = ""
    promoted_number: int = 0
    """For a promotion, the stack and the deployment whose files and images it has."""
    refreshed_from: str = ""
    """For a restore that brings another stack's sanitized data, that stack."""
    created_at: float
    activated_at: float = 0.0
    """When the stack got its services. 0 if it has not, so that no rollback can return to it."""
    ended_at: float = 0.0
    """0 while it has no outcome."""
    timeline: list[StatusChange] = Field(default_factory=list)
    warnings: list[WarningText] = Field(default_factory=list)
    """Empty without the permission `inspect`, since they may quote the files."""
    risks: list[RiskView] = Field(default_factory=list)
    is_only_rehearsal: bool = False
    rehearsal: RehearsalReport | None = None
    """Null until its rehearsal has ended, and without the permission `inspect`."""
    probation: Probation | None = None
    """Null until it is healthy, and for a clone."""
    probation_status: ProbationStatus | None = None
    """Null if it has no probation, or if a later deployment has ended that early."""
    changed: list[str] = Field(default_factory=list)
    """The services that got new tasks."""
    images: dict[str, str] = Field(default_factory=dict)
    """By service, with their digests."""
    snapshots: list[str] = Field(default_factory=list)
    """The volumes that were saved just before it."""
    is_rollback_target: bool = False
    """Whether it is an earlier deployment that has worked, and that nobody has undone."""
    rolled_back_by: int = 0
    """The deployment by which the cluster has undone it."""
    rollback_to: int = 0
    rolled_back_service: str = ""
    """For the rollback of one service, its name."""
    data_at: float = 0.0
    """For a restore, the time of the restored data."""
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


class PromotionRequest(RequestModel):
    """A request to deploy the files and the very images of another stack, with this stack's variables and secrets."""

    source: str = Field(pattern=NAME_PATTERN)
    """The other stack, where the caller needs `deploy` too. The stack's own name only applies its variables."""
    source_deployment: int | None = Field(default=None, ge=1)
    """One of its healthy deployments. Default: the last."""
    origin: Literal[Origin.USER, Origin.MCP] = Origin.USER
    rehearsal: Literal["only", "first"] | None = None
    check: list[Annotated[str, Field(max_length=65_536)]] = Field(default_factory=list, max_length=256, repr=False)
    starts: bool = True
    snapshot: bool | None = None
    accepted_risks: list[RiskId] = Field(default_factory=list, max_length=100)
    """These options mean the same as in a `DeployRequest`."""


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
    """Default: the current one. One that waits is compared with the current one, which needs `inspect`."""


class StackRollbackRequest(RequestModel):
    """A request to return the code of a stack, or of one service, to an earlier deployment. No data changes."""

    to: int | None = Field(default=None, ge=1)
    """The number of a deployment. Default: the previous healthy one that was not undone."""
    service: str = Field(default="", pattern=f"^$|{SERVICE_NAME_PATTERN}")
    """Roll back only this service, which is named without its stack."""
    accepted_risks: list[RiskId] = Field(default_factory=list, max_length=1_000)
    """A rollback with any other risk is refused. Its dry run lists them."""


class UndoReply(WriteReply):
    """What the replies to a rollback and to a restore have in common. A dry run gets the same reply."""

    stack: str
    """The stack to watch, which for a restore under another name is the copy."""
    number: int
    """The deployment of that stack to watch: the new one, or with `is_repeat` the existing one."""
    to: int
    """The earlier deployment whose code runs afterwards. 0 if only a backup repository has it."""
    is_repeat: bool = False
    """Whether the request has changed nothing, because deployment `number` has done the same or is doing it."""
    summary: str
    """What happens, in sentences for the user. For a repeat, why nothing does, and how to go on."""
    notes: list[str] = Field(default_factory=list)
    """Sentences about the things that stay as they are."""
    plan: PlanView | None = None
    """The effects on services and tasks. Only for a dry run that would change the stack in place."""


class StackRollbackReply(UndoReply):
    """The result of a rollback."""

    kept_services: list[str] = Field(default_factory=list)
    """The databases that keep their new image."""
    risks: list[RiskView] = Field(default_factory=list)
    """Those of going back to a release that has failed, was undone or has lost data in a rehearsal."""


class RestorePointView(ApiModel):
    """The data of a stack at one instant, to which it can be restored."""

    id: str
    kind: RestorePointKind
    taken_at: float
    deployment: int
    """The deployment that ran on this data, and that a restore runs. 0 if it has left the history."""
    before_deployment: int = 0
    """For a snapshot or for replaced data, the deployment that came next. 0 if its number no longer means it."""
    permanent_id: str = ""
    """If set, another id of this data, which stays valid when `id` has left the history with its deployment."""
    volumes: dict[str, str]
    """The name of the snapshot, or the id of the backup, by volume."""
    unavailable: str = ""
    """Why it cannot be restored now, as a sentence. Empty if it can."""
    mismatch: str = ""
    """Names the secrets and images that have changed since, and that are not restored. A restore then needs `force`."""


class TimelineQuery(Query):
    """The query parameters that reduce a timeline to the one restore point that a restore would choose."""

    before: WholeNumber | None = None
    at: UnixTime | None = None
    force: Flag = False
    """Let `at` pass over newer data on a node that is not responding."""


class RestoreRequest(RequestModel):
    """A request to restore a stack's data, with the deployment that ran on it. Give one of `before`, `at` and `id`."""

    before: int | None = Field(default=None, ge=1)
    """Restore the snapshot from just before this deployment. Without one, the request is refused."""
    at: float | None = Field(default=None, ge=0, le=1e10)
    """Restore the newest data from no later than this Unix time, but none from the middle of a rollout."""
    at_words: str = Field(default="", max_length=100, pattern=r"^[ -~]*$")
    """The user's words for `at`, such as `10 minutes ago` or `now`. The same words again are a repeat."""
    id: str = Field(default="", max_length=100)
    """Restore this restore point of the timeline. `before` may accompany it, so that a repeat is recognized."""
    name: str = Field(default="", pattern=f"^$|{NAME_PATTERN}")
    """Restore into a clone of this name, and leave the stack as it is."""
    again: bool = False
    """Restore even if the stack's current deployment is this same restore, which loses the writes since."""
    force: bool = False
    """Give up the data on a node that is not responding, which must be off, and accept a point's `mismatch`."""
    repository: str = Field(default="", max_length=64)
    """Use only the backups in this repository, as for a stack from another cluster."""

    @model_validator(mode="after")
    def _has_one_target(self) -> Self:
        has_other_target = self.before is not None or bool(self.id)
        if has_other_target == (self.at is not None):
            raise ValueError("give either at, or one or both of before and id")
        return self


class RestoreReply(UndoReply):
    """The result of a restore, which continues in the background."""

    point: RestorePointView
    """The restored data. To restore exactly what a dry run has shown, send its `id` with `before` or `at_words`."""
    losses: list[str] = Field(default_factory=list)
    """The texts of `lost`: everything that is lost or not restored. Show them before asking for a confirmation."""
    replaces_lost_data: bool = False
    """The present data of a volume is out of reach, so another restore cannot bring it back."""


class RefreshRequest(RequestModel):
    """A request to replace a stack's data with a sanitized copy of another stack's. By default, of its present data."""

    source: str = Field(pattern=NAME_PATTERN)
    """The other stack. The caller needs the permissions `deploy` and `exec` there."""
    sanitizer: list[Annotated[str, Field(max_length=65_536)]] = Field(min_length=2, max_length=256, repr=False)
    """A service of the source and a command, which removes personal data from the copy."""
    before: int | None = Field(default=None, ge=1)
    at: float | None = Field(default=None, ge=0, le=1e10)
    id: str = Field(default="", max_length=100)
    """One of these selects earlier data of the source, as in a `RestoreRequest`."""


class RefreshReply(UndoReply):
    """The result of a refresh, which continues in the background."""

    data_at: float
    """The time of the source's data."""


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
PROMOTE_DEPLOYMENT = Endpoint(
    "POST /v1/stacks/{stack}/promotions",
    in_stack(Permission.DEPLOY),
    body=PromotionRequest,
    reply=DeployReply,
    dry_run=DryRun.PLAN,
    shown_by="swarmlet history {stack}",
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
ROLL_BACK_STACK = Endpoint(
    "POST /v1/stacks/{stack}/rollback",
    in_stack(Permission.DEPLOY),
    body=StackRollbackRequest,
    reply=StackRollbackReply,
    dry_run=DryRun.REPLY,
)
GET_TIMELINE = Endpoint(
    "GET /v1/stacks/{stack}/timeline", in_stack(Permission.READ), query=TimelineQuery, reply=list[RestorePointView]
)
REFRESH_STACK = Endpoint(
    "POST /v1/stacks/{stack}/refresh",
    in_stack(Permission.DEPLOY),
    body=RefreshRequest,
    reply=RefreshReply,
    dry_run=DryRun.REPLY,
    destroys=True,
)
RESTORE_STACK = Endpoint(
    "POST /v1/stacks/{stack}/restore",
    in_stack(Permission.DEPLOY),
    body=RestoreRequest,
    reply=RestoreReply,
    dry_run=DryRun.REPLY,
    timeout_s=3600,
    destroys=True,
)
"""With `name`, it also needs `exec` on the stack and `deploy` on the new name.

If the deployment has to be read from a backup repository, it needs `administer`, and the response follows the download
of the stack's images.
"""
