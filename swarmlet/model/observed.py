"""What is really going on: the records that each node writes about itself and gossips (observed state).

A node publishes one `NodeFacts` under the record key `facts`, and one `TaskStatus` per task under `task/ID`; the
leader adds a `ServiceProblem` under `problem/SERVICE` for each service it can't bring about. What its tasks use is one
`NodeUsage` under `usage`; which feature level it understands, a `FeatureLevel` under `level`; what keeps it from its
work, a `NodeProblems` under `node_problems`; which of its ports are taken, a `HostPorts` under `host_ports`; how
canaries answer its ingress, a `CanaryCounts` under `canary/SERVICE`. Only the owner writes its record; every peer holds
a copy of all of them.
"""

from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Annotated

from msgspec import Struct, field
from pydantic import Field

from swarmlet.model.evidence import printable
from swarmlet.model.frozen import Frozen
from swarmlet.model.ids import Address as Address
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, TaskId
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.service.placement import Constraint
from swarmlet.model.spec import Resources

USAGE_KEY = "usage"
FACTS_KEY = "facts"
TASK_KEY_PREFIX = "task/"
PROBLEM_KEY_PREFIX = "problem/"
CANARY_KEY_PREFIX = "canary/"
NODE_PROBLEMS_KEY = "node_problems"
HOST_PORTS_KEY = "host_ports"
USES_KEY = "uses"
STATE_HASHES_KEY = "state_hashes"
LEVEL_KEY = "level"

ZONE_LABEL = "zone"
VERDICT_CHARS_MAX = 120


