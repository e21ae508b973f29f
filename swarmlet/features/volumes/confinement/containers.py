"""The containers of copies: they write only to their copy's file system, and share one limited cgroup."""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path
from posixpath import normpath

from msgspec.structs import replace

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.confinement.reports import LimitReports
from swarmlet.features.volumes.confinement.space import CopySpace
from swarmlet.features.volumes.core.confinement import compute_memory_limit, identify_copy, is_own_memory_limit
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.disk import Disk
from swarmlet.model.ids import StackName, TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.observed import ExceededLimit, LimitKind
from swarmlet.model.spec import Mount, MountKind, TaskTemplate
from swarmlet.model.volume_claims import path_label
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.cgroups import OUT_OF_MEMORY
from swarmlet.node.runtime.interface import (
    Confinement,
    ContainerId,
    ContainerSpec,
    EventKind,
    Runtime,
    VolumeUnavailable,
)

ROUND_S = 1.0
# Directories in a copy's file system, beside those of its volumes.
TASKS_NAME = "tasks"
DISPOSABLE_NAME = "disposable"
LOADS_NAME = "loads"


class CopyContainers:
    """Confines the containers of copies, and leaves those of production alone. Raises `ContainerRuntimeError`."""

    def __init__(
        self,
        consensus: Consensus,
        disk: Disk,
        runtime: Runtime,
        tasks: LocalTaskTable,
        space: CopySpace,
        reports: LimitReports,
        node_memory_bytes: Callable[[], int],
    ) -> None:
        self._consensus = consensus
        self._disk = disk
        self._runtime = runtime
        self._tasks = tasks
        self._space = space
        self._reports = reports
        self._node_memory_bytes = node_memory_bytes
        self._memory_limit_bytes = 0

    async def enforce(self, stack: StackName) -> Confinement | None:
        """Put a copy's limits in force. Call it before every start, since a reboot undoes that."""
        if not self._consensus.replica.state.is_copy(stack):
            return None
        try:
            copy = await self._space.confine(stack)
            self._memory_limit_bytes = memory_bytes = await self._compute_memory_limit()
            cgroup = ""
            if manager := await self._runtime.find_cgroup_manager():
                limits = {"memory_bytes": memory_bytes, "is_systemd": manager == "systemd"}
                cgroup = await self._disk.helper.run("limit-cgroup", node=self._consensus.node_id, **limits)
        except StorageError as error:
            raise VolumeUnavailable(f"it cannot start within the limits for copies: {error}") from None
        return Confinement(memory_bytes, cgroup, str(self._disk.confined_path(copy)) if copy else "")

    async def confine(self, stack: StackName, spec: ContainerSpec, image_volumes: Collection[str]) -> ContainerSpec:
        """Return a container's spec with its limits, and with directories in place of the engine's own volumes."""
        confinement = await self.enforce(stack)
        if confinement is None or not confinement.directory:
            return replace(spec, confinement=confinement)
        file_system = Path(confinement.directory)
        own_directory = file_system / TASKS_NAME / spec.task if spec.task else file_system / LOADS_NAME

        mounts = list(spec.template.mounts)
        unmounted_targets = set(map(normpath, image_volumes)) - {normpath(mount.target) for mount in mounts}
        mounts += [Mount(kind=MountKind.VOLUME, target=target) for target in sorted(unmounted_targets)]
        volume_dirs = dict(spec.volume_dirs)
        for mount in mounts:
            if mount.kind is MountKind.VOLUME and mount.target not in volume_dirs:
                parent = file_system / DISPOSABLE_NAME if mount.source else own_directory
                directory = parent / path_label(mount.source or mount.target)
                await asyncio.to_thread(_create_volume_directory, directory)
                volume_dirs[mount.target] = str(directory)
        template = spec.template.model_copy(update={"mounts": tuple(mounts)})
        confinement = confinement._replace(directory=str(own_directory))
        return replace(spec, template=template, volume_dirs=volume_dirs, confinement=confinement)

    @asynccontextmanager
    async def confine_temporary(self, stack: StackName, spec: ContainerSpec) -> AsyncIterator[ContainerSpec]:
        """Yield the confined spec of a container that is no task, such as one that loads a dump."""
        kill_count = await asyncio.to_thread(_read_counter, "vmstat", "oom_kill")
        try:
            yield await self.confine(stack, spec, ())
        except SwarmletError:
            # The container has gone with its counters, so any kill on the host may have been the cause.
            if await asyncio.to_thread(_read_counter, "vmstat", "oom_kill") > kill_count:
                await self._report_kill(stack, spec.template, peak_bytes=None)
            raise

    async def watch_exits(self) -> None:
        """Report the containers that end for lack of memory, until cancelled."""
        await self._space.wait_for_copies()
        async with aclosing(self._runtime.events()) as events:
            async for event in events:
                if event.kind is EventKind.EXITED and (task := self._list_tasks().get(event.task)):
                    await self._check_memory(task, event.container_id, event.exit_reason)

    async def watch_running(self) -> None:
        """Report the kills that a container survives, as a database does that of one session, until cancelled."""
        while True:
            await self._space.wait_for_copies()
            for task in self._list_tasks().values():
                runner = self._tasks.runners.get(task.id)
                if runner and (container := runner.task_state.container):
                    await self._check_memory(task, container, exit_reason="")
            await asyncio.sleep(ROUND_S)

    async def remove_task_files(self) -> None:
        """Delete the writable layers and anonymous volumes of removed tasks, until cancelled."""
        while True:
            await self._space.wait_for_copies()
            for copy in await self._disk.list_confined():
                for path in await self._disk.call(list[Path], self._disk.confined_path(copy).glob(f"{TASKS_NAME}/*")):
                    if self._tasks.is_listed and path.name not in self._tasks.runners:
                        with suppress(StorageError):  # the next round tries again, unless the copy has gone
                            await self._disk.helper.run("remove", tree=str(path.relative_to(self._disk.directory)))
            await asyncio.sleep(ROUND_S)

    def _list_tasks(self) -> dict[TaskId, Task]:
        state = self._consensus.replica.state
        return {task.id: task for task in self._tasks.local_tasks() if state.is_copy(stack_of(task.service))}

    async def _compute_memory_limit(self) -> int:
        usages = await self._runtime.usage()
        used_bytes = sum(usages[task].memory_bytes for task in self._list_tasks() if task in usages)
        available_kib = await asyncio.to_thread(_read_counter, "meminfo", "MemAvailable:")
        return compute_memory_limit(self._node_memory_bytes(), available_kib * 1024, used_bytes)

    async def _check_memory(self, task: Task, container: ContainerId, exit_reason: str) -> None:
        gauges = (await self._runtime.read_diagnostics(container)).gauges
        if gauges.memory_events.get("oom_kill"):
            await self._report_kill(stack_of(task.service), task.template, gauges.memory_peak_bytes)
        elif exit_reason.startswith(OUT_OF_MEMORY):
            await self._report_kill(stack_of(task.service), task.template, peak_bytes=None)

    async def _report_kill(self, stack: StackName, template: TaskTemplate, peak_bytes: int | None) -> None:
        limit_bytes = self._memory_limit_bytes or await self._compute_memory_limit()
        copy = identify_copy(self._consensus.replica.state, stack)
        if copy and not is_own_memory_limit(template.limits.memory_bytes, peak_bytes, limit_bytes):
            self._reports.record(stack, ExceededLimit(copy_id=copy, kind=LimitKind.MEMORY, size_bytes=limit_bytes))


def _create_volume_directory(directory: Path) -> None:
    try:
        directory.mkdir(parents=True)
        directory.chmod(0o755)  # whatever the agent's umask
    except FileExistsError:
        pass
    except OSError as error:
        raise VolumeUnavailable(f"its volume cannot be created: {error.strerror}") from None


def _read_counter(file: str, name: str) -> int:
    """Return the number after a name in a file of /proc."""
    words = Path("/proc", file).read_text().split()
    return int(words[words.index(name) + 1])
