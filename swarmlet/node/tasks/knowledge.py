"""The observed state of one task and its container, and how each event updates it. No I/O.

Decisions belong in `machine`, with one exception: an exit goes to the restart policy immediately, because the restart
delay counts from then.

1. Nothing is assumed that the engine has not reported. An uncertain outcome sets `doubt`, which only a listing clears.
A listing that may predate newer information is ignored.
2. A successful listing shows that the engine has recovered, so failed calls are retried at once.
3. An exit event shortly after a start may belong to the previous run, so it only sets `doubt`. Any other exit is
trusted immediately, so that a killed container restarts quickly.
"""

from enum import StrEnum

from msgspec import Struct

from swarmlet.model.evidence import EndedBy
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Desired, Task
from swarmlet.model.observed import Endpoint
from swarmlet.model.spec import CommandProbe, HealthCheck
from swarmlet.node.runtime.interface import (
    LAPSED,
    LOOPBACK,
    Container,
    ContainerEvent,
    ContainerFailed,
    ContainerId,
    ContainerState,
    EventKind,
    HostLacks,
    ImageUnavailable,
    NoSuchContainer,
    target_ports,
)
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks import events
from swarmlet.node.tasks.health import ProbeVerdict
from swarmlet.node.tasks.lease import TaskLease
from swarmlet.node.tasks.restarts import CANT_BE_RUN, Restarts, end_in_words
from swarmlet.node.tasks.retries import OperationRetries
from swarmlet.node.tasks.run import CurrentRun


class TaskGoal(StrEnum):
    """The desired state of a task on this node."""

    RUN = "run"
    STOP = "stop"
    GONE = "gone"
    """The task does not exist in the cluster state."""


class RunEnd(Struct, frozen=True):
    """How a run, or an attempt to start one, ended."""

    at: float
    why: str
    by: EndedBy | None
    """None if the agent did not cause it."""
    exit_code: int | None = None

    @property
    def has_run(self) -> bool:
        """Whether the container actually started."""
        return self.by is not EndedBy.NOT_STARTED


class TaskImage(Struct):
    """The observed state of a task's image."""

    is_present: bool = False
    digest: str = ""
    """The digest that was pulled for this task."""
    id: str = ""
    """The id of the image that the container was created from, according to the engine's listing."""
    check: HealthCheck | None = None
    """The health check built into the container's image."""


