"""Flush and freeze the containers that write to a group of volumes, so that a snapshot is from one instant.

Nothing keeps a container from starting during a freeze. Instead, the freeze fails afterwards if one has started.
"""

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from weakref import WeakValueDictionary

from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.databases.interface import NOT_YET
from swarmlet.features.databases.scripts import build_argv
from swarmlet.features.databases.table import find_flush_script, find_start_script
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.freezing import Freezer, Work
from swarmlet.model.databases import DatabaseKind, identify_image, identify_program, identify_server
from swarmlet.model.ids import TaskId, VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import ContainerId, ContainerState, ExecResult, Runtime
from swarmlet.node.tasks import events
from swarmlet.node.tasks.runner import TaskRunner
from swarmlet.node.tasks.state import LocalTaskState

FLUSH_TIMEOUT_S = 900.0
CHECK_TIMEOUT_S = 10.0
SETTLE_TIMEOUT_S = 10.0
SETTLE_POLL_S = 0.1
FIRST_START_MAX_S = 900.0
"""After running this long, a database counts as started, even if the check for its listening port still fails."""
PROCESSES_READ_MAX = 64
KILLED_EXIT_CODE = 137
WARNING_CHARACTERS_MAX = 300


class VolumeWriters:
    """Finds, flushes and freezes the containers on this node that write to volumes."""

    def __init__(self, tasks: LocalTaskTable, runtime: Runtime, freezer: Freezer) -> None:
        self._tasks = tasks
        self._runtime = runtime
        self._freezer = freezer
        self._locks: WeakValueDictionary[TaskId, asyncio.Lock] = WeakValueDictionary()

    async def flush(self, volumes: Collection[VolumeId]) -> str:
        """Have known databases write their memory to disk. Return a warning if a snapshot may still lack data."""
        warnings = []
        for runner in await self._wait_until_settled(volumes):
            task = runner.task_state.task
            container = _running_container(runner)
            if task is None or not container:
                continue
            belongs_to_job = bool(task.run)
            if belongs_to_job:  # only the databases that run as services are flushed
                continue
            if cause := await self._flush(runner, task, container):
                cause = " ".join(runner.hooks.redact(cause, task).split())[-WARNING_CHARACTERS_MAX:]
                warnings.append(f"it may lack data of {task.service} ({escape_unprintable(cause)})")
        return "; ".join(warnings)

    async def freeze(
        self, volumes: Collection[VolumeId], work: Work, limit_s: float, *, when_ready: Work | None = None
    ) -> None:
        """Run work while the volumes' writers are frozen. Raises `StorageError` if a container may have written.

        `when_ready` is awaited just before the freeze, once nothing on this node can delay that any more.
        """
        async with AsyncExitStack() as cleanup:
            # A runner supervises one task's container. "Settled" means that the container is known to be either running
            # or inactive, and is not just being created or started.
            runners = await self._wait_until_settled(volumes)
            # Freeze a task for one caller at a time, because the first thaw would also end a second freeze.
            for runner in runners:
                await cleanup.enter_async_context(self._locks.setdefault(runner.task_state.task_id, asyncio.Lock()))

            # Each start of a container has a number. Comparing these afterwards reveals a start during the freeze.
            starts_before = _list_runs(runners)
            runners_to_freeze = [runner for runner in runners if _running_container(runner)]
            # Check again, because a task may have begun to start during the wait for the locks.
            if not all(map(_is_settled, runners)):
                raise StorageError("a task of the volumes is starting")

            cgroups = [await self._require_cgroup(runner) for runner in runners_to_freeze]
            # A task with a lease may write only until that lease ends, after which another node may take over.
            leased_task_ids = []
            for runner in runners_to_freeze:
                task = runner.task_state.task
                if task and task.template.needs_lease:
                    leased_task_ids.append(task.id)
            if when_ready:
                await when_ready()
            deadline = time.monotonic() + limit_s
            # Let each task's runner measure for how long its container is frozen.
            for runner in runners_to_freeze:
                cleanup.enter_context(runner.frozen_time.running())
            if cgroups:
                # Thaw before any lease expires. A frozen container cannot stop itself at the end of its lease, and
                # would write without a lease after the thaw.
                await self._freezer.run_frozen(
                    cgroups, work, lambda: min([deadline, *map(self._tasks.lease_end, leased_task_ids)])
                )
            else:
                await work()

            # A container that has started in the meantime was not frozen.
            runners_after = self._tasks.find_writers(volumes) or []
            new_starts = _list_runs(runners_after) - starts_before
            if new_starts or not all(map(_is_settled, runners_after)):
                raise StorageError("a task of the volumes has started during the snapshot")

    def is_idle(self, volume: VolumeId) -> bool:
        """Return whether it is known that no container writes to a volume now."""
        runners = self._tasks.find_writers([volume])
        return runners is not None and not any(runner.task_state.is_active for runner in runners)

    async def have_started(self, volume: VolumeId) -> bool:
        """Return whether a volume has writers, and all have finished their start."""
        statuses = self._tasks.statuses
        has_started_writer = False
        for runner in self._tasks.find_writers([volume]) or ():  # None while the writers are not known
            task = runner.task_state.task
            container = _running_container(runner)
            status = statuses.get(runner.task_state.task_id)
            # The tasks of jobs (which have `task.run`) do not count, nor do tasks that are stopping or have exited.
            if task is None or task.run or not task.may_start or (status and status.phase is Phase.EXITED):
                continue
            if not (container and status and status.ready):
                return False
            if not await self._has_database_started(runner, task, container):
                return False
            has_started_writer = True
        return has_started_writer

    async def _flush(self, runner: TaskRunner, task: Task, container: ContainerId) -> str:
        """Flush a container if it runs a known database. Return the reason for a failure, or ""."""
        script = find_flush_script(identify_image(task.template.image))  # a guess, in case the container cannot tell
        try:
            script = find_flush_script(await self._identify(runner, task, container))
            result = await self._run_script(runner, task, container, script, FLUSH_TIMEOUT_S) if script else None
            cause = (result.output.strip() or "no message") if result and result.exit_code else ""
        except SwarmletError as error:
            cause = str(error)

        # A task that is being stopped takes no more commands. A database then saves its data, unless it is killed.
        if cause and await _wait_if_stopping(runner.task_state, task):
            is_killed_database = script is not None and runner.task_state.exit_code == KILLED_EXIT_CODE
            return "it was killed before it had shut down" if is_killed_database else ""
        return cause

    async def _has_database_started(self, runner: TaskRunner, task: Task, container: ContainerId) -> bool:
        """Return False while a known database initializes or recovers, and True for any other container.

        The task's readiness is not enough, because a container without a health check is ready at once.
        """
        if time.monotonic() - runner.task_state.run.started_at > FIRST_START_MAX_S:
            return True
        try:
            script = find_start_script(await self._identify(runner, task, container))
            result = await self._run_script(runner, task, container, script, CHECK_TIMEOUT_S) if script else None
        except SwarmletError:
            return False  # the check could not run, so the caller asks again later
        return result is None or result.exit_code != NOT_YET

    async def _identify(self, runner: TaskRunner, task: Task, container: ContainerId) -> DatabaseKind | None:
        """Recognize a database by its image's name, or by its process if the image was built from another."""
        if kind := identify_server(await runner.hooks.provide_template(task)):
            return kind
        cgroup = await self._runtime.find_freezer_cgroup(container)
        programs = await asyncio.to_thread(_list_programs, cgroup) if cgroup else []
        return next(filter(None, map(identify_program, programs)), None)

    async def _run_script(
        self, runner: TaskRunner, task: Task, container: ContainerId, script: str, timeout_s: float
    ) -> ExecResult:
        argv = build_argv(script, await runner.hooks.provide_template(task))
        return await self._runtime.execute(container, argv, timeout_s)

    async def _wait_until_settled(self, volumes: Collection[VolumeId]) -> list[TaskRunner]:
        """Wait until no writer of the volumes is starting or in an unknown state, and return the writers' runners."""
        for _ in range(int(SETTLE_TIMEOUT_S / SETTLE_POLL_S)):
            if (runners := self._tasks.find_writers(volumes)) is not None and all(map(_is_settled, runners)):
                return runners
            await asyncio.sleep(SETTLE_POLL_S)
        raise StorageError("it is not known which containers write to the volumes: see 'swarmlet status'")

    async def _require_cgroup(self, runner: TaskRunner) -> str:
        container = _running_container(runner)
        cgroup = await self._runtime.find_freezer_cgroup(container) if container else None
        if cgroup:
            return str(cgroup)
        task = runner.task_state.task_id
        raise StorageError(f"task {task} has just ended, or has no cgroup to freeze (rootless Podman needs cgroup v2)")


