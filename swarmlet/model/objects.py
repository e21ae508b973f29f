"""Core objects of the desired state in the replicated store: stacks, services, tasks and nodes.

Only the leader writes them, through the Raft log. Each has one key, such as `stacks/NAME` or `tasks/ID`. Rollouts and
service history are in `revisions`, jobs in `job`, and `kinds` lists every kind. Observed state is in `observed`.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, StackName, TaskId
from swarmlet.model.reboots import RebootStep
from swarmlet.model.service.job import RunId, TaskOutcome
from swarmlet.model.service.placement import Taint
from swarmlet.model.spec import ServiceSpec, TaskTemplate, default_network_name
from swarmlet.model.texts import EncryptedText, PublicLocation, PublicName, PublicPhrase
from swarmlet.model.volumes import VolumeRef

STACKS = "stacks/"
SERVICES = "services/"
TASKS = "tasks/"
NODES = "nodes/"
VOTERS = "voters/"
PORTS = "ports/"
ADDRESSES = "addresses/"
SUBNETS = "subnets/"
RELEASED = "released/"
ASLEEP = "asleep/"
TEMPLATES = "templates/"
"""Task templates, shared by tasks, services and revisions: see `references`."""
SUBNET_ADDRESSES = 256
"""Size of each node's container subnet."""


class Stack(StoredModel, key=STACKS + "{name}"):
    """A deployed group of services."""

    name: StackName
    services: tuple[PublicName, ...]
    """Names of its services, sorted."""
    deployed_at: float
    """Unix time of the last deploy."""
    deployment: int = 0
    """The number of its current deployment (`deployments`)."""


class Service(StoredModel, key=SERVICES + "{id}"):
    """A deployed service with its current spec and revision."""

    id: ServiceId
    stack: StackName
    spec: ServiceSpec
    revision: RevisionHash
    is_stopped: bool = False
    """It runs no tasks, whatever its spec says, until it is started or deployed (see `stacks.stopping`)."""
    incarnation: int = 0
    """A counter of the service's stops and restarts. Tasks with a lower value must stop, unless they have completed."""
    hold: PublicPhrase = ""
    """Why no task of the current revision may start yet; empty if they may. Tasks of earlier revisions keep running."""
    stops_on_hold: bool = False
    """During the hold, its stop-first rollout may already stop the old tasks, and no task of any revision starts."""
    is_skipped: bool = False
    """The service runs to completion, like a migration, and this revision has already run on the current data.

    That happened before a rollback or in a clone's parent, so no task is started.
    """

    @property
    def networks(self) -> dict[str, tuple[str, ...]]:
        """The service's networks and aliases, defaulting to the stack's own network."""
        return self.spec.networks or {default_network_name(self.stack): ()}


class DesiredTaskState(StrEnum):
    """The desired state of a task."""

    RUN = "run"
    STOP = "stop"


class StopCode(StrEnum):
    """The reasons for stopping a task that later decisions depend on."""

    OTHER = ""
    SERVICE_REMOVED = "service-removed"
    STOP_FIRST = "stop-first"
    """A stop-first rollout made room for its successor."""
    VOLUME = "volume"
    """The task had to release a volume."""
    UNKNOWN_EXIT = "unknown-exit"
    """The task's exit status was lost, so its work is run again."""
    SCALED_DOWN = "scaled-down"
    """The service has fewer replicas now. A service that sleeps while it is idle keeps its replicas."""
    PREEMPTED = "preempted"


