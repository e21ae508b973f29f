"""The node's level-triggered reconcile loop between assigned tasks and the runtime's containers.

- Nothing happens before the first call of `set_desired_tasks`: without the tasks, every container would look like an
  orphan.
- Each task has its own `TaskRunner`, so a slow pull or hung engine call blocks no other task.
- Engine events give fast reactions; container listings give correctness. A listing follows each RESYNC event and runs
  every `resync_s`. It corrects each task's state and reveals orphaned containers.
- Tasks start, and stop at the host's shutdown, in the order that `tasks.order` decides.
- Cancelling `run` leaves containers running. The next start adopts them by their labels.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from types import MappingProxyType

import structlog
from msgspec.structs import replace

from swarmlet._util.supervision import LoopSupervisor
from swarmlet._util.waiting import wait_for_event
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.node.account_files import measure_lost_files
from swarmlet.node.coalesced_calls import ContainerSnapshot, SharedContainerLister, SharedImagePuller
from swarmlet.node.container_files import ContainerFiles
from swarmlet.node.devices import DeviceAllocator, DeviceCatalog
from swarmlet.node.engine_damage import EngineDamageMonitor
from swarmlet.node.engine_monitor import EngineMonitor
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    ContainerEvent,
    ContainerId,
    ContainerRuntimeError,
    EventKind,
    LogLine,
    Runtime,
)
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.events import (
    ContainerListed,
    HostShuttingDown,
    LeaseExtended,
    Restriction,
    RetryRequested,
    VolumesChanged,
)
from swarmlet.node.tasks.order import LocalTask, OrderInput, decide_waits
from swarmlet.node.tasks.runner import RunnerContext, TaskHooks, TaskRunner

log = structlog.get_logger()

SHUTDOWN_POLL_S = 0.1
ORDER_POLL_S = 0.2
"""How often the dependencies of a waiting task are examined."""
RESTART_ADVICE = "run 'systemctl restart podman' on this node, which leaves containers running"
RETRYABLE_PHASES = (Phase.PENDING, Phase.BACKOFF)
NOTHING_UNREADABLE: Mapping[TaskId, str] = MappingProxyType({})


class UnknownTask(SwarmletError):
    """The task is not on this node."""

    def __init__(self, task: TaskId) -> None:
        super().__init__(f"task {task} is not on this node")


class NothingToRetry(SwarmletError):
    """A retry was requested for a task that is not pending or in backoff."""

    def __init__(self, task: TaskId, phase: str) -> None:
        super().__init__(f"task {task} is not waiting for a retry: it is {phase}")


class NoContainerYet(SwarmletError):
    """The task has no container to read logs from yet."""

    def __init__(self, task: TaskId, message: str) -> None:
        super().__init__(f"task {task} has no container yet" + (f": {message}" if message else ""))


class NodeReconciler:
    """Reconciler that keeps this node's containers in line with its assigned tasks."""

    def __init__(
        self,
        node_id: NodeId,
        node_name: str,
        runtime: Runtime,
        image_source: ImageProvider,
        publish: Callable[[TaskId, TaskStatus | None], None],
        table: LocalTaskTable,
        hooks: TaskHooks,
        settings: NodeSettings,
        devices: DeviceCatalog,
        clock: Callable[[], float],
        wall: Callable[[], float],
    ) -> None:
        self._node_id = node_id
        self._runtime = runtime
        self._settings = settings
        self._publish_to_cluster = publish
        self._clock = clock
        self._wall_clock = wall

        self._desired_tasks: dict[TaskId, Task] | None = None
        """The tasks assigned to this node, or None until `set_desired_tasks` is first called."""
        self._unreadable_tasks: Mapping[TaskId, str] = NOTHING_UNREADABLE
        """For each task that a newer agent version has written, the part that this version cannot read."""
        self._restartable_tasks: Collection[TaskId] | None = None
        """The only tasks that may start while the list of tasks may be outdated. None if the list is current."""
        self._desired_changed = asyncio.Event()
        self._listing_requested = asyncio.Event()
        self._loop_supervisor = LoopSupervisor(time.monotonic)
        self._is_host_stopping = False
        self._has_start_waits = False
        self._listing_problem = ""

        self._table = table
        # These three are the shared table's own dictionaries, so its readers see every change made here.
        self._runners = table.runners
        self._statuses = table.statuses
        self._lease_ends = table.lease_ends

        inventory = SharedContainerLister(runtime, clock, settings.query_timeout_s)
        self.images = SharedImagePuller(runtime, image_source, clock)
        self.damage = EngineDamageMonitor(runtime, self.images)
        self._context = RunnerContext(
            node_id=node_id,
            node_name=node_name,
            runtime=runtime,
            inventory=inventory,
            images=self.images,
            damage=self.damage,
            devices=DeviceAllocator(
                devices, runtime, inventory, self.statuses, lambda: tuple((self._desired_tasks or {}).values())
            ),
            settings=settings,
            clock=clock,
            group=asyncio.TaskGroup(),
            publish=self._record_and_publish_status,
            finished=self._remove_runner,
            hooks=hooks,
            unreadable=lambda task: self._unreadable_tasks.get(task, ""),
        )
        self._engine_monitor = EngineMonitor(runtime, lambda: bool(self._statuses), self._listing_requested.set, wall)
        self.changes = 0
        """Number of phase or health changes of local tasks so far."""

    def set_desired_tasks(
        self,
        tasks: Sequence[Task],
        unreadable: Mapping[TaskId, str] = NOTHING_UNREADABLE,
        restartable: Collection[TaskId] | None = None,
    ) -> None:
        """Set the complete list of tasks assigned to this node. Does not block.

        `unreadable` maps tasks written by a newer agent version (on any node) to the part that this version does not
        understand. Their containers are left unchanged, and no new ones are created.

        `restartable` is given while no leader has confirmed the list, which may then be outdated. Only the tasks in
        `restartable` may start their existing containers, and no container is created or removed.
        """
        other_nodes_tasks = [task.id for task in tasks if task.node != self._node_id]
        assert not other_nodes_tasks, f"tasks of other nodes: {other_nodes_tasks}"
        self._desired_tasks = {task.id: task for task in tasks}
        self._unreadable_tasks = unreadable
        self._restartable_tasks = restartable
        self._desired_changed.set()

    def extend_lease(self, task: TaskId, duration_s: float) -> None:
        """Allow an exclusive task to run for `duration_s` seconds from now. Does not block."""
        self._lease_ends[task] = self._clock() + duration_s
        if (runner := self._runners.get(task)) is not None:
            # The lease may start the task at once, so its dependencies are examined first.
            if runner.task is not None and runner.task_state.awaits_ordered_start:
                self._assign_tasks_to_runners()
            runner.handle_event(LeaseExtended(self._lease_ends[task]))

    def retry(self, task: TaskId) -> None:
        """Retry a pending or backed-off task without waiting for its delay. Raises `UnknownTask`, `NothingToRetry`."""
        runner = self._runners.get(task)
        status = self._statuses.get(task)
        if runner is None or status is None:
            raise UnknownTask(task)
        if status.phase not in RETRYABLE_PHASES:
            raise NothingToRetry(task, status.phase.value)
        log.info("task_retry_requested", task=task, phase=status.phase.value, message=status.message)
        runner.handle_event(RetryRequested())

    def set_drain_time(self, drain_s: float) -> None:
        """Change the default time for draining connections, also for the tasks that already run."""
        self._settings = replace(self._settings, drain_s=drain_s)
        self._context = replace(self._context, settings=self._settings)
        for runner in self._runners.values():
            runner.set_context(self._context)

    async def stop_tasks_for_shutdown(self) -> None:
        """Drain and stop all tasks by their own rules, dependents first, and wait until none runs or the time is up."""
        self._is_host_stopping = True
        settings = self._settings
        longest_stop_s = 0.0
        for task in self._table.local_tasks():
            drain_s = max(task.template.drain_s, settings.drain_s)
            longest_stop_s = max(longest_stop_s, drain_s + task.template.stop_grace_period_s)

        # After the last task has been told, wait as long as the slowest may take, but not beyond the shutdown timeout.
        began_at = self._clock()
        elapsed_s = 0.0
        last_wait_s = 0.0
        while elapsed_s < min(last_wait_s + longest_stop_s + settings.query_timeout_s, settings.shutdown_timeout_s):
            waits = self._decide_waits(self._table.local_tasks(), shutdown_s=elapsed_s)
            # Send the event in every round: after an internal error, a runner replaces its state machine with a new one
            # that does not know about the shutdown.
            for task_id, runner in list(self._runners.items()):
                if task_id not in waits and not runner.task_state.is_host_stopping:
                    runner.handle_event(HostShuttingDown())
            if not any(runner.task_state.is_active for runner in self._runners.values()):
                return
            await asyncio.sleep(SHUTDOWN_POLL_S)
            elapsed_s = self._clock() - began_at
            if waits:
                last_wait_s = elapsed_s
        log.warning("tasks_left_running_at_shutdown")

    async def send_signal(self, task: TaskId, number: int) -> None:
        """Signal a task's container, if it has one. Raises `ContainerRuntimeError`, `TimeoutError`."""
        runner = self._runners.get(task)
        if runner is not None and runner.task_state.container is not None:
            async with asyncio.timeout(self._settings.call_timeout_s):
                await self._runtime.send_signal(runner.task_state.container, number)

    def statuses(self) -> Mapping[TaskId, TaskStatus]:
        """Return a live, read-only view of the local task statuses."""
        return MappingProxyType(self._statuses)

    @property
    def engine_problem(self) -> str:
        """The description of the engine's current outage, or "" while it responds."""
        return self._engine_monitor.engine_problem

    def problems(self) -> tuple[str, ...]:
        """Return human-readable problems that keep this node from running tasks."""
        # A failing listing is reported only if the engine monitor has found no problem.
        engine_problems = self._engine_monitor.problems()
        if not engine_problems and self._listing_problem:
            engine_problems = (self._listing_problem,)
        return (*engine_problems, *self.damage.problems(), *self._loop_supervisor.problems())

    @property
    def counters(self) -> dict[str, int]:
        """Counters exported as metrics."""
        return {"networks_repaired": self._engine_monitor.networks_repaired, "engine_faults": self.damage.fault_count}

    def task_logs(self, task: TaskId, tail: int | None, follow: bool) -> AsyncGenerator[LogLine, None]:
        """Stream a task's logs, including a finished task that is still retained.

        Raises `UnknownTask`, `NoContainerYet`.
        """
        runner = self._runners.get(task)
        if runner is None:
            raise UnknownTask(task)
        if runner.task_state.container is None:
            status = self._statuses.get(task)
            raise NoContainerYet(task, status.message if status else "")
        return self._runtime.logs(runner.task_state.container, tail, follow)

    async def measure_files(self, task: TaskId) -> ContainerFiles:
        """Return the files that a task's container has outside its mounts."""
        runner = self._runners.get(task)
        container = runner.task_state.container if runner else None
        if container is None:
            # Until the engine has listed its containers, the task may have one nonetheless.
            return ContainerFiles(is_complete=self._table.is_listed)
        try:
            async with asyncio.timeout(self._settings.query_timeout_s):
                layer = await self._runtime.find_writable_layer(container)
        except (ContainerRuntimeError, TimeoutError):
            return ContainerFiles(is_complete=False)
        return ContainerFiles() if layer is None else await asyncio.to_thread(measure_lost_files, layer)

    async def save_stopped_files(self, service: str) -> None:
        """Save the files of a service's stopped tasks now. Their containers are removed only some time later."""
        for runner in list(self._runners.values()):
            task = runner.task_state.task
            if task is None or task.service != service:
                continue
            async with asyncio.timeout(self._settings.call_timeout_s):
                # A program may write its files as it stops.
                while not runner.task_state.wants_to_run and runner.task_state.is_active:  # noqa: ASYNC110
                    await asyncio.sleep(SHUTDOWN_POLL_S)
                if not runner.task_state.wants_to_run and runner.task_state.container is not None:
                    await self._context.hooks.save_files(task, runner.task_state.container)

    def redact(self, text: str, task: Task) -> str:
        """Remove a task's secrets and environment values from text that the task or the engine has written."""
        return self._context.hooks.redact(text, task)

    def container_of(self, task: TaskId) -> ContainerId | None:
        """Return the id of a task's container, if it has one."""
        runner = self._runners.get(task)
        return runner.task_state.container if runner else None

    def tasks_awaiting_quorum(self) -> list[Task]:
        """Return the tasks that cannot start until a leader has confirmed this node's state."""
        return [runner.task for runner in self._runners.values() if runner.task and runner.task_state.awaits_quorum]

    def recheck_volumes(self) -> None:
        """Make the tasks that wait for a volume check it again, for example after its local replica has changed."""
        if self._desired_tasks is not None:
            self._desired_changed.set()

    def request_firewall_check(self) -> None:
        """Request a check of the engine's firewall rules after the host's rules have changed."""
        self._engine_monitor.firewall_check_requested.set()

    async def run(self) -> None:
        """Reconcile tasks and monitor the engine until cancelled."""
        try:
            async with self._context.group as group:
                group.create_task(self._loop_supervisor.run(self._run_assignment_loop))
                group.create_task(self._loop_supervisor.run(self._run_resync_loop))
                group.create_task(self._follow_events())
                group.create_task(self._loop_supervisor.run(self._engine_monitor.run_ping_loop))
                group.create_task(self._loop_supervisor.run(self._engine_monitor.run_firewall_repair_loop))
        finally:
            await self._context.inventory.close()
            await self._context.images.close()

    # Passing the desired tasks to their runners

    async def _run_assignment_loop(self) -> None:
        """Update the runners whenever the desired tasks change, until cancelled."""
        # This loop is restarted after an exception, which may have interrupted an assignment. Trigger another one.
        if self._desired_tasks is not None:
            self._desired_changed.set()
        while True:
            if self._has_start_waits:
                await wait_for_event(self._desired_changed, ORDER_POLL_S)
            else:
                await self._desired_changed.wait()
            self._assign_tasks_to_runners()
            if not self._table.is_listed:
                self._listing_requested.set()

    def _assign_tasks_to_runners(self) -> None:
        """Give each desired task to its runner, starting one if needed, and tell the other runners to clean up."""
        self._desired_changed.clear()
        desired = self._desired_tasks
        assert desired is not None
        start_waits = self._decide_waits(desired.values())
        self._has_start_waits = bool(start_waits)
        for task_id, task in desired.items():
            # No new task is taken on while the host shuts down.
            if self._is_host_stopping and task_id not in self._runners:
                continue
            # After the first listing every container has a runner, so a task without a runner has no container.
            existing_runner = self._runners.get(task_id)
            runner = existing_runner or self._start_runner(task_id, has_no_container=self._table.is_listed)
            runner.assign(task, self._restriction_of(task_id), start_waits.get(task_id, ()))
            # The task's lease may have been granted before its runner existed.
            if existing_runner is None and (lease_end := self._lease_ends.get(task_id)) is not None:
                runner.handle_event(LeaseExtended(lease_end))

        # Tasks that are no longer desired lose their containers. A task that this version cannot read is exempt,
        # because it may still be assigned to this node.
        unassigned_ids = [id_ for id_ in self._runners if id_ not in desired and id_ not in self._unreadable_tasks]
        for task_id in unassigned_ids:
            self._runners[task_id].assign(None, self._restriction_of(task_id))
        self._block_on_host_ports()

        # A volume may have become available. Notify the tasks whose volume check has failed, and those whose running
        # operation may include such a check.
        for runner in list(self._runners.values()):
            state = runner.task_state
            is_busy_with_volumes = state.pending_operation is not None and runner.task and runner.task.volumes
            if state.retries.volume_failures or is_busy_with_volumes:
                runner.handle_event(VolumesChanged())

    def _decide_waits(self, tasks: Iterable[Task], shutdown_s: float | None = None) -> dict[TaskId, tuple[str, ...]]:
        """Return the tasks that wait for other services before they start or, at a shutdown, stop."""
        hooks = self._context.hooks
        inputs = OrderInput(
            node=self._node_id,
            tasks=[self._describe_for_order(task) for task in tasks],
            state=hooks.state(),
            observed=hooks.observed(),
            settings=self._settings,
            now=self._wall_clock(),
            is_confirmed=self._restartable_tasks is None,
            shutdown_s=shutdown_s,
        )
        return decide_waits(inputs)

    def _describe_for_order(self, task: Task) -> LocalTask:
        runner = self._runners.get(task.id)
        state = runner.task_state if runner else None
        # The runner of a new or resumed task does not know about it yet.
        if state is None or state.task is None or state.task.resumptions != task.resumptions:
            return LocalTask(task, status=None)
        return LocalTask(
            task,
            self._statuses.get(task.id),
            is_active=state.is_active,
            awaits_start=state.awaits_ordered_start,
            awaits_quorum=state.awaits_quorum,
            held_s=0.0 if state.held_since is None else self._clock() - state.held_since,
        )

    def _restriction_of(self, task: TaskId) -> Restriction | None:
        """Return what a task may do while the list of tasks may be outdated, or None if the list is current."""
        if self._restartable_tasks is None:
            return None
        return Restriction.RESTART_ONLY if task in self._restartable_tasks else Restriction.NO_START

    def _block_on_host_ports(self) -> None:
        """Block each task that needs a host port until the stopping container releases it."""
        stopping_task_by_port = {}
        for task_id, runner in self._runners.items():
            if not runner.task_state.wants_to_run:
                for port in runner.task_state.held_ports:
                    stopping_task_by_port[port] = task_id

        for runner in self._runners.values():
            needed_ports = runner.task.template.host_ports if runner.task and runner.task_state.wants_to_run else ()
            blockers = (stopping_task_by_port[port] for port in needed_ports if port in stopping_task_by_port)
            # One blocker at a time is enough, because this method runs again when a task stops. None unblocks the task.
            runner.set_blocked_by(next(blockers, None))

    def _start_runner(self, task_id: TaskId, has_no_container: bool) -> TaskRunner:
        """Create and start a task's runner. With `has_no_container`, the runner skips its initial inspection."""
        runner = TaskRunner(task_id, self._context, has_no_container)
        self._runners[task_id] = runner
        self._context.group.create_task(runner.run())
        return runner

    def _remove_runner(self, task_id: TaskId) -> None:
        """Forget a task that has been fully removed from this node."""
        del self._runners[task_id]
        self._lease_ends.pop(task_id, None)
        self._table.tasks_released.notify()
        # The task may have been assigned again meanwhile, or another task may be waiting for its host port.
        self._desired_changed.set()

    # Passing the engine's listings and events to the runners

    async def _run_resync_loop(self) -> None:
        """List the engine's containers periodically and on request, and back off while the listing fails."""
        failures = 0
        while True:
            delay_s = self._settings.resync_s if failures == 0 else self._settings.engine.delay_s(failures)
            try:
                async with asyncio.timeout(delay_s):
                    await self._listing_requested.wait()
            except TimeoutError:
                pass
            self._listing_requested.clear()
            # Until the desired tasks are known, every container would look like an orphan.
            if self._desired_tasks is None:
                continue

            failures += 1  # counted in advance, and reset if the listing succeeds
            try:
                listing = await self._context.inventory.list_containers()
            except (ContainerRuntimeError, TimeoutError) as error:
                log.warning("runtime_listing_failed", attempt=failures, reason=str(error) or "timed out")
                if isinstance(error, TimeoutError):
                    self._listing_problem = f"{self._runtime.name} hangs when listing containers: {RESTART_ADVICE}"
            except Exception:
                log.exception("runtime_listing_unreadable", attempt=failures)
            else:
                failures = 0
                self._apply_listing(listing)

    def _apply_listing(self, listing: ContainerSnapshot) -> None:
        """Start runners for containers without a task (orphans), and give every runner its container's state."""
        # Assign first, so that a newly assigned task's container is not taken for an orphan.
        self._assign_tasks_to_runners()
        self._listing_problem = self._describe_hanging_containers(listing)

        for task_id, container in listing.containers.items():
            if task_id not in self._runners and task_id not in self._unreadable_tasks:
                log.info("orphan_found", task=task_id, container=container.id, state=container.state.value)
                runner = self._start_runner(task_id, has_no_container=False)
                runner.assign(None, self._restriction_of(task_id))  # a runner without a task removes its container

        if not self._table.is_listed:
            # This is the first listing. Until now, every volume counted as possibly mounted by an unknown container.
            self._table.mark_listed()
            self.recheck_volumes()

        for task_id, runner in list(self._runners.items()):
            runner.handle_event(ContainerListed(listing.containers.get(task_id), listing.asked_at))
        self._block_on_host_ports()

    def _describe_hanging_containers(self, listing: ContainerSnapshot) -> str:
        """Return a problem message about the containers on which the engine hangs, or "" if there are none."""
        hanging_tasks = sorted(task for task, container in listing.containers.items() if container.blocks_engine)
        if not hanging_tasks:
            return ""
        first_task = hanging_tasks[0]
        status = self._statuses.get(first_task)
        service_note = f" of {status.service}" if status else ""
        count_note = f" and {len(hanging_tasks) - 1} more" if len(hanging_tasks) > 1 else ""
        return (
            f"{self._runtime.name} hangs on task {first_task}{service_note}{count_note}, while "
            f"other tasks are managed as usual: remove that service, then {RESTART_ADVICE}"
        )

    async def _follow_events(self) -> None:
        """Pass the engine's container events to the runners, and reconnect whenever the stream ends."""
        while True:
            try:
                async with aclosing(self._runtime.events()) as events:
                    async for event in events:
                        self._dispatch_event(event)
            except Exception:
                log.exception("runtime_events_unreadable")
            # The stream failed or the runtime was closed. Relist to catch up, and wait before reconnecting.
            self._listing_requested.set()
            await asyncio.sleep(self._settings.engine.initial_s)

    def _dispatch_event(self, event: ContainerEvent) -> None:
        if (runner := self._runners.get(event.task)) is not None:
            runner.handle_event(event)
        elif event.kind is not EventKind.EXITED:
            # Either events were missed (RESYNC), or an unknown task's container has started. A listing finds both.
            self._listing_requested.set()

    # Passing the runners' statuses to the rest of the agent

    def _record_and_publish_status(self, task_id: TaskId, status: TaskStatus | None) -> None:
        """Add timing information to a runner's status, then store and publish it. None withdraws the status."""
        previous = self._statuses.get(task_id)
        if status is None:
            self._statuses.pop(task_id, None)
        else:
            has_changed = previous is None or _status_key(previous) != _status_key(status)
            changed_at = self._wall_clock() if previous is None or has_changed else previous.changed_at
            # `pull_s` is the total time that the task has spent pulling its image. `changed_at` moves only when the
            # status changes, so an unchanged status adds nothing.
            pull_s = previous.pull_s if previous and previous.resumptions == status.resumptions else 0
            if previous is not None and previous.phase is Phase.PULLING:
                pull_s += max(0, int(changed_at - previous.changed_at))
            status = status.model_copy(update={"changed_at": changed_at, "pull_s": pull_s})
            self._statuses[task_id] = status

            if has_changed:
                self.changes += 1
                if status.phase is Phase.STOPPED:
                    self._desired_changed.set()  # its host ports and volumes are now free
                log.info(
                    "task_status",
                    task=task_id,
                    service=status.service,
                    phase=status.phase.value,
                    health=status.health.value,
                    message=status.message,
                )
        self._publish_to_cluster(task_id, status)


def _status_key(status: TaskStatus) -> tuple[Phase, Health, bool, int]:
    """Return the parts of a status whose change is logged and moves `changed_at`."""
    return status.phase, status.health, status.unready, status.resumptions
