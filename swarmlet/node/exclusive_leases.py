"""Leases for exclusive tasks and volume writers, requested by nodes and granted by the leader. See `model.exclusive`.

- A lease counts from the time of the request, however late the response arrives.
- A granted lease is first written to a file, which the task's lease guard reads. The guard is a process that kills the
  task when the lease expires. Only then is the node loop told about the lease.
- The leader confirms its leadership first, then grants from the committed state.
- A failed renewal is retried at once. Nothing else happens until a lease expires.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import Protocol

import structlog

from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.core.events import RejectionReason
from swarmlet.cluster.raft.leader_calls import RaftRequestRejected
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.cluster.transport.id_lists import IdList
from swarmlet.errors import SwarmletError
from swarmlet.model.exclusive import KILL_S, LEASE_S, RENEW_TIMEOUT_S, RENEWALS_PER_LEASE, ExclusiveTaskLeases
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.runtime.lease_files import LeaseFiles, boot_clock_s
from swarmlet.workloads.controllers.services.lease_table import LeaseTable

# Any member may call this, because the leader grants a node leases only for the tasks assigned to that node.
RENEW_RPC = Rpc("exclusive.renew", IdList, IdList, TrustLevel.MEMBER, RENEW_TIMEOUT_S)
RETRY_PAUSE_S = 0.25
"""Keeps an error that occurs instantly, such as a full disk, from causing a busy loop."""

log = structlog.get_logger()


class LeasedTasks(Protocol):
    """The part of the node loop that deals with leases."""

    def statuses(self) -> Mapping[TaskId, TaskStatus]:
        """Return the status of each local task."""

    def extend_lease(self, task: TaskId, duration_s: float) -> None:
        """Let a task run for that much longer."""


class ExclusiveLeases:
    """Renews this node's leases for exclusive tasks and, on the leader, grants them."""

    def __init__(
        self, consensus: Consensus, network: PeerNetwork, node_loop: LeasedTasks, runtime: Runtime, files: LeaseFiles
    ) -> None:
        self._consensus = consensus
        self._node_loop = node_loop
        self._runtime = runtime
        self._lease_files = files
        self._granted_leases = LeaseTable()
        """The leases that this node has granted as the leader."""
        self.counters = {"renewals": 0, "renewals_failed": 0, "grants": 0}
        network.serve(RENEW_RPC, self._grant)

    # Node side

    def restore_from_disk(self) -> None:
        """Restore the leases that the previous agent stored on disk. Call this first."""
        now = boot_clock_s()
        for task, expires_at in self._lease_files.all().items():
            self._node_loop.extend_lease(task, expires_at - now)

    async def run(self, *, removes_stale_files: bool = True) -> None:
        """Renew leases and remove stale lease files until cancelled."""
        previous_task_ids: frozenset[TaskId] = frozenset()
        may_have_stale_files = True
        with subscribe_to_signals(self._consensus.replica.changed) as state_changed:
            while True:
                state_changed.clear()
                tasks = self._local_leased_tasks()
                # Renew all leases in one request, as often as the shortest lease requires.
                shortest_lease_s = min((task.template.lease_s for task in tasks), default=LEASE_S)
                renew_at = time.monotonic() + shortest_lease_s / RENEWALS_PER_LEASE
                has_renewed = await self._request_renewal(tasks) if tasks else True
                # The firewall rules that cut off each task's network at its expiry must follow the new expiry times.
                self._runtime.move_fences()

                # A task that has stopped or was removed since the last round may leave a stale lease file behind.
                task_ids = frozenset(task.id for task in tasks)
                ended_task_ids = previous_task_ids - task_ids
                if ended_task_ids:
                    may_have_stale_files = True
                # The removal may need the leader too, so it is not tried after a failed renewal.
                if removes_stale_files and has_renewed and may_have_stale_files:
                    are_removed = await self._remove_stale_leases()
                    may_have_stale_files = not are_removed
                previous_task_ids = task_ids

                if not has_renewed:
                    renew_at = time.monotonic() + RETRY_PAUSE_S
                await self._wait_for_renewal(state_changed, task_ids, renew_at)

    async def _remove_stale_leases(self) -> bool:
        """Delete the lease files of removed tasks and return whether that succeeded.

        A task is killed when its lease file disappears, so the list of tasks must not be outdated. A Raft read barrier
        therefore brings this node's state up to date before any file is deleted.
        """
        try:
            if await asyncio.to_thread(self._lease_files.find_other_tasks, self._assigned_task_ids()):
                await self._consensus.read_barrier(RENEW_TIMEOUT_S)
                # Read the assignments again, because the barrier may have brought new tasks.
                await asyncio.to_thread(self._lease_files.remove_all_except, self._assigned_task_ids())
        except (SwarmletError, OSError) as error:  # includes TimeoutError
            log.info("lease_cleanup_failed", reason=str(error))
            return False
        return True

    async def _wait_for_renewal(
        self, state_changed: asyncio.Event, known_task_ids: frozenset[TaskId], renew_at: float
    ) -> None:
        """Wait until renewal is due or a new exclusive task appears."""
        while (remaining_s := renew_at - time.monotonic()) > 0:
            new_task_ids = {task.id for task in self._local_leased_tasks()} - known_task_ids
            if new_task_ids:
                return
            await wait_for_event(state_changed, remaining_s)
            state_changed.clear()

    async def _request_renewal(self, tasks: list[Task]) -> bool:
        """Ask the leader for the tasks' leases, store each granted lease, and return whether that succeeded."""
        # Read the clock before the call, so that the lease begins earlier here than on the leader.
        requested_at = boot_clock_s()
        try:
            response = await self._consensus.leader_calls.call(RENEW_RPC, IdList.of(task.id for task in tasks))
            granted_ids = set(response.ids)
            for task in tasks:
                if task.id not in granted_ids:
                    continue
                # The expiry is `KILL_S` early, so that the task is dead by the time its lease really ends.
                expires_at = requested_at + task.template.lease_s - KILL_S
                # Write the lease file before telling the node loop. The loop may start the container at once, and the
                # lease guard kills it if the file shows no valid lease.
                await asyncio.to_thread(self._lease_files.write, task.id, expires_at)
                self._node_loop.extend_lease(task.id, expires_at - boot_clock_s())
        except (SwarmletError, TimeoutError, OSError) as error:
            # Every kind of failure is handled alike: the caller retries, and otherwise the lease expires.
            self.counters["renewals_failed"] += 1
            log.warning("leases_not_renewed", tasks=len(tasks), reason=str(error) or "timed out")
            return False
        self.counters["renewals"] += 1
        return True

    def _local_leased_tasks(self) -> list[Task]:
        """Return this node's tasks that need a lease and have not stopped."""
        statuses = self._node_loop.statuses()
        tasks = []
        for task in self._consensus.replica.state.tasks_on(self._consensus.node_id):
            status = statuses.get(task.id)
            has_stopped = (
                status is not None and status.phase is Phase.STOPPED and status.resumptions == task.resumptions
            )
            if task.template.needs_lease and not has_stopped:
                tasks.append(task)
        return tasks

    def _assigned_task_ids(self) -> set[TaskId]:
        return {task.id for task in self._consensus.replica.state.tasks_on(self._consensus.node_id)}

    # Leader side

    def leases(self, wall_now: float) -> ExclusiveTaskLeases:
        """Return until when each exclusive task may still be running. Call only on a caught-up leader."""
        now = time.monotonic()
        self._granted_leases.begin_term(self._consensus.raft.term, now)
        return self._granted_leases.expiry_times(self._consensus.replica.state.tasks, now, wall_now)

    async def _grant(self, node: NodeId, request: IdList) -> IdList:
        """Grant the requested leases. Raises `RaftRequestRejected` if this node is not the leader."""
        requested = [TaskId(task_id) for task_id in request.ids]
        term = self._consensus.raft.term
        self._require_leadership(term)
        await self._consensus.read_barrier(RENEW_TIMEOUT_S)
        # The read barrier also succeeds if another node has become the leader meanwhile. So check again that this node
        # still leads the same term.
        self._require_leadership(term)

        now = time.monotonic()
        self._granted_leases.begin_term(term, now)
        granted = self._granted_leases.grant(node, requested, self._consensus.replica.state, now)
        self.counters["grants"] += len(granted)
        return IdList.of(granted)

    def _require_leadership(self, term: int) -> None:
        if not self._consensus.leads_term(term):
            raise RaftRequestRejected(RejectionReason.NOT_LEADER, self._consensus.leader_id)
