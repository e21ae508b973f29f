"""This node's copies of volumes: one `CopyWorker` for each, which gets its assignment from the state and gossip."""

import asyncio
import time
from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from swarmlet._util.supervision import LoopSupervisor
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_until
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.actions import ActionRunner
from swarmlet.features.volumes.copy_worker import CopyWorker, WorkerContext
from swarmlet.features.volumes.core.assignments import Assignment, Assignments
from swarmlet.features.volumes.core.operations import are_volumes_readable
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import VolumeId
from swarmlet.model.observed import VOLUME_KEY_PREFIX
from swarmlet.model.volumes import CopyRole, RepositoryStall, VolumeClass
from swarmlet.node.local_tasks import LocalTaskTable

RETRY_S = 0.5

LISTING_RETRY_S = 10.0
SPACE_INTERVAL_S = 5.0


class _CachedAssignments(NamedTuple):
    """This node's assignments, with the cluster state and the revision from which they were built."""

    state: object
    revision: int
    assignments: Assignments


class LocalCopies:
    """Runs a worker for each volume that this node has or should have. Without any, it only watches the state."""

    def __init__(
        self,
        consensus: Consensus,
        membership: Memberlist,
        store: VolumeStore,
        runner: ActionRunner,
        tasks: LocalTaskTable,
    ) -> None:
        self._consensus = consensus
        self._membership = membership
        self.context = WorkerContext(
            store,
            runner,
            lambda id_, report: membership.publish(VOLUME_KEY_PREFIX + id_, report),
            self.refresh,
            tasks.may_have_mounted,
        )
        self.workers: dict[VolumeId, CopyWorker] = {}
        self.is_current = asyncio.Event()
        """Set once this node has caught up with the leader. Until then its state may be of any age."""
        self._group = asyncio.TaskGroup()
        self._loops = LoopSupervisor(time.monotonic)
        self._needs_update = ChangeSignal()
        self._assignments: dict[VolumeId, Assignment] = {}
        """What this node has to do with each volume that it tracks."""
        self._idle: dict[VolumeId, Assignment] = {}
        """Those assignments whose worker has ended because it had nothing to do, as for an unprovisioned volume."""
        self._cached: _CachedAssignments | None = None
        self._on_disk: list[VolumeId] = []
        """The volumes that were found on disk and have not been handed to a worker yet."""
        self._listing_error = ""

    async def run(self) -> None:
        """Follow the cluster until cancelled. An exception restarts one worker or one loop, and the others go on."""
        await self._catch_up()
        await self._list_copies()
        async with self._group:
            self.is_current.set()
            self._group.create_task(self._loops.run(self._retry_listing))
            self._group.create_task(self._loops.run(self._watch_space))
            await self._loops.run(self._follow_assignments)

    async def _follow_assignments(self) -> None:
        signals = (self._consensus.replica.changed, self._membership.changed, self._needs_update)
        with subscribe_to_signals(*signals) as changed:
            while True:
                changed.clear()
                self.update()
                await changed.wait()

    async def _watch_space(self) -> None:
        """Read the free space of each disk for all its copies. That is quick, unlike the measurement of a copy."""
        while True:
            await wait_until(self._group_workers_by_disk, self.context.changed)
            for volume_class, workers in self._group_workers_by_disk().items():
                with suppress(SwarmletError):  # the copies report a disk that cannot be read
                    space = await self.context.store.read_disk_space(volume_class)
                    for worker in workers:
                        worker.record_space(space)
            await asyncio.sleep(SPACE_INTERVAL_S)

    def _group_workers_by_disk(self) -> dict[VolumeClass, list[CopyWorker]]:
        """Return the workers that have data, by its class. A clone is left out, since it may have a disk of its own."""
        state = self._consensus.replica.state
        workers_by_class = defaultdict[VolumeClass, list[CopyWorker]](list)
        for worker in self.workers.values():
            volume = worker.assignment.volume
            copy = worker.copy
            if (
                volume
                and copy
                and copy.role in (CopyRole.PRIMARY, CopyRole.REPLICA)
                and not state.is_copy(volume.stack)
            ):
                workers_by_class[copy.volume_class].append(worker)
        return workers_by_class

    async def _list_copies(self) -> None:
        try:
            self._on_disk = list(await self.context.store.list_copies())
            self._listing_error = ""
        except SwarmletError as error:
            self._listing_error = str(error)

    async def _retry_listing(self) -> None:
        while self._listing_error:
            await asyncio.sleep(LISTING_RETRY_S)
            await self._list_copies()
            self._needs_update.notify()

    def update(self) -> None:
        """Pass the current assignments to the workers, and start those that are missing."""
        state = self._consensus.replica.state
        has_work = state.volumes or self.workers or self._on_disk
        if not has_work or not are_volumes_readable(state):
            return
        if self._cached is None or self._cached.state is not state or self._cached.revision != state.revision:
            self._cached = _CachedAssignments(state, state.revision, Assignments(state, self._consensus.node_id))

        # Keep tracking the unprovisioned volumes that have no worker. A task may create such a volume's copy at any
        # time, and if the volume is deleted right afterwards, that copy must be deleted too.
        unprovisioned = []
        for id_, idle in self._idle.items():
            if idle.volume and not idle.volume.is_provisioned:
                unprovisioned.append(id_)
        tracked_ids = (*self._on_disk, *self.workers, *unprovisioned)
        self._assignments = self._cached.assignments.find(self._membership.observed(), tracked_ids)
        self._on_disk = []  # these volumes now have assignments, and are tracked through their workers
        # A volume stays without a worker only while its assignment is unchanged.
        self._idle = {id_: idle for id_, idle in self._idle.items() if self._assignments.get(id_) == idle}

        for id_, assignment in self._assignments.items():
            if id_ in self.workers:
                self.workers[id_].assign(assignment)
            elif id_ not in self._idle:
                self.workers[id_] = CopyWorker(id_, assignment, self.context)
                worker = partial(self._run_worker, id_)
                self._group.create_task(self._loops.run(worker, f"the worker of volume {id_}"))

    def refresh(self, volume: VolumeId) -> None:
        """Make a volume's worker read the disk again, after something else has changed its copy."""
        if worker := self.workers.get(volume):
            worker.refresh()

    def report_stall(self, volume: VolumeId, stall: RepositoryStall | None) -> None:
        """Tell the cluster that a volume's backup or restore waits for its repository, or no longer does."""
        if worker := self.workers.get(volume):
            worker.record_stall(stall)

    def problems(self) -> list[str]:
        """Return the problems of this node's copies."""
        problems = self._loops.problems() + ([self._listing_error] if self._listing_error else [])
        for id_, worker in self.workers.items():
            assignment = self._assignments[id_]
            name = _name_volume(id_, assignment, worker)
            if worker.report and worker.report.error:
                problems.append(f"volume {name}: {worker.report.error}")
            elif worker.copy and assignment.volume is None and not assignment.is_deleted:
                problems.append(
                    f"{self.context.store.directory / id_} holds volume {name}, which the cluster does not know: copy "
                    "its data with 'swarmlet volume import', or delete the directory"
                )
        return problems

    async def _catch_up(self) -> None:
        """Wait until this node has applied everything that the leader has committed."""
        while True:
            with suppress(SwarmletError, TimeoutError):
                await self._consensus.read_barrier()
                return
            await asyncio.sleep(RETRY_S)

    async def _run_worker(self, id_: VolumeId) -> None:
        """Run a worker until it has nothing to do, and remember the assignment that needs no worker."""
        self._idle[id_] = await self.workers[id_].run()
        del self.workers[id_]
        self._needs_update.notify()  # the assignment may have changed while the worker was ending


def _name_volume(id_: VolumeId, assignment: Assignment, worker: CopyWorker) -> str:
    """Return a volume's name in the cluster, else the one on disk, else its id."""
    if assignment.volume:
        return assignment.volume.name
    return worker.copy.name if worker.copy else id_
