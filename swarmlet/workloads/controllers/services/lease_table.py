"""The leader's table of leases for exclusive (at-most-one) tasks and fenced volume writers. Pure; times are monotonic.

- A lease is granted only to a task assigned to the requesting node whose volumes have not changed their epoch or
  primary. An exclusive task gets it only while no other task of its service is desired to run. The caller must confirm
  its leadership after receiving the request.
- A stopping task gets leases for its drain time and grace period plus some slack, so it can shut down cleanly.
- Once a stopping task's lease has expired, `expiry_times` revokes it for good. Only then is it replaced.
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
    """The leases, or time-limited permissions to run a task, that the leader granted in the current Raft term."""

    def __init__(self) -> None:
        self._term = 0
        self._term_began_at = 0.0
        self._granted_at: dict[TaskId, float] = {}
        """The time of each task's latest lease."""
        self._stopping_since: dict[TaskId, float] = {}
        """When this leader first saw that each task was told to stop."""
        self._revoked_tasks: set[TaskId] = set()
        """Stopping tasks whose lease has expired and must never be renewed."""

    def begin_term(self, term: int, now: float) -> None:
        """Reset the table if the Raft term is new.

        Call this before any other method. `now` must be later than the election, because the table assumes that the
        previous leader granted no lease after that time.
        """
        if term == self._term:
            return
        self._term = term
        self._term_began_at = now
        self._granted_at = {}
        self._stopping_since = {}
        self._revoked_tasks = set()

    def grant(self, node: NodeId, requested: Collection[TaskId], state: ClusterState, now: float) -> list[TaskId]:
        """Renew the requested leases and return those granted. Read `state` after confirming leadership."""
        leased_tasks = self._sync_with_tasks(state.tasks, now)

        # An exclusive service must never have two tasks running. Collect its tasks that should be running, so that no
        # lease is granted while there are several.
        exclusive_by_service: dict[ServiceId, set[TaskId]] = defaultdict(set)
        for task_id, task in leased_tasks.items():
            if task.desired is DesiredTaskState.RUN and task.template.exclusive:
                exclusive_by_service[task.service].add(task_id)

        granted = []
        for task_id in requested:
            if task_id not in leased_tasks:
                continue
            task = leased_tasks[task_id]
            # If the task's volume was restored or moved to another node, refuse the renewal. The task's node then kills
            # it, so that it cannot keep writing to an obsolete copy.
            if volume_problem(state, task):
                continue
            if self._may_run(node, task, exclusive_by_service[task.service], now):
                granted.append(task.id)
        self._granted_at |= dict.fromkeys(granted, now)
        return granted

    def expiry_times(self, tasks: Tasks, now: float, wall_now: float) -> ExclusiveTaskLeases:
        """Return each lease's wall-clock expiry, and permanently revoke the expired leases of stopping tasks."""
        wall_expiries = {}
        for task_id, task in self._sync_with_tasks(tasks, now).items():
            expires_at = self._expiry_of(task)
            # The caller may start a replacement because this lease has expired, so a late renewal must be refused.
            is_stopping = task_id in self._stopping_since
            if is_stopping and expires_at <= now:
                self._revoked_tasks.add(task_id)
            wall_expiries[task_id] = wall_now + expires_at - now  # converts monotonic to wall-clock time

        # A task that this leader does not know yet may hold a lease from an earlier term, granted at the latest when
        # this term began. `LEADER_WAIT_FACTOR` adds a margin, because the node's clock may run at another rate.
        wait_s = LEASE_S * LEADER_WAIT_FACTOR
        default_expiry = wall_now + self._term_began_at + wait_s - now  # converts monotonic to wall-clock time
        return ExclusiveTaskLeases(wall_expiries, default_expiry)

    def _sync_with_tasks(self, tasks: Tasks, now: float) -> dict[TaskId, Task]:
        """Update the table to match the stored tasks, and return the tasks that need a lease."""
        leased_tasks = {}
        stopping_since = {}
        for task_id, stored in tasks.items():
            task = stored.value
            if not task.template.needs_lease:
                continue
            leased_tasks[task_id] = task
            if task.desired is DesiredTaskState.STOP:
                stopping_since[task_id] = self._stopping_since.get(task_id, now)

        # Forget the tasks that no longer exist, so that the table does not grow without limit.
        self._stopping_since = stopping_since
        self._revoked_tasks.intersection_update(stopping_since)
        self._granted_at = {task_id: at for task_id, at in self._granted_at.items() if task_id in leased_tasks}
        return leased_tasks

    def _may_run(self, node: NodeId, task: Task, exclusive_ids: set[TaskId], now: float) -> bool:
        """Return whether `node` may get a lease for the task.

        `exclusive_ids` are the exclusive tasks of the same service that should be running.
        """
        if task.node != node or task.id in self._revoked_tasks:
            return False
        competing_ids = exclusive_ids - {task.id}
        if task.template.exclusive and competing_ids:
            return False
        if task.id not in self._stopping_since:
            return True
        # A stopping task gets leases only for as long as a clean shutdown may take. Otherwise a task that never
        # finishes stopping would block its replacement forever.
        stopping_s_max = task.template.stop_timeout_s + STOPPING_SLACK_S
        return now < self._stopping_since[task.id] + stopping_s_max

    def _expiry_of(self, task: Task) -> float:
        """Return the monotonic time after which the task's lease has certainly expired on its node."""
        # A task without an entry may still have a lease, which the previous leader granted just before this term.
        granted_at = self._granted_at.get(task.id, self._term_began_at)
        # The leader waits longer than the lease lasts, because the node's clock may run at another rate.
        return granted_at + task.template.lease_s * LEADER_WAIT_FACTOR