async def _wait_if_stopping(state: LocalTaskState, task: Task) -> bool:
    """Wait for the end of a task that is being stopped. Return False for any other task, or if it does not end."""
    if state.wants_to_run:
        return False
    deadline = time.monotonic() + min(task.template.stop_timeout_s + SETTLE_TIMEOUT_S, FLUSH_TIMEOUT_S)
    while state.is_active:
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(SETTLE_POLL_S)
    return True


def _running_container(runner: TaskRunner) -> ContainerId | None:
    return runner.task_state.container if runner.task_state.container_state is ContainerState.RUNNING else None


def _is_settled(runner: TaskRunner) -> bool:
    """Return whether a task's container is known to be running or inactive, and is not being created or started."""
    state = runner.task_state
    is_starting = isinstance(state.pending_operation, events.CreateContainer | events.StartContainer)
    if is_starting:
        return False
    return not state.is_active or state.container_state is ContainerState.RUNNING


def _list_runs(runners: Sequence[TaskRunner]) -> set[tuple[TaskId, int]]:
    """Identify each container's latest start by its task's ID and its run number. Skip those that never started."""
    runs = set()
    for runner in runners:
        state = runner.task_state
        if state.run.number:
            runs.add((state.task_id, state.run.number))
    return runs


def _list_programs(cgroup: Path) -> list[str]:
    """Return the names of a container's oldest processes. Blocks."""
    programs = []
    with suppress(OSError):
        # With crun and systemd, the processes are one level below the container's cgroup.
        files = [cgroup / "cgroup.procs", *cgroup.glob("*/cgroup.procs")]
        pids = list[int]()
        for file in files:
            pids += map(int, file.read_text().split())
        for pid in sorted(pids)[:PROCESSES_READ_MAX]:  # lower pids are usually older
            with suppress(OSError):
                programs.append(Path(f"/proc/{pid}/comm").read_text(errors="replace").strip())
    return programs
