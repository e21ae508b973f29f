"""Gives this node's tasks their secrets and configs, renews them in place, and takes them away.

Rules:
- A task's files are written before its container is made or started, unless they are there: so a restart needs no
  voter, and after a reboot they come again.
- They go when the task has stopped or ended for good.
- A value that was rotated by signal is written, then the task is signalled, then that is noted. So a task may get the
  signal twice when its agent is killed in between, but it never misses one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping

import structlog

from swarmlet._util.waiting import Signal, listening
from swarmlet.cluster.pki.envelope import Envelope
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Desired, Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.secrets import SECRET_VALUES, SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import ContainerFailed, HostLacks
from swarmlet.node.runtime.secret_files import SecretFiles, path_of
from swarmlet.workloads.secrets.calls import KeysRefused, values_for

REST_S, RETRY_S = 0.2, 2.0
SendSignal = Callable[[TaskId, int], Awaitable[None]]

log = structlog.get_logger()


class SecretDelivery:
    def __init__(
        self,
        files: SecretFiles,
        state: Callable[[], ClusterState],
        value_keys: Callable[[TaskId], Awaitable[Mapping[str, bytes]]],
    ) -> None:
        self._files, self._state, self._value_keys = files, state, value_keys
        self._running: dict[TaskId, dict[str, int]] = {}
        """The versions that running tasks have, by the values' ids."""
        self._started = Signal()
        self._failures: list[str] = []

    async def provide(self, task: Task) -> str:
        """The folder of its files; empty where it has none. Raises `HostLacks`, `ContainerFailed`."""
        if not any(file.value for file in task.template.files):
            return ""
        had = self._files.versions(task.id) or {}
        try:
            if not had or self._is_outdated(had):
                written = self._write(task, await self._value_keys(task.id), had)
                self._files.note(task.id, had | {each.id: each.version for each in written})
        except ContainerFailed:
            raise
        except (SwarmletError, OSError) as error:
            if not had:
                raise HostLacks(f"its secrets and configs ({error})") from None
            log.warning("task_starts_with_former_secrets", task=task.id, problem=str(error))
        return str(self._files.files_of(task.id))

    def observe(self, task: TaskId, status: TaskStatus | None) -> None:
        if status is not None and status.phase is Phase.RUNNING:
            if task not in self._running and (versions := self._files.versions(task)) is not None:
                self._running[task] = versions
                self._started.set()
            return
        self._running.pop(task, None)
        if status is None or status.phase in (Phase.STOPPED, Phase.EXITED):
            self._files.remove(task)

    def contents(self, task: Task) -> list[bytes] | None:
        """Of its secrets, for whoever has to keep them out of a text. None where they are not on this node."""
        try:
            folder = self._files.files_of(task.id)
            return [path_of(folder, file).read_bytes() for file in task.template.files if file.secret]
        except OSError:
            return None

    def keep_only(self, tasks: Collection[TaskId]) -> None:
        """Others were deleted while no agent ran."""
        for task in self._files.tasks() - set(tasks):
            self._files.remove(task)

    def problems(self) -> list[str]:
        return self._failures

    async def run(self, changed: Signal, send: SendSignal) -> None:
        with listening(changed, self._started) as woken:
            while True:
                woken.clear()
                failures = []
                for task in self._outdated():
                    try:
                        await self._renew(task, send)
                    except (SwarmletError, OSError) as error:
                        failures.append(f"task {task.id} of {task.service} lacks a rotated secret or config: {error}")
                        woken.set()
                self._failures = failures
                await asyncio.sleep(RETRY_S if failures else REST_S)
                await woken.wait()

    def _outdated(self) -> list[Task]:
        tasks = self._state().tasks
        found = (tasks[task].value for task, had in self._running.items() if task in tasks and self._is_outdated(had))
        return [task for task in found if task.desired is Desired.RUN]

    def _is_outdated(self, had: Mapping[str, int]) -> bool:
        values = self._state().tables[SECRET_VALUES].objects
        return any(id_ in values and values[id_].value.version > version for id_, version in had.items())

    async def _renew(self, task: Task, send: SendSignal) -> None:
        keys = await self._value_keys(task.id)
        if (had := self._running.get(task.id)) is None:
            return
        written = self._write(task, keys, had)
        for signal in sorted({each.signal for each in written}):
            await send(task.id, signal)
        if self._files.versions(task.id) is not None:
            had.update({each.id: each.version for each in written})
            self._files.note(task.id, had)
        log.info("secrets_renewed", task=task.id, secrets=[each.secret for each in written])

    def _write(self, task: Task, keys: Mapping[str, bytes], had: Mapping[str, int]) -> list[SecretValue]:
        """Those that are newer than what it had."""
        values = values_for(self._state(), task.node, task.id)
        newer = {each.id: each for each in values if each.version > had.get(each.id, 0)}
        if not newer.keys() <= keys.keys():
            raise KeysRefused("a voter gave too few keys")
        for file in task.template.files:
            if file.value in newer:
                content = Envelope(newer[file.value].text, keys[file.value]).opened()
                self._files.write(task.id, task.template.user, file, content)
        return list(newer.values())
