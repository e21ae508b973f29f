"""The observed state of one task and its container, and how each event updates it. No I/O.

Decisions belong in `machine`, with one exception: an exit goes to the restart policy immediately, because the restart
delay counts from then.

1. Nothing is assumed that the engine has not reported. An uncertain outcome sets `needs_inspection`, which only a
   listing clears. A listing that may predate newer information is ignored.
2. A successful listing shows that the engine has recovered, so failed calls are retried at once.
3. An exit event shortly after a start may belong to the previous run, so it only sets `needs_inspection`. Any other
   exit is trusted immediately, so that a killed container restarts quickly.
"""

from enum import StrEnum

from msgspec import Struct

from swarmlet.model.evidence import TerminationCause
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Endpoint
from swarmlet.model.spec import CommandProbe, HealthCheck
from swarmlet.node.runtime.interface import (
    LEASE_EXPIRED_EXIT_CODE,
    LOOPBACK,
    STOPPED_WITH_HOST,
    Container,
    ContainerEvent,
    ContainerFailed,
    ContainerId,
    ContainerState,
    EngineDamaged,
    EventKind,
    HostResourcesExhausted,
    ImageUnavailable,
    NoSuchContainer,
    VolumeUnavailable,
    target_ports,
)
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks import events
from swarmlet.node.tasks.health import ProbeVerdict
from swarmlet.node.tasks.lease import TaskLease
from swarmlet.node.tasks.observation import ObservationWindow
from swarmlet.node.tasks.restarts import UNRUNNABLE_EXIT_CODES, RestartTracker, describe_exit
from swarmlet.node.tasks.retries import OperationRetries
from swarmlet.node.tasks.run import CurrentRun


class DesiredLocalTask(StrEnum):
    """The desired state of a task on this node."""

    RUN = "run"
    STOP = "stop"
    GONE = "gone"
    """The task does not exist in the cluster state."""


class RunOutcome(Struct, frozen=True):
    """When and how a run of a container, or an attempt to start it, ended."""

    at: float
    why: str
    """A description of the outcome for users."""
    by: TerminationCause | None
    """The agent's reason for ending or not starting the run. None if the agent did not cause the end."""
    exit_code: int | None = None
    is_image_unavailable: bool = False

    @property
    def has_run(self) -> bool:
        """Whether the container actually started."""
        return self.by is not TerminationCause.NOT_STARTED


class TaskImage(Struct):
    """The observed state of a task's image."""

    is_present: bool = False
    digest: str = ""
    """The digest that was pulled for this task."""
    id: str = ""
    """The id of the image that the container was created from, according to the engine's listing."""
    check: HealthCheck | None = None
    """The health check built into the container's image."""


