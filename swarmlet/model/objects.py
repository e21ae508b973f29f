"""What the cluster agrees on: the objects in the replicated store (desired state).

Only the leader writes them, through the log. Each lives under one key: `stacks/NAME`, `services/ID`,
`tasks/ID`, `nodes/ID`; `voters/list` is there where people chose the voters, `ports/taken` once a port was taken;
rollouts and history of services are in `revisions`, jobs and their runs in `job`; `kinds` has them all. What really
runs is in `observed`, never here.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import Frozen, Stored
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId, StackName, TaskId
from swarmlet.model.service.job import RunId, TaskOutcome
from swarmlet.model.service.placement import Taint
from swarmlet.model.spec import ServiceSpec, TaskTemplate, own_network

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
DATA_LOCATIONS = "data/"
TEMPLATES = "templates/"
"""Of tasks, and in services and their revisions; and the files in them: see `references`."""
SUBNET_ADDRESSES = 256
"""Of one node's containers."""


class Stack(Stored, key=STACKS + "{name}"):
    name: StackName
    services: tuple[str, ...]
    """Names of its services, sorted."""
    deployed_at: float
    """Wall time of the last deploy, seconds since the epoch."""


class Service(Stored, key=SERVICES + "{id}"):
    id: ServiceId
    stack: StackName
    spec: ServiceSpec
    revision: RevisionHash

    @property
    def networks(self) -> dict[str, tuple[str, ...]]:
        """All that it is in, its stack's own where its file names none."""
        return self.spec.networks or {own_network(self.stack): ()}


class Desired(StrEnum):
    RUN = "run"
    STOP = "stop"


class Task(Stored, key=TASKS + "{id}"):
    """One instance of a service's revision, bound to one node. Never moved, only replaced."""

    id: TaskId
    service: ServiceId
    slot: int
    """Which of the service's replicas this is, from 1; a global service's tasks all have slot 0."""
    node: NodeId
    revision: RevisionHash
    template: TaskTemplate
    created_at: float
    desired: Desired = Desired.RUN
    stop_reason: str = ""
    """Why it was told to stop: 'scaled down', 'replaced by revision …', 'node lost' …; empty while it is to run."""
    stopped_at: float = 0.0
    """Wall time at which `desired` became STOP."""
    generation: int = 0
    """How many tasks its slot has had before; 0 where nobody counted. Leaders' clocks may differ, this does not."""
    relocate: str = ""
    """Why it is to leave its node as soon as another one serves in its place; empty while it is to stay. Besides this
    request, a drain of its node or a taint there makes it leave (see `controllers.services.eviction`)."""
    relocate_to: NodeId = NodeId("")
    """Where the other one is to start; empty leaves it to the scheduler."""
    ended_with: int | None = None
    """The exit status with which it ended for good, once others rest on it (see
    `controllers.dependencies.init_services`): what its node says of it is lost with the node."""
    run: RunId = RunId("")
    """The run of a job that it belongs to; empty for a service's task. Its `slot` is the completion that it is for."""
    is_one_off: bool = False
    """Its `run` is a `OneOffRun`. It has its service's identity and permissions, but is not one of the replicas."""
    outcome: TaskOutcome = TaskOutcome.NONE
    devices: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """Ids of those of its node's devices that are its own, by kind. A kind that it reserves and that is not here is
    counted only, or was not named when the task was placed: then its node chooses."""

    image_digest: str = ""
    """By which a registry gives the very image that its revision's first task fetched; empty where none has."""

    @property
    def may_start(self) -> bool:
        """It is to run, and has not ended for good."""
        return self.desired is Desired.RUN and self.ended_with is None and self.outcome is TaskOutcome.NONE


class NodeStatus(StrEnum):
    UP = "up"
    DOWN = "down"
    """Confirmed dead: its tasks are replaced."""
    LEFT = "left"
    """Its agent was stopped on purpose. Its tasks are replaced when it does not return within a grace period."""


class Drain(Frozen):
    """Everything is to leave a node. It stays so, empty, until the node is uncordoned."""

    since: float
    """Wall time."""
    deadline: float | None = None
    """Wall time after which what is left there is stopped, whatever it costs; None never does that."""

    def is_overdue(self, now: float) -> bool:
        return self.deadline is not None and now >= self.deadline


class Node(Stored, key=NODES + "{id}"):
    """A member of the cluster as the leader last confirmed it. Its addresses and facts are observed, not agreed."""

    id: NodeId
    name: str
    status: NodeStatus
    status_since: float
    """Wall time of the last change of `status`."""
    labels: dict[str, str] = Field(default_factory=dict)
    """Set at run time; they win over those of the same name in the node's own configuration (`NodeFacts.labels`)."""
    taints: tuple[Taint, ...] = ()
    cordoned: bool = False
    """No new tasks go there; those that run stay."""
    drain: Drain | None = None
    """Set only while it is cordoned, too."""
    downs: tuple[float, ...] = ()
    """Wall times at which it last went down, a few, the latest last. A node that does so often is avoided."""
    is_worker: bool = False
    """Its identity has the role `node`: the labels that it gives itself don't count."""


class DataLocation(Stored, key=DATA_LOCATIONS + "{id}"):
    """The node that holds one replica's copy of a volume or host path. It is deleted only with that node."""

    id: str
    """A digest of `name` and `slot`."""
    name: str
    """For example `volume shop_data` or `path /srv/db of shop.db`."""
    slot: int
    node: NodeId
    only_task: TaskId = TaskId("")
    """The first task that was placed on this copy; empty once it has started, or a second one was placed."""


class VoterList(Stored, key=VOTERS + "list"):
    """The voters that people chose. While it is there, the leader keeps to it instead of choosing them itself."""

    nodes: tuple[NodeId, ...]
    """Sorted, without repetition, at least one."""


class PortsTaken(Stored, key=PORTS + "taken"):
    """Written and compared by each change that takes a port of the nodes: of two at once, one is made anew."""

    by: ServiceId
    """The last to have taken one."""


class VirtualAddress(Stored, key=ADDRESSES + "{address}"):
    """Where tasks reach a service, whatever becomes of its own tasks. Its key is what keeps it one service's."""

    address: str
    service: ServiceId


class Subnet(Stored, key=SUBNETS + "{subnet}"):
    """Where a node's containers have their own addresses from: no other node's have the same."""

    subnet: str
    """Its first address, as in 10.210.7.0; it has `SUBNET_ADDRESSES`."""
    node: NodeId


class ReleasedAddress(Stored, key=RELEASED + "{address}"):
    """A virtual address or a subnet whose owner is gone. Somebody may remember it, so other owners get it last."""

    address: str
    kind: str
    """`ADDRESSES` or `SUBNETS`."""
    owner: str


class Asleep(Stored, key=ASLEEP + "{service}"):
    """A service that is to have no tasks since nobody uses it (`ServiceSpec.idle_s`), as long as it is what it was."""

    service: ServiceId
    revision: RevisionHash
    replicas: int
