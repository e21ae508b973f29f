"""Deliver secrets and configs to this node's tasks, rotate them in place and remove them.

- Missing files are written before a container is created or started. A restart therefore needs no voter, and the files
  are fetched again after a reboot.
- Files are removed when the task is stopped or finished.
- Rotation writes the value, signals the task, then records the version. If the agent crashes in between, a task may get
  the signal twice, but it never misses one.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping

import structlog

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals
from swarmlet.cluster.pki.envelope import SecretEnvelope
from swarmlet.errors import SwarmletError
from swarmlet.features.secrets.calls import KeysRefused, authorized_secret_values
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.secrets import SECRET_VALUES, SecretValue
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import ContainerFailed, HostResourcesExhausted
from swarmlet.node.runtime.secret_files import SecretFiles, secret_file_path

MIN_INTERVAL_S = 0.2
RETRY_S = 2.0
SendSignal = Callable[[TaskId, int], Awaitable[None]]

log = structlog.get_logger()


class SecretDelivery:
    """Controller that keeps the secret and config files of local tasks up to date."""

    def __init__(
        self,
        files: SecretFiles,
        bundles: BundleCache,
        state: Callable[[], ClusterState],
        value_keys: Callable[[TaskId], Awaitable[Mapping[str, bytes]]],
    ) -> None:
        self._files = files
        self._bundles = bundles
        self._state = state
        self._fetch_value_keys = value_keys
        self._delivered_versions: dict[TaskId, dict[str, int]] = {}
        """For each running task, the version of each secret or config that it has received, by value id."""
        self._task_started = ChangeSignal()
        self._failures: list[str] = []

    async def ensure_files(self, task: Task) -> str:
        """Write a task's missing or outdated files and return their directory ("" if it has none).

        Raises:
            ContainerFailed: Passed on unchanged, so that the task's start fails.
            HostResourcesExhausted: If a task without files cannot get them for any other reason. Its message follows
                the words "required resource unavailable on this node:".
        """
        if not any(file.value for file in task.template.files):
            return ""
        current_versions = self._files.versions(task.id)  # None if the task has no files yet
        try:
            if current_versions is None:
                await self._write_all(task, await self._fetch_value_keys(task.id))
            elif self._is_outdated(current_versions):
                written = self._write_newer_values(task, await self._fetch_value_keys(task.id), current_versions)
                self._files.record_versions(task.id, current_versions | {value.id: value.version for value in written})
        except ContainerFailed:
            raise
        except (SwarmletError, OSError) as error:
            if current_versions is None:
                raise HostResourcesExhausted(f"its secrets and configs ({error})") from None
            # The task has all its files from an earlier start, so it can start without a voter.
            log.warning("task_started_with_previous_secrets", task=task.id, problem=str(error))
        return str(self._files.files_dir_for(task.id))

    def on_task_status(self, task: TaskId, status: TaskStatus | None) -> None:
        """Track a task's status, and delete its files once it has finished."""
        if status is not None and status.phase is Phase.RUNNING:
            if task not in self._delivered_versions and (versions := self._files.versions(task)) is not None:
                self._delivered_versions[task] = versions
                self._task_started.notify()
            return
        self._delivered_versions.pop(task, None)
        if status is None or status.phase in (Phase.STOPPED, Phase.EXITED):
            self._files.remove(task)

    def plaintext_secrets(self, task: Task) -> list[bytes] | None:
        """Return a task's plaintext secrets for redaction, or None if they are not on this node."""
        try:
            folder = self._files.files_dir_for(task.id)
            return [secret_file_path(folder, file).read_bytes() for file in task.template.files if file.secret]
        except OSError:
            return None

    def remove_all_except(self, tasks: Collection[TaskId]) -> None:
        """Delete the files of all other tasks, which were removed while the agent was down."""
        for task in self._files.tasks() - set(tasks):
            self._files.remove(task)

    def problems(self) -> list[str]:
        """Return descriptions of the rotations that are currently failing."""
        return self._failures

    async def run(self, changed: ChangeSignal, send_signal: SendSignal) -> None:
        """Rotate outdated files and signal their tasks until cancelled."""
        with subscribe_to_signals(changed, self._task_started) as wakeup:
            while True:
                wakeup.clear()
                failures = []
                for task in self._list_outdated_tasks():
                    try:
                        await self._rotate(task, send_signal)
                    # One task's failure must not delay the rotation for the other tasks.
                    except Exception as error:
                        if not isinstance(error, SwarmletError | OSError):
                            log.exception("secret_rotation_failed", task=task.id)
                        failures.append(
                            f"task {task.id} of {task.service} has not received a rotated secret or config: {error}"
                        )
                        # Retry after the pause, even if the state does not change.
                        wakeup.set()
                self._failures = failures
                await asyncio.sleep(RETRY_S if failures else MIN_INTERVAL_S)
                await wakeup.wait()

    def _list_outdated_tasks(self) -> list[Task]:
        """Return the running tasks that mount a secret or config that has been rotated in place."""
        tasks = self._state().tasks
        outdated = []
        for task_id, versions in self._delivered_versions.items():
            if task_id in tasks and self._is_outdated(versions):
                outdated.append(tasks[task_id].value)
        return [task for task in outdated if task.desired is DesiredTaskState.RUN]

    def _is_outdated(self, delivered_versions: Mapping[str, int]) -> bool:
        """Return whether the cluster has a newer version of any of the delivered values."""
        values = self._state().tables[SECRET_VALUES].objects
        return any(id_ in values and values[id_].value.version > version for id_, version in delivered_versions.items())

    async def _rotate(self, task: Task, send_signal: SendSignal) -> None:
        """Write a running task's rotated files, signal the task, and record the new versions."""
        keys = await self._fetch_value_keys(task.id)
        # The task may have stopped while its keys were fetched.
        if (current_versions := self._delivered_versions.get(task.id)) is None:
            return
        written = self._write_newer_values(task, keys, current_versions)
        for signal in sorted({value.signal for value in written}):
            await send_signal(task.id, signal)

        # The versions are recorded last, so that a crash repeats the signal instead of losing it.
        has_files = self._files.versions(task.id) is not None  # they are removed if the task has ended meanwhile
        if has_files:
            current_versions.update({value.id: value.version for value in written})
            self._files.record_versions(task.id, current_versions)
        log.info("secrets_renewed", task=task.id, secrets=[value.secret for value in written])

    async def _write_all(self, task: Task, keys: Mapping[str, bytes]) -> None:
        """Write all files of a task that has none yet: its secrets, configs and bundles (mounted project files)."""
        values = {value.id: value for value in authorized_secret_values(self._state(), task.node, task.id)}
        # A file with a `path` is a bundle. Its stored value is the index from which its contents are fetched.
        indexes = {file.value: _decrypt(values[file.value], keys) for file in task.template.files if file.path}
        sources = await self._bundles.unpack_all(task.template, indexes)
        written = self._write_newer_values(task, keys, delivered_versions={})
        self._files.link_bundles(task.id, sources)
        self._files.record_versions(task.id, {value.id: value.version for value in written})

    def _write_newer_values(
        self, task: Task, keys: Mapping[str, bytes], delivered_versions: Mapping[str, int]
    ) -> list[SecretValue]:
        """Write and return the configs and secrets that are newer than the task's current versions."""
        values = authorized_secret_values(self._state(), task.node, task.id)
        newer = {}
        for value in values:
            if value.version > delivered_versions.get(value.id, 0) and not value.bundle:
                newer[value.id] = value

        # Decrypt all values first, so that a missing key leaves every file unchanged.
        contents = {id_: _decrypt(value, keys) for id_, value in newer.items()}
        for file in task.template.files:
            if file.value in newer:
                self._files.write(task.id, task.template.user, file, contents[file.value])
        return list(newer.values())


def _decrypt(value: SecretValue, keys: Mapping[str, bytes]) -> bytes:
    if value.id not in keys:
        raise KeysRefused("a voter returned too few decryption keys")
    return SecretEnvelope(value.text, keys[value.id]).decrypt()
