"""Models for services, rollouts, revisions, tasks, logs and jobs, and for placement and scaling explanations."""

from enum import StrEnum

from pydantic import Field

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.model.clone_purposes import ClonePurpose


class RolloutView(ApiModel):
    """A service's current or most recent rollout."""

    number: int
    """The number of the target revision in the service's history."""
    revision: str
    state: str
    """`running`, `paused` or `done`."""
    rollback_to: int = 0
    """For a rollback, the number of the earlier revision."""
    started_at: float
    rollback: bool = False
    reverts: str = ""
    """For a rollback, the revision that it reverts."""
    reason: str = ""
    """Why a rollback started, or why the rollout is paused."""
    canary_percent: int | None = None
    """The current canary step."""
    awaits_resume: bool = False
    """True if the rollout continues only when it is resumed."""
    auto_rollback: bool = False
    """True if the service rolls back automatically when the new tasks fail."""


class FieldChangeView(ApiModel):
    """The change of one setting of a service."""

    key: str
    """The setting's Compose key, if it has one."""
    before: str | None
    """Null if unset. Sensitive values are shown as `(hidden)`."""
    after: str | None


class RevisionView(ApiModel):
    """One revision in a service's history."""

    service: str
    number: int
    revision: str
    image: str
    replicas: int
    mode: str
    started_at: float
    outcome: str
    """`rolling`, `healthy`, `failed`, `aborted` or `superseded`."""
    reason: str = ""
    current: bool
    """True if the service runs this revision or is rolling it out."""
    changed: list[str] = Field(default_factory=list)
    """The keys that differ from the previous revision, if it is retained."""
    changes: list[FieldChangeView] = Field(default_factory=list)
    """The same keys with their values, which are hidden as in the service's configuration."""


class RolloutAction(StrEnum):
    """A manual intervention in a rollout."""

    PAUSE = "pause"
    RESUME = "resume"
    ABORT = "abort"


class RolloutRequest(RequestModel):
    """A request to pause, resume or abort a rollout."""

    action: RolloutAction


class ServiceState(StrEnum):
    """Whether a service has reached its desired state."""

    HEALTHY = "healthy"
    """All desired tasks are ready, up to date and on suitable nodes, and no others are running."""
    PROGRESSING = "progressing"
    FAILING = "failing"
    """The service cannot make progress; `problem` gives the reason. Retries continue."""
    STOPPED = "stopped"
    """It was stopped on request, and all its tasks are known to have ended."""
    PARTLY_STOPPED = "partly stopped"
    """For a stack: some services are stopped, and the others are healthy."""
    DOWN = "down"
    """A service is down, and waits for a quorum. A stack has a service that is down, or all its routed ones are scaled
    to 0, and none is failing."""
    DEGRADED = "degraded"
    """A service lacks some tasks or cannot do its work, and waits for a quorum. A stack still serves, but lacks the
    tasks of an absent node, has a route without replicas, or has a job that is blocked, has failed or missed a run."""


class Convergence(StrEnum):
    """Whether to wait for a service."""

    READY = "ready"
    """It has come up, or has completed its work."""
    WAITING = "waiting"
    FAILED = "failed"
    """Further waiting is useless, unless something changes. The cluster keeps trying."""


class ConvergenceView(ApiModel):
    """The cluster's verdict on a service's start. Deployments, clones, backup tests and commands all go by it."""

    verdict: Convergence
    reason: str = ""
    until: float | None = None
    """The Unix time at which a wait ends in failure if nothing changes. Null if it has no such end."""


class PortView(ApiModel):
    """A published port and its container port."""

    published: int
    target: int
    host_address: str = ""
    protocol: str = "tcp"

    @property
    def is_loopback(self) -> bool:
        """Whether the port is bound to a loopback address."""
        return self.host_address == "::1" or self.host_address.startswith("127.")

    def __str__(self) -> str:
        host = f"[{self.host_address}]" if ":" in self.host_address else self.host_address
        prefix = "" if host in ("", "0.0.0.0", "[::]") else f"{host}:"
        return f"{prefix}{self.published}->{self.target}" + ("" if self.protocol == "tcp" else f"/{self.protocol}")


