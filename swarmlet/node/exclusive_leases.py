"""Leases for exclusive tasks and volume writers, requested by nodes and granted by the leader. See `model.exclusive`.

- A lease counts from the time of the request, however late the response arrives. It is written to disk for the task's
  guard before the node loop is notified.
- The leader confirms its leadership first, then grants from the committed state.
- A failed renewal is retried at once. Nothing else happens until a lease expires.
"""

import asyncio
import time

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
from swarmlet.model.observed import Phase
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime.interface import Runtime
from swarmlet.node.runtime.lease_files import LeaseFiles, boot_clock_s
from swarmlet.workloads.controllers.services.lease_table import LeaseTable

RENEW_RPC = Rpc("exclusive.renew", IdList, IdList, TrustLevel.MEMBER, RENEW_TIMEOUT_S)  # for its own tasks
RETRY_PAUSE_S = 0.25
"""Keeps an error that occurs instantly, such as a full disk, from causing a busy loop."""

log = structlog.get_logger()


class ExclusiveLeases:
    """Renews this node's leases for exclusive tasks and, on the leader, grants them."""

    def __init__(
        self, consensus: Consensus, network: PeerNetwork, node_loop: NodeReconciler, runtime: Runtime, files: LeaseFiles
    ) -> None:
        self._consensus = consensus
        self._node_loop = node_loop
        self._runtime = runtime
        self._files = files
        self._book = LeaseTable()
        self.counters = {"renewals": 0, "renewals_failed": 0, "grants": 0}
        network.serve(RENEW_RPC, self._grant)

    # Node side

    def restore_from_disk(self) -> None:
        """Restore the leases that the previous agent stored on disk. Call this first."""
        now = boot_clock_s()
        for task, until in self._files.all().items():
            self._node_loop.extend_lease(task, until - now)

    async def run(self) -> None:
        """Renew leases and remove stale lease files until cancelled."""
        previous_ids: frozenset[TaskId] = frozenset()
        is_swept = False
        with subscribe_to_signals(self._consensus.replica.changed) as changed:
            while True:
                changed.clear()
                tasks = self._local_leased_tasks()
                shortest_s = min((task.template.lease_s for task in tasks), default=LEASE_S)
                due_at = time.monotonic() + shortest_s / RENEWALS_PER_LEASE
                is_answered = await self._request_renewal(tasks) if tasks else True
                self._runtime.move_fences()

                # A task that has left since the last round leaves a stale lease file behind.
                task_ids = frozenset(task.id for task in tasks)
                if previous_ids - task_ids:
                    is_swept = False
                if is_answered and not is_swept:
                    is_swept = await self._remove_stale_leases()
                previous_ids = task_ids

                if not is_answered:
                    due_at = time.monotonic() + RETRY_PAUSE_S
                await self._wait_for_renewal(changed, task_ids, due_at)

    async def _remove_stale_leases(self) -> bool:
        """Delete the lease files of removed tasks and return whether that succeeded.

        A read barrier comes first: guards kill tasks without a lease, so stale state must not be used.
        """
        try:
            if await asyncio.to_thread(self._files.find_other_tasks, self._assigned_task_ids()):
                await self._consensus.read_barrier(RENEW_TIMEOUT_S)
                # Read the assignments again, because the barrier may have brought new tasks.
                await asyncio.to_thread(self._files.remove_all_except, self._assigned_task_ids())
        except (SwarmletError, OSError) as error:  # includes TimeoutError
            log.info("lease_cleanup_failed", reason=str(error))
            return False
        return True

    async def _wait_for_renewal(self, changed: asyncio.Event, known: frozenset[TaskId], due_at: float) -> None:
        """Wait until renewal is due or a new exclusive task appears."""
        while (remaining_s := due_at - time.monotonic()) > 0:
            if {task.id for task in self._local_leased_tasks()} - known:
                return
            await wait_for_event(changed, remaining_s)
            changed.clear()

    async def _request_renewal(self, tasks: list[Task]) -> bool:
        # Read the clock before the call, so that the lease begins earlier here than on the leader.
        requested_at = boot_clock_s()
        try:
            response = await self._consensus.leader_calls.call(RENEW_RPC, IdList.of(task.id for task in tasks))
            granted_ids = set(response.ids)
            for task in tasks:
                if task.id not in granted_ids:
                    continue
                until = requested_at + task.template.lease_s - KILL_S
                # The file comes first, or the guard would kill a container that the loop starts on this lease.
                await asyncio.to_thread(self._files.write, task.id, until)
                self._node_loop.extend_lease(task.id, until - boot_clock_s())
        except (SwarmletError, TimeoutError, OSError) as error:
            # A lease that is not renewed expires, whatever the reason.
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
            has_stopped = status is not None and status.phase is Phase.STOPPED
            if task.template.needs_lease and not has_stopped:
                tasks.append(task)
        return tasks

    def _assigned_task_ids(self) -> set[TaskId]:
        return {task.id for task in self._consensus.replica.state.tasks_on(self._consensus.node_id)}

    # Leader side

    def leases(self, wall_now: float) -> ExclusiveTaskLeases:
        """Return until when each exclusive task may still be running. Call only on a caught-up leader."""
        now = time.monotonic()
        self._book.begin_term(self._consensus.raft.term, now)
        return self._book.expiry_times(self._consensus.replica.state.tasks, now, wall_now)

    async def _grant(self, node: NodeId, request: IdList) -> IdList:
        """Grant the requested leases. Raises `RaftRequestRejected` if this node is not the leader."""
        requested = [TaskId(task_id) for task_id in request.ids]
        term = self._consensus.raft.term
        self._require_leadership(term)
        await self._consensus.read_barrier(RENEW_TIMEOUT_S)
        # Another leader may have served the barrier. It confirms our leadership only if the term is unchanged.
        self._require_leadership(term)

        now = time.monotonic()
        self._book.begin_term(term, now)
        granted = self._book.grant(node, requested, self._consensus.replica.state, now)
        self.counters["grants"] += len(granted)
        return IdList.of(granted)

    def _require_leadership(self, term: int) -> None:
        if not self._consensus.leads_term(term):
            raise RaftRequestRejected(RejectionReason.NOT_LEADER, self._consensus.leader_id)
