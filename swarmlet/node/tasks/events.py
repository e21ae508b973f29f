"""What goes into a `TaskMachine` and what comes out of it: small typed values, nothing else.

At most one operation (`EnsureImage` to `RemoveContainer`, `Inspect`) is out at any time; the shell answers each with
its event or with `OperationFailed`, unless `CancelOperation` called it back. Probes go beside operations and carry
the number of the run that they belong to.
"""

from msgspec import Struct

from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Endpoint, TaskStatus
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import HealthCheck, Probe
from swarmlet.node.runtime.interface import Container, ContainerEvent, ContainerId, ContainerRuntimeError
from swarmlet.node.tasks.health import ProbeVerdict


class Assigned(Struct, frozen=True):
    """The task object as it is now; None: there is none (any more)."""

    task: Task | None
    is_proven: bool = False
    """What it runs has served before: it needs no monitor period."""


class Found(Struct, frozen=True):
    """What a listing that nobody asked for on this task's behalf said of its container; it began at `asked_at`."""

    container: Container | None
    asked_at: float


class Inspected(Struct, frozen=True):
    """The answer to `Inspect`."""

    container: Container | None


class ImageReady(Struct, frozen=True):
    digest: str = ""
    """By which its registry gives exactly this one, where it was fetched just now."""


class Created(Struct, frozen=True):
    container: ContainerId
    image_check: HealthCheck | None = None
    """Its image's own health check, where the task has none."""


class Returned(Struct, frozen=True):
    """`StartContainer`, `StopContainer` or `RemoveContainer` was carried out."""


class OperationFailed(Struct, frozen=True):
    kind: type[ContainerRuntimeError]
    """An image that can't be had, a container that the engine refuses or does not know (any more). After another kind
    it is unknown what the engine did, to be seen by a listing."""
    message: str


class ProbeAnswered(Struct, frozen=True):
    run: int
    verdict: ProbeVerdict
    message: str
    readiness: bool = False
    """It was the readiness probe."""
    output: str = ""
    """What the task said, word for word. Unlike `message` it is never gossiped."""


class Leased(Struct, frozen=True):
    """The leader lets this exclusive task run until then, in the clock of `now`."""

    until: float


class Blocked(Struct, frozen=True):
    """Another task's container, which is to stop, still has a port of the host that this one needs; None: no more."""

    by: TaskId | None


class RetryAsked(Struct, frozen=True):
    """Somebody says that what was in its way is mended: whatever waits for another attempt is tried at once."""


class Woken(Struct, frozen=True):
    """`wake_at` has come."""


Event = (
    Assigned
    | Found
    | Inspected
    | ImageReady
    | Created
    | Returned
    | OperationFailed
    | ContainerEvent
    | ProbeAnswered
    | Leased
    | Blocked
    | RetryAsked
    | Woken
)


class EnsureImage(Struct, frozen=True):
    image: str
    policy: PullPolicy = PullPolicy.MISSING
    digest: str = ""
    """Of the one that it has to be, if that can still be had."""
    signed_by: str = ""


class CreateContainer(Struct, frozen=True):
    task: Task


class StartContainer(Struct, frozen=True):
    container: ContainerId


class StopContainer(Struct, frozen=True):
    container: ContainerId
    grace_s: float


class RemoveContainer(Struct, frozen=True):
    container: ContainerId


class Inspect(Struct, frozen=True):
    """List, and feed what the listing says as `Inspected`. The listing must begin after this effect."""


class CancelOperation(Struct, frozen=True):
    """Forget the operation that is out; its answer must not be fed."""


class RunProbe(Struct, frozen=True):
    """Probe once; replaces a probe of the same kind that is still out."""

    run: int
    probe: Probe
    container: ContainerId
    endpoint: Endpoint | None
    """Where to connect; None for a command."""
    timeout_s: float
    readiness: bool = False
    greets: bool = False
    """The program expects connections to begin with who the client is."""


class Publish(Struct, frozen=True):
    """`changed_at` is left to the shell. None: there is nothing to say of this task any more."""

    status: TaskStatus | None


OperationEffect = EnsureImage | CreateContainer | StartContainer | StopContainer | RemoveContainer | Inspect
Effect = OperationEffect | CancelOperation | RunProbe | Publish
