"""This node's copies of volumes: their storage, transfers and reports."""

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.images.services import ImageServices
from swarmlet.features.volumes.actions import ActionRunner
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.features.volumes.local_copies import LocalCopies
from swarmlet.features.volumes.mounts.mounter import VolumeMounter
from swarmlet.features.volumes.mounts.provisioning import ProvisioningRpc
from swarmlet.features.volumes.mounts.seeds import SeedMerger
from swarmlet.features.volumes.mounts.staging import HostPathStager
from swarmlet.features.volumes.points import PointTaker
from swarmlet.features.volumes.restorers import Restorers
from swarmlet.features.volumes.server import VolumeServer
from swarmlet.features.volumes.snapshot_keeper import SnapshotKeeper
from swarmlet.features.volumes.snapshot_sets import SnapshotSets
from swarmlet.features.volumes.snapshot_space import SnapshotSpace
from swarmlet.features.volumes.storage.mirroring import Forecast
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.features.volumes.task_writers import VolumeWriters
from swarmlet.model.ids import TaskId
from swarmlet.model.volumes import VolumeRef
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import Runtime


class VolumesComponent(AgentComponent):
    """Owns the volume store, and carries out this node's part of volume operations and replication."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        config = cluster.config
        self.store = VolumeStore(
            config.volumes.dir,
            pool_size_bytes=config.volumes.pool_size,
            is_rootless_podman=config.runtime.kind == "podman" and os.geteuid() != 0,
            make_room=self._make_room,
        )
        self.calls = agent.provide(VolumeCalls(cluster.consensus, cluster.network))
        self._cluster = cluster
        self._runtime = agent.get(Runtime)
        self._tasks = agent.get(LocalTaskTable)
        self._bundles = agent.get(ImageServices).bundles
        agent.provide(BundleCache(cluster.data.path / "bundles", self._bundles))
        has_containers = config.runtime.kind == "podman"
        self._stager = agent.provide(HostPathStager(lambda: cluster.state, self.store, has_containers=has_containers))

        writers = VolumeWriters(self._tasks, self._runtime, self.store.freezer)
        sets = SnapshotSets(cluster.consensus, cluster.network, self.store, writers)
        self.restorers = Restorers()
        runner = ActionRunner(self.store, self.calls, writers, sets, self.restorers)
        self.copies = LocalCopies(cluster.consensus, cluster.membership, self.store, runner, self._tasks)
        self.changed = self.copies.context.changed
        """Set after a copy has changed on disk, such as when it has become the primary and can be mounted."""
        self._points = PointTaker(cluster.consensus, cluster.network, self.copies, sets)
        self._keeper = SnapshotKeeper(cluster.consensus, self.copies, self._points)
        self._space = SnapshotSpace(cluster.consensus, self.copies)
        VolumeServer(cluster.consensus, cluster.network, self.copies, self._space)  # registers its RPC handlers

    def build_mounter(self, value_keys: Callable[[TaskId], Awaitable[Mapping[str, bytes]]]) -> VolumeMounter:
        """Build the task runner's source of volumes. `value_keys` returns the keys to a task's encrypted files."""
        cluster = self._cluster
        return VolumeMounter(
            cluster.config.name,
            lambda: cluster.state,
            self._tasks,
            self.store,
            self._runtime,
            ProvisioningRpc(cluster.consensus, cluster.network, cluster.clocks),
            SeedMerger(lambda: cluster.state, self.store, self._bundles, value_keys),
            self._stager,
        )

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.push_async_callback(self.store.close)

    @override
    def loops(self) -> list[Loop]:
        return [self.copies.run, self._keeper.run, self._space.run, self._points.run, self.store.freezer.thaw_leftovers]

    @override
    def problems(self) -> list[str]:
        return self.copies.problems() + self._keeper.problems() + self._points.problems() + self._space.problems()

    @override
    def gossiped_problems(self) -> list[str]:
        return self._space.problems()

    @override
    def counters(self) -> CounterGroups:
        return {"volumes": self.copies.context.counters}

    async def _make_room(self, refs: Sequence[VolumeRef], name: str, forecast: Forecast) -> None:
        await self._space.make_room(refs, name, forecast)