class NetworkMember(ApiModel):
    """A service's membership in a network."""

    network: str
    service: str
    address: str
    """The service IP, which is the same in all networks. Empty if it has none."""
    names: list[str]
    """The service's DNS names in this network."""
    fixed_address: str = ""
    """The service's `ipv4_address` in this network."""


class UnplaceableTasksView(ApiModel):
    """A group of identical tasks that no node can accept."""

    count: int
    reason: str
    """The scheduler filter that rejects the nodes closest to fitting, or `no-node` if there are no nodes."""
    cpus: float = 0.0
    """The CPUs that each task reserves. The following fields are also per task."""
    memory_bytes: int = 0
    devices: dict[str, int] = Field(default_factory=dict)
    constraints: list[str] = Field(default_factory=list)
    platform: str = ""


class TaskStep(StrEnum):
    """The steps of a new task, in order."""

    WAITING = "waiting"
    PULLING = "pulling"
    STARTING = "starting"
    RESTARTING = "restarting"
    CHECKING = "checking health"
    RUNNING = "running"
    """A job's task is doing its work."""
    OBSERVING = "observing"
    """The task is ready, and must stay so through its observation window."""


class PullView(ApiModel):
    """The progress of an image's pulls, summed over the nodes. Layers that a node already has are skipped."""

    done_bytes: int
    total_bytes: int


class ServiceView(ApiModel):
    """A service and its status."""

    id: str
    stack: str
    purpose: ClonePurpose | None = None
    """What its stack is a clone for. Null in a production stack."""
    name: str
    image: str
    mode: str
    desired: int
    ready: int
    """The number of desired tasks that are ready, of any revision."""
    updated: int = 0
    """Ready tasks of the current revision."""
    outdated: int
    """Tasks of an earlier revision that should still be running."""
    asleep: bool = False
    """True if the service is scaled to zero while idle. The next client wakes it."""
    crash_looping: int = 0
    """Tasks that exit repeatedly. They may be ready between crashes."""
    stopping: int = 0
    """Tasks that are stopping and may still hold a port or volume."""
    steps: dict[str, int] = Field(default_factory=dict)
    """The unsettled tasks of the current revision, by step: `waiting`, `pulling`, `starting`, `restarting`, `checking
    health`, `observing`, or `running` for a job."""
    pull: PullView | None = None
    """Set while nodes pull the image, also ahead of an update."""
    quiet_s: float | None = 0.0
    """How long a healthy rollout may show no change, because of start periods, delays, grace periods or a pull.

    Null during work that the cluster limits itself: a job's run, a volume operation, or the boot of a new machine.
    """
    revision: str
    ports: list[PortView]
    urls: list[str] = Field(default_factory=list)
    """The URLs of its ingress routes. `*` stands for any host, or any label of it."""
    state: ServiceState
    status: str = ""
    """The state in more detail, as the CLI and the dashboard show it.

    A healthy service is `healthy`, `warning`, `asleep`, `scaled to 0`, `scheduled` or, once all its tasks have exited
    with status 0, `succeeded`. A progressing one is `starting`, `updating`, `rolling back`, `paused`, `awaiting
    promotion` or `degraded`, and a job `running`. A failing one is `failing`. `down` takes precedence over all of
    them, and `crash loop` over that. A stopped service is first `stopping` and then `stopped`.

    A job or a rollout that waits for a quorum or for an absent node is `blocked`. A job is `failing` after a failed run
    and `missed` after a missed one, although its `state` is `healthy` if it will run again by itself.
    """
    is_affected_by_outage: bool = False
    """True if an absent node or a lost quorum explains its status. `problem` says how."""
    is_down: bool = False
    """True if it should serve and has no ready task, except in a normal start or a first deploy that may succeed."""
    is_stopped: bool = False
    """True from the request to stop it until it is started or deployed."""
    problem: str = ""
    verdict: str = ""
    """The most frequent failure cause among its tasks."""
    per_node: dict[str, str] = Field(default_factory=dict)
    unplaceable: list[UnplaceableTasksView] = Field(default_factory=list)
    rollout: RolloutView | None = None
    """Null between a deploy and the leader's first reconcile pass."""
    convergence: ConvergenceView = ConvergenceView(verdict=Convergence.WAITING)
    """Unlike `state`, this allows for the time that a start takes, and for failures that a restart cures."""

    @property
    def argument(self) -> str:
        """The id that commands take."""
        return self.id


