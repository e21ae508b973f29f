"""The input events and output effects of a `TaskStateMachine`.

At most one operation (`EnsureImage` to `RemoveContainer`, or `InspectContainer`) is in flight. The runner responds with
its result event or `OperationFailed`, unless `CancelOperation` cancelled it. Probes run alongside operations and carry
their run's number.
"""

from enum import Enum, auto

from msgspec import Struct

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Endpoint, TaskStatus
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import HealthCheck, Probe
from swarmlet.node.runtime.interface import Container, ContainerEvent, ContainerId, ContainerRuntimeError
from swarmlet.node.tasks.health import ProbeVerdict
from swarmlet.node.tasks.misconfiguration import SampleRequest, StartupSample


class Restriction(Enum):
    """A limit on a task while no leader has confirmed the node's state. No container is created or removed."""

    RESTART_ONLY = auto()
    """The task's existing container may be started again."""
    NO_START = auto()
    """The task's container may keep running, but may not be started."""


class TaskAssigned(Struct, frozen=True):
    """Event: the task's desired state changed. `task` is None if the task no longer exists."""

    task: Task | None
    is_proven: bool = False
    """Whether the same workload has served before, so that the task needs no observation window."""
    observation_s: float = 0.0
    """How long the new task must stay ready before its rollout may succeed.

    Only the value of the first assignment, and of each resumption, is used.
    """
    restriction: Restriction | None = None
    is_start_owed: bool = False
    """The task was resumed, and no agent has started its container since."""
    is_on_trial: bool = False
    """The task's revision is being rolled out, so that a stricter check fails a release and not a running service."""
    awaited_dependencies: tuple[str, ...] = ()
    """The names of the services that must come up before the task's container starts (see `order`)."""


class ContainerListed(Struct, frozen=True):
    """Event: a node-wide listing, begun at `asked_at`, reported this task's container or its absence."""

    container: Container | None
    asked_at: float


class ContainerInspected(Struct, frozen=True):
    """Event: the requested inspection of the task's container has finished."""

    container: Container | None


class ImageReady(Struct, frozen=True):
    """Event: the task's image is present."""

    digest: str = ""
    """The registry digest, if the image was just pulled."""


class ContainerCreated(Struct, frozen=True):
    """Event: the task's container was created."""

    container: ContainerId
    image_check: HealthCheck | None = None
    """The image's HEALTHCHECK, if the task defines no health check."""


class AddressAssigned(Struct, frozen=True):
    """Event: the start in flight has given the container its IP address. The program does not run yet."""

    address: str


class OperationSucceeded(Struct, frozen=True):
    """Event: `StartContainer`, `StopContainer` or `RemoveContainer` succeeded."""

    running: Container | None = None
    """The container, if the runtime has seen it running at the end of a start."""


class OperationFailed(Struct, frozen=True):
    """Event: the operation in flight failed."""

    kind: type[ContainerRuntimeError]
    """The error type.

    If an image or volume was unavailable, or the engine refused the request, the operation had no effect. After any
    other error, its outcome is unknown until the next listing.
    """
    message: str
    exit_code: int | None = None
    """The status that a shell would give, if the container's program could not be executed."""


class ProbeFinished(Struct, frozen=True):
    """Event: a health or readiness probe finished."""

    run: int
    verdict: ProbeVerdict
    message: str
    readiness: bool = False
    """Whether it was the readiness probe."""
    output: str = ""
    """The task's raw output. Unlike `message`, it is never gossiped."""
    exit_code: int | None = None
    sample: StartupSample | None = None
    """The measurements that `RunProbe.sample` asked for."""
    delay_share: float = 0.0
    """After a failure in a temporary clone: the share of the time for which the node keeps that clone waiting."""


class LeaseExtended(Struct, frozen=True):
    """Event: the leader allows this exclusive task to run until the given time, on the state machine's clock."""

    until: float


class HostPortBlocked(Struct, frozen=True):
    """Event: another task's stopping container holds a host port that this task needs. `by` is None once freed."""

    by: TaskId | None


class VolumesChanged(Struct, frozen=True):
    """Event: a volume that the task could not mount may have become available."""


class RetryRequested(Struct, frozen=True):
    """Event: a user asked to skip the backoff and retry now."""


class HostShuttingDown(Struct, frozen=True):
    """Event: the host is shutting down, so the task must stop although it stays assigned."""


class TimerFired(Struct, frozen=True):
    """Event: the timer of the task's state machine (`wake_at`) fired."""


Event = (
    TaskAssigned
    | ContainerListed
    | ContainerInspected
    | ImageReady
    | ContainerCreated
    | AddressAssigned
    | OperationSucceeded
    | OperationFailed
    | ContainerEvent
    | ProbeFinished
    | LeaseExtended
    | HostPortBlocked
    | VolumesChanged
    | RetryRequested
    | HostShuttingDown
    | TimerFired
)


class EnsureImage(Struct, frozen=True):
    """Effect: make the task's image available on this node."""

    image: str
    policy: PullPolicy = PullPolicy.MISSING
    digest: str = ""
    """The digest to use, if the registry still has it."""
    signed_by: str = ""
    """The public key that must have signed the image, or "" if no signature is required."""


class CreateContainer(Struct, frozen=True):
    """Effect: create the task's container."""

    task: Task


class StartContainer(Struct, frozen=True):
    """Effect: start the task's container."""

    container: ContainerId


class StopContainer(Struct, frozen=True):
    """Effect: stop the task's container, killing it after `grace_s`."""

    container: ContainerId
    grace_s: float


class RemoveContainer(Struct, frozen=True):
    """Effect: remove the task's container."""

    container: ContainerId


class InspectContainer(Struct, frozen=True):
    """Effect: start a new container listing and deliver the result as `ContainerInspected`."""


class CancelOperation(Struct, frozen=True):
    """Effect: cancel the operation in flight and discard its result."""


class RunProbe(Struct, frozen=True):
    """Effect: run one probe, replacing any probe of the same kind in flight."""

    run: int
    probe: Probe
    container: ContainerId
    endpoint: Endpoint | None
    """The address to connect to; None for a command probe."""
    timeout_s: float
    readiness: bool = False
    """True for the readiness probe, False for the health probe."""
    sends_proxy_header: bool = False
    """Whether the program expects a PROXY protocol header."""
    sample: SampleRequest | None = None
    """The measurements to take if the probe fails."""


class PublishStatus(Struct, frozen=True):
    """Effect: publish the task's status, or withdraw it if None. The node loop sets `changed_at`."""

    status: TaskStatus | None


OperationEffect = EnsureImage | CreateContainer | StartContainer | StopContainer | RemoveContainer | InspectContainer
Effect = OperationEffect | CancelOperation | RunProbe | PublishStatus