class TaskKnowledge:
    """The desired and observed state of one task and its container."""

    def __init__(self, task_id: TaskId, settings: NodeSettings, absent: bool) -> None:
        self.task_id = task_id
        self.task: Task | None = None
        """The last version seen, kept after deletion. None if the container is an orphan."""
        self.wanted = TaskGoal.GONE

        self.container: ContainerId | None = None
        self.state: ContainerState | None = None
        """None if no container is known."""
        self.endpoints: tuple[Endpoint, ...] = ()
        self.address = ""
        self.exit_code: int | None = None
        self.last_end: RunEnd | None = None
        self.image = TaskImage()
        self.doubt = not absent
        """`container` and `state` must be verified by a listing before they are acted on."""

        self.busy: events.OperationEffect | None = None
        """The operation in flight."""
        self.retries = OperationRetries(settings)
        self.start_uncertain = False
        """A start was requested and its outcome is not yet known."""
        self._starts_refused = 0
        """Consecutive refused starts of this container."""
        self._is_unused = False
        """The container has never run, so it is safe to recreate."""
        self.stop_returned = False
        """A stop call succeeded but the exit has not been observed yet."""
        self.lease = TaskLease()
        self.blocked_by: TaskId | None = None
        """The task whose container must exit before this one may start."""

        self.restarts = Restarts(settings, task_id)
        self.run = CurrentRun(settings)

        self._settings = settings
        self._settled_at = float("-inf")
        self._hinted = False

    @property
    def wants_to_run(self) -> bool:
        """Whether the task's desired state is running."""
        return self.wanted is TaskGoal.RUN

    @property
    def is_beyond_start(self) -> bool:
        """Whether the engine has refused to start this container so often that it should be recreated."""
        return self._is_unused and self._starts_refused >= self._settings.made_anew_after

    @property
    def held_ports(self) -> frozenset[int]:
        """The host ports that the container holds or may hold."""
        if self.task is not None:
            may_run = self.doubt or self.start_uncertain or self.state is ContainerState.RUNNING
            return frozenset(self.task.template.host_ports) if may_run else frozenset()
        return frozenset(endpoint.port for endpoint in self.endpoints if endpoint.host == LOOPBACK)

    def absorb(self, event: events.Event, now: float) -> None:
        """Update the state from one event."""
        match event:
            case events.Assigned() | events.Leased() | events.Blocked() | events.RetryAsked():
                self._told(event, now)
            case events.Found():
                if self.busy is None and event.asked_at > self._settled_at:
                    self.retries.engine_responded()
                    self._found(event.container, now)
            case events.Inspected():
                self._inspected(event, now)
            case ContainerEvent(kind=EventKind.EXITED):
                self._exit_seen(event, now)
            case ContainerEvent():
                self._start_seen(event, now)
            case events.ProbeAnswered():
                self._probe_answered(event, now)
            case events.OperationFailed():
                self._operation_failed(event, now)
            case events.Woken():
                pass
            case _:
                self._operation_returned(event, now)

    def _told(self, event: events.Assigned | events.Leased | events.Blocked | events.RetryAsked, now: float) -> None:
        """Apply an event that does not come from the engine."""
        match event:
            case events.Assigned():
                self._assigned(event)
            case events.Leased():
                self.lease.extend(event.until, now)
            case events.Blocked():
                self.blocked_by = event.by
            case events.RetryAsked():
                self.retries.retry_now()
                self.restarts.retry(now)

    def _assigned(self, event: events.Assigned) -> None:
        before = self.wanted
        if event.task is None:
            self.wanted = TaskGoal.GONE
        else:
            assert event.task.id == self.task_id
            self.run.is_proven |= self.task is None and event.is_proven
            self.task = event.task
            self.wanted = TaskGoal.RUN if event.task.desired is Desired.RUN else TaskGoal.STOP
        if self.wanted is not before:
            self.retries.due_at = None  # the backoff applied to the previous goal
            self.retries.reason = self.retries.reason if self.doubt else ""

    def _probe_answered(self, event: events.ProbeAnswered, now: float) -> None:
        tracker = self.run.readiness if event.readiness else self.run.health
        if event.run != self.run.number or tracker is None:
            return
        tracker.answered(event.verdict, event.message, now)
        check = tracker.check
        needs_address = check is not None and not isinstance(check.probe, CommandProbe)
        if needs_address and event.verdict is ProbeVerdict.FAILED and not self.endpoints:
            self.doubt = True

    def _operation_returned(self, event: events.ImageReady | events.Created | events.Returned, now: float) -> None:
        operation, self.busy = self.busy, None
        assert operation is not None, f"{event} answers nothing"
        self.retries.call_succeeded()
        self._settled_at = now
        match event, operation:
            case events.ImageReady(), _:
                self.image.is_present = True
                self.image.digest = event.digest
                self.retries.image_succeeded()
            case events.Created(), _:
                self.container = event.container
                self.state = ContainerState.CREATED
                self.image.check = event.image_check
                self.image.id = ""
                self._starts_refused = 0
                self.retries.resources_succeeded()
                self._is_unused = True
            case _, events.StartContainer():
                self._runs(now)
            case _, events.StopContainer():
                # The exit event has usually arrived by now; otherwise inspect to get the exit code.
                self.stop_returned = True
                self.doubt = self.doubt or self.state is ContainerState.RUNNING
            case _, events.RemoveContainer():
                self.container = None
                self.state = None

    def _operation_failed(self, event: events.OperationFailed, now: float) -> None:
        operation, self.busy = self.busy, None
        assert operation is not None, f"{event} answers nothing"
        self._settled_at = now
        self.retries.reason = event.message
        hinted, self._hinted = self._hinted, False
        is_start = isinstance(operation, events.EnsureImage | events.CreateContainer | events.StartContainer)
        if is_start and issubclass(event.kind, ImageUnavailable | HostLacks | ContainerFailed):
            self.last_end = RunEnd(now, event.message, EndedBy.NOT_STARTED)
        if issubclass(event.kind, ImageUnavailable):
            self.image.is_present = False
            self.retries.image_failed(now)
        elif issubclass(event.kind, HostLacks) and isinstance(
            operation, events.CreateContainer | events.StartContainer
        ):
            self.start_uncertain = False
            self.retries.resources_failed(now)
        elif issubclass(event.kind, ContainerFailed) and isinstance(
            operation, events.CreateContainer | events.StartContainer
        ):
            self._start_refused(operation, event.message, now)
        elif issubclass(event.kind, NoSuchContainer) and isinstance(operation, events.StartContainer):
            self.retries.reason = ""
            self._forget_container()  # it never ran, so recreate it without delay
        else:
            self.retries.call_failed(now)
            self.doubt = self.doubt or hinted or not isinstance(operation, events.EnsureImage)

    def _start_refused(
        self, operation: events.CreateContainer | events.StartContainer, message: str, now: float
    ) -> None:
        self.start_uncertain = False
        self.retries.reason = ""
        if isinstance(operation, events.CreateContainer):
            self.doubt = True  # an earlier call that timed out may have created a container with this name
        else:
            self.state = ContainerState.EXITED
            self._starts_refused += 1
        self._count_end(failed=True, why=message, now=now, refused=True)

    def _inspected(self, event: events.Inspected, now: float) -> None:
        assert isinstance(self.busy, events.Inspect), f"{event} answers nothing"
        self.busy = None
        self.retries.reason = ""
        if self._hinted:  # an event arrived during the listing, which may therefore be stale
            self._hinted = False
        else:
            self._found(event.container, now)

    def _found(self, container: Container | None, now: float) -> None:
        self.doubt = False
        if container is None:
            self._vanished(now)
            return
        self.container = container.id
        self.image.check = container.image_check
        self.image.id = container.image_id
        match container.state:
            case ContainerState.CREATED:
                self.state, self._is_unused = ContainerState.CREATED, True
                self.start_uncertain = False
            case ContainerState.RUNNING:
                self._found_running(container, now)
            case ContainerState.EXITED if self.state is not ContainerState.EXITED or self.start_uncertain:
                self._ended(container.exit_code, container.exit_reason, now)
            case ContainerState.EXITED if self.exit_code is None:
                self.exit_code = container.exit_code

    def _found_running(self, container: Container, now: float) -> None:
        if self.state is not ContainerState.RUNNING:
            self._runs(now)
            self.doubt = False
        elif self.stop_returned:  # the engine is inconsistent: stop the container again, with backoff
            self.stop_returned = False
            self.retries.reason = "the engine said it was stopped, yet it runs"
            self.retries.call_failed(now)
        self.endpoints, self.address = container.endpoints, container.address

    def _start_seen(self, event: ContainerEvent, now: float) -> None:
        if event.container_id == self.container and self.busy is None and self.state is not ContainerState.RUNNING:
            self._settled_at = now
            self.doubt = True

    def _exit_seen(self, event: ContainerEvent, now: float) -> None:
        if isinstance(self.busy, events.Inspect):
            self._hinted = True  # even if the container's id is not known yet
        if event.container_id != self.container:
            return
        self._settled_at = now
        if isinstance(self.busy, events.StartContainer | events.Inspect):
            self._hinted = True
        elif self.state is ContainerState.RUNNING:
            stopping = isinstance(self.busy, events.StopContainer)
            if stopping or now - self.run.started_at >= self._settings.exit_doubt_s:
                self._ended(event.exit_code, event.exit_reason, now)
            else:
                self.doubt = True
        elif self.state is ContainerState.EXITED and self.exit_code is None:
            self.exit_code = event.exit_code

    def _runs(self, now: float) -> None:
        """Record that a run has started or was adopted."""
        adopted = not self.start_uncertain
        self.state = ContainerState.RUNNING
        self.start_uncertain = False
        self.stop_returned = False
        self._starts_refused = 0
        self.retries.resources_succeeded()
        self._is_unused = False
        self.restarts.forget_end()
        self.lease.begin_run()
        self.endpoints, self.address = (), ""
        self.doubt, self._hinted = self._hinted, False
        template = self.task.template if self.task is not None else None
        self.run.begin(template, self.image.check, now, adopted)
        if template is not None and (self._settings.has_names or target_ports(template) or template.exposed_ports):
            self.doubt = True  # addresses change with each start

    def _ended(self, exit_code: int | None, reason: str, now: float) -> None:
        self.state, self._is_unused = ContainerState.EXITED, False
        self.exit_code = exit_code
        self.start_uncertain = False
        if exit_code == LAPSED and self.lease.may_have_expired(now):
            self.lease.is_stopping_task = self.task is not None and self.task.template.exclusive
        why = (
            self.run.health.message
            if self.run.is_stopping_unhealthy and self.run.health is not None
            else end_in_words(exit_code, reason)
        )
        self.last_end = RunEnd(now, why, self._stopped_for(), exit_code)
        cant_be_run = exit_code in CANT_BE_RUN
        self._count_end(
            failed=self.run.is_stopping_unhealthy or exit_code != 0, why=why, now=now, unrunnable=cant_be_run
        )

    def _stopped_for(self) -> EndedBy | None:
        if self.lease.is_stopping_task:
            return EndedBy.LEASE
        if self.run.is_stopping_unhealthy:
            return EndedBy.HEALTH_CHECK
        return None if self.wants_to_run else EndedBy.STOP

    def _vanished(self, now: float) -> None:
        had_run = self.state is ContainerState.RUNNING or self.start_uncertain
        self._forget_container()
        if had_run:
            self.last_end = RunEnd(now, "its container is gone", self._stopped_for())
            self._count_end(failed=True, why=self.last_end.why, now=now)

    def _forget_container(self) -> None:
        self.state = None
        self.container = None
        self.image.is_present = False
        self.start_uncertain = False

    def _count_end(
        self, failed: bool, why: str, now: float, *, unrunnable: bool = False, refused: bool = False
    ) -> None:
        healthy_for_s = self.run.end(now)
        lapsed, self.lease.is_stopping_task = self.lease.is_stopping_task, False
        self.stop_returned = False
        self.endpoints, self.address = (), ""
        # Losing a lease is not a failure. The task resumes when it has one again, whatever its restart policy.
        if self.wants_to_run and self.task is not None and not lapsed:
            policy = self.task.template.restart
            self.restarts.ended(policy, failed, healthy_for_s, why, now, unrunnable=unrunnable, refused=refused)
