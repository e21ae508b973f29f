"""Observed state: the records that each node gossips about itself.

Only the owner writes a record, and every peer holds a copy of all records. The keys are:
- `facts`: `NodeFacts`
- `task/ID`: `TaskStatus`
- `problem/SERVICE`: `ServiceProblem`, published by the leader
- `usage`: `NodeUsage`
- `level`: the supported `FeatureLevel`
- `node_problems`: `NodeProblems`
- `host_ports`: `HostPorts`
- `connectivity`: `NodeConnectivity`
- `distances`: `NodeDistances`
- `canary/SERVICE`: `CanaryCounts`
- `volume/ID`: `CopyReport`
- `exceeded_limits`: `ExceededLimits`
- `pool_decisions`: `PoolDecisions`, published by the leader
"""

from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

from msgspec import Struct, field
from pydantic import Field

from swarmlet.model.evidence import strip_terminal_escapes
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import Address as Address
from swarmlet.model.ids import (
    NodeId,
    RevisionHash,
    ServiceId,
    StackName,
    TaskId,
    VolumeId,
    is_ip_address,
    is_private_address,
)
from swarmlet.model.image_cache import repository_hash
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.service.placement import Constraint
from swarmlet.model.spec import Resources
from swarmlet.model.texts import (
    PublicAddress,
    PublicKeyMaterial,
    PublicLocation,
    PublicName,
    PublicPhrase,
    PublicReport,
)
from swarmlet.model.volumes import CopyReport

if TYPE_CHECKING:
    from swarmlet.model.objects import Task

USAGE_KEY = "usage"
FACTS_KEY = "facts"
TASK_KEY_PREFIX = "task/"
PROBLEM_KEY_PREFIX = "problem/"
CANARY_KEY_PREFIX = "canary/"
VOLUME_KEY_PREFIX = "volume/"
NODE_PROBLEMS_KEY = "node_problems"
HOST_PORTS_KEY = "host_ports"
HOST_PATHS_KEY = "host_paths"
EXCEEDED_LIMITS_KEY = "exceeded_limits"
PULLS_KEY = "pulls"
CONNECTIVITY_KEY = "connectivity"
DISTANCES_KEY = "distances"
POOL_DECISIONS_KEY = "pool_decisions"
USES_KEY = "uses"
STATE_HASHES_KEY = "state_hashes"
LEVEL_KEY = "level"

ZONE_LABEL = "zone"
VERDICT_CHARS_MAX = 120
OTHER_ADDRESSES_MAX = 7
EXCEEDED_LIMITS_MAX = 64
DISTANT_MS = 5
"""The round-trip time from which another node counts as distant. Data centres within one region stay below it."""


class Liveness(StrEnum):
    """A node's state according to the failure detector. Only ALIVE nodes receive traffic."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"


class Phase(StrEnum):
    """The lifecycle phase of a task on its node."""

    PENDING = "pending"
    """Assigned to the node but not started, or waiting to retry a failed image pull."""
    PULLING = "pulling"
    STARTING = "starting"
    """Its container is being created or started."""
    RUNNING = "running"
    BACKOFF = "backoff"
    """Its container exited and will be restarted after a delay."""
    STOPPING = "stopping"
    """Being stopped: removed from load balancing, draining, then in its grace period."""
    EXITED = "exited"
    """It exited, and its restart policy does not restart it."""
    STOPPED = "stopped"
    """Stopped on request. Its container and logs are kept as long as its task object exists."""


class Health(StrEnum):
    """The health check status of a task."""

    UNKNOWN = "unknown"
    """Not probed yet, or not running."""
    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"


class Endpoint(FrozenModel):
    """The address at which a task's port is reachable from its own node."""

    target_port: int
    host: PublicLocation
    port: int


class LastCrash(FrozenModel):
    """A summary of a task's last crash. Its node keeps the full record (`model.evidence`)."""

    at: float
    by: PublicName
    """A value of `evidence.TerminationCause`, possibly one from a newer release."""
    exit_code: int | None = None
    ran_s: float = 0.0
    memory_peak_bytes: int | None = None
    verdict: PublicReport = ""
    """The cause as diagnosed by the node (`diagnosis.core.rules.diagnose_crash`)."""
    is_login_refused: bool = False
    """Whether it has ended because a database refused its password."""


