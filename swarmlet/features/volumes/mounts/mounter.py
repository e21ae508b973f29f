"""Provide a task's container with its volumes: check them before every create and start, and provision new ones.

A first mount has three steps: create the copy on disk, commit `is_provisioned`, create the container. Until the commit
the copy holds nothing but its seed, so an interrupted attempt is simply repeated. After it, nothing is ever created.

A seed is the content of a project's relative directory (`./data:/data`), which a deploy sends. Before a container is
created, the latest seed is merged into the directory's volume.

A start cannot race with the sealing of a copy. An operation seals only when every task with the volume has ended
(`LocalTaskTable.may_have_mounted`), and a task that is assigned later sees the operation in its check.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from pathlib import Path
from weakref import WeakValueDictionary

import structlog
from msgspec.structs import replace

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.confinement.containers import CopyContainers
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.mounts import decisions
from swarmlet.features.volumes.mounts.host_paths import HostPathProber, PathState, read_path_state
from swarmlet.features.volumes.mounts.provisioning import ProvisioningRpc
from swarmlet.features.volumes.mounts.seeds import SeedMerger
from swarmlet.features.volumes.mounts.staging import HostPathStager
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import VolumeId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import MANAGED_CLASSES, Delivery, Volume
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import (
    ContainerSpec,
    ImageUnavailable,
    Runtime,
    StagedPath,
    VolumeInUse,
    VolumeUnavailable,
    log_and_suppress_errors,
)
from swarmlet.node.runtime.podman.host_paths import create_mount_source
from swarmlet.workloads.controllers.volumes.provisioning import unregistered_targets
from swarmlet.workloads.seeds import find_desired_seed, may_deliver

PROVISIONING_STEPS_MAX = 3
"""One step registers the image's volumes, one creates the copies, and one is spare in case another task interferes."""
DELIVERY_TIMEOUT_S = 300.0
CLEANUP_PAUSE_S = 1.0
CLEANUP_RETRY_S = 30.0

log = structlog.get_logger()


