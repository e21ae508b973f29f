"""This node's copies of volumes: their storage, transfers and reports."""

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.services import ImageServices
from swarmlet.features.volumes.actions import ActionRunner
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.features.volumes.confinement.containers import CopyContainers
from swarmlet.features.volumes.confinement.reports import LimitReports
from swarmlet.features.volumes.confinement.space import CopySpace
from swarmlet.features.volumes.gate_server import GateServer
from swarmlet.features.volumes.interfaces import (
    ContainerLimits,
    HostPaths,
    RestoreSources,
    Sandbox,
    StallReports,
    VolumeFiles,
)
from swarmlet.features.volumes.local_copies import LocalCopies
from swarmlet.features.volumes.mounts.mounter import VolumeMounter
from swarmlet.features.volumes.mounts.provisioning import ProvisioningRpc
from swarmlet.features.volumes.mounts.seeds import SeedMerger
from swarmlet.features.volumes.mounts.staging import HostPathStager
from swarmlet.features.volumes.restorers import Restorers
from swarmlet.features.volumes.rounds import RoundKeeper
from swarmlet.features.volumes.server import VolumeServer
from swarmlet.features.volumes.snapshot_sets import SnapshotSets
from swarmlet.features.volumes.snapshots.collector import SnapshotCollector
from swarmlet.features.volumes.snapshots.points import PointTaker
from swarmlet.features.volumes.snapshots.space import SnapshotSpace
from swarmlet.features.volumes.storage.mirroring import Forecast
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.features.volumes.task_writers import VolumeWriters
from swarmlet.model.ids import TaskId, VolumeId
from swarmlet.model.observed import EXCEEDED_LIMITS_KEY
from swarmlet.model.volumes import VolumeClass, VolumeRef
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import Runtime


class VolumesComponent(AgentComponent):
    """Owns the volume store, and carries out this node's part of volume operations and replication."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        config = cluster.config
        self._store = VolumeStore(
            config.volumes.dir,
            pool_size_bytes=config.volumes.pool_size,
            is_rootless_podman=config.runtime.kind == "podman" and os.geteuid() != 0,
            make_room=self._make_room,
            stack_copies=self,
        )
        self._calls = agent.provide(VolumeCalls(cluster.consensus, cluster.network))
        self._cluster = cluster
        self._runtime = agent.get(Runtime)
        self._tasks = agent.get(LocalTaskTable)
        self._bundles = agent.get(ImageServices).bundles
        agent.provide(BundleCache(cluster.data.path / "bundles", self._bundles))
        has_containers = config.runtime.kind == "podman"
        self._stager = HostPathStager(lambda: cluster.state, self._store, has_containers=has_containers)

        reports = LimitReports(partial(cluster.membership.publish, EXCEEDED_LIMITS_KEY))
        self._copy_space = CopySpace(cluster.consensus, self._store, self._runtime, self._tasks, reports)
        self._copy_containers = CopyContainers(
            cluster.consensus,
            self._store.disk,
            self._runtime,
            self._tasks,
            self._copy_space,
            reports,
            self._read_memory_bytes,
        )

        writers = VolumeWriters(self._tasks, self._runtime, self._store.freezer)
        sets = SnapshotSets(cluster.consensus, cluster.network, self._store, writers)
        restorers = Restorers()
        runner = ActionRunner(self._store, self._calls, writers, sets, restorers, self._copy_space.guard_transfer)
        self._copies = LocalCopies(cluster.consensus, cluster.membership, self._store, runner, self._tasks)
        self.changed = self._copies.context.changed
        """Set after a copy has changed on disk, such as when it has become the primary and can be mounted."""
        self._points = PointTaker(cluster.consensus, cluster.network, self._copies, sets)
        self._collector = SnapshotCollector(cluster.consensus, self._copies, self._points)
        self._space = SnapshotSpace(cluster.consensus, self._copies, self._copy_space)
        self._rounds = RoundKeeper(
            cluster.consensus, cluster.membership, cluster.network, self._store, self._copies.is_current
        )
        self._gate = GateServer(cluster.consensus, cluster.network, self._copies.is_current)
        # It registers its RPC handlers.
        VolumeServer(cluster.consensus, cluster.network, self._copies, self._space, self._rounds)
        _provide_interfaces(
            agent, self._store, self._store, restorers, self._copies, self._copy_containers, self._stager
        )

    def build_mounter(self, value_keys: Callable[[TaskId], Awaitable[Mapping[str, bytes]]]) -> VolumeMounter:
        """Build the task runner's source of volumes. `value_keys` returns the keys to a task's encrypted files."""
        cluster = self._cluster
        return VolumeMounter(
            cluster.config.name,
            lambda: cluster.state,
            self._tasks,
            self._store,
            self._runtime,
            ProvisioningRpc(cluster.consensus, cluster.network, cluster.clocks),
            SeedMerger(lambda: cluster.state, self._store, self._bundles, value_keys),
            self._stager,
            self._copy_containers,
        )

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.push_async_callback(self._store.close)

    @override
    def loops(self) -> list[Loop]:
        return [
            self._copies.run,
            self._rounds.run,
            self._gate.run,
            self._collector.run,
            self._space.run,
            self._points.run,
            self._store.freezer.thaw_leftovers,
            partial(self._copy_space.follow_copies, self._copies.is_current),
            self._copy_space.follow_free_space,
            self._copy_space.watch_limits,
            self._copy_containers.watch_exits,
            self._copy_containers.watch_running,
            self._copy_containers.remove_task_files,
        ]

    @override
    def problems(self) -> list[str]:
        return self._copies.problems() + self._collector.problems() + self._points.problems() + self.gossiped_problems()

    @override
    def gossiped_problems(self) -> list[str]:
        return self._space.problems() + self._copy_space.problems()

    @override
    def counters(self) -> CounterGroups:
        return {"volumes": self._copies.context.counters}

    async def confine_volume(self, ref: VolumeRef) -> str:
        """Return the id of the limited file system for a volume's plain trees, or an empty string."""
        stored = self._cluster.state.volumes.get(ref.name)
        return await self._copy_space.confine(stored.value.stack) if stored else ""

    async def claim_space(self, volume: VolumeId, volume_class: VolumeClass, needed_bytes: int) -> None:
        """Evict copies of stacks for production's new data, or raise `NotEnoughSpace` for too much of their own."""
        await self._copy_space.make_room(volume, volume_class, needed_bytes)

    def _read_memory_bytes(self) -> int:
        host_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        return self._cluster.config.resources.memory or host_bytes

    async def _make_room(self, refs: Sequence[VolumeRef], name: str, forecast: Forecast) -> None:
        await self._space.make_room(refs, name, forecast)


def _provide_interfaces(
    agent: AgentContext,
    volume_files: VolumeFiles,
    sandbox: Sandbox,
    restore_sources: RestoreSources,
    stall_reports: StallReports,
    container_limits: ContainerLimits,
    host_paths: HostPaths,
) -> None:
    """Offer later features the protocols, rather than the classes that implement them."""
    agent.provide(volume_files, VolumeFiles)
    agent.provide(sandbox, Sandbox)
    agent.provide(restore_sources, RestoreSources)
    agent.provide(stall_reports, StallReports)
    agent.provide(container_limits, ContainerLimits)
    agent.provide(host_paths, HostPaths)