class Task(StoredModel, key=TASKS + "{id}"):
    """One container of a service, bound to one node. It may be stopped and resumed, but is never moved."""

    id: TaskId
    service: ServiceId
    slot: int
    """Replica index, starting at 1. All tasks of a global service have slot 0."""
    node: NodeId
    revision: RevisionHash
    template: TaskTemplate
    created_at: float
    desired: DesiredTaskState = DesiredTaskState.RUN
    stop_reason: EncryptedText = ""
    """Why the task is being stopped, such as 'scaled down' or 'node lost'. Empty while it should run."""
    stop_code: StopCode = StopCode.OTHER
    stopped_at: float = 0.0
    """Unix time at which `desired` became STOP."""
    generation: int = 0
    """Number of earlier tasks in this slot, or 0 if not counted. Orders tasks independently of leaders' clocks."""
    incarnation: int = 0
    """The service's `incarnation` when the task was created or last resumed."""
    resumptions: int = 0
    """How often the task was told to run again after a stop. Each time, all fields but its id and node are set anew."""
    relocate: PublicPhrase = ""
    """Why the task should leave its node once a replacement is ready; empty if it stays.

    Drains and taints also evict tasks (see `controllers.services.eviction`).
    """
    relocate_to: NodeId = NodeId("")
    """The node for the replacement. Empty lets the scheduler choose."""
    final_exit_code: int | None = None
    """The exit status, once the task has ended for good.

    The leader commits it for a successful task and for a failed init service, because the gossiped status is lost with
    the node (see `controllers.dependencies.record_exit_codes`).
    """
    run: RunId = RunId("")
    """The job run that the task belongs to; empty for service tasks. In a job, `slot` is the completion index."""
    is_one_off: bool = False
    """Whether `run` is a `OneOffRun`. Such a task has its service's identity and permissions but is not a replica."""
    outcome: TaskOutcome = TaskOutcome.NONE
    devices: dict[PublicName, tuple[PublicName, ...]] = Field(default_factory=dict)
    """IDs of the node's devices, such as GPUs, that are assigned to this task, by kind.

    A reserved kind is absent if the node only counts such devices, or listed no IDs when the task was placed. The node
    then chooses the devices.
    """
    volumes: dict[PublicLocation, VolumeRef] = Field(default_factory=dict)
    """The volumes that the task mounts, by path in the container."""
    image_digest: PublicName = ""
    """Registry digest of the image that the revision's first task pulled. Empty if none has."""

    def needs_prepull(self, successor: TaskTemplate) -> bool:
        """Return whether the task's node should pull its successor's image before the task stops.

        An image that is not pinned to a digest is usually local to the nodes and in no registry, so it is not pulled.
        """
        is_live_service_task = self.may_start and not self.run  # `run` is set for jobs and one-off commands
        has_digest = "@" in successor.image
        return is_live_service_task and has_digest and successor.image != self.template.image

    @property
    def may_start(self) -> bool:
        """Whether the task should run and has not finished permanently."""
        return (
            self.desired is DesiredTaskState.RUN and self.final_exit_code is None and self.outcome is TaskOutcome.NONE
        )

    @property
    def is_finite(self) -> bool:
        """Whether it belongs to a run or has ended for good, so that nobody relies on the files in its container."""
        return bool(self.run) or self.final_exit_code is not None


class NodeStatus(StrEnum):
    """A node's status as committed by the leader."""

    UP = "up"
    DOWN = "down"
    """A majority of voters cannot reach the node. Its tasks get no traffic, and are replaced unless it returns soon."""
    LEFT = "left"
    """Its agent shut down gracefully. Its tasks are replaced unless it returns within a grace period."""


class Drain(FrozenModel):
    """A request to move all tasks off a node. The node stays empty until it is uncordoned."""

    since: float
    """Unix time."""
    deadline: float | None = None
    """Unix time after which the remaining tasks are stopped by force. None waits indefinitely."""

    def is_overdue(self, now: float) -> bool:
        """Return whether the drain deadline has passed."""
        return self.deadline is not None and now >= self.deadline


class Node(StoredModel, key=NODES + "{id}"):
    """The committed record of a cluster member. Its addresses and facts are part of the observed state."""

    id: NodeId
    name: PublicName
    status: NodeStatus
    status_since: float
    """Unix time of the last change of `status`."""
    labels: dict[PublicName, PublicName] = Field(default_factory=dict)
    """Labels set at run time. They override those in the node's configuration (`NodeFacts.labels`)."""
    taints: tuple[Taint, ...] = ()
    cordoned: bool = False
    """No new tasks are scheduled on the node; running tasks stay."""
    drain: Drain | None = None
    """Only set while the node is also cordoned."""
    reboot_step: RebootStep = RebootStep.WAITING
    """The node's step in the active rolling reboot (`reboots`), if it is its turn."""
    recent_failures: tuple[float, ...] = ()
    """Unix times of the last few node failures, oldest first. The scheduler avoids flapping nodes."""
    is_worker: bool = False
    """Whether its identity has the role `node`, in which case its self-declared labels are ignored."""
    ssh: PublicLocation = ""
    """The SSH destination through which `swarmlet machine` set the node up."""


class VoterList(StoredModel, key=VOTERS + "list"):
    """The Raft voters chosen by an operator. While it exists, the leader does not select voters automatically."""

    nodes: tuple[NodeId, ...]
    """Sorted, unique and not empty."""


class PortClaimLock(StoredModel, key=PORTS + "taken"):
    """An optimistic lock for ports, routes and volumes: of two concurrent claims, one conflicts and is retried."""

    by: ServiceId
    """The service that last claimed a port, route or volume."""


class ServiceIp(StoredModel, key=ADDRESSES + "{address}"):
    """The allocation of a stable service IP. The address is the key, which makes it unique."""

    address: PublicLocation
    service: ServiceId


class Subnet(StoredModel, key=SUBNETS + "{subnet}"):
    """The allocation of a container subnet to one node."""

    subnet: PublicLocation
    """Network address, such as 10.210.7.0. The size is `SUBNET_ADDRESSES`."""
    node: NodeId


class ReleasedAddress(StoredModel, key=RELEASED + "{address}"):
    """A freed service IP or subnet. Clients may have cached it, so it is reallocated to other owners last."""

    address: PublicLocation
    kind: PublicName
    """`ADDRESSES` or `SUBNETS`."""
    owner: PublicName


class ScaledToZero(StoredModel, key=ASLEEP + "{service}"):
    """A marker that an idle service is scaled to zero (`ServiceSpec.idle_s`).

    It applies while revision and replicas are unchanged.
    """

    service: ServiceId
    revision: RevisionHash
    replicas: int
