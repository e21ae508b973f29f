"""Models for deploying and planning stacks."""

from typing import Annotated, Literal

from pydantic import Field

from swarmlet.api.schema import ApiModel, EncryptedSecretValue, LossReport, RequestModel, WriteReply
from swarmlet.api.schema.services import FieldChangeView, PortView, ServiceState, ServiceView
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.model.bundles import Bundle, PathKind
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.deployments import MESSAGE_CHARACTERS_MAX, DeploymentStatus, Origin, RiskKind
from swarmlet.model.images import Digest
from swarmlet.model.repositories import RepositoryPlace
from swarmlet.model.service.container import FileOwnership
from swarmlet.model.volumes import Delivery
from swarmlet.model.warnings import WarningText

RiskId = Annotated[str, Field(max_length=400)]


class DeliveryView(ApiModel):
    """The last merge of a relative directory into its volume."""

    volume: str
    revision: int
    """The store revision of the volume's record."""
    result: Delivery


class StackView(ApiModel):
    """A stack and the status of its services."""

    name: str
    revision: int
    deployed_at: float
    deployment: int = 0
    """The number of its current deployment."""
    problem: str = ""
    """Set while a deployment is held or has failed, and no later one has succeeded."""
    parent: str = ""
    """For a clone, the stack that it was cloned from."""
    purpose: ClonePurpose | None = None
    """What it is a clone for. Null for a production stack."""
    state: ServiceState
    state_reason: str = ""
    """Why it is `down` or `degraded`, as sentences."""
    services: list[ServiceView]
    deliveries: list[DeliveryView] = Field(default_factory=list)

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name


class ComposeFileText(RequestModel):
    """The name and text of one Compose file."""

    filename: str
    """The name used in error messages."""
    compose: str


class DeploymentIntent(RequestModel):
    """Where a deployment comes from, and whether it is rehearsed first."""

    commit: str = Field(default="", pattern=r"^([0-9a-f]{7,64})?$")
    """The Git commit of the files, for the stack's history."""
    message: str = Field(default="", max_length=MESSAGE_CHARACTERS_MAX)
    """The first line of that commit's message."""
    commit_author: str = Field(default="", max_length=MESSAGE_CHARACTERS_MAX)
    origin: Literal[Origin.USER, Origin.MCP] = Origin.USER
    """`mcp` marks a coding agent's deployment, whose risks its author cannot approve."""
    rehearsal: Literal["only", "first"] | None = None
    """Try the release on a clone of the stack. With `first` it is then deployed. Needs the permission `exec`."""


class DeployRequest(DeploymentIntent):
    """A request to deploy a stack: its Compose files and everything that they reference."""

    compose: str
    """The Compose file's text."""
    filename: str = "compose.yaml"
    """The name used in error messages."""
    overrides: list[ComposeFileText] = Field(default_factory=list)
    """More Compose files, merged into the first in order."""
    variables: dict[str, str] = Field(default_factory=dict, repr=False)
    indirect_variables: dict[str, bool] = Field(default_factory=dict, max_length=10_000)
    """The variables that the client has used itself, in `.env`, builds and encrypted secrets, and whether each has a
    value. A deploy is refused if one has lost its value."""
    files: dict[str, str] = Field(default_factory=dict, repr=False)
    """Referenced text files (env files, label files, other Compose files), by path relative to `folder`."""
    contents: dict[str, str] = Field(default_factory=dict, repr=False)
    """The files of configs and secrets in base64, by path relative to `folder`."""
    executables: dict[str, bool] = Field(default_factory=dict)
    """Whether those files are executable."""
    owners: dict[str, FileOwnership] = Field(default_factory=dict)
    """The owner and permissions of those files that keep them in the container."""
    paths: dict[str, PathKind] = Field(default_factory=dict)
    """What the client found at each relative path that a service mounts, such as `./data`."""
    bundles: dict[str, Bundle] = Field(default_factory=dict, repr=False)
    """The descriptions of those paths, as `swarmlet deploy` makes them."""
    profiles: list[str] = Field(default_factory=list)
    """The active profiles. `*` activates all."""
    folder: str = ""
    """The Compose file's absolute directory on the client, against which relative host paths are resolved."""
    repository: RepositoryPlace | None = None
    """The Git repository that `folder` is in, by which another project of the same name is recognized."""
    built: dict[str, Digest] = Field(default_factory=dict)
    """The digests of the images that the client has built and pushed, by service. Default: the newest builds.

    A digest of 64 times `f` makes a service run its `image` instead of a build.
    """
    encrypted: dict[str, EncryptedSecretValue] = Field(default_factory=dict, max_length=1_000, repr=False)
    """Encrypted values that replace `contents` and `variables`, by `secret/STACK:NAME` or `config/STACK:NAME`."""
    starts: bool = True
    """False creates new services in the stopped state, and leaves stopped ones stopped."""
    snapshot: bool | None = None
    """True waits for the snapshot of the volumes however long it takes, and false takes none."""
    pulls: bool = False
    """Look up upstream tags again, except with `pull_policy: never`. By default each keeps its digest."""
    digests: dict[str, Digest] = Field(default_factory=dict, max_length=1_000)
    """By service: the digest to use for its image, whatever its tag points to now."""
    vacated_ports: list[int] = Field(default_factory=list, max_length=65_535)
    """Ports that another program on a node is giving up for this stack. Needs the permission `administer`."""
    based_on: int | None = None
    """Deploy only if this is the number of the stack's current deployment. 0 means that there is no such stack."""
    reveals: bool = False
    """A dry run also shows the changed values that came from variables or env files. By default they are hidden."""
    edits: str = Field(default="", max_length=64)
    """The `version` of the source that these files were edited from. The deploy is refused if that is no longer
    current. Otherwise it keeps the variables, secrets, configs, mounted files and built images that it lacks."""
    deployment: int | None = Field(default=None, ge=1)
    """The deployment that the caller has opened for its build. It keeps the intent with which it was opened, and
    gets `message` and `commit_author` if it has none."""
    opened_at: float = 0.0
    """Required with `deployment`: the value from the reply that opened it."""
    check: list[Annotated[str, Field(max_length=65_536)]] = Field(default_factory=list, max_length=256, repr=False)
    """For a rehearsal: a service and a command that must succeed."""
    accepted_risks: list[RiskId] = Field(default_factory=list, max_length=100)
    """The ids of the risks that the caller approves in advance. Any other risk holds the deployment."""

    def collect_texts(self) -> dict[str, str]:
        """Return the Compose files in merge order, and then the text files that they refer to, by path."""
        overrides = {override.filename: override.compose for override in self.overrides}
        return {self.filename: self.compose, **overrides, **self.files}