class VolumeMounter:
    """Checks and provisions the volumes of this node's tasks. Its checks raise `VolumeUnavailable`."""

    def __init__(
        self,
        node_name: str,
        state: Callable[[], ClusterState],
        tasks: LocalTaskTable,
        store: VolumeStore,
        runtime: Runtime,
        leader: ProvisioningRpc,
        seeds: SeedMerger,
        stager: HostPathStager,
        copies: CopyContainers,
    ) -> None:
        self._node_name = node_name
        self._state = state
        self._tasks = tasks
        self._store = store
        self._runtime = runtime
        self._leader = leader
        self._seeds = seeds
        self._last_merges: dict[VolumeId, tuple[int, Delivery]] = {}
        """By volume: its epoch and the result when this agent last merged a deploy's files into it."""
        self._stager = stager
        self._copies = copies
        self.host_paths = HostPathProber(read_path_state)
        self._used_volume_names: set[str] = set()
        """The names of the volumes that have been in use since the last removal of disposable ones."""
        self._locks: WeakValueDictionary[VolumeId, asyncio.Lock] = WeakValueDictionary()

    async def prepare(self, task: Task, spec: ContainerSpec, image_volumes: Collection[str]) -> ContainerSpec:
        """Provision a task's new volumes, check all of them, and return the container's spec with their mounts."""
        # Each round takes one provisioning step with the leader. The last round finds everything provisioned.
        for _ in range(PROVISIONING_STEPS_MAX + 1):
            task, volumes = self._check_state(task)
            # The leader must first have recorded the volumes that the image's VOLUME instructions declare.
            is_registered = not unregistered_targets(self._state(), task, image_volumes)
            if is_registered and all(volume.is_provisioned for volume in volumes.values()):
                for mount in task.template.mounts:
                    await self._deliver(task, mount)
                mounts = decisions.resolve_mounts(spec.template, task.slot, volumes)
                for mount in mounts:
                    if mount.kind is MountKind.VOLUME and mount.source:
                        self._used_volume_names.add(mount.source)
                template = spec.template.model_copy(update={"mounts": mounts})
                spec = replace(spec, template=template, volume_dirs=await self._find_directories(task))
                spec = replace(spec, replica_host_name=_keep_adopted_name(spec.replica_host_name, volumes.values()))
                return await self._copies.confine(stack_of(task.service), spec, image_volumes)
            await self._provision(task, spec.template, image_volumes, {volume.id for volume in volumes.values()})
        raise VolumeUnavailable(f"the leader has not recorded its volumes on {self._node_name}: see 'swarmlet status'")

    async def check(self, task: Task) -> dict[str, str]:
        """Check that a task's container may start now, and return the directories of its managed volumes by target."""
        await self._copies.enforce(stack_of(task.service))
        return await self._find_directories(task)

    async def _find_directories(self, task: Task) -> dict[str, str]:
        task, volumes = self._check_state(task)
        directories = {}
        for target, volume in volumes.items():
            if not volume.is_provisioned:
                raise VolumeUnavailable(f"volume {volume.name} is not provisioned: see 'swarmlet volume ls'")
            if volume.volume_class in MANAGED_CLASSES:
                try:
                    directories[target] = str(await self._store.mount_path(volume.ref))
                except StorageError as error:
                    raise self._unusable_error(volume, str(error)) from None
            elif volume.path and not await self._host_path_exists(volume):
                remedy = f"mount its disk, or remove the stack and run 'swarmlet volume rm {volume.name}' to start over"
                raise VolumeUnavailable(f"{volume.path} is missing on {self._node_name}: {remedy}")
        self._check_state(task)  # the state may have changed while the disk was read
        return directories

    def stage_host_paths(self, task: Task) -> AbstractAsyncContextManager[Mapping[str, StagedPath]]:
        """Bind-mount a task's host paths where no task can swap them for symbolic links, and yield them by target.

        The mounts exist only while the task's container is created or started.
        """
        task, volumes = self._check_state(task)
        mounts = decisions.resolve_mounts(task.template, task.slot, volumes)
        return self._stager.stage(task.id, task.service, mounts)

    async def remove_disposable_volumes(self, changed: ChangeSignal) -> None:
        """Delete the engine's disposable volumes once no service and no local task names them, until cancelled."""
        # `prepare` also adds to `_used_volume_names`, so that a volume that is used only briefly is noticed too.
        is_cleaned_up = False
        with subscribe_to_signals(changed, self._tasks.tasks_released) as woken:
            while True:
                woken.clear()
                are_containers_listed = self._tasks.active_containers() is not None
                if are_containers_listed:
                    names_in_use = decisions.named_volumes_in_use(self._state(), self._tasks.local_tasks())
                    # Call the engine at the start, after a failure, and whenever a volume has gone out of use.
                    newly_unused_names = self._used_volume_names - names_in_use
                    if newly_unused_names or not is_cleaned_up:
                        self._used_volume_names -= newly_unused_names
                        is_cleaned_up = await self._remove_volumes_except(names_in_use)
                        if not is_cleaned_up:
                            await asyncio.sleep(CLEANUP_RETRY_S)
                            continue
                    self._used_volume_names |= names_in_use
                await asyncio.sleep(CLEANUP_PAUSE_S)
                await woken.wait()

    async def follow_rollbacks(self, changed: ChangeSignal) -> None:
        """After a failed update, restore the previous files for the tasks that kept running, until cancelled."""
        with subscribe_to_signals(changed) as woken:
            while True:
                woken.clear()
                for task, mount in self._find_outdated_seeds():
                    with log_and_suppress_errors("files_not_rolled_back"):
                        woken.set()  # the next round checks the result
                        await asyncio.wait_for(self._deliver(task, mount), DELIVERY_TIMEOUT_S)
                await asyncio.sleep(CLEANUP_PAUSE_S)
                await woken.wait()

    def _find_outdated_seeds(self) -> list[tuple[Task, Mount]]:
        """Return the running tasks and mounts whose volumes hold the wrong version of the deployed files."""
        state = self._state()
        statuses = self._tasks.statuses
        outdated = []
        for task in self._tasks.local_tasks():
            is_running = task.may_start and task.id in statuses and statuses[task.id].phase is Phase.RUNNING
            for mount in task.template.mounts:
                has_deployed_files = bool(mount.seed_value)
                if not (is_running and has_deployed_files):
                    continue
                ref = task.volumes.get(mount.target)
                seed = find_desired_seed(state, mount.seed)
                delivery = state.volumes[ref.name].value.delivery if ref and ref.name in state.volumes else None
                if not (seed and delivery):
                    continue
                # After a rollback, the task's own version is the desired one again, but the volume has another.
                if seed.id == mount.seed_value and delivery.value != seed.id:
                    outdated.append((task, mount))
        return outdated

    async def _deliver(self, task: Task, mount: Mount) -> None:
        """Merge the deployed files (the seed) of a mount into its volume, and have the leader record the result."""
        if not mount.seed_value:
            return
        async with self._locks.setdefault(task.volumes[mount.target].id, asyncio.Lock()):
            _, volumes = self._check_state(task)
            volume = volumes[mount.target]
            seed = find_desired_seed(self._state(), mount.seed)
            if seed is None or not may_deliver(self._state(), task, mount, seed.id):
                return

            # Merge only once per version and epoch, unless the last merge left conflicts.
            # The entry is taken out until the merge has succeeded, so that a failed merge is repeated.
            never_merged = (0, Delivery(value=""))
            merged_epoch, result = self._last_merges.pop(volume.id, never_merged)
            try:
                is_merged = merged_epoch == volume.epoch and result.value == seed.id
                if not is_merged or result.conflicts:
                    result = await self._seeds.merge(task, volume, seed, _keep_owner)
                self._last_merges[volume.id] = volume.epoch, result
                if volume.delivery is None or volume.delivery.outcome != result.outcome:
                    await self._leader.report_delivery(task.id, mount.target, result)
            except SwarmletError as error:
                raise self._unusable_error(volume, f"cannot deliver the files of its directory: {error}") from None

    async def _remove_volumes_except(self, names: Collection[str]) -> bool:
        """Have the engine remove its other disposable volumes, and return whether that has succeeded."""
        with log_and_suppress_errors("disposable_volumes_not_removed"):
            await self._runtime.remove_disposable_volumes(names)
            return True
        return False

    def _check_state(self, task: Task) -> tuple[Task, dict[str, Volume]]:
        """Check the committed state, and return the task's newest version with its volumes by target."""
        state = self._state()
        task = state.tasks[task.id].value if task.id in state.tasks else task
        active = self._tasks.active_containers() if task.volumes else ()
        if obstacle := decisions.find_obstacle(state, task, active):
            error_type = VolumeInUse if obstacle.is_writer else VolumeUnavailable
            raise error_type(obstacle.message)
        return task, decisions.volumes_by_target(state, task)

    async def _provision(
        self, task: Task, template: TaskTemplate, image_volumes: Collection[str], ids: Collection[VolumeId]
    ) -> None:
        """Create a task's unprovisioned volumes on this node, and have the leader record them."""
        # Without the locks, one task could change the owner of a new volume's files after another task has begun to
        # write to them.
        async with AsyncExitStack() as locks:
            for id_ in sorted(ids):
                await locks.enter_async_context(self._locks.setdefault(id_, asyncio.Lock()))

            task, volumes = self._check_state(task)
            unprovisioned = {}
            # Nothing is created until the leader has registered the volumes that the image declares.
            is_registered = not unregistered_targets(self._state(), task, image_volumes)
            for volume in volumes.values():
                if is_registered and volume.id in ids and not volume.is_provisioned:
                    unprovisioned[volume.id] = volume
            for volume in unprovisioned.values():
                await self._create(task, template, volume, _mounts_of(volume, template, volumes))

            try:
                await self._leader.report(task.id, image_volumes, unprovisioned)
            except SwarmletError as error:
                raise VolumeUnavailable(f"the leader has not recorded its new volumes: {error}") from None

    async def _create(self, task: Task, template: TaskTemplate, volume: Volume, mounts: Sequence[Mount]) -> None:
        """Create the copy or the host path of an unprovisioned volume, unless it exists."""
        try:
            if volume.volume_class in MANAGED_CLASSES:
                await self._store.create(volume.ref, volume.volume_class)
                if seeded := next((mount for mount in mounts if mount.seed), None):
                    await self._fill_new_volume(task, template, volume, seeded)
            elif volume.path and not await self._host_path_exists(volume):
                # A host path is a volume only if some service writes to it. So it is created as for a writable mount,
                # even if this task only reads it.
                source = mounts[0].model_copy(update={"source": volume.path, "read_only": False})
                if not source.may_create_source_directory:
                    raise VolumeUnavailable(f"{volume.path} does not exist on {self._node_name}: create it")
                is_confined = bool(decisions.select_confined_paths(self._state(), task.service, [source]))
                await asyncio.to_thread(create_mount_source, source, follows_links=not is_confined)
        except (VolumeUnavailable, ImageUnavailable):
            raise
        except SwarmletError as error:
            raise self._unusable_error(volume, str(error)) from None
        log.info("volume_created", volume=volume.name, id=volume.id, task=task.id)

    async def _fill_new_volume(self, task: Task, template: TaskTemplate, volume: Volume, mount: Mount) -> None:
        """Fill a new volume with the deployed files.

        The task's user gets the directory if there are no files, or if they came from a system without file owners.
        """

        async def give_to_user(directory: Path) -> None:
            await self._runtime.chown_to_user(str(directory), template)

        if mount.seed_value and (seed := find_desired_seed(self._state(), mount.seed)):
            self._last_merges[volume.id] = volume.epoch, await self._seeds.merge(task, volume, seed, give_to_user)
        else:
            await give_to_user(await self._store.mount_path(volume.ref))

    async def _host_path_exists(self, volume: Volume) -> bool:
        """Return whether a volume's host path exists.

        Raises `VolumeUnavailable` if its file system does not respond.
        """
        path_state = await self.host_paths.probe(volume.path)
        if path_state is PathState.UNKNOWN:
            raise VolumeUnavailable(f"{volume.path} does not respond on {self._node_name}: check its file system")
        return path_state is not PathState.MISSING

    def _unusable_error(self, volume: Volume, cause: str) -> VolumeUnavailable:
        place = f"volume {volume.name} is not usable on {self._node_name}"
        return VolumeUnavailable(f"{place}: {cause}; see 'swarmlet volume inspect {volume.name}'")


def _keep_adopted_name(host_name: str, volumes: Collection[Volume]) -> str:
    """Return the name under which a replica wrote to its volumes before their adoption, or else its `host_name`."""
    for volume in volumes:
        if host_name in volume.host_names:
            return volume.host_names[host_name]
    return host_name


async def _keep_owner(_directory: Path) -> None:
    """Leave a directory's owner as it is. This is the callback for a merge into an existing volume."""


def _mounts_of(volume: Volume, template: TaskTemplate, volumes: Mapping[str, Volume]) -> list[Mount]:
    return [mount for mount in template.mounts if volumes.get(mount.target) == volume]
