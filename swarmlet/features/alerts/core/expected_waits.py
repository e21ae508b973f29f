"""Recognizes the work that a service is expected to wait for, such as a restore, a migration or an image pull.

An expected wait postpones an alert, and never rules it out: the alert fires once the work has made no progress for its
deadline. Failing tasks are not waiting.
"""

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from swarmlet.features.alerts.core.cluster_rules import AlertContext
from swarmlet.features.volumes.core.health import count_copied_bytes
from swarmlet.model.machines import MachineState
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Phase
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.volume_claims import blocking_operation
from swarmlet.model.volumes import OperationStep
from swarmlet.workloads.controllers.absences import list_volumes
from swarmlet.workloads.controllers.dependencies import find_dependencies
from swarmlet.workloads.controllers.outcome import ReconcileInput


class ExpectedWait(NamedTuple):
    """Work in progress that keeps some of a service's tasks from being ready."""

    deadline_s: float
    """How long the work may go without progress."""
    progress: Hashable
    """A value that changes whenever the work advances."""


class ExpectedWaits:
    """Finder of the work that one service is waiting for."""

    def __init__(self, context: AlertContext, service: Service) -> None:
        self._context = context
        self._state = context.state
        self._service = service

    def is_frozen(self) -> bool:
        """Return whether a snapshot is pausing the service's tasks, which then fail their probes."""
        operations = map(self._state.operation_of, list_volumes(self._state, self._service))
        return any(operation and operation.step is OperationStep.CAPTURING for operation in operations)

    def find_wait(self, unready: Sequence[Task], *, lacks_capacity: bool, is_outage: bool) -> ExpectedWait | None:
        """Return the wait that accounts for the service's missing and unready tasks, if there is one.

        Args:
            unready: The tasks that should run but are not ready.
            lacks_capacity: Whether the scheduler finds no node for a missing task.
            is_outage: Whether the service has served before, and has no ready task now.
        """
        service = self._service
        if self._awaits_data(service) or self.is_frozen():
            return ExpectedWait(service.spec.rollout.deadline_s, self._measure_data_progress())
        if lacks_capacity:
            return self._find_machine_wait()
        if service.hold and not unready:
            return ExpectedWait(service.spec.rollout.deadline_s, self._measure_data_progress())
        if not unready:
            return self._find_dependency_wait()

        # A slow pull is no excuse for an outage, since an update pulls before it stops the old task.
        are_all_pulling = all(map(self._is_pulling, unready))
        if are_all_pulling and not is_outage:
            return ExpectedWait(service.spec.rollout.deadline_s, tuple(map(self._count_pulled_bytes, unready)))
        return None

    def _find_machine_wait(self) -> ExpectedWait | None:
        """Return the wait for a machine that a node pool has bought for the service."""
        for stored in self._state.machines.values():
            machine = stored.value
            pool = self._state.node_pools.get(machine.pool)
            is_coming = machine.state in (MachineState.REQUESTED, MachineState.CREATED)
            if pool is not None and is_coming and self._service.id in machine.bought_for:
                return ExpectedWait(pool.value.join_timeout_s, None)  # to buy another machine is no progress
        return None

    def _find_dependency_wait(self) -> ExpectedWait | None:
        """Return the wait for the dependencies that are starting, or running to completion like a migration."""
        deadlines_s = []
        progress: list[Hashable] = []
        for dependency in find_dependencies(self._state, [self._service]):
            tasks = [stored.value for stored in self._state.tasks_of(dependency.id)]
            busy_tasks = [task for task in tasks if self._is_busy(dependency, task)]
            if not busy_tasks and not self._awaits_data(dependency):
                continue
            deadlines_s.append(dependency.spec.rollout.deadline_s)
            if dependency.spec.job is not None:
                deadlines_s.append(dependency.spec.job.deadline_s)
            progress += [(task.id, self._count_pulled_bytes(task)) for task in busy_tasks]
        if not deadlines_s:
            return None
        # A migration has no rollout settings of its own, and gets the deadline of the service that waits for it.
        deadlines_s.append(self._service.spec.rollout.deadline_s)
        return ExpectedWait(max(deadlines_s), (frozenset(progress), self._measure_data_progress()))

    def _is_busy(self, dependency: Service, task: Task) -> bool:
        """Return whether a dependency's task is on its way to the state that its dependents wait for."""
        status = self._context.observed.status_of(task)
        if task.desired is DesiredTaskState.STOP:
            return status is not None and status.phase is Phase.STOPPING  # its successor comes next
        if not task.may_start:
            return False
        if status is None:
            return True
        if status.phase is Phase.EXITED or status.crash_looping or status.missing_image:
            return False
        runs_to_completion = dependency.spec.job is not None or is_init_service(dependency.spec)
        return runs_to_completion or status.never_ready or status.is_awaiting_container or status.is_provisional

    def _awaits_data(self, service: Service) -> bool:
        """Return whether a move, a restore or a failover keeps a service's tasks from running."""
        names = [volume.name for volume in list_volumes(self._state, service)]
        return bool(blocking_operation(self._state, names))

    def _measure_data_progress(self) -> Hashable:
        """Return how far the operations on the stack's volumes have come. A hold may wait for any of them."""
        inputs = ReconcileInput(self._state, self._context.observed, self._context.now)
        progress = set()
        for volume in self._state.volumes_of_stack(self._service.stack):
            if operation := self._state.operation_of(volume):
                progress.add((operation.kind, operation.step, count_copied_bytes(inputs, operation)))
        return frozenset(progress)

    def _is_pulling(self, task: Task) -> bool:
        status = self._context.observed.status_of(task)
        return status is not None and status.phase is Phase.PULLING and not status.missing_image

    def _count_pulled_bytes(self, task: Task) -> int | None:
        """Return how much of a task's image has arrived, or None if the task is not pulling it."""
        if not self._is_pulling(task):
            return None
        pull = self._context.observed.nodes[task.node].find_pull(task.template.image)
        return pull.done_bytes if pull else 0