class ServiceSelection(RequestModel):
    """A request to stop, start or restart services of a stack."""

    services: list[str] = Field(default_factory=list, max_length=1_000)
    """Their names within the stack. Empty means all."""


class SelectionReply(WriteReply):
    """The result of stopping, starting or restarting services."""

    services: list[str]
    """The ids of the selected services, and of those that their pods and `depends_on` add."""


class SentPathView(ApiModel):
    """What a deploy has found at a relative path that services mount."""

    path: str
    kind: PathKind
    volume: str = ""
    """The volume that gets the files. Empty if they are mounted read-only."""
    service: str
    target: str
    """A service that mounts it, preferably one that writes to it, and where."""
    is_changed: bool
    """True if the services get other files than they had."""
    file_count: int = 0
    size_bytes: int = 0
    database: str = ""
    """The first file or directory that only a new volume gets, because it is a database."""
    problem: str = ""
    """Why it is not sent."""
    deleted_count: int = 0
    deleted: list[str] = Field(default_factory=list)
    """The first ten files that the deploy deletes from the volume, relative to `path`."""
    untracked_count: int = 0
    untracked: list[str] = Field(default_factory=list)
    """The first ten of the deleted files that Git cannot bring back. Deleting them needs an approval."""
    kept_count: int = 0
    kept: list[str] = Field(default_factory=list)
    """The first ten files that the deploy lacks, but that stay in the volume because another source delivered them."""
    overwritten_count: int = 0
    overwritten: list[str] = Field(default_factory=list)
    """The first ten files whose content Git lacks, and that are emptied or replaced by another source's file."""
    is_adopted: bool = False
    """The volume belongs to its services. It gets only the files that Git has, and the other fields describe those."""


class RiskView(ApiModel):
    """A way in which a deployment could lose data, and which therefore needs an approval."""

    id: str
    """`KIND:SUBJECT`, by which an approval names it."""
    kind: RiskKind
    text: str
    approved_by: str = ""


class DeployReply(ApiModel):
    """The plan of an accepted deploy. The cluster carries it out unless it is held."""

    revision: int
    deployment: int = 0
    """The number of the deployment to follow. If a request has changed and opened nothing, it is the current one."""
    status: DeploymentStatus | None = None
    """That deployment's status. Null if uploads are missing."""
    risks: list[RiskView] = Field(default_factory=list)
    changed: list[str]
    """Ids of the services that it adds, changes or removes; empty when nothing differs."""
    removed: list[str] = Field(default_factory=list)
    """Those of `changed` that it removes."""
    warnings: list[WarningText] = Field(default_factory=list)
    repeated_warnings: list[WarningText] = Field(default_factory=list)
    """Those of `warnings` that the stack's current deployment has had too."""
    changes_addresses: bool = False
    """Whether the stack gets other routes or published ports than it has."""
    revisions: dict[str, str] = Field(default_factory=dict)
    """The target revision of each service, by service id."""
    imported: list[str] = Field(default_factory=list)
    """Hosts whose certificate was updated from the stack's secrets."""
    volumes: list[VolumePlanView] = Field(default_factory=list)
    sent_paths: list[SentPathView] = Field(default_factory=list)
    saved_files: list[str] = Field(default_factory=list)
    """Sentences about the files outside volumes that replaced containers leave behind, and how to fetch them."""
    notes: list[str] = Field(default_factory=list)
    """For a promotion, sentences that name the release, and the files that the stack does not get."""
    missing_bundles: dict[str, str] = Field(default_factory=dict, repr=False)
    """The salts of the request's `bundles` that must be uploaded first. If there are any, nothing was committed."""


