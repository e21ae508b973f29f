"""Services and how far each is, their rollouts and revisions, their tasks and the logs of these; jobs and their runs.

And why tasks are where they are, and why a service has as many as it has.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.api.schema import Request, Schema


class RolloutView(Schema):
    """The present rollout of a service, or its last one."""

    number: int
    """Of the revision that it brings: see the service's history."""
    revision: str
    state: str
    """`running`, `paused` or `done`."""
    begun_at: float
    rollback: bool = False
    undoes: str = ""
    """A rollback's: the revision that it takes back."""
    reason: str = ""
    """Why it was begun (a rollback), or why it is paused."""
    canary_percent: int | None = None
    """The step that it is at."""
    waits: bool = False
    """Nothing goes on until somebody resumes it."""
    goes_back: bool = False
    """When its new tasks fail, the service goes back to an earlier revision by itself."""


class RevisionView(Schema):
    service: str
    number: int
    revision: str
    image: str
    replicas: int
    mode: str
    begun_at: float
    outcome: str
    """`rolling`, `healthy`, `failed`, `aborted` or `superseded`."""
    reason: str = ""
    current: bool
    """The service is so now, or is becoming so."""
    changed: list[str] = Field(default_factory=list)
    """The keys that differ from the revision before, if that is on record. No values: they may be secret."""


class RestartRequest(Request):
    rolling: bool = False
    """One task at a time, whatever the service's `update_config` says."""


class RollbackRequest(Request):
    to: int | None = Field(default=None, ge=1)
    """The revision's number; null is the last healthy one before the present."""


class RolloutAction(StrEnum):
    PAUSE = "pause"
    RESUME = "resume"
    ABORT = "abort"


class RolloutRequest(Request):
    action: RolloutAction


class ServiceState(StrEnum):
    CONVERGED = "converged"
    """Every wanted task is ready, of the current revision and on a node that fits, and no other runs."""
    PROGRESSING = "progressing"
    STUCK = "stuck"
    """It can't get on by itself: `problem` says why. It is still tried again."""


class PortView(Schema):
    published: int
    target: int
    host_address: str = ""
    protocol: str = "tcp"

    def __str__(self) -> str:
        return f"{self.published}->{self.target}" + ("" if self.protocol == "tcp" else f"/{self.protocol}")


class NetworkMember(Schema):
    """A service in a network."""

    network: str
    service: str
    address: str
    """Its virtual one, the same in all its networks; empty where it has none (yet)."""
    names: list[str]
    """What others call it there."""
    fixed_address: str = ""
    """Its `ipv4_address` there."""


class TraceStep(Schema):
    what: str
    """What is looked at: the task, a name, an address, a rule, tasks, a node, a port."""
    says: str
    passes: bool
    """False: the connection gets no further."""


class TraceView(Schema):
    """A connection that a task would make."""

    task: str
    destination: str
    arrives: bool
    steps: list[TraceStep]


class UnplaceableView(Schema):
    """Equal tasks that no node can take."""

    count: int
    reason: str
    """The filter (docs/guides/scheduling.md) that rejects the nodes closest to fitting; `no-node` without nodes."""
    cpus: float = 0.0
    """That each reserves, as all that follows."""
    memory_bytes: int = 0
    devices: dict[str, int] = Field(default_factory=dict)
    constraints: list[str] = Field(default_factory=list)
    platform: str = ""


class ServiceView(Schema):
    id: str
    stack: str
    name: str
    image: str
    mode: str
    wanted: int
    ready: int
    """So many of the wanted tasks serve, of whatever revision."""
    updated: int = 0
    """Ready tasks of the current revision."""
    outdated: int
    """Tasks of an earlier revision that are still to run."""
    asleep: bool = False
    """It has no tasks since nobody uses it; the next client wakes it."""
    crash_looping: int = 0
    """Tasks that keep ending. They may be ready in between."""
    stopping: int = 0
    """Tasks that were told to stop and have not ended yet: what they hold (a port, a volume) will be free."""
    revision: str
    ports: list[PortView]
    state: ServiceState
    problem: str = ""
    verdict: str = ""
    """The most frequent one of its tasks."""
    per_node: dict[str, str] = Field(default_factory=dict)
    unplaceable: list[UnplaceableView] = Field(default_factory=list)
    rollout: RolloutView | None = None
    """Null for the moment between a deploy and the leader's first look at it."""


class DeclaredService(Schema):
    """What a deploy has said of it, by the keys of a Compose file. What may be secret is hidden."""

    id: str
    fields: dict[str, str]


class ScaleRequest(Request):
    replicas: int = Field(ge=0)


GAP = "gap"
"""The stream of a log line that no task wrote: it says what is missing."""
LOG_LINES_TYPE = "application/x-ndjson"


class LastDeathView(Schema):
    """A task's last failure in short; `/v1/deaths` has the record."""

    at: float
    by: str
    exit_code: int | None = None
    ran_s: float = 0.0
    memory_peak_bytes: int | None = None


