"""The leader's table of leases for exclusive (at-most-one) tasks and fenced volume writers. Pure; times are monotonic.

- A lease is granted only to a task assigned to the requesting node whose volumes have not changed their epoch or
  primary. An exclusive task gets it only while no other task of its service is desired to run. The caller must confirm
  its leadership after receiving the request.
- A stopping task gets leases for its drain time and grace period plus some slack, so it can shut down cleanly.
- Once a stopping task's lease has expired, `expiry_times` closes it for good. Only then is it replaced.
- The table covers one Raft term. Leases of earlier terms are assumed to date from this term's start.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping

from swarmlet.model.exclusive import LEADER_WAIT_FACTOR, LEASE_S, STOPPING_SLACK_S, ExclusiveTaskLeases
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned
from swarmlet.model.volume_claims import volume_problem

Tasks = Mapping[TaskId, Versioned[Task]]


class LeaseTable:
    """The leases that the leader granted in the current Raft term."""

    def __init__(self) -> None:
        self._term = 0
        self._term_began_at = 0.0
        self._granted_at: dict[TaskId, float] = {}
        """The time of each task's latest lease."""
        self._stopping_since: dict[TaskId, float] = {}
        """When each stopping task was first seen as such."""
        self._closed: set[TaskId] = set()

    def begin_term(self, term: int, now: float) -> None:
        """Reset the table if the term is new. Call this first, with a `now` later than the election."""
        if term == self._term:
            return
        self._term = term
        self._term_began_at = now
        self._granted_at = {}
        self._stopping_since = {}
        self._closed = set()

    def grant(self, node: NodeId, requested: Collection[TaskId], state: ClusterState, now: float) -> list[TaskId]:
        """Renew the requested leases and return those granted. Read `state` after confirming leadership."""
        leased_tasks = self._observe(state.tasks, now)

        # A service has at most one such task, unless it has just become exclusive.
        exclusive_by_service: dict[ServiceId, set[TaskId]] = defaultdict(set)
        for task_id, task in leased_tasks.items():
            if task.desired is DesiredTaskState.RUN and task.template.exclusive:
                exclusive_by_service[task.service].add(task_id)

        granted = []
        for task_id in requested:
            if task_id not in leased_tasks:
                continue
            task = leased_tasks[task_id]
            # Refusing the renewal fences a writer whose volume has another epoch or primary by now.
            if volume_problem(state, task):
                continue
            if self._may_run(node, task, exclusive_by_service[task.service], now):
                granted.append(task.id)
        self._granted_at |= dict.fromkeys(granted, now)
        return granted

    def expiry_times(self, tasks: Tasks, now: float, wall_now: float) -> ExclusiveTaskLeases:
        """Return each lease's wall-clock expiry, and close the expired leases of stopping tasks."""
        wall_expiries = {}
        for task_id, task in self._observe(tasks, now).items():
            expires_at = self._expiry_of(task)
            # The caller may start a successor on this result, so a late request must not revive the lease.
            if task_id in self._stopping_since and expires_at <= now:
                self._closed.add(task_id)
            wall_expiries[task_id] = wall_now + expires_at - now

        # A task that this leader does not know yet may hold a lease from an earlier term.
        default_expiry = wall_now + self._term_began_at + LEASE_S * LEADER_WAIT_FACTOR - now
        return ExclusiveTaskLeases(wall_expiries, default_expiry)

    def _observe(self, tasks: Tasks, now: float) -> dict[TaskId, Task]:
        """Drop stale entries and return the tasks that need a lease."""
        leased_tasks = {}
        stopping_since = {}
        for task_id, stored in tasks.items():
            task = stored.value
            if not task.template.needs_lease:
                continue
            leased_tasks[task_id] = task
            if task.desired is DesiredTaskState.STOP:
                stopping_since[task_id] = self._stopping_since.get(task_id, now)

        self._stopping_since = stopping_since
        self._closed.intersection_update(stopping_since)
        self._granted_at = {task_id: at for task_id, at in self._granted_at.items() if task_id in leased_tasks}
        return leased_tasks

    def _may_run(self, node: NodeId, task: Task, desired: set[TaskId], now: float) -> bool:
        """Return whether the task may get a lease. `desired` holds its service's exclusive tasks that should run."""
        if task.node != node or task.id in self._closed:
            return False
        rivals = desired - {task.id}
        if task.template.exclusive and rivals:
            return False
        if task.id not in self._stopping_since:
            return True
        # Without a limit, a task that never finishes stopping would block its successor forever.
        patience_s = task.template.stop_timeout_s + STOPPING_SLACK_S
        return now < self._stopping_since[task.id] + patience_s

    def _expiry_of(self, task: Task) -> float:
        # No entry does not mean no lease: the previous leader may have granted one just before this term.
        granted_at = self._granted_at.get(task.id, self._term_began_at)
        # The leader waits longer than the lease lasts, because the node's clock may run at another rate.
        return granted_at + task.template.lease_s * LEADER_WAIT_FACTOR
