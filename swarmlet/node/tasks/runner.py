"""The I/O shell for one task: feed events to its state machine, execute the effects and run its timer.

The machine is stepped synchronously at the event's source, so there is no queue to fill up. Each operation and probe is
an asyncio task with a timeout, in the node loop's task group. Cancelling the node loop cancels them but leaves
containers running.

An unexpected exception pauses only its own task. The machine is discarded, and after a backoff a new one rediscovers
the state. Meanwhile the last status stays published, with the error as its message.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from functools import partial
from typing import Protocol, assert_never

import structlog
from msgspec import Struct
from msgspec.structs import replace

from swarmlet._util.stopwatch import Stopwatch
from swarmlet.errors import SwarmletError
from swarmlet.model.host_names import replica_host_name
from swarmlet.model.ids import NodeId, ServiceId, TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.observed import ObservedState, Phase, TaskStatus
from swarmlet.model.placeholders import build_task_variables, expand_placeholders
from swarmlet.model.spec import Probe, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.node import contention
from swarmlet.node.coalesced_calls import SharedContainerLister, SharedImagePuller
from swarmlet.node.devices import DeviceAllocator
from swarmlet.node.engine_damage import EngineDamageMonitor
from swarmlet.node.runtime.interface import (
    ContainerFailed,
    ContainerId,
    ContainerNetwork,
    ContainerRuntimeError,
    ContainerSpec,
    EngineDamaged,
    ImageUnavailable,
    NoSuchContainer,
    ProgramUnrunnable,
    Runtime,
    StagedPath,
    log_and_suppress_errors,
)
from swarmlet.node.runtime.preludes import add_prelude, resolve_command
from swarmlet.node.settings import MESSAGE_CHARS_MAX, NodeSettings
from swarmlet.node.tasks import events
from swarmlet.node.tasks.health import ProbeVerdict
from swarmlet.node.tasks.machine import TaskStateMachine
from swarmlet.node.tasks.private_values import redact_event
from swarmlet.node.tasks.probes import run_patient_probe, run_probe
from swarmlet.node.tasks.startup_samples import take_sample
from swarmlet.node.tasks.state import LocalTaskState

REDACTION_CACHE_ENTRIES_MAX = 8

FROZEN_FRACTION_MAX = 0.1
"""A failed probe does not count if the container was frozen (for a snapshot) for more than this fraction of it."""

log = structlog.get_logger()


class TaskVolumes(Protocol):
    """The source of tasks' volumes (see `features.volumes.mounts`). All methods raise `VolumeUnavailable`."""

    async def prepare(self, task: Task, spec: ContainerSpec, image_volumes: Collection[str]) -> ContainerSpec:
        """Check and provision the volumes of a container that is about to be created, and add them to its spec."""

    async def check(self, task: Task) -> object:
        """Check the volumes of a container that is about to be started."""

    def stage_host_paths(self, task: Task) -> AbstractAsyncContextManager[Mapping[str, StagedPath]]:
        """Mount a task's restricted host paths at safe places for the engine, and yield them by mount target.

        The mounts exist only during the block, in which the container is created or started.
        """


class TaskHooks(Struct, frozen=True):
    """The parts of running a task that depend on the cluster's state or on a feature."""

    state: Callable[[], ClusterState]
    """Returns the committed state, as far as this node has applied it."""
    observed: Callable[[], ObservedState]
    """Returns the reports of all nodes."""
    network: Callable[[ServiceId], ContainerNetwork]
    """Returns the network settings for a service's new containers."""
    wait_for_network: Callable[[Task], Awaitable[None]]
    """Waits, within a deadline of its own, until DNS and the network policy know the address in a task's status."""
    starting: Callable[[Task], AbstractContextManager[None]]
    """Encloses each start of a task's container."""
    before_program: Callable[[Task, ContainerId, str], Awaitable[None]]
    """Awaited with the address of a starting container, if it has one of its own, before its program runs."""
    volumes: TaskVolumes | None
    is_proven: Callable[[Task], bool]
    """Returns whether a new task may skip being watched for crashes, as when a proven revision wakes from zero."""
    observation_s: Callable[[Task], float]
    """Returns for how long a newly ready task is watched for crashes before it counts as available."""
    is_on_trial: Callable[[Task], bool]
    """Returns whether a task's revision is being rolled out, other than by a rollback."""
    is_start_owed: Callable[[Task], bool]
    """Returns whether a task was resumed, and no agent has started its container since."""
    record_start: Callable[[Task], None]
    """Notes for later agents that a task's container has been started."""
    provide_template: Callable[[Task], Awaitable[TaskTemplate]]
    """Returns a task's template with its encrypted fields decrypted."""
    build_prelude: Callable[[TaskTemplate, Sequence[str]], str]
    """Returns the script to run before a template's resolved command, or "". It also takes the image's variables."""
    provide_probe: Callable[[Task, Probe], Awaitable[Probe]]
    """Returns a task's probe with its encrypted fields decrypted."""
    provide_files: Callable[[Task], Awaitable[str]]
    """Writes a task's secrets and configs and returns their directory."""
    redact: Callable[[str, Task], str]
    """Removes a task's private values from text."""
    before_removal: Callable[[ContainerId], Awaitable[None]]
    """Saves a container's log, within a deadline of its own."""
    save_files: Callable[[Task | None, ContainerId], Awaitable[None]]
    """Saves the files that a container has outside its mounts. Its task is not known if it is an orphan."""
    on_step: Callable[[LocalTaskState, events.Event], None]
    """Called after a machine has processed an event, before the effects are executed."""