class ServiceConfigView(ApiModel):
    """A service's deployed configuration, by Compose key. Sensitive values are hidden."""

    id: str
    fields: dict[str, str]


class ScaleRequest(RequestModel):
    """A request to set a service's replica count."""

    replicas: int = Field(ge=0)


GAP = "gap"
"""The stream name of a synthetic log line that marks missing lines."""


class LastCrashView(ApiModel):
    """A summary of a task's last crash."""

    at: float
    by: str
    exit_code: int | None = None
    ran_s: float = 0.0
    memory_peak_bytes: int | None = None


class TaskView(ApiModel):
    """A task and its status."""

    id: str
    service: str
    slot: int
    node: str
    node_id: str
    image: str
    revision: str
    is_one_off: bool = False
    desired: str
    phase: str
    """The phase last reported by its node, or `unknown` if that node is not alive."""
    health: str
    ready: bool
    message: str = ""
    verdict: str = ""
    """The cause of its failures, as diagnosed by its node."""
    restarts: int = 0
    parked: bool = False
    """True if it has failed so often that it is retried only rarely."""
    exit_code: int | None = None
    last_crash: LastCrashView | None = None
    stop_grace_s: float = 0.0
    """The time that it is given to exit when stopped."""
    created_at: float
    changed_at: float = 0.0
    cpus_used: float | None = None
    """The average over the last few seconds. Null until measured."""
    memory_used_bytes: int | None = None
    cpus_limit: float | None = None
    """The configured limit, or null if there is none."""
    memory_limit_bytes: int | None = None
    devices: dict[str, list[str]] = Field(default_factory=dict)
    """The ids of the devices allocated to it, by kind."""

    @property
    def argument(self) -> str:
        """The id that commands take."""
        return self.id


class LogLineView(ApiModel):
    """One line of a task's log."""

    task: str
    node: str
    at: float
    stream: str
    text: str
    exact_base64: str = ""
    """In a task's unredacted output: the bytes as written, if they are not `text` in UTF-8 and a line break."""


class JobRunView(ApiModel):
    """One run of a job."""

    id: str
    job: str
    number: int
    """Counted from 1."""
    state: str
    """`pending` or `running`; then `succeeded`, `failed` or `cancelled`."""
    reason: str = ""
    """Why it failed or was cancelled, or what an active run is waiting for."""
    cause: str
    """`deploy`, `schedule`, `request`."""
    scheduled_at: float | None = None
    """The Unix time for which it was scheduled."""
    created_at: float
    started_at: float | None = None
    ended_at: float | None = None
    completions: int
    """The required number of successful tasks."""
    succeeded: int
    """Tasks that succeeded."""
    running: int
    """Tasks that are starting or running."""
    failed: int
    """Tasks that failed."""
    lost: int
    """Tasks that were lost to a node failure."""
    revision: str


class JobRunDetailView(JobRunView):
    """A job run and its tasks."""

    tasks: list[TaskView]
    """The retained tasks, whose logs are still available."""