class TaskStatus(FrozenModel):
    """The observed status of a task, as reported by its node."""

    task: TaskId
    service: ServiceId
    revision: RevisionHash
    phase: Phase
    health: Health = Health.UNKNOWN
    """A task without a health check is HEALTHY once it has run steadily for a short time."""
    is_provisional: bool = False
    """The task passed a health check earlier than Docker would have run the first one.

    It already receives connections, but services that depend on it still wait.
    """
    unready: bool = False
    """Its readiness probe fails or a route's port is closed. It receives no connections but is not restarted."""
    endpoints: tuple[Endpoint, ...] = ()
    """Empty unless the task may receive new connections: running, healthy, ready and not stopping."""
    address: PublicLocation = ""
    """The container's IP address while it starts and runs. Empty with host networking."""
    message: PublicReport = ""
    """Human-readable reason for the current phase; the engine's message if the engine failed."""
    is_blocked: bool = False
    """It waits for another task to release a host port or a volume, or for a dependency to come up."""
    is_image_unavailable: bool = False
    """`message` is that of a failed pull."""
    is_engine_damaged: bool = False
    """`message` describes a fault of the node's container engine, for which the task is not to blame."""
    is_misconfigured: bool = False
    """Its node has measured that it will not become ready (`node.tasks.misconfiguration`); `message` says why."""
    restarts: int = 0
    crash_looping: bool = False
    """It has exited several times in a row and has not stayed healthy since."""
    parked: bool = False
    """The task has failed so often that it is now only rarely retried; `message` gives the reason."""
    exit_code: int | None = None
    """Status of the last exit; None if it never exited."""
    last_crash: LastCrash | None = None
    image_id: PublicName = ""
    """The ID that the image name resolved to. Empty if unknown."""
    image_digest: PublicName = ""
    """Registry digest of the image. Empty if the image was already on the node or was requested by digest."""
    pull_s: int = Field(default=0, ge=0, le=2**32)
    """The time spent on the task's completed image pulls, which does not count against a rollout's deadline."""
    missing_image: PublicName = ""
    """The image's key (`image_cache.image_name_hash`) if the last pull failed."""
    never_ready: bool = False
    """The node has observed the task's whole life, and it was never ready."""
    in_observation: bool = False
    """The task has not yet stayed ready for the period that proves a new task stable (`node.tasks.observation`)."""
    early_crashes: int = 0
    """How often the task has become ready and then exited within that period."""
    is_unobserved: bool = False
    """The container engine has not reported on the task since the agent started, so it may be running and serving."""
    changed_at: float = 0.0
    """Unix time of the last change of phase, health or readiness."""
    resumptions: int = Field(default=0, ge=0, le=2**32)
    """The task's `resumptions` that this status describes."""

    @property
    def ready(self) -> bool:
        """Whether the task is running, healthy and passing its readiness probe."""
        return self.phase is Phase.RUNNING and self.health is Health.HEALTHY and not self.unready

    @property
    def failure_summary(self) -> str:
        """A one-line cause of the task's failure; empty if it is not failing or the cause is unknown."""
        # The last crash explains a task that is being restarted and is not ready yet, a task that was never ready, and
        # a task that has exited with an error.
        if self.phase is Phase.EXITED:
            may_be_failing = self.exit_code != 0
        else:
            may_be_failing = self.phase in (Phase.STARTING, Phase.RUNNING, Phase.BACKOFF) or self.never_ready
        if self.last_crash is None or self.ready or not may_be_failing:
            return ""
        verdict = strip_terminal_escapes(self.last_crash.verdict[:VERDICT_CHARS_MAX])
        return " ".join(verdict.split())

    @property
    def is_awaiting_container(self) -> bool:
        """Whether the task is still pending or pulling its image, with no container running."""
        return self.phase in (Phase.PENDING, Phase.PULLING) and not self.is_unobserved


class UnplaceableTasks(FrozenModel):
    """A group of identical tasks that fit on no node. Used for alerts and capacity planning."""

    count: int
    reason: PublicName
    """The scheduler filter that rejects the best-matching nodes (`scheduler.filters`)."""
    reservations: Resources
    """Per task."""
    constraints: tuple[Constraint, ...] = ()
    platform: PublicName = ""