class Liveness(StrEnum):
    """What the failure detector says of a node. Traffic goes to ALIVE nodes only."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


class Phase(StrEnum):
    """Where a task is in its life on its node."""

    PENDING = "pending"
    """Known to its node, nothing done yet (or its image can't be had and is tried again)."""
    PULLING = "pulling"
    STARTING = "starting"
    """Its container is being created or started."""
    RUNNING = "running"
    BACKOFF = "backoff"
    """Its container ended; it is started again after a delay."""
    STOPPING = "stopping"
    """Told to stop: out of the proxies, draining, then inside its grace period."""
    EXITED = "exited"
    """It ended and its restart policy leaves it so."""
    STOPPED = "stopped"
    """It was told to stop and no longer runs. Its container and logs are kept while its task object is."""


class Health(StrEnum):
    UNKNOWN = "unknown"
    """Not probed yet, or not running."""
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"


class Endpoint(Frozen):
    """Where a task's port answers, as seen from its own node."""

    target_port: int
    host: str
    port: int


class LastDeath(Frozen):
    """A task's last failure in short. Its node has the whole record (`model.evidence`)."""

    at: float
    by: str
    """A value of `evidence.EndedBy`, or one of a newer release."""
    exit_code: int | None = None
    ran_s: float = 0.0
    memory_peak_bytes: int | None = None
    verdict: str = ""
    """Its cause, as far as its node can tell (`diagnosis.rules.verdict_of_death`)."""


class TaskStatus(Frozen):
    task: TaskId
    service: ServiceId
    revision: RevisionHash
    phase: Phase
    health: Health = Health.UNKNOWN
    """HEALTHY when it has run steadily for a moment, where there is nothing to probe it by."""
    early: bool = False
    """It is healthy sooner than Docker would have asked it: it gets connections, but what depends on it still waits."""
    unready: bool = False
    """It has a readiness probe that does not succeed (yet): it gets no connections for that, and no restart."""
    endpoints: tuple[Endpoint, ...] = ()
    """Not empty only while the task may get new connections: running, healthy, ready, not told to stop."""
    address: str = ""
    """Its own one on its node, as long as it runs; empty for one on the node's own network."""
    message: str = ""
    """Why it is where it is, in words for people; the engine's own words where the engine refused."""
    restarts: int = 0
    crash_looping: bool = False
    """It has ended several times in a row, and has not been healthy for a while since."""
    parked: bool = False
    """It has failed so often that it is tried again only seldom; `message` says why."""
    exit_code: int | None = None
    """Of the last time it ended; None while it never did."""
    last_death: LastDeath | None = None
    image_id: str = ""
    """Which image its name stood for; empty where that is not known."""
    image_digest: str = ""
    """By which its registry gives exactly this one; empty where it was on the node already, or was asked for so."""
    lacks_image: str = ""
    """The key of its image (`image_cache.image_key`), when its node could not get that at the last try."""
    never_served: bool = False
    """Its node has seen all of its life, and it has not been ready once."""
    out_of_sight: bool = False
    """It may run, and serve: the engine has told its node nothing of it since the agent was started."""
    changed_at: float = 0.0
    """Wall time of the last change of phase, health or readiness."""

    @property
    def ready(self) -> bool:
        return self.phase is Phase.RUNNING and self.health is Health.HEALTHY and not self.unready

    @property
    def verdict(self) -> str:
        """Why it fails, in one line; empty where it does not, or its node does not know."""
        has_failed = self.phase in (Phase.STARTING, Phase.RUNNING, Phase.BACKOFF) or self.never_served
        if self.phase is Phase.EXITED:
            has_failed = self.exit_code != 0
        if self.last_death is None or self.ready or not has_failed:
            return ""
        return " ".join(printable(self.last_death.verdict[:VERDICT_CHARS_MAX]).split())

    @property
    def never_started(self) -> bool:
        """Its node has seen all of its life, and it knows of no container of it."""
        return self.never_served and not self.image_id and self.exit_code is None

    @property
    def waits(self) -> bool:
        """Nothing of it runs: its node has yet to start it, and may not be able to."""
        return self.phase in (Phase.PENDING, Phase.PULLING) and not self.out_of_sight


class UnplaceableTasks(Frozen):
    """Equal tasks that no node can take: for alerts, and for whoever adds hosts."""

    count: int
    reason: str
    """Which of the scheduler's rules refuses the nodes that are closest to taking one (`scheduler.filters`)."""
    reservations: Resources
    """Of each."""
    constraints: tuple[Constraint, ...] = ()
    platform: str = ""


class ServiceProblem(Frozen):
    """Why a service is not (yet) as declared, in the leader's words."""

    service: ServiceId
    message: str
    per_node: dict[str, str] = Field(default_factory=dict)
    """By node name: why that node was refused; empty where the problem is not one of placement."""
    unplaceable: tuple[UnplaceableTasks, ...] = ()


class VipStatus(Frozen):
    """What a node does about a floating address. It is for people: the lease decides who holds the address."""

    is_held: bool = False
    problem: str = ""
    """Why the node can't hold it."""


class LinkOffer(Frozen):
    """How a node lets its tasks' traffic travel between hosts: its settings of `proxy`."""

    is_direct: bool = False
    unencrypted_networks: tuple[str, ...] = ()


class NodeFacts(Frozen):
    """What a node says of itself; changes seldom."""

    name: str
    version: str
    runtime: str
    architecture: str = ""
    cpus: float
    memory_bytes: int
    labels: dict[str, str] = Field(default_factory=dict)
    zone: str = ""
    """The failure domain that it is in; empty where it does not say."""
    devices: dict[str, int] = Field(default_factory=dict)
    """GPUs and whatever else it has that is counted in pieces, by kind."""
    device_ids: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """Of those kinds that it names: one id for each."""
    images: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    """Keys of what it has already (see `model.image_cache`)."""
    is_new: bool = False
    """Its agent has just started: of what it says nothing, that may run all the same."""
    takes_ingress: bool = True
    """It answers HTTP from outside (`ingress.nodes`)."""
    vips: dict[str, VipStatus] = Field(default_factory=dict)
    """By floating address (`ingress.vip`)."""
    link: LinkOffer | None = None
    """None where it does not say."""

    def own_labels(self, *, is_worker: bool) -> dict[str, str]:
        """With the zone. A worker names its zone only: by labels it could draw any service's tasks and secrets."""
        return {**({ZONE_LABEL: self.zone} if self.zone else {}), **({} if is_worker else self.labels)}


class DiskReading(Frozen):
    path: str
    free_bytes: int = Field(ge=0, le=2**63)
    full_in_s: int = Field(ge=0, le=2**63)
    """0: it is nearly full."""


class NodeReadings(Frozen):
    """What a node has measured beyond the thresholds of alerts."""

    disk: DiskReading | None = None
    memory_percent: dict[TaskId, Annotated[int, Field(ge=0, le=100)]] = Field(default_factory=dict)
    """Of tasks' limits."""
    clock_ahead_s: int = Field(default=0, ge=-(2**62), le=2**62)


class NodeProblems(Frozen):
    """What keeps a node from its work at this moment, in words for people. There is none while all is well."""

    messages: tuple[str, ...] = ()
    ports: dict[int, str] = Field(default_factory=dict)
    """Published ports that don't listen there, and why."""
    disk_failed: bool = False
    """Its disk takes no writes, or did not a moment ago."""
    readings: NodeReadings = Field(default_factory=NodeReadings)


class HostPorts(Frozen):
    """Ports of a host on which others than services listen."""

    agent: tuple[int, ...] = ()
    others: tuple[int, ...] = ()
    """Programs that are none of the cluster's."""


class NodeUses(Frozen):
    """How often clients of a node have used each of those services that sleep otherwise, counted now and then."""

    counts: dict[ServiceId, int] = Field(default_factory=dict)


class CanaryCounts(Frozen):
    """The requests that a node's ingress has sent to the new tasks of a service."""

    window: str
    """Names the canary step in which they were counted (`controllers.services.canary_analysis`)."""
    requests: int = 0
    errors: int = 0
    slow: int = 0

    def plus(self, requests: int, errors: int, slow: int) -> "CanaryCounts":
        return CanaryCounts(
            window=self.window, requests=self.requests + requests, errors=self.errors + errors, slow=self.slow + slow
        )


class TaskUsage(Struct, frozen=True):
    cpu_milli: int
    """Thousandths of a processor, on average over the last seconds."""
    memory_bytes: int
    metrics: dict[str, float] = field(default_factory=dict)
    """Values of the task's own metrics, by `PrometheusMetric.key`."""
    problem: str = ""
    """Why a metric could not be had."""


class NodeUsage(Frozen):
    """What running tasks use, as their node measures it: packed tightly, and published when it differs enough from what
    was said last (`node.usage.news`), so figures are good for a decision and for people, not for a bill."""

    tasks: dict[TaskId, tuple[int, int]] = Field(default_factory=dict)
    """Thousandths of a processor, and KiB of memory."""
    metrics: dict[TaskId, dict[str, float]] = Field(default_factory=dict)
    problems: dict[TaskId, str] = Field(default_factory=dict)

    def of(self, task: TaskId) -> TaskUsage | None:
        figures = self.tasks.get(task)
        if figures is None:
            return None
        return TaskUsage(figures[0], figures[1] * 1024, self.metrics.get(task, {}), self.problems.get(task, ""))


class StateHash(Frozen):
    index: int
    term: int
    """Of the log entry at `index`."""
    hash: str


class StateHashes(Frozen):
    """What a voter's state was at the last few log indices at which everybody's is compared."""

    format: int
    """Of the hashes: others can't be compared with."""
    points: tuple[StateHash, ...]


class ObservedNode(Struct, frozen=True):
    id: NodeId
    name: str
    address: Address
    """Where its agent's peer port is now; it may change without the node becoming another."""
    liveness: Liveness
    facts: NodeFacts | None = None
    """None until its record arrived."""
    tasks: Mapping[TaskId, TaskStatus] = field(default_factory=dict)
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    own_problems: NodeProblems = field(default_factory=NodeProblems)
    ports: HostPorts = field(default_factory=HostPorts)
    level: int = FIRST_LEVEL
    """The feature level that it understands."""
    canaries: Mapping[ServiceId, CanaryCounts] = field(default_factory=dict)

    @property
    def takes_ingress(self) -> bool:
        return self.facts is None or self.facts.takes_ingress


class ObservedState(Struct, frozen=True):
    """All records at one moment, as one peer holds them."""

    nodes: Mapping[NodeId, ObservedNode] = field(default_factory=dict)
    usage: Mapping[NodeId, NodeUsage] = field(default_factory=dict)
    uses: Mapping[NodeId, NodeUses] = field(default_factory=dict)

    def liveness(self, node: NodeId) -> Liveness | None:
        found = self.nodes.get(node)
        return found.liveness if found else None

    def status(self, node: NodeId, task: TaskId) -> TaskStatus | None:
        found = self.nodes.get(node)
        return found.tasks.get(task) if found else None

    def usage_of(self, node: NodeId, task: TaskId) -> TaskUsage | None:
        """None while its node has not measured it, and when that node is not alive: its word is old then."""
        found = self.usage.get(node)
        return found.of(task) if found and self.liveness(node) is Liveness.ALIVE else None

    def statuses(self) -> Iterator[tuple[ObservedNode, TaskStatus]]:
        for node in self.nodes.values():
            for status in node.tasks.values():
                yield node, status