class JobView(ApiModel):
    """A job and its status."""

    id: str
    stack: str
    purpose: ClonePurpose | None = None
    """What its stack is a clone for. Null in a production stack."""
    name: str
    image: str
    mode: str
    is_stopped: bool = False
    completions: int | None
    """Null for a global job, which runs once per node."""
    parallelism: int
    """The most tasks that run at once. 0 means no limit."""
    retries: int
    deadline_s: float | None
    schedule: str
    """The cron schedule. If empty, the job runs once per deployed revision."""
    time_zone: str
    concurrency: str
    next_at: float | None = None
    """The Unix time of the next scheduled run. Null while no run can start, as without a quorum."""
    status: str = ""
    """`scheduled`, `running`, `succeeded`, `stopped` or `warning`; or `blocked`, `failing` or `missed`."""
    missed: int = 0
    """Scheduled runs that could not be started in time."""
    missed_last: float | None = None
    skipped: int = 0
    """Scheduled runs that were skipped because an earlier run was still active."""
    skipped_last: float | None = None
    active: int = 0
    """Runs that have not finished."""
    last: JobRunView | None = None
    problem: str = ""

    @property
    def argument(self) -> str:
        """The id that commands take."""
        return self.id


class JobDetailView(JobView):
    """A job and its runs."""

    runs: list[JobRunView]
    """The retained runs, newest first."""


class JobRunRequest(RequestModel):
    """A request to run a job now."""

    token: str = Field(default="", max_length=100)
    """An idempotency key. Repeating the request with it returns the same run."""


class JobRunReply(ApiModel):
    """The id of the job run that was started."""

    revision: int
    run: str


class RuleVerdictView(ApiModel):
    """The result of one scheduler filter or score for one node."""

    rule: str
    refused: bool
    text: str
    value: float | None = None
    """The score, where lower is better. Null for a filter."""


class NodeVerdictView(ApiModel):
    """The scheduler's evaluation of one node for a task."""

    node: str
    node_id: str
    accepted: bool
    rules: list[RuleVerdictView]


class PlacementExplanation(ApiModel):
    """Why a task is on its node, or where a service's next task would be placed."""

    service: str
    task: str = ""
    """Empty when explaining a service's next task."""
    node: str = ""
    """The task's current node."""
    node_id: str = ""
    state: str = ""
    """For a task, its desired and observed state. For a service, why it has not converged."""
    eviction_reason: str = ""
    """Why the task is being evicted from its node."""
    priority: int = 0
    nodes: list[NodeVerdictView] = Field(default_factory=list)
    """The nodes as if the task were placed now: best first, rejected ones last."""
    unplaceable: list[UnplaceableTasksView] = Field(default_factory=list)
    """The service's tasks that are waiting for a node."""


class MetricProposal(ApiModel):
    """The replica count that one autoscaling metric recommends."""

    metric: str
    replicas: int | None
    """Null if the metric is unavailable."""
    why: str


class ScalingRecommendationView(ApiModel):
    """A past autoscaling recommendation."""

    since: float
    replicas: int


class ScaleChangeView(ApiModel):
    """A past change of the replica count by the autoscaler."""

    at: float
    before: int
    after: int
    why: str


class ScalingView(ApiModel):
    """The autoscaler's assessment of a service, computed on request with the leader's rules."""

    service: str
    replicas: int
    autoscaled: bool
    """If false, the replica count is fixed and the following fields are unset."""
    replicas_min: int = 0
    replicas_max: int = 0
    recommended: int = 0
    """The count that the metrics recommend, within the bounds."""
    desired: int = 0
    """The count after applying the stabilization window and the rate limit."""
    proposals: list[MetricProposal] = Field(default_factory=list)
    reasons: list[str] = Field(default_factory=list)
    """Why the count differs from the recommendation."""
    changes_at: float | None = None
    """When the count may change even if the metrics do not."""
    recommendations: list[ScalingRecommendationView] = Field(default_factory=list)
    """The recommendations in the window, oldest first. Each applied until the next."""
    changes: list[ScaleChangeView] = Field(default_factory=list)
    """The most recent changes, newest first."""