class ServiceProblem(FrozenModel):
    """The leader's explanation of why a service has not reached its desired state."""

    service: ServiceId
    message: PublicReport
    per_node: dict[PublicName, PublicReport] = Field(default_factory=dict)
    """Why each node was rejected, by node name. Empty unless it is a placement problem."""
    unplaceable: tuple[UnplaceableTasks, ...] = ()
    awaited: tuple[PublicName, ...] = ()
    """The names of the services in its `depends_on` that the service is still waiting for."""


class PoolDecision(FrozenModel):
    """An explanation of what the node autoscaler does for a pool, or why it does nothing."""

    pool: PublicName
    message: PublicReport
    machine: PublicName = ""
    """The ID of the machine that it concerns, if any."""
    service: PublicName = ""
    """The service whose pending tasks get no machine, if any."""
    problem: PublicName = ""
    """A value of `autoscaler.ProblemKind` if an operator is needed."""


class PoolDecisions(FrozenModel):
    """The node autoscaler's current decisions."""

    items: tuple[PoolDecision, ...] = ()


class FloatingIpStatus(FrozenModel):
    """A node's status for a floating IP. Informational only: the lease decides which node holds the address."""

    is_held: bool = False
    """The node currently has the floating IP."""
    problem: PublicReport = ""
    """Why the node can't hold it."""


class NodeFacts(FrozenModel):
    """A node's self-reported capacity, labels and configuration, which rarely change."""

    name: PublicName
    version: PublicName
    release: PublicName = ""
    """The ID of its release. Empty unless the installer installed it."""
    runtime: PublicName
    architecture: PublicName = ""
    cpus: float
    memory_bytes: int
    labels: dict[PublicName, PublicName] = Field(default_factory=dict)
    zone: PublicName = ""
    """The node's failure domain. Empty if not configured."""
    devices: dict[PublicName, int] = Field(default_factory=dict)
    """Number of GPUs and other countable devices, by kind."""
    device_ids: dict[PublicName, tuple[PublicName, ...]] = Field(default_factory=dict)
    """Device IDs, for the kinds whose devices are listed individually."""
    images: tuple[PublicName, ...] = ()
    """Keys of the images present on the node (see `model.image_cache`)."""
    prepulls: dict[PublicName, PublicReport] | None = None
    """The results of pulling the images of upcoming revisions, by image key: an error, or empty if it is present.

    An image is missing while it is being pulled. None if the node pulls no images.
    """
    is_new: bool = False
    """The agent has just started, so tasks that it has not reported yet may still be running."""
    serves_ingress: bool = True
    """Whether the node serves external HTTP traffic (`ingress.nodes`)."""
    vips: dict[PublicLocation, FloatingIpStatus] = Field(default_factory=dict)
    """Keyed by floating IP (`ingress.vip`)."""
    configured_vips: tuple[PublicLocation, ...] = ()
    """The floating IPs in the node's configuration (`ingress.vip`), even if it serves no ingress."""
    api_listen: PublicAddress | None = None
    """The address of the node's API (`api.listen`), for Prometheus's service discovery."""
    reboot_reason: PublicPhrase = ""
    """Why the host needs a reboot; empty if it does not."""

    def self_declared_labels(self, *, is_worker: bool) -> dict[str, str]:
        """Return the node's self-declared labels, including its zone.

        A worker may declare only its zone. With arbitrary labels it could attract any service's tasks and secrets.
        """
        labels = {ZONE_LABEL: self.zone} if self.zone else {}
        if not is_worker:
            labels.update(self.labels)
        return labels


class DiskReading(FrozenModel):
    """Free space of a disk and the estimated time until it is full."""

    path: PublicLocation
    free_bytes: int = Field(ge=0, le=2**63)
    full_in_s: int = Field(ge=0, le=2**63)
    """0 means that it is already nearly full."""
    capacity_bytes: int = Field(default=0, ge=0, le=2**63)
    """0 if unknown. It tells whether this is a disk for volumes."""


class NodeAlertReadings(FrozenModel):
    """A node's measurements that exceed alert thresholds."""

    disk: DiskReading | None = None
    memory_percent: dict[TaskId, Annotated[int, Field(ge=0, le=100)]] = Field(default_factory=dict)
    """Memory usage of tasks as a percentage of their limits."""
    clock_ahead_s: int = Field(default=0, ge=-(2**62), le=2**62)


