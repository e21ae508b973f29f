"""Stacks: deploying them, what a deploy would do, and writing them in others' formats."""

from typing import Any, Literal

from pydantic import Field

from swarmlet.api.schema import Request, Schema
from swarmlet.api.schema.secrets import SealedValue
from swarmlet.api.schema.services import PortView, ServiceState, ServiceView


class StackView(Schema):
    name: str
    revision: int
    deployed_at: float
    state: ServiceState
    services: list[ServiceView]


class ComposeFileText(Request):
    filename: str
    """How error messages name it."""
    compose: str


class DeployRequest(Request):
    compose: str
    """The Compose file's text."""
    filename: str = "compose.yaml"
    """How error messages name it."""
    overrides: list[ComposeFileText] = Field(default_factory=list)
    """More Compose files, merged into the first in order."""
    variables: dict[str, str] = Field(default_factory=dict, repr=False)
    files: dict[str, str] = Field(default_factory=dict, repr=False)
    """Texts that it names (env files, label files, other Compose files), by their path seen from its folder."""
    contents: dict[str, str] = Field(default_factory=dict, repr=False)
    """Files of its configs and secrets in base64, by their path seen from its folder."""
    profiles: list[str] = Field(default_factory=list)
    """Those that are active; `*` is all."""
    folder: str = ""
    """Where it lies on the deployer's machine, absolute: what relative paths of mounts are relative to."""
    unbuilt: Literal["refuse", "expect", "skip"] = "refuse"
    """What becomes of services with a `build` and no `image`: `expect` that their images are there, or `skip` them."""
    sealed: dict[str, SealedValue] = Field(default_factory=dict, max_length=1_000, repr=False)
    """In the place of contents and variables: by `secret/STACK:NAME` or `config/STACK:NAME`."""


class DeployReply(Schema):
    revision: int
    changed: list[str]
    """Ids of the services that were added, changed or removed; empty when nothing differs."""
    warnings: list[str] = Field(default_factory=list)
    unbuilt: dict[str, str] = Field(default_factory=dict)
    """Images that somebody has to build, by service."""
    revisions: dict[str, str] = Field(default_factory=dict)
    """What each service of the stack is to become, by service id."""
    imported: list[str] = Field(default_factory=list)
    """Hosts that got another certificate from its secrets."""


class NoteView(Schema):
    """What could not be said in the other format."""

    service: str
    """Empty where it is about the stack."""
    key: str
    message: str


class ExportView(Schema):
    stack: str
    text: str
    """All documents as one YAML text, the notes as comments at its head."""
    documents: list[dict[str, Any]]
    notes: list[NoteView]


class FieldChangeView(Schema):
    key: str
    """As a Compose file calls it, where it has a name for it."""
    before: str | None
    """Null: not set. What may be secret is `(hidden)`."""
    after: str | None


class ServicePlanView(Schema):
    id: str
    name: str
    action: str
    """`add`, `change`, `remove` or `unchanged`."""
    image: str
    mode: str
    tasks_before: int
    """Those that are to run now; of a job, completions that its latest run has reached."""
    tasks_after: int
    """Those that are to run once all is done, as far as they can be placed."""
    wanted: int
    ports: list[PortView] = Field(default_factory=list)
    """Those that it will have, with the numbers that the cluster picks."""
    replaces_tasks: bool
    """It becomes another revision: the tasks that run are replaced."""
    fields: list[FieldChangeView] = Field(default_factory=list)
    problem: str = ""
    """What would be in the way."""
    per_node: dict[str, str] = Field(default_factory=dict)
    """By node name: why it can't take the tasks that have no place."""


class TaskPlanView(Schema):
    service: str
    slot: int
    node: str
    action: str
    """`create`, `replace` (a new one for one that stops) or `stop`."""
    image: str
    replaces: str = ""
    """The id of the task that stops for it."""
    task: str = ""
    """Of one that stops: its id. New ones get theirs when they are made."""
    reason: str = ""


class ImagePlanView(Schema):
    image: str
    nodes: list[str]
    """Nodes that would run new tasks of it and aren't known to have it."""
    pull_policy: str
    unbuilt: bool = False
    """Somebody has to build it: no registry is known to have it."""


class PlanView(Schema):
    stack: str
    """Empty for a change of a node or of a run: then the services are those of which something changes."""
    revision: int
    """Of the state that it was made from."""
    changes: bool
    """A deploy would write something."""
    summary: str = ""
    """The change in a few words."""
    settled: bool
    """All services would be as declared in the end; else `problem` of a service says what is in the way."""
    cut_short: bool = False
    """It takes so many steps that the plan ends before it is done; nothing is in the way up to there."""
    services: list[ServicePlanView]
    tasks: list[TaskPlanView]
    elsewhere: list[TaskPlanView]
    """Tasks of other stacks that would start or stop because of it."""
    images: list[ImagePlanView]
    warnings: list[str] = Field(default_factory=list)