class RunnerContext(Struct, frozen=True):
    """Dependencies shared by all task runners of a node."""

    node_id: NodeId
    node_name: str
    runtime: Runtime
    inventory: SharedContainerLister
    images: SharedImagePuller
    damage: EngineDamageMonitor
    devices: DeviceAllocator
    settings: NodeSettings
    clock: Callable[[], float]
    group: asyncio.TaskGroup
    publish: Callable[[TaskId, TaskStatus | None], None]
    """Publishes or withdraws a task's status. It must not send an event to a runner during the call."""
    finished: Callable[[TaskId], None]
    """Called when a task has been fully removed from this node."""
    unreadable: Callable[[TaskId], str]
    """Returns the part of a task, written by a newer agent, that this version cannot read, or ""."""
    hooks: TaskHooks


class TaskRunner:
    """Executor of one task's state machine against the container runtime."""

    def __init__(self, task_id: TaskId, context: RunnerContext, absent: bool) -> None:
        """Create the runner. `absent` means that the task is known to have no container yet."""
        self.task: Task | None = None
        self.frozen_time = Stopwatch(context.clock)
        """Runs while the task's container is frozen for a snapshot."""
        self._context = context
        self._machine = TaskStateMachine(task_id, context.settings, absent)
        self._internal_error_count = 0
        self._restriction: events.Restriction | None = None
        self._awaited_dependencies: tuple[str, ...] = ()
        self._last_port_event = events.HostPortBlocked(None)
        self._resumes_at: float | None = None
        """When a new machine replaces one that raised an exception."""
        self._last_lease_event: events.LeaseExtended | None = None
        self._published_status: TaskStatus | None = None
        self._local_image_name = ""
        """The name under which the image was made available."""
        self._operation: asyncio.Task[None] | None = None
        self._probes: dict[bool, asyncio.Task[None]] = {}
        """Probes in flight, keyed by whether they check readiness."""
        self._redaction_cache: dict[str, str] = {}
        """The redacted form of recent texts.

        The engine keeps reporting a container's exit reason after the task's secrets have left the node. The text can
        then no longer be redacted, so the earlier result is reused.
        """
        self._is_stepping = False
        self._stepped = asyncio.Event()
        """Set after each step, so that `run` reads the state machine's timer again."""

    @property
    def task_state(self) -> LocalTaskState:
        """The task's desired and observed state."""
        return self._machine.task_state

    @property
    def hooks(self) -> TaskHooks:
        """The functions with which the task's template is decrypted and its output is redacted."""
        return self._context.hooks

    def set_context(self, context: RunnerContext) -> None:
        """Replace the shared dependencies, after the node's settings have changed."""
        self._context = context
        self._machine.settings = context.settings

    def assign(
        self, task: Task | None, restriction: events.Restriction | None, awaited_dependencies: tuple[str, ...] = ()
    ) -> None:
        """Set the task's desired state, or None if the task was deleted, and the services that must start first."""
        # The identity test skips the costly comparison when the record is the same object.
        has_task_changed = task is not self.task and task != self.task
        if (
            has_task_changed
            or restriction is not self._restriction
            or awaited_dependencies != self._awaited_dependencies
        ):
            self._awaited_dependencies = awaited_dependencies
            self.task = task
            self._restriction = restriction
            self._send_assignment()

    def _send_assignment(self) -> None:
        """Send the task's current record and restriction to the state machine."""
        task = self.task
        context = self._context
        if task is None:
            self.handle_event(events.TaskAssigned(None, restriction=self._restriction))
        else:
            # A ready task is watched for crashes for `observation_s`, which a proven task may skip.
            is_proven = context.hooks.is_proven(task)
            observation_s = context.hooks.observation_s(task)
            is_start_owed = context.hooks.is_start_owed(task)
            is_on_trial = context.hooks.is_on_trial(task)
            self.handle_event(
                events.TaskAssigned(
                    task,
                    is_proven,
                    observation_s,
                    self._restriction,
                    is_start_owed,
                    is_on_trial,
                    self._awaited_dependencies,
                )
            )

    def set_blocked_by(self, by: TaskId | None) -> None:
        """Make the task wait for another task to release a host port, or unblock it with None."""
        if by != self._last_port_event.by:
            self._last_port_event = events.HostPortBlocked(by)
            self.handle_event(self._last_port_event)

    def handle_event(self, event: events.Event) -> None:
        """Step the state machine with an event and execute the resulting effects."""
        # Keep the latest lease, so that it can be replayed to a state machine that replaces a failed one.
        if isinstance(event, events.LeaseExtended):
            self._last_lease_event = event
        is_paused_after_error = self._resumes_at is not None
        if self._machine.finished or is_paused_after_error:
            return  # the task is gone, or the machine that replaces the failed one will rediscover the state

        # Effects and hooks must not call this method again. Operations and probes report later, from their own tasks.
        assert not self._is_stepping, "fed from inside an effect"
        self._is_stepping = True
        try:
            event = redact_event(event, self._redact)
            was_start_owed = self.task_state.is_start_owed
            effects = self._machine.step(event, self._context.clock())
            if was_start_owed and not self.task_state.is_start_owed and self.task_state.task is not None:
                self._context.hooks.record_start(self.task_state.task)
            self._context.hooks.on_step(self.task_state, event)
            for effect in effects:
                self._execute_effect(effect)
            if self._machine.finished:
                for probe in self._probes.values():
                    probe.cancel()
                self._context.finished(self._machine.task_id)
        except Exception as error:
            log.exception("task_internal_error", task=self._machine.task_id, trigger=type(event).__name__)
            self._pause_after_error(error)
        finally:
            self._is_stepping = False
        self._stepped.set()

    async def run(self) -> None:
        """Fire the timers of the task's state machine until the task is fully removed."""
        while not self._machine.finished:
            self._stepped.clear()
            # Sleep until the machine's timer is due or, after an internal error, until the machine is to be replaced.
            # Any event that is handled meanwhile sets `_stepped`, because it may have changed that time.
            wake_at = self._machine.wake_at if self._resumes_at is None else self._resumes_at
            timeout_s = None if wake_at is None else max(0.0, wake_at - self._context.clock())
            try:
                async with asyncio.timeout(timeout_s):
                    await self._stepped.wait()
            except TimeoutError:
                if self._resumes_at is None:
                    self.handle_event(events.TimerFired())
                else:
                    self._resume_with_new_machine()

    def _redact(self, text: str) -> str:
        """Remove the task's secrets and environment values from a text, using the cache."""
        task = self.task_state.task or self.task
        if task is not None and text not in self._redaction_cache:
            if len(self._redaction_cache) >= REDACTION_CACHE_ENTRIES_MAX:
                self._redaction_cache.clear()
            self._redaction_cache[text] = self._context.hooks.redact(text, task)
        return self._redaction_cache.get(text, text)

    def _pause_after_error(self, error: Exception) -> None:
        """Cancel all work after an internal error, report the error, and schedule a new state machine."""
        self._internal_error_count += 1
        delay_s = self._context.settings.engine.delay_s(self._internal_error_count)
        self._resumes_at = self._context.clock() + delay_s

        for pending in (self._operation, *self._probes.values()):
            if pending is not None and pending is not asyncio.current_task():
                pending.cancel()
        self._operation = None
        self._probes.clear()
        if self.task is None:
            return

        # Keep the last status, and show the error as its message.
        task = self.task
        status = self._published_status or TaskStatus(
            task=task.id,
            service=task.service,
            revision=task.revision,
            phase=Phase.PENDING,
            resumptions=task.resumptions,
        )
        cause = type(error).__name__
        with log_and_suppress_errors("task_error_not_redacted"):
            cause += f": {self._redact(str(error))}"
        message = f"internal error in this node's agent, {cause}; retrying in {delay_s:g} s"
        self._published_status = status.model_copy(update={"message": message[:MESSAGE_CHARS_MAX]})
        with log_and_suppress_errors("task_error_not_published"):  # publishing may be what has failed
            self._context.publish(self.task.id, self._published_status)

    def _resume_with_new_machine(self) -> None:
        """Replace the state machine that raised an exception with a new one, which rediscovers the container."""
        self._resumes_at = None
        if self.task is None and self._published_status is not None:
            # The task was deleted meanwhile. The new machine has published nothing, so withdraw the status here.
            self._published_status = None
            with log_and_suppress_errors("task_status_not_withdrawn"):
                self._context.publish(self._machine.task_id, None)

        # The new machine knows nothing, so repeat the events that it would not receive again.
        self._machine = TaskStateMachine(self._machine.task_id, self._context.settings)
        self._send_assignment()
        self.handle_event(self._last_port_event)
        if self._last_lease_event is not None:
            self.handle_event(self._last_lease_event)

    def _execute_effect(self, effect: events.Effect) -> None:
        """Carry out one effect of the state machine. Probes and operations continue as background tasks."""
        task_id = self._machine.task_id
        group = self._context.group
        match effect:
            case events.PublishStatus():
                self._published_status = effect.status
                self._context.publish(task_id, effect.status)
            case events.RunProbe():
                if (previous_probe := self._probes.get(effect.readiness)) is not None:
                    previous_probe.cancel()
                self._probes[effect.readiness] = group.create_task(self._run_probe(effect))
            case events.CancelOperation():
                assert self._operation is not None
                self._operation.cancel()
                self._operation = None
            case _:
                self._operation = group.create_task(self._run_operation_and_report(effect))

    async def _probe(self, request: events.RunProbe) -> events.ProbeFinished:
        """Run a probe. A temporary clone yields to production, so a busy node must not make it unhealthy."""
        context = self._context
        state = context.hooks.state()
        margin_s = context.settings.query_timeout_s
        if self.task is None or not state.is_temporary_clone(stack_of(self.task.service)):
            return await run_probe(request, context.runtime, margin_s)
        task_ids = contention.list_local_tasks(state, context.node_id, stack_of(self.task.service))
        measure_delay = partial(contention.measure_delay_share, context.runtime, task_ids)
        return await run_patient_probe(request, context.runtime, margin_s, measure_delay)

    async def _run_probe(self, request: events.RunProbe) -> None:
        """Run a probe and send its result to the state machine. An error of the agent makes the result inconclusive."""
        started_at = self._context.clock()
        frozen_before_s = self.frozen_time.total_s
        try:
            if self.task is not None:
                request = replace(request, probe=await self._context.hooks.provide_probe(self.task, request.probe))
            result = await self._probe(request)
            # A failure is excused only if the container was frozen for a notable part of the probe. If any overlap
            # excused it, a service that is frozen for snapshots every few seconds could hang unnoticed.
            frozen_s = self.frozen_time.total_s - frozen_before_s
            took_s = self._context.clock() - started_at
            if result.verdict is ProbeVerdict.FAILED and frozen_s > FROZEN_FRACTION_MAX * took_s:
                message = "it was frozen for a snapshot"
                result = events.ProbeFinished(request.run, ProbeVerdict.INCONCLUSIVE, message, request.readiness)
            # A task that is kept waiting would look idle in a sample.
            if result.verdict is ProbeVerdict.FAILED and request.sample is not None and not result.delay_share:
                task_id = self._machine.task_id
                sample = await take_sample(request.sample, task_id, request.container, self._context.runtime)
                result = replace(result, sample=sample)
        except SwarmletError as error:
            result = events.ProbeFinished(request.run, ProbeVerdict.INCONCLUSIVE, str(error), request.readiness)
        except Exception as error:
            log.exception("probe_internal_error", task=self._machine.task_id)
            result = events.ProbeFinished(
                request.run, ProbeVerdict.INCONCLUSIVE, f"{type(error).__name__}: {error}", request.readiness
            )

        # Drop the result if a newer probe of the same kind (readiness or not) has replaced this one.
        if self._probes.get(request.readiness) is asyncio.current_task():
            del self._probes[request.readiness]
            self.handle_event(result)

    async def _run_operation_and_report(self, operation: events.OperationEffect) -> None:
        result = await self._run_operation(operation)
        if self._operation is asyncio.current_task():  # not cancelled meanwhile
            self._operation = None
            self.handle_event(result)
            self._update_damage_report(operation, result)

    def _update_damage_report(self, operation: events.OperationEffect, result: events.Event) -> None:
        """Report the task's image if the engine's repairs keep failing, and withdraw that once the task has started."""
        retries = self.task_state.retries
        if self.task is None:
            return
        if isinstance(operation, events.StartContainer) and isinstance(result, events.OperationSucceeded):
            self._context.damage.withdraw(self.task.template.image)
        elif retries.is_damage_lasting and retries.has_failed_with(EngineDamaged):
            self._context.damage.report(self.task.template.image, retries.reason)

    async def _run_operation(self, operation: events.OperationEffect) -> events.Event:
        """Run an operation with its timeout, and return its result event. Every error becomes `OperationFailed`."""
        timeout_s = self._timeout_s(operation)
        try:
            async with asyncio.timeout(timeout_s):
                return await self._call_runtime(operation)
        except ContainerRuntimeError as error:
            if isinstance(error, ImageUnavailable):
                self._context.images.invalidate(error.image)
            if isinstance(error, EngineDamaged):
                self._context.images.invalidate(self._local_image_name)
                self._context.damage.fault_count += 1
            exit_code = error.exit_code if isinstance(error, ProgramUnrunnable) else None
            return events.OperationFailed(type(error), str(error), exit_code)
        except TimeoutError:
            name = _call_name(operation)
            log.warning("runtime_call_timed_out", call=name, task=self._machine.task_id, timeout_s=timeout_s)
            limit = f"within {timeout_s:g} s" if timeout_s else "in time"
            message = f"{self._context.runtime.name} did not respond {limit} ({name})"
        except Exception as error:
            # A bug in the runtime must not affect other tasks.
            log.exception("runtime_call_failed", call=_call_name(operation), task=self._machine.task_id)
            message = f"{type(error).__name__}: {error}"
        return events.OperationFailed(ContainerRuntimeError, message)

    async def _call_runtime(self, operation: events.OperationEffect) -> events.Event:
        """Make the runtime calls for one operation, and return the event that reports its success."""
        runtime = self._context.runtime
        match operation:
            case events.EnsureImage(image, policy, digest, signed_by):
                revision = self.task.revision if self.task is not None else None
                stack = stack_of(self.task.service) if self.task is not None else ""
                local_image = await self._context.images.ensure_present(
                    image, policy, digest, revision, signed_by, stack
                )
                self._local_image_name = local_image.name
                return events.ImageReady(local_image.digest)
            case events.CreateContainer():
                # A newer agent may have written a part of the task that this version cannot read.
                if (unreadable_part := self._context.unreadable(operation.task.id)) != "":
                    raise ContainerFailed(
                        f"it uses a feature that this version doesn't support: upgrade swarmlet ({unreadable_part})"
                    )
                return await self._create(operation.task)
            case events.StartContainer():
                if self.task is not None:
                    await self._context.hooks.provide_files(self.task)  # again, since a reboot deletes the files
                    if self._context.hooks.volumes is not None:
                        await self._context.hooks.volumes.check(self.task)
                on_address = partial(self._announce_address, operation.container)
                async with self._stage_host_paths(self.task) as staged_paths:
                    task = self.task_state.task
                    with self._context.hooks.starting(task) if task else nullcontext():
                        running = await runtime.start(operation.container, staged_paths.keys(), on_address)
                return events.OperationSucceeded(running)
            case events.StopContainer():
                await runtime.stop(operation.container, operation.grace_s)
            case events.RemoveContainer():
                await self._remove(operation.container)
            case events.InspectContainer():
                listing = await self._context.inventory.list_containers()
                return events.ContainerInspected(listing.containers.get(self._machine.task_id))
            case _:
                assert_never(operation)
        return events.OperationSucceeded()

    async def _announce_address(self, container: ContainerId, address: str) -> None:
        """Publish the address of a container whose program is about to run, and wait until it can be used.

        Raises:
            NoSuchContainer: If the task was stopped meanwhile. Its program must then not run.
        """
        if self.task_state.task is not None:
            await self._context.hooks.before_program(self.task_state.task, container, address)
        self.handle_event(events.AddressAssigned(address))
        if self.task is not None:
            await self._context.hooks.wait_for_network(self.task)

        may_remove_containers = self.task_state.restriction is None
        if not self.task_state.wants_to_run and may_remove_containers:
            # An initialised container never exits, so it would keep its address and its mounts.
            await self._remove(container)
            raise NoSuchContainer(container)

    async def _remove(self, container: ContainerId) -> None:
        await self._context.hooks.before_removal(container)
        await self._context.hooks.save_files(self.task_state.task, container)
        await self._context.runtime.remove(container)

    async def _create(self, task: Task) -> events.ContainerCreated:
        """Build the task's container spec, prepare its files and volumes, and create the container."""
        context = self._context
        image = self._local_image_name or task.template.image
        template = await context.hooks.provide_template(task)
        image_details = await context.images.describe(image, task.revision, context.settings.call_timeout_s)
        uses_image_check = template.health_check is None and template.image_health_check.enabled
        image_check = image_details.health_check if uses_image_check else None

        # The task's identity is passed as environment variables, and fills placeholders in its environment and host
        # name.
        task_variables = build_task_variables(task.id, task.service, task.slot, context.node_id, context.node_name)
        if task.run:  # the id of the job run that the task belongs to, if any
            task_variables |= {"SWARMLET_RUN": task.run}
        environment = {name: expand_placeholders(value, task_variables) for name, value in template.environment.items()}
        hostname = expand_placeholders(template.options.hostname, task_variables)
        options = template.options.model_copy(update={"hostname": hostname})
        template = template.model_copy(update={"image": image, "environment": environment, "options": options})

        resolved_template = resolve_command(template, image_details)
        if prelude := context.hooks.build_prelude(resolved_template, image_details.environment):
            template = add_prelude(resolved_template, prelude)

        spec = ContainerSpec(
            task=task.id,
            service=task.service,
            name=f"swarmlet-{task.service}-{task.id}",
            template=template,
            pod=_pod_name(task),
            environment=task_variables,
            image_check=image_check,
            network=context.hooks.network(task.service),
            files_dir=await context.hooks.provide_files(task),
        )
        # Only a replica that stores data gets a stable host name. A task without data may run at the same time as its
        # replacement, so the two must not share a name.
        stores_data = template.writes_data or bool(image_details.volumes)
        is_service_replica = not task.run  # and not the task of a job run
        if stores_data and is_service_replica:
            _stack, _, service_name = task.service.partition(".")
            name = replica_host_name(service_name, task.slot, context.node_name)
            spec = replace(spec, replica_host_name=name)

        if context.hooks.volumes is not None:
            spec = await context.hooks.volumes.prepare(task, spec, image_details.volumes)
        async with self._stage_host_paths(task) as staged_paths:
            spec = replace(spec, staged_paths=staged_paths)
            container = await context.devices.create(spec, task.devices)
        return events.ContainerCreated(container, image_check)

    def _stage_host_paths(self, task: Task | None) -> AbstractAsyncContextManager[Mapping[str, StagedPath]]:
        if task is None or self._context.hooks.volumes is None:
            return nullcontext({})
        return self._context.hooks.volumes.stage_host_paths(task)

    def _timeout_s(self, operation: events.OperationEffect) -> float | None:
        settings = self._context.settings
        match operation:
            case events.EnsureImage():
                return None  # the runtime ends a pull that makes no progress
            case events.InspectContainer():
                # One timeout for a listing that is already in progress, one for our own listing, and one as a margin.
                return 3 * settings.query_timeout_s
            case events.StopContainer():
                return operation.grace_s + settings.call_timeout_s
            case _:
                return settings.call_timeout_s


def _pod_name(task: Task) -> str:
    """Return the name of the pod shared by a stack's tasks in the same slot, or "" if the task has no pod."""
    stack = stack_of(task.service)
    return f"swarmlet-pod-{stack}.{task.template.pod}-{task.slot}" if task.template.pod else ""


def _call_name(operation: events.OperationEffect) -> str:
    """Return an operation's short name for logs and messages, such as "Start" for `StartContainer`."""
    return type(operation).__name__.removesuffix("Container")