class NodeProblems(FrozenModel):
    """Human-readable problems that currently impair a node. The record is absent on a healthy node."""

    messages: tuple[PublicReport, ...] = ()
    engine: PublicReport = ""
    """The message that says that the container engine is down, if any."""
    damaged_images: tuple[PublicName, ...] = ()
    """The keys (`image_cache.image_name_hash`) of the images that the node cannot run through its own fault."""
    firewall: tuple[PublicReport, ...] = ()
    """The messages that say that a host firewall drops the tasks' packets."""
    ports: dict[int, PublicReport] = Field(default_factory=dict)
    """Published ports that the node cannot listen on, with the reasons."""
    disk_failed: bool = False
    """Whether disk writes are failing or failed recently."""
    log_sink: PublicReport = ""
    """Why the node cannot ship its logs, if it cannot."""
    readings: NodeAlertReadings = Field(default_factory=NodeAlertReadings)


class HostPorts(FrozenModel):
    """Host ports in use by programs other than services."""

    agent: tuple[int, ...] = ()
    """Ports on which the swarmlet agent itself listens."""
    others: tuple[int, ...] = ()
    """For the scheduler: ports that other programs occupy on the address of published ports, and no service has."""
    bound_addresses: dict[int, tuple[PublicLocation, ...]] = Field(default_factory=dict)
    """For those ports of `others` that are taken on single addresses only, these addresses."""
    foreign: tuple[int, ...] = ()
    """For the tasks' egress policy: all TCP and UDP ports on which anything but the data plane listens beyond loopback.

    Unlike `others`, it includes ports that are allocated to a service.
    """
    ipv6_addresses: tuple[PublicLocation, ...] = ()
    """The host's permanent IPv6 addresses, on which those ports are open too. Other nodes do not verify them."""


class HostPathReport(FrozenModel):
    """For each bind-mounted host path that is not assigned to a node yet, whether it has content on this node.

    It also lists the node's devices, as `host_devices` describes.
    """

    has_content: dict[PublicLocation, bool] = Field(default_factory=dict)


class LimitKind(StrEnum):
    """How a node has kept a clone or a test restore from harming production."""

    DISK = "disk"
    MEMORY = "memory"
    EVICTED = "evicted"


class ExceededLimit(FrozenModel):
    """A limit that a copy of a stack has reached on a node."""

    copy_id: PublicName
    kind: LimitKind
    size_bytes: int = Field(default=0, ge=0, le=2**62)
    is_in_pool: bool = False
    """The space was lacking in the loop file for btrfs volumes."""


class ExceededLimits(FrozenModel):
    """The limits that copies have reached on a node, by stack. The record is absent if there are none."""

    items: dict[StackName, ExceededLimit] = Field(default_factory=dict, max_length=EXCEEDED_LIMITS_MAX)


class NodeConnectivity(FrozenModel):
    """How a node can be reached, apart from its advertised address."""

    other_addresses: tuple[PublicAddress, ...] = Field(default=(), max_length=OTHER_ADDRESSES_MAX)
    is_outbound_only: bool = False
    """Whether voters cannot connect to the node, as behind a home router. It then opens the connections itself."""
    relay_processes: int = Field(default=0, ge=0, le=64)
    """The number of processes that share its data plane's port. 0 until it needs a data plane."""
    lacks_log: bool = False
    """Whether the node does not receive the Raft log, and so would not learn of new tasks."""


class NodeDistances(FrozenModel):
    """The round-trip times from a node to its distant peers. The record is absent if it has none."""

    round_trips_ms: dict[NodeId, Annotated[int, Field(ge=0, le=2**32)]] = Field(default_factory=dict)


class PullProgress(FrozenModel):
    """How much of an image a node has received. The node fails a pull that stalls."""

    done_bytes: int = Field(ge=0, le=2**62)
    total_bytes: int = Field(ge=0, le=2**62)
    has_ended: bool = False
    """An ended pull stays listed until its tasks have had time to report their next phase."""


class NodePulls(FrozenModel):
    """The pulls that go through a node's agent, by `image_cache.repository_hash`."""

    items: dict[PublicName, PullProgress] = Field(default_factory=dict)