class LocalTaskState:
    """The desired and observed state of one task and its container."""

    def __init__(self, task_id: TaskId, settings: NodeSettings, absent: bool) -> None:
        """`absent` means that the task is known to have no container yet."""
        self.task_id = task_id
        self.task: Task | None = None
        """The task's last known record, kept after its deletion.

        None for an orphan, a container whose task is unknown.
        """
        self.desired = DesiredLocalTask.GONE
        self.restriction: events.Restriction | None = None
        """What the task may do while no leader has confirmed this node's state. None once a leader has."""

        self.container: ContainerId | None = None
        self.container_state: ContainerState | None = None
        """None if no container is known."""
        self.endpoints: tuple[Endpoint, ...] = ()
        self.address = ""
        """The container's IP, from just before its program runs until it exits. Empty if unknown or the host's."""
        self.exit_code: int | None = None
        self.last_end: RunOutcome | None = None
        self.image = TaskImage()
        self.needs_inspection = not absent
        """Whether `container` and `container_state` must be verified by a listing before they are acted on."""

        self.pending_operation: events.OperationEffect | None = None
        """The operation in flight."""
        self.retries = OperationRetries(settings)
        self.is_start_outcome_unknown = False
        """A start was requested and its outcome is not yet known."""
        self.is_start_owed = False
        """The task was resumed and has not been started since, so its container's last run says nothing about it."""
        self._starts_refused = 0
        """Consecutive refused starts of this container."""
        self._has_never_run = False
        """The container has never run, so it is safe to recreate."""
        self.has_stop_call_returned = False
        """A stop call succeeded but the exit has not been observed yet."""
        self.lease = TaskLease()
        self.is_host_stopping = False
        self.blocked_by: TaskId | None = None
        """The task whose container must exit before this one may start."""
        self.awaited_dependencies: tuple[str, ...] = ()
        """The names of the services that must come up before the container starts."""
        self.held_since: float | None = None
        """Since when nothing but those services has kept the container from starting."""

        self.restarts = RestartTracker(settings, task_id)
        self.run = CurrentRun(settings)
        self.observation = ObservationWindow()

        self._settings = settings
        self._last_change_at = float("-inf")
        """When an operation or engine event last affected the container. A listing that began earlier may be stale."""
        self._saw_exit_during_operation = False
        """Whether an exit event arrived during the start or inspection in flight, whose result may thus be stale."""

    @property
    def wants_to_run(self) -> bool:
        """Whether the task's desired state is running."""
        return self.desired is DesiredLocalTask.RUN

    @property
    def has_ended(self) -> bool:
        """Whether the task must not start again: its restart policy has given up, or its final exit code is stored."""
        return self.restarts.has_given_up or (self.task is not None and self.task.final_exit_code is not None)

    @property
    def awaits_quorum(self) -> bool:
        """Whether the task should run, but cannot start until a leader has confirmed the node's state."""
        if self.restriction is None or not self.wants_to_run or self.has_ended or self.is_active:
            return False
        if self.restriction is events.Restriction.NO_START:
            return True
        # The restriction allows restarting an existing container, but not creating one.
        return self.container is None

    @property
    def awaits_ordered_start(self) -> bool:
        """Whether the task has yet to start, other than again after its own exit or a failed health check."""
        if self.container_state is ContainerState.RUNNING or self.has_ended:
            return False
        has_lost_lease = self.last_end is not None and self.last_end.by is TerminationCause.LEASE
        return self.run.number == 0 or self.is_start_owed or has_lost_lease

    @property
    def needs_recreation(self) -> bool:
        """Whether the engine has refused to start this container so often that it should be recreated."""
        is_refused = self._starts_refused >= self._settings.recreate_after_refusals
        may_create_containers = self.restriction is None
        # A container that has run may have data in its writable layer, which recreating it would lose.
        return self._has_never_run and is_refused and may_create_containers

    @property
    def is_active(self) -> bool:
        """Whether the container runs, may be running, or is being created or started."""
        may_run = (
            self.needs_inspection or self.is_start_outcome_unknown or self.container_state is ContainerState.RUNNING
        )
        return may_run or isinstance(self.pending_operation, events.CreateContainer)

    @property
    def held_ports(self) -> frozenset[int]:
        """The host ports that the container holds or may hold."""
        if self.task is not None:
            may_run = (
                self.needs_inspection or self.is_start_outcome_unknown or self.container_state is ContainerState.RUNNING
            )
            return frozenset(self.task.template.host_ports) if may_run else frozenset()
        # An orphan has no template. Its endpoints on the loopback address are the ports that it holds on the host.
        return frozenset(endpoint.port for endpoint in self.endpoints if endpoint.host == LOOPBACK)

    def apply_event(self, event: events.Event, now: float) -> None:
        """Update the state from one event."""
        match event:
            case (
                events.TaskAssigned()
                | events.LeaseExtended()
                | events.HostPortBlocked()
                | events.RetryRequested()
                | events.HostShuttingDown()
            ):
                self._apply_control_event(event, now)
            case events.VolumesChanged():
                self.retries.record_volume_change()
            case events.AddressAssigned():
                self.address = event.address
            case events.ContainerListed():
                # A listing that overlaps an operation or an event may show the container as it was before.
                if self.pending_operation is None and event.asked_at > self._last_change_at:
                    self.retries.engine_responded()
                    self._apply_listing(event.container, now)
            case events.ContainerInspected():
                self._on_inspected(event, now)
            case ContainerEvent(kind=EventKind.EXITED):
                self._on_exit_event(event, now)
            case ContainerEvent():  # any other event is treated as a possible start
                self._on_start_event(event, now)
            case events.ProbeFinished():
                self._on_probe_finished(event, now)
            case events.OperationFailed():
                self._on_operation_failed(event, now)
            case events.TimerFired():
                pass
            case _:
                self._on_operation_succeeded(event, now)

    def _apply_control_event(
        self,
        event: events.TaskAssigned
        | events.LeaseExtended
        | events.HostPortBlocked
        | events.RetryRequested
        | events.HostShuttingDown,
        now: float,
    ) -> None:
        """Apply an event that does not come from the engine."""
        match event:
            case events.TaskAssigned():
                self._on_assigned(event)
            case events.LeaseExtended():
                self.lease.extend(event.until, now)
            case events.HostPortBlocked():
                self.blocked_by = event.by
            case events.RetryRequested():
                self.retries.retry_now()
                self.restarts.retry(now)
            case events.HostShuttingDown():
                self.is_host_stopping = True

    def _on_assigned(self, event: events.TaskAssigned) -> None:
        """Adopt the task's new record and desired state."""
        previously_desired = self.desired
        self.restriction = event.restriction
        self.awaited_dependencies = event.awaited_dependencies
        if event.task is None:
            self.desired = DesiredLocalTask.GONE
        else:
            assert event.task.id == self.task_id
            is_resumed = self.task is not None and event.task.resumptions != self.task.resumptions
            if is_resumed:
                self._forget_earlier_runs()
            if self.task is None or is_resumed:
                self.is_start_owed = event.is_start_owed
                # A new or resumed task must stay ready for a while to count as stable, unless the same workload has
                # served before (`is_proven`).
                self.run.is_proven |= event.is_proven
                must_stay_ready_s = 0.0 if event.is_proven else event.observation_s
                self.observation = ObservationWindow(must_stay_ready_s)
            self.task = event.task
            self.run.is_on_trial = event.is_on_trial
            self.desired = DesiredLocalTask.RUN if event.task.desired is DesiredTaskState.RUN else DesiredLocalTask.STOP

        if self.desired is not previously_desired:
            self.retries.volume_failures = 0
            # The backoff and its reason belonged to the previous desired state.
            self.retries.due_at = None
            if not self.needs_inspection:  # otherwise the reason still explains why the container's state is unknown
                self.retries.reason = ""

    def _forget_earlier_runs(self) -> None:
        """Let a resumed task begin like a new one, with all attempts of its restart policy."""
        self.restarts = RestartTracker(self._settings, self.task_id)
        self.run.is_proven = False
        self.held_since = None
        self.exit_code = None

    def _on_probe_finished(self, event: events.ProbeFinished, now: float) -> None:
        """Record a probe's result in the current run's health or readiness."""
        is_readiness_probe = event.readiness
        tracker = self.run.readiness if is_readiness_probe else self.run.health
        # A probe can finish after a restart, and says nothing about the new run.
        if event.run != self.run.number or tracker is None:
            return
        self.run.record_probe(tracker, event, now)
        check = tracker.check
        # A network probe that failed without endpoints may only lack the container's address, so look that up.
        needs_address = check is not None and not isinstance(check.probe, CommandProbe)
        if needs_address and event.verdict is ProbeVerdict.FAILED and not self.endpoints:
            self.needs_inspection = True

    def _on_operation_succeeded(
        self, event: events.ImageReady | events.ContainerCreated | events.OperationSucceeded, now: float
    ) -> None:
        """End the operation in flight, and record its effect on the image or container."""
        operation = self.pending_operation
        self.pending_operation = None
        assert operation is not None, f"{event} matches no pending operation"
        self.retries.record_engine_call_success()
        self._last_change_at = now

        match event, operation:
            case events.ImageReady(), _:
                self.image.is_present = True
                self.image.digest = event.digest
                self.retries.record_pull_success()
            case events.ContainerCreated(), _:
                self.container = event.container
                self.container_state = ContainerState.CREATED
                self.image.check = event.image_check
                self.image.id = ""
                self._starts_refused = 0
                self.retries.clear_resource_shortage()
                self._has_never_run = True
            case events.OperationSucceeded(), events.StartContainer():
                self._on_started(event.running, now)
            case _, events.StopContainer():
                # The exit event has usually arrived by now; otherwise inspect to get the exit code.
                self.has_stop_call_returned = True
                self.needs_inspection = self.needs_inspection or self.container_state is ContainerState.RUNNING
            case _, events.RemoveContainer():
                self.container = None
                self.container_state = None

    def _on_started(self, running: Container | None, now: float) -> None:
        """Begin the run that a start call has started. If the call has described it, no listing is needed."""
        if running is not None and not self._saw_exit_during_operation:
            self._apply_listing(running, now)
        else:
            self._begin_run(now)

    def _on_operation_failed(self, event: events.OperationFailed, now: float) -> None:
        """End the operation in flight, and schedule its retry according to the kind of error."""
        operation = self.pending_operation
        self.pending_operation = None
        assert operation is not None, f"{event} matches no pending operation"
        self._last_change_at = now
        self.retries.reason = event.message
        self.retries.error_type = event.kind
        saw_exit = self._saw_exit_during_operation
        self._saw_exit_during_operation = False
        if isinstance(operation, events.StartContainer):
            self.address = ""  # the engine may have released it; if the container runs, a listing restores it

        if issubclass(event.kind, VolumeUnavailable):  # nothing was started, so this is not a crash
            self.is_start_outcome_unknown = False
            self.retries.record_volume_failure(now)
            return
        self.retries.volume_failures = 0

        # Record a definite failure to pull, create or start as the outcome of an attempt that never ran.
        is_create_or_start = isinstance(operation, events.CreateContainer | events.StartContainer)
        is_start_step = is_create_or_start or isinstance(operation, events.EnsureImage)
        if is_start_step and issubclass(event.kind, ImageUnavailable | HostResourcesExhausted | ContainerFailed):
            self.last_end = RunOutcome(
                now,
                event.message,
                TerminationCause.NOT_STARTED,
                is_image_unavailable=issubclass(event.kind, ImageUnavailable),
            )

        # The kind of failure decides how the operation is retried.
        if issubclass(event.kind, ImageUnavailable):
            self.image.is_present = False
            self.retries.record_pull_failure(now)
        elif issubclass(event.kind, EngineDamaged):
            # The task did not run, so its restart policy does not apply. The runtime may have removed its container and
            # its image, which are then made again.
            self.is_start_outcome_unknown = False
            self.image.is_present = False
            self.needs_inspection = True
            self.retries.record_engine_damage(now)
        elif issubclass(event.kind, HostResourcesExhausted) and is_create_or_start:
            self.is_start_outcome_unknown = False
            self.retries.record_resource_shortage(now)
        elif issubclass(event.kind, ContainerFailed) and is_create_or_start:
            assert isinstance(operation, events.CreateContainer | events.StartContainer)
            # A one-off command's client exits with this code. For other tasks, the refusal says more than a code.
            if self.task is not None and self.task.is_one_off:
                self.exit_code = event.exit_code
            self._on_start_refused(operation, event.message, now)
        elif issubclass(event.kind, NoSuchContainer) and isinstance(operation, events.StartContainer):
            self.retries.reason = ""
            # The container is gone and the task did not run, so a new container is created without backoff.
            self._forget_container()
        else:
            self.retries.record_engine_call_failure(now)
            # The call may have taken effect despite the error. Only a pull cannot have changed the container.
            may_have_changed_container = not isinstance(operation, events.EnsureImage)
            if saw_exit or may_have_changed_container:
                self.needs_inspection = True

    def _on_start_refused(
        self, operation: events.CreateContainer | events.StartContainer, message: str, now: float
    ) -> None:
        """Count the engine's refusal to create or start the container as a failed attempt of the restart policy."""
        self.is_start_outcome_unknown = False
        self.is_start_owed = False
        self.retries.reason = ""
        self.retries.clear_engine_damage()
        if isinstance(operation, events.CreateContainer):
            self.needs_inspection = True  # an earlier call that timed out may have created a container with this name
        else:
            self.container_state = ContainerState.EXITED
            self._starts_refused += 1
        self._record_run_end(failed=True, why=message, now=now, refused=True)

    def _on_inspected(self, event: events.ContainerInspected, now: float) -> None:
        """Apply the result of a requested inspection, unless an exit during the inspection has made it stale."""
        assert isinstance(self.pending_operation, events.InspectContainer), f"{event} matches no pending operation"
        self.pending_operation = None
        self.retries.reason = ""
        if self._saw_exit_during_operation:
            # Discard the result. The reason for inspecting still holds, so another inspection follows.
            self._saw_exit_during_operation = False
        else:
            self._apply_listing(event.container, now)
            # A new task counts as stable once an inspection confirms that it has stayed ready for long enough.
            self.observation.record_inspection()

    def _apply_listing(self, container: Container | None, now: float) -> None:
        """Replace the known state of the container with what a listing reports. None means that it does not exist."""
        self.needs_inspection = False
        if container is None:
            self._on_container_missing(now)
            return

        self.container = container.id
        self.image.check = container.image_check
        self.image.id = container.image_id
        may_have_missed_exit = self.container_state is not ContainerState.EXITED or self.is_start_outcome_unknown
        match container.state:
            case ContainerState.CREATED:
                self.container_state = ContainerState.CREATED
                self._has_never_run = True
                self.is_start_outcome_unknown = False
            case ContainerState.RUNNING:
                self._on_listed_running(container, now)
            case ContainerState.EXITED if self._has_exit_from_before_resumption():
                self.container_state = ContainerState.EXITED
            case ContainerState.EXITED if may_have_missed_exit:
                # Either an exit event was missed, or a start with an unknown outcome has already ended.
                self._on_exited(container.exit_code, container.exit_reason, now)
            case ContainerState.EXITED if self.exit_code is None:
                self.exit_code = container.exit_code

    def _has_exit_from_before_resumption(self) -> bool:
        """Return whether an exited container cannot have run since its task was resumed."""
        may_have_run = self.is_start_outcome_unknown or self.container_state is ContainerState.RUNNING
        return self.is_start_owed and not may_have_run

    def _on_listed_running(self, container: Container, now: float) -> None:
        """Record that a listing shows the container running, and take its addresses."""
        if self.container_state is not ContainerState.RUNNING:
            self._begin_run(now)
            self.needs_inspection = False  # `_begin_run` asks for the addresses, but this listing has them
        elif self.has_stop_call_returned:
            # The engine is inconsistent. Stop the container again, with backoff.
            self.has_stop_call_returned = False
            self.retries.reason = "the engine reported it as stopped, but it is still running"
            self.retries.error_type = Exception  # no call has failed, so no specific error type applies
            self.retries.record_engine_call_failure(now)
        self.endpoints = container.endpoints
        self.address = container.address

    def _on_start_event(self, event: ContainerEvent, now: float) -> None:
        """Request an inspection if the container has started without a start call in flight."""
        if (
            event.container_id == self.container
            and self.pending_operation is None
            and self.container_state is not ContainerState.RUNNING
        ):
            self._last_change_at = now
            self.needs_inspection = True

    def _on_exit_event(self, event: ContainerEvent, now: float) -> None:
        """Apply an exit event, or request an inspection if the event may belong to an earlier run."""
        if isinstance(self.pending_operation, events.InspectContainer):
            # The inspection may be about to reveal the container's id, so note the exit before comparing ids.
            self._saw_exit_during_operation = True
        if event.container_id != self.container:
            return

        self._last_change_at = now
        # During a start or an inspection the exit cannot be attributed to a run yet, so it is only noted.
        if isinstance(self.pending_operation, events.StartContainer | events.InspectContainer):
            self._saw_exit_during_operation = True
        elif self.container_state is ContainerState.RUNNING:
            is_stopping = isinstance(self.pending_operation, events.StopContainer)
            # An exit event just after a start may be a late report of the previous run's exit.
            if is_stopping or now - self.run.started_at >= self._settings.exit_doubt_s:
                self._on_exited(event.exit_code, event.exit_reason, now)
            else:
                self.needs_inspection = True
        elif self.container_state is ContainerState.EXITED and self.exit_code is None and not self.is_start_owed:
            # The exit is already known, and this event only supplies its missing code.
            self.exit_code = event.exit_code

    def _begin_run(self, now: float) -> None:
        """Record that a run has started or was adopted."""
        # If no start call awaits its outcome, the run was found already running, as after a restart of the agent.
        is_adopted = not self.is_start_outcome_unknown
        if not is_adopted:
            self.is_start_owed = False
        self.container_state = ContainerState.RUNNING
        self.is_start_outcome_unknown = False
        self.has_stop_call_returned = False
        self._starts_refused = 0
        self.retries.clear_resource_shortage()
        self.retries.clear_engine_damage()
        self._has_never_run = False
        self.restarts.cancel_pending_restart()
        self.lease.begin_run()
        self.endpoints = ()
        # An exit event that arrived during the start call may belong to this run or to the previous one.
        self.needs_inspection = self._saw_exit_during_operation
        self._saw_exit_during_operation = False

        template = self.task.template if self.task is not None else None
        self.run.begin(template, self.image.check, now, is_adopted)
        # The container's address changes with each start. It is needed for DNS (`has_names`) and for any port.
        if template is not None and (self._settings.has_names or target_ports(template) or template.exposed_ports):
            self.needs_inspection = True

    def _on_exited(self, exit_code: int | None, reason: str, now: float) -> None:
        """Record the container's exit with its cause, and apply the restart policy."""
        self.container_state = ContainerState.EXITED
        self._has_never_run = False
        self.exit_code = exit_code
        self.is_start_outcome_unknown = False

        # The lease guard (the container's init) exits with this code when the lease expires. The program may use the
        # same code, so the exit is attributed to the lease only if the lease may really have expired.
        if exit_code == LEASE_EXPIRED_EXIT_CODE and self.lease.may_have_expired(now):
            has_lease_guard = self.task is not None and self.task.template.needs_lease
            self.lease.is_stopping_task = has_lease_guard
        if self.run.is_stopping_with_host:
            reason = STOPPED_WITH_HOST

        if self.run.is_stopping_unhealthy and self.run.health is not None:
            description = self.run.health.message
        else:
            description = describe_exit(exit_code, reason)
        self.last_end = RunOutcome(now, description, self._stop_cause(reason), exit_code)
        has_failed = self.run.is_stopping_unhealthy or exit_code != 0
        self._record_run_end(failed=has_failed, why=description, now=now, unrunnable=exit_code in UNRUNNABLE_EXIT_CODES)

    def _stop_cause(self, reason: str = "") -> TerminationCause | None:
        """Return why the agent stopped the container, or None if the container exited by itself."""
        if reason == STOPPED_WITH_HOST:
            return TerminationCause.STOP
        if self.lease.is_stopping_task:
            return TerminationCause.LEASE
        if self.run.is_stopping_unhealthy:
            return TerminationCause.HEALTH_CHECK
        return None if self.wants_to_run and not self.is_start_owed else TerminationCause.STOP

    def _on_container_missing(self, now: float) -> None:
        """Record that the container does not exist. If it may have been running, that counts as a failed run."""
        had_run = self.container_state is ContainerState.RUNNING or self.is_start_outcome_unknown
        self._forget_container()
        if had_run:
            self.last_end = RunOutcome(now, "its container is gone", self._stop_cause())
            self._record_run_end(failed=True, why=self.last_end.why, now=now)

    def _forget_container(self) -> None:
        self.container_state = None
        self.container = None
        self.image.is_present = False  # the image may be gone too, so check for it before creating a container
        self.is_start_outcome_unknown = False

    def _record_run_end(
        self, failed: bool, why: str, now: float, *, unrunnable: bool = False, refused: bool = False
    ) -> None:
        """End the current run, and pass it to the restart policy unless the agent stopped it on purpose.

        `unrunnable` means that the program could not be executed, and `refused` that the engine refused to start it.
        """
        stopped_with_host = self.run.is_stopping_with_host
        has_check = self.run.health is not None and self.run.health.check is not None
        healthy_for_s = self.run.end(now)
        lost_lease = self.lease.is_stopping_task
        self.lease.is_stopping_task = False
        self.has_stop_call_returned = False
        self.endpoints = ()
        self.address = ""

        # A stop for a lost lease or for the host's shutdown is not a failure, so the restart policy does not apply.
        # Nor is the end of a run that began before the task was resumed.
        is_unplanned = self.wants_to_run and not (lost_lease or stopped_with_host or self.is_start_owed)
        if is_unplanned and self.task is not None:
            policy = self.task.template.restart
            self.restarts.record_exit(
                policy, failed, healthy_for_s, why, now, unrunnable=unrunnable, refused=refused, has_check=has_check
            )
        # Even an exit with code 0 counts as a crash if the task will be restarted, since it is meant to keep running.
        will_restart = not self.restarts.has_given_up
        self.observation.record_run_end(is_crash=is_unplanned and (failed or will_restart))