class TaskView(Schema):
    id: str
    service: str
    slot: int
    node: str
    node_id: str
    image: str
    revision: str
    desired: str
    phase: str
    """As its node last said; `unknown` while that node isn't alive."""
    health: str
    ready: bool
    message: str = ""
    verdict: str = ""
    """Why it fails, as far as its node can tell."""
    restarts: int = 0
    parked: bool = False
    """It has failed so often that it is tried again only seldom."""
    exit_code: int | None = None
    last_death: LastDeathView | None = None
    stop_grace_s: float = 0.0
    """So long it may take to end once it is told to."""
    created_at: float
    changed_at: float = 0.0
    cpus_used: float | None = None
    """On average over the last seconds; null while its node has not measured it."""
    memory_used_bytes: int | None = None
    cpus_limit: float | None = None
    """As declared; null without a limit."""
    memory_limit_bytes: int | None = None
    devices: dict[str, list[str]] = Field(default_factory=dict)
    """Ids of those of its node's devices that are its own, by kind."""


class LogLineView(Schema):
    task: str
    node: str
    at: float
    stream: str
    text: str


class RunView(Schema):
    id: str
    job: str
    number: int
    """Counted from 1."""
    state: str
    """`pending`, `running`; `succeeded`, `failed`, `cancelled` when it is over."""
    reason: str = ""
    """Why it failed or was cancelled; while it is active, what it waits for."""
    cause: str
    """`deploy`, `schedule`, `request`."""
    moment: float | None = None
    """The scheduled wall time."""
    created_at: float
    started_at: float | None = None
    ended_at: float | None = None
    completions: int
    """Wanted."""
    succeeded: int
    """Reached."""
    running: int
    """Tasks that run or start now."""
    failed: int
    """Tasks that failed."""
    lost: int
    """Tasks that ended with their node."""
    revision: str


class RunDetailView(RunView):
    tasks: list[TaskView]
    """Those that are still known; their logs can be read."""


class JobView(Schema):
    id: str
    stack: str
    name: str
    image: str
    mode: str
    completions: int | None
    """None for one on every node."""
    parallelism: int
    """0: all at once."""
    retries: int
    deadline_s: float | None
    schedule: str
    """Empty: it runs once for each revision that is deployed."""
    time_zone: str
    concurrency: str
    next_at: float | None = None
    """When it is due."""
    missed: int = 0
    """Scheduled moments at which nobody could begin a run."""
    missed_last: float | None = None
    skipped: int = 0
    """Scheduled moments at which an earlier run was in the way."""
    skipped_last: float | None = None
    active: int = 0
    """Runs that are not over."""
    last: RunView | None = None
    problem: str = ""


class JobDetailView(JobView):
    runs: list[RunView]
    """That are kept, the latest first."""


class RunRequest(Request):
    token: str = Field(default="", max_length=100)
    """Drawn by the client: a request that is sent again with it finds the run that it began."""


class RunReply(Schema):
    revision: int
    run: str


class RuleVerdictView(Schema):
    rule: str
    refused: bool
    text: str
    value: float | None = None
    """Of a score, lower is better; null for a filter."""


class NodeVerdictView(Schema):
    node: str
    node_id: str
    accepted: bool
    rules: list[RuleVerdictView]


class PlacementExplanation(Schema):
    service: str
    task: str = ""
    """Empty: one more task of the service."""
    node: str = ""
    """Where the task is."""
    node_id: str = ""
    state: str = ""
    """Of the task: what it is told to do and what its node says of it. Of the service: why it is not as declared."""
    leaves: str = ""
    """Why it is to leave its node."""
    priority: int = 0
    nodes: list[NodeVerdictView] = Field(default_factory=list)
    """As if the task were placed now: the best node first, those that refuse it last."""
    unplaceable: list[UnplaceableView] = Field(default_factory=list)
    """Tasks of the service that wait for a node."""


class MetricProposal(Schema):
    metric: str
    replicas: int | None
    """How many it asks for; null where it can't be had."""
    why: str


class RecommendationView(Schema):
    since: float
    replicas: int


class ScaleChangeView(Schema):
    at: float
    before: int
    after: int
    why: str


class ScalingView(Schema):
    """Derived at the moment of asking, by the rules that the leader acts on."""

    service: str
    replicas: int
    autoscaled: bool
    """False: the number is as declared, and nothing below says more."""
    replicas_min: int = 0
    replicas_max: int = 0
    recommended: int = 0
    """By the metrics, within the bounds."""
    wanted: int = 0
    """After windows and policies: what the leader makes of it now."""
    proposals: list[MetricProposal] = Field(default_factory=list)
    reasons: list[str] = Field(default_factory=list)
    """Why the number is not what the metrics ask for."""
    changes_at: float | None = None
    """When time alone may change it."""
    recommendations: list[RecommendationView] = Field(default_factory=list)
    """Of the window, the oldest first: each held until the next."""
    changes: list[ScaleChangeView] = Field(default_factory=list)
    """The last ones, the youngest first."""