class ServiceUseCounts(FrozenModel):
    """Periodically updated counts of how often a node's clients have used each scale-to-zero service."""

    counts: dict[ServiceId, int] = Field(default_factory=dict)


class CanaryCounts(FrozenModel):
    """Counts of the requests that a node's ingress has sent to a service's canary tasks."""

    window: PublicName
    """Identifies the canary step that the counts belong to (`controllers.services.canary_analysis`)."""
    requests: int = 0
    errors: int = 0
    slow: int = 0

    def plus(self, requests: int, errors: int, slow: int) -> "CanaryCounts":
        """Return a copy with the given counts added."""
        return CanaryCounts(
            window=self.window, requests=self.requests + requests, errors=self.errors + errors, slow=self.slow + slow
        )


class TaskUsage(Struct, frozen=True):
    """CPU usage, memory usage and custom metrics of a task."""

    cpu_milli: int
    """Millicores, averaged over the last few seconds."""
    memory_bytes: int
    metrics: dict[str, float] = field(default_factory=dict)
    """Values of the task's own metrics, by `PrometheusMetric.key`."""
    problem: str = ""
    """Why a metric could not be scraped."""


class NodeUsage(FrozenModel):
    """Resource usage of a node's running tasks, in a compact form.

    It is published only after a significant change (`node.usage.throttle`), so values are approximate and unfit for
    billing.
    """

    tasks: dict[TaskId, tuple[int, int]] = Field(default_factory=dict)
    """(CPU in millicores, memory in KiB) per task."""
    metrics: dict[TaskId, dict[PublicName, float]] = Field(default_factory=dict)
    problems: dict[TaskId, PublicReport] = Field(default_factory=dict)

    def for_task(self, task: TaskId) -> TaskUsage | None:
        """Return a task's resource usage, or None if it has not been measured."""
        values = self.tasks.get(task)
        if values is None:
            return None
        cpu_milli, memory_kib = values
        return TaskUsage(cpu_milli, memory_kib * 1024, self.metrics.get(task, {}), self.problems.get(task, ""))


class StateHash(FrozenModel):
    """A hash of the replicated state at a Raft log index."""

    index: int
    term: int
    """Term of the log entry at `index`."""
    hash: PublicKeyMaterial


class StateHashes(FrozenModel):
    """A voter's state hashes at recent checkpoints, used to detect diverged replicas."""

    format: int
    """Hash format version. Hashes of different formats are not comparable."""
    points: tuple[StateHash, ...]


class ObservedNode(Struct, frozen=True):
    """The liveness and gossiped records of one node."""

    id: NodeId
    name: str
    address: Address
    """The current address of the agent's peer port. It can change while the node ID stays the same."""
    liveness: Liveness
    facts: NodeFacts | None = None
    """None until its record arrived."""
    tasks: Mapping[TaskId, TaskStatus] = field(default_factory=dict)
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    """Why services have not reached their desired state, as the node has found while it is the leader."""
    node_problems: NodeProblems = field(default_factory=NodeProblems)
    """What impairs the node itself."""
    ports: HostPorts = field(default_factory=HostPorts)
    level: int = FIRST_LEVEL
    """The highest feature level that the node supports."""
    canaries: Mapping[ServiceId, CanaryCounts] = field(default_factory=dict)
    volumes: Mapping[VolumeId, CopyReport] = field(default_factory=dict)
    host_paths: Mapping[str, bool] = field(default_factory=dict)
    """Whether each of `volume_claims.unassigned_host_paths` has content. A path is absent until it is checked.

    The node's devices are here too (`host_devices`).
    """
    exceeded_limits: Mapping[StackName, ExceededLimit] = field(default_factory=dict)
    pool_decisions: tuple[PoolDecision, ...] = ()
    pulls: Mapping[str, PullProgress] = field(default_factory=dict)
    distances_ms: Mapping[NodeId, int] = field(default_factory=dict)
    """The round-trip times to the peers that it has found to be distant."""
    connectivity: NodeConnectivity = field(default_factory=NodeConnectivity)
    verified_address: Address | None = None
    """The address at which the local node reaches this node, if that is not `address`. This field is not gossiped."""

    @property
    def route(self) -> Address:
        """The address at which the local node connects to this node, or `NO_ADDRESS` if it cannot."""
        return self.verified_address or self.address

    def find_pull(self, image: str) -> PullProgress | None:
        """Return the progress of the node's pull of an image, if it has one."""
        return self.pulls.get(repository_hash(image)) if self.pulls else None

    @property
    def public_addresses(self) -> list[str]:
        """The IP addresses at which the Internet reaches the node, as far as they are known."""
        if self.connectivity.is_outbound_only:
            return []
        hosts = [address.host for address in (self.address, *self.connectivity.other_addresses)]
        return [host for host in hosts if is_ip_address(host) and not is_private_address(host)]

    @property
    def serves_ingress(self) -> bool:
        """Whether the node serves external HTTP traffic; assumed true until its facts arrive."""
        return self.facts is None or self.facts.serves_ingress