class StackRemovalReply(WriteReply):
    """The result of removing a stack."""

    kept_volumes: list[str] = Field(default_factory=list)
    keeps_variables: bool = False
    """Its stored variables or Git keys remain. Remove the stack again once it has no volumes."""
    volume_operations: list[str] = Field(default_factory=list)
    """The ids of the operations that delete its volumes."""


class VariableView(ApiModel):
    """A stored variable. Only the listing of values has `value`."""

    name: str
    value: str | None = Field(default=None, repr=False)
    is_generated: bool = False
    """True unless its value is known to have come from outside the cluster."""


class UndeployedVariable(ApiModel):
    """A stored variable that the stack's files use, and that has changed since its current deployment."""

    name: str
    action: Literal["set", "unset"]


class UndeployedVariables(ApiModel):
    """The changes of stored variables that wait for a deploy. A restart does not apply them."""

    changes: list[UndeployedVariable]
    is_known: bool = True
    """False if the current deployment has no record of its variables, and they may have changed since."""


class VariablesChange(RequestModel):
    """A request to set stored variables, unset those that are null, and generate values for those that have none."""

    values: dict[str, str | None] = Field(default_factory=dict, max_length=1_000, repr=False)
    generate: list[str] = Field(default_factory=list, max_length=1_000)
    expected: dict[str, str | None] = Field(default_factory=dict, max_length=1_000, repr=False)
    """Change nothing unless these variables have these values. Null stands for a variable that is not stored."""
    env_file: str = Field(default="", max_length=128 << 10, repr=False)
    """The text of an env file, whose variables are set too. `values` takes precedence."""
    env_file_replaces: bool = False
    """Whether that file may change a stored value. Otherwise such a request is refused."""
    use_default: list[str] = Field(default_factory=list, max_length=1_000)
    """The next deploy may go without a value for these variables. An empty string in `values` allows that too."""


class VariablesReply(WriteReply):
    """The names of the stored variables that a request has added, changed or removed."""

    changed: list[str]


class ServicePlanView(ApiModel):
    """The planned change to one service."""

    id: str
    name: str
    action: str
    """`add`, `change`, `remove` or `unchanged`."""
    image: str
    mode: str
    tasks_before: int
    """The tasks that should be running now. For a job, the completions of its latest run."""
    tasks_after: int
    """The tasks that would be running afterwards, as far as they can be placed."""
    desired: int
    ports: list[PortView] = Field(default_factory=list)
    """The resulting published ports, including automatically assigned numbers."""
    replaces_tasks: bool
    """True if the service gets a new revision, which replaces its tasks."""
    fields: list[FieldChangeView] = Field(default_factory=list)
    problem: str = ""
    """What would prevent the service from converging."""
    per_node: dict[str, str] = Field(default_factory=dict)
    """Why each node cannot accept the unplaced tasks, by node name."""


class TaskPlanView(ApiModel):
    """The planned creation, replacement or stop of one task."""

    service: str
    slot: int
    node: str
    action: str
    """`create`, `replace` or `stop`."""
    image: str
    replaces: str = ""
    """The id of the task that it replaces."""
    task: str = ""
    """The id of a task that stops. New tasks have no id yet."""
    reason: str = ""


class ImagePlanView(ApiModel):
    """An image that nodes would need for a planned change."""

    image: str
    nodes: list[str]
    """The nodes that would run new tasks with this image and are not known to have it."""
    pull_policy: str


class RelativeMountView(ApiModel):
    """A service's mount of a relative path, which becomes configuration or a volume."""

    service: str
    path: str
    target: str
    volume: str = ""
    """The volume that stands for a data directory; empty for configuration, which is sent with each deploy."""


class PlanView(LossReport):
    """The simulated effects of a change: the response to a dry run."""

    stack: str
    """Empty for a change to a node or job run; `services` then lists the affected services."""
    revision: int
    """The store revision on which the plan is based."""
    changes: bool
    """True if the change would write anything."""
    summary: str = ""
    """The change in a few words."""
    settled: bool
    """True if all services would converge. Otherwise see each service's `problem`."""
    truncated: bool = False
    """True if the simulation reached its step limit, without meeting a problem until then."""
    services: list[ServicePlanView]
    tasks: list[TaskPlanView]
    other_stacks: list[TaskPlanView]
    """Tasks of other stacks that would start or stop as a result."""
    images: list[ImagePlanView]
    relative_mounts: list[RelativeMountView] = Field(default_factory=list)
    sent_paths: list[SentPathView] = Field(default_factory=list)
    saved_files: list[str] = Field(default_factory=list)
    """Sentences about the files outside volumes that replaced containers leave behind, and how to fetch them."""
    notes: list[str] = Field(default_factory=list)
    """For a promotion, sentences that name the release, and the files that the stack does not get."""
    volumes: list[VolumePlanView] = Field(default_factory=list)
    warnings: list[WarningText] = Field(default_factory=list)
    risks: list[RiskView] = Field(default_factory=list)
    """For a deploy, the risks that would hold it until they are approved."""
