"""Models for deploying and planning stacks."""

from pydantic import Field

from swarmlet.api.schema import ApiModel, EncryptedSecretValue, RequestModel, WriteReply
from swarmlet.api.schema.services import FieldChangeView, PortView, ServiceState, ServiceView
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.model.bundles import Bundle, PathKind
from swarmlet.model.images import Digest
from swarmlet.model.volumes import Delivery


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
    revision_number: int = 0
    """The number of its current revision in its history."""
    parent: str = ""
    """For a clone, the stack that it was cloned from."""
    state: ServiceState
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


class DeployRequest(RequestModel):
    """A request to deploy a stack: its Compose files and everything that they reference."""

    compose: str
    """The Compose file's text."""
    filename: str = "compose.yaml"
    """The name used in error messages."""
    overrides: list[ComposeFileText] = Field(default_factory=list)
    """More Compose files, merged into the first in order."""
    variables: dict[str, str] = Field(default_factory=dict, repr=False)
    files: dict[str, str] = Field(default_factory=dict, repr=False)
    """Referenced text files (env files, label files, other Compose files), by path relative to `folder`."""
    contents: dict[str, str] = Field(default_factory=dict, repr=False)
    """The files of configs and secrets in base64, by path relative to `folder`."""
    executables: dict[str, bool] = Field(default_factory=dict)
    """Whether those files are executable."""
    paths: dict[str, PathKind] = Field(default_factory=dict)
    """What the client found at each relative path that a service mounts, such as `./data`."""
    bundles: dict[str, Bundle] = Field(default_factory=dict, repr=False)
    """The descriptions of those paths, as `swarmlet deploy` makes them."""
    profiles: list[str] = Field(default_factory=list)
    """The active profiles. `*` activates all."""
    folder: str = ""
    """The Compose file's absolute directory on the client, against which relative host paths are resolved."""
    built: dict[str, Digest] = Field(default_factory=dict)
    """The digests of the images that the client has built and pushed, by service. Default: the newest builds."""
    encrypted: dict[str, EncryptedSecretValue] = Field(default_factory=dict, max_length=1_000, repr=False)
    """Encrypted values that replace `contents` and `variables`, by `secret/STACK:NAME` or `config/STACK:NAME`."""
    starts: bool = True
    """False creates new services in the stopped state, and leaves stopped ones stopped."""
    snapshot: bool | None = None
    """Whether all volumes get a snapshot first. By default btrfs and small databases do, before a migration."""
    pulls: bool = False
    """Look up upstream tags again, except with `pull_policy: never`. By default each keeps its digest."""
    digests: dict[str, Digest] = Field(default_factory=dict, max_length=1_000)
    """By service: the digest to use for its image, whatever its tag points to now."""
    based_on: int | None = None
    """Deploy only if this is the number of the stack's current revision. 0 means that there is no such stack."""
    reveals: bool = False
    """A dry run shows changed values even if the stack stores variables. By default they stay out of CI logs."""
    edits: str = Field(default="", max_length=64)
    """The `version` of the source that these files were edited from. The deploy is refused if that is no longer
    current. Otherwise it keeps the variables, secrets, configs, mounted files and built images that it lacks."""
    commit: str = Field(default="", pattern=r"^([0-9a-f]{7,64})?$")
    """The Git commit of the files, for the stack's history."""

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


class DeployReply(ApiModel):
    """The result of a committed deploy."""

    revision: int
    changed: list[str]
    """Ids of the services that were added, changed or removed; empty when nothing differs."""
    removed: list[str] = Field(default_factory=list)
    """Those of `changed` that were removed."""
    warnings: list[str] = Field(default_factory=list)
    revisions: dict[str, str] = Field(default_factory=dict)
    """The target revision of each service, by service id."""
    stack_revision: int = 0
    """The number of the stack's current revision."""
    awaits_snapshot: bool = False
    """The changed services start once the volumes have a snapshot."""
    images: dict[str, str] = Field(default_factory=dict)
    """For a rehearsal: the pinned image of each service, by name."""
    imported: list[str] = Field(default_factory=list)
    """Hosts whose certificate was updated from the stack's secrets."""
    volumes: list[VolumePlanView] = Field(default_factory=list)
    sent_paths: list[SentPathView] = Field(default_factory=list)
    missing_bundles: dict[str, str] = Field(default_factory=dict, repr=False)
    """The salts of the request's `bundles` that must be uploaded first. If there are any, nothing was committed."""


class StackRemovalReply(WriteReply):
    """The result of removing a stack."""

    kept_volumes: list[str] = Field(default_factory=list)
    keeps_variables: bool = False
    """Its stored variables or Git keys remain. Remove the stack again once it has no volumes."""


class VariableView(ApiModel):
    """A stored variable. Only the listing of values has `value`."""

    name: str
    value: str | None = Field(default=None, repr=False)


class VariablesChange(RequestModel):
    """A request to set stored variables, unset those that are null, and generate values for those that have none."""

    values: dict[str, str | None] = Field(default_factory=dict, max_length=1_000, repr=False)
    generate: list[str] = Field(default_factory=list, max_length=1_000)
    expected: dict[str, str | None] = Field(default_factory=dict, max_length=1_000, repr=False)
    """Change nothing unless these variables have these values. Null stands for a variable that is not stored."""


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


class PlanView(ApiModel):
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
    volumes: list[VolumePlanView] = Field(default_factory=list)
    warnings: list[str] = Field(default_factory=list)