class ObservedState(Struct, frozen=True):
    """A snapshot of all nodes' gossiped records, as seen by one peer."""

    nodes: Mapping[NodeId, ObservedNode] = field(default_factory=dict)
    usage: Mapping[NodeId, NodeUsage] = field(default_factory=dict)
    """The CPU, memory and metrics of each node's tasks."""
    uses: Mapping[NodeId, ServiceUseCounts] = field(default_factory=dict)
    """How often each node's clients have used the services that scale to zero."""

    def list_floating_ip_standbys(self, address: str, holder: NodeId) -> list[FloatingIpStatus]:
        """Return a floating IP's status on each live node besides `holder` that holds it or could."""
        statuses = []
        for node in self.nodes.values():
            status = node.facts.vips.get(address) if node.facts else None
            if status is not None and not status.problem and node.liveness is Liveness.ALIVE and node.id != holder:
                statuses.append(status)
        return statuses

    def liveness(self, node: NodeId) -> Liveness | None:
        """Return a node's liveness, or None if the node is unknown."""
        observed_node = self.nodes.get(node)
        return observed_node.liveness if observed_node else None

    def list_join_addresses(self, voters: Iterable[NodeId]) -> list[str]:
        """Return all addresses of the live voters, the advertised ones first.

        None may be left out, because a new host may reach only one of them, such as that on a private network.
        """
        live_voters = [self.nodes[node] for node in voters if self.liveness(node) is Liveness.ALIVE]
        live_voters.sort(key=lambda voter: voter.address)
        addresses = [voter.address for voter in live_voters]
        for voter in live_voters:
            addresses.extend(voter.connectivity.other_addresses)
        return [str(address) for address in dict.fromkeys(addresses)]

    def distance_ms(self, source: NodeId, target: NodeId) -> int:
        """Return the round-trip time that `source` has measured to `target`, or 0 unless it is known to be distant."""
        observed_node = self.nodes.get(source)
        return observed_node.distances_ms.get(target, 0) if observed_node else 0

    def status(self, node: NodeId, task: TaskId) -> TaskStatus | None:
        """Return the status that a node reports for a task, or None."""
        observed_node = self.nodes.get(node)
        return observed_node.tasks.get(task) if observed_node else None

    def status_of(self, task: "Task") -> TaskStatus | None:
        """Return a task's status, or None if its node has reported none since the task was created or resumed.

        An earlier "stopped" must not count, since the node may be starting the container again at this moment.
        """
        status = self.status(task.node, task.id)
        return status if status is not None and status.resumptions == task.resumptions else None

    def copy_report(self, node: NodeId, volume: VolumeId) -> CopyReport | None:
        """Return a node's latest report on its copy of a volume, or None. The node may have failed since."""
        observed_node = self.nodes.get(node)
        return observed_node.volumes.get(volume) if observed_node else None

    def usage_of(self, node: NodeId, task: TaskId) -> TaskUsage | None:
        """Return a task's resource usage, or None if it is unmeasured or stale because its node is not alive."""
        node_usage = self.usage.get(node)
        return node_usage.for_task(task) if node_usage and self.liveness(node) is Liveness.ALIVE else None

    def statuses(self) -> Iterator[tuple[ObservedNode, TaskStatus]]:
        """Yield (node, task status) for all tasks on all nodes."""
        for node in self.nodes.values():
            for status in node.tasks.values():
                yield node, status
