"""A node's side of backups: it carries out the runs and restores that the committed state assigns to it.

A run stores every volume of its set before it marks any as complete. It is cancelled as soon as the leader ends it, and
starts again if the agent restarts.
"""

import asyncio
import hashlib
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.backups import dumps
from swarmlet.features.backups.calls import GRANT_RPC, RESULT_RPC, Database, Grant, GrantRequest
from swarmlet.features.backups.core.access import find_assigned_restore, volume_path
from swarmlet.features.backups.core.methods import BackupFailed, policy_of
from swarmlet.features.backups.core.results import Parts, RunResult, find_runs
from swarmlet.features.backups.repositories import DUMP_FILE, format_backup_tag, list_backups, open_repository
from swarmlet.features.backups.restic import LONG_TIMEOUT_S, Restic, read_summary
from swarmlet.features.volumes.core.requests import require_volume
from swarmlet.features.volumes.storage.errors import PermanentError
from swarmlet.features.volumes.storage.rsync import Progress
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.backups import (
    BACKUP_SNAPSHOT_PREFIX,
    ERROR_CHARACTERS_MAX,
    NODES_URL,
    Backup,
    BackupRun,
    Manifest,
    VolumeBackups,
)
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import VolumeOperation, VolumeRef
from swarmlet.outbound.rules import OutboundRules

RETRY_PAUSE_S = 2.0
GRANT_ATTEMPTS = 5
FAILED_RESTORES_MAX = 64
LOADED_SIZE_FACTOR = 2
"""A low estimate of a database's size with its indexes and logs, relative to its dump."""
UNKNOWN_ID = "00000000"
"""A snapshot gets its final id only when it is tagged."""

log = structlog.get_logger()


class Session(NamedTuple):
    """A volume's opened repository, and what the leader has granted for the work in it."""

    restic: Restic
    grant: Grant


class BackupWorker:
    """Carries out this node's runs, and the restores of its volume operations."""

    def __init__(
        self,
        consensus: Consensus,
        network: PeerNetwork,
        outbound: OutboundRules,
        store: VolumeStore,
        containers: dumps.Containers,
        refresh: Callable[[VolumeId], None],
    ) -> None:
        """`refresh` is called after a volume's snapshot has been deleted."""
        self._consensus = consensus
        self._network = network
        self._store = store
        self._containers = containers
        self._refresh = refresh
        self._failed_restores = deque[str](maxlen=FAILED_RESTORES_MAX)
        self._outbound = outbound
        self.counters = Counter[str]()

    async def run(self) -> None:
        """Carry out this node's runs until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        previous_ids: set[str] | None = None
        async with asyncio.TaskGroup() as group:
            with subscribe_to_signals(self._consensus.replica.changed) as changed:
                while True:
                    changed.clear()
                    runs = self._find_own_runs()
                    for id_ in running.keys() - runs.keys():
                        running.pop(id_).cancel()
                    for id_, parts in runs.items():
                        _, run = parts[0]
                        is_taking_snapshot = bool(run.operation)
                        if id_ not in running and not is_taking_snapshot:
                            running[id_] = group.create_task(self._report(parts))
                    if previous_ids is None or previous_ids - runs.keys():
                        group.create_task(self._remove_leftovers())
                    previous_ids = set(runs)
                    await changed.wait()

    async def restore(self, operation: VolumeOperation, ref: VolumeRef, progress: Progress) -> None:
        """Fill the incoming copy of a restore operation from its backup. Raises `SwarmletError`."""
        assigned = find_assigned_restore(self._state, ref.name, self._network.node_id)
        if assigned is None:
            raise BackupFailed("the backup no longer exists")
        record, backup = assigned

        progress(0, backup.size_bytes)
        async with self._open(ref.name, record, backup.repository, backup.node) as (restic, grant):
            try:
                if grant.database:
                    await self._load_dump(restic, backup, grant.database, ref, operation.id)
                else:
                    await self._restore_files(restic, backup, ref, operation.id)
            except SwarmletError as error:
                # Each attempt starts over, so more than two are made only while the repository is out of reach.
                if operation.id in self._failed_restores and await _is_reachable(restic):
                    raise PermanentError(str(error)) from error
                self._failed_restores.append(operation.id)
                raise

        if not grant.database and operation.restore_from and operation.restore_from.is_compared:
            _compare(await self._store.compute_manifest(ref, operation=operation.id), backup)

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    def _find_own_runs(self) -> dict[str, Parts]:
        own_runs = {}
        for id_, parts in find_runs(self._state).items():
            _, run = parts[0]
            if run.node == self._network.node_id:
                own_runs[id_] = parts
        return own_runs

    async def _request_grant(self, volume: str) -> Grant:
        for _ in range(GRANT_ATTEMPTS):
            with suppress(SwarmletError):
                return await self._consensus.leader_calls.call(GRANT_RPC, GrantRequest(volume))
            await asyncio.sleep(RETRY_PAUSE_S)
        return await self._consensus.leader_calls.call(GRANT_RPC, GrantRequest(volume))

    @asynccontextmanager
    async def _open(self, volume: str, record: VolumeBackups, repository: str, node: NodeId) -> AsyncIterator[Session]:
        grant = await self._request_grant(volume)
        path = volume_path(record)
        async with open_repository(self._network, self._outbound, repository, grant.access, path, node) as restic:
            yield Session(restic, grant)

    # Backups

    async def _report(self, parts: Parts) -> None:
        """Carry out a run, and send its result until this task is cancelled."""
        try:
            result = await self._back_up(parts)
        except Exception as error:  # a bug in backups must not stop the agent
            if not isinstance(error, SwarmletError):
                log.exception("backup_crashed")
            result = RunResult(run=parts[0][1].id, error=(str(error) or type(error).__name__)[:ERROR_CHARACTERS_MAX])

        self.counters["failed" if result.error else "succeeded"] += 1
        log.info("backup_finished", volumes=[stored.value.name for stored, _ in parts], error=result.error)
        while True:
            with suppress(SwarmletError):
                await self._consensus.leader_calls.call(RESULT_RPC, result)
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _back_up(self, parts: Parts) -> RunResult:
        stored_parts = []
        backups = {}
        listed = {}
        async with AsyncExitStack() as sessions:
            for stored, run in parts:
                record = stored.value
                opened = self._open(record.name, record, run.repository, run.repository_node)
                session = await sessions.enter_async_context(opened)
                snapshot, backup = await self._store_part(session, record.name, run, len(parts))
                stored_parts.append((record.name, session.restic, snapshot, backup))

            for name, restic, snapshot, backup in stored_parts:
                await restic.mark_complete(snapshot, f"set={backup.set_id}", format_backup_tag(backup))
                listing = await list_backups(restic, backup.repository, backup.node)
                new_backup = None
                listed_ids = []
                for other in listing:
                    listed_ids.append(other.id)
                    if other.set_id == backup.set_id:
                        new_backup = other
                if new_backup is None:
                    raise BackupFailed("the repository does not list the new backup")
                backups[name] = new_backup
                listed[name] = tuple(listed_ids)
        return RunResult(run=parts[0][1].id, backups=backups, listed=listed)

    async def _store_part(self, session: Session, name: str, run: BackupRun, set_size: int) -> tuple[str, Backup]:
        """Store one volume of a set, and return its incomplete restic snapshot and its record."""
        restic, grant = session
        notes = {}
        await restic.prepare()
        if grant.database:
            snapshot, manifest = await self._store_dump(restic, run, grant.database)
        else:
            snapshot, manifest = await self._store_files(restic, name, run)
            taken = await self._store.describe_snapshot(run.volume_id, run.snapshot)
            notes = {"warning": taken.warning[:ERROR_CHARACTERS_MAX], "pause_s": taken.pause_s}
        await restic.check()  # a new snapshot may refer to data that the repository has lost

        backup = Backup(
            id=UNKNOWN_ID,
            set_id=run.id,
            set_size=set_size,
            created_at=run.started_at,
            method=run.method,
            manifest=manifest,
            volume_id=run.volume_id,
            repository=run.repository,
            node=run.repository_node,
            is_on_volumes_disk=await asyncio.to_thread(self._is_on_volumes_disk, grant.access.url),
        )
        return snapshot, backup.model_copy(update=notes)

    def _is_on_volumes_disk(self, url: str) -> bool:
        if url.startswith("/"):
            return Path(url).stat().st_dev == self._store.directory.stat().st_dev
        return url == NODES_URL

    async def _store_dump(self, restic: Restic, run: BackupRun, database: Database) -> tuple[str, Manifest]:
        in_task = partial(self._containers.read_from_task, run.service, run.volume_id)
        stream = _StreamManifest()
        snapshot, _ = await restic.store_stream(
            DUMP_FILE, run.volume_id, lambda write: dumps.dump(in_task, run, database, stream.tap(write))
        )
        return snapshot, stream.manifest

    async def _store_files(self, restic: Restic, name: str, run: BackupRun) -> tuple[str, Manifest]:
        ref = VolumeRef(name=name, id=run.volume_id, epoch=run.epoch)
        exclusions = policy_of(require_volume(self._state, name)).exclusions
        manifest = await self._store.compute_manifest(ref, exclusions, snapshot=run.snapshot)

        excluded = []
        for pattern in exclusions:
            # As in the manifest, a pattern without a slash matches a name at any depth.
            path = pattern.lstrip("/") if "/" in pattern else f"**/{pattern}"
            excluded.append(f"--exclude=/data/{path}")
        arguments = ("backup", "--json", f"--host={run.volume_id}", *excluded, *restic.helper_options, "/data")
        start = self._store.run_restic(ref, arguments, restic.environment, snapshot=run.snapshot, files=restic.files)
        with restic.translate_errors():
            async with start as job:
                snapshot, _ = await read_summary(job.read)
                await job.wait()
        if not snapshot:
            raise BackupFailed("restic did not report a snapshot")
        return snapshot, manifest

    async def _remove_leftovers(self) -> None:
        """Delete the snapshots of runs that have ended."""
        try:
            await self._consensus.read_barrier()
            for copy in (await self._store.list_copies()).values():
                for info in copy.snapshots:
                    name = info.name
                    if not name.startswith(BACKUP_SNAPSHOT_PREFIX):
                        continue
                    if name.removeprefix(BACKUP_SNAPSHOT_PREFIX) not in self._find_own_runs():
                        await self._store.delete_snapshot(copy.id, name)
                        self._refresh(copy.id)
        except SwarmletError as error:
            log.warning("backup_leftovers_not_removed", error=str(error))

    # Restores

    async def _load_dump(
        self, restic: Restic, backup: Backup, database: Database, ref: VolumeRef, operation: str
    ) -> None:
        command = dumps.build_load_command(backup.method, database)
        stream = _StreamManifest()

        async def produce(write: dumps.Write) -> None:
            await restic.read_stream(backup.id, DUMP_FILE, stream.tap(write))
            _compare(stream.manifest, backup)

        async with self._store.fill_directory(ref.id, operation) as directory:
            await self._require_space(ref, LOADED_SIZE_FACTOR * backup.size_bytes)
            await self._containers.load_directory(database, directory, command, produce)

    async def _restore_files(self, restic: Restic, backup: Backup, ref: VolumeRef, operation: str) -> None:
        keeps_holes = backup.manifest.is_sparse and await restic.can_restore_sparse_files()
        options = ["--no-lock", "--verify", "--target=/", *restic.helper_options]
        if keeps_holes:
            options.append("--sparse")
        async with self._store.fill_directory(ref.id, operation):  # frees the space of an earlier attempt
            await self._require_space(ref, 0 if keeps_holes else backup.size_bytes)

        arguments = ("restore", backup.id, *options)
        start = self._store.run_restic(ref, arguments, restic.environment, operation=operation, files=restic.files)
        with restic.translate_errors():
            async with asyncio.timeout(LONG_TIMEOUT_S), start as job:
                while await job.read():
                    pass
                await job.wait()
        if backup.manifest.is_sparse and not keeps_holes:
            await self._store.restore_holes(ref.id, operation)

    async def _require_space(self, ref: VolumeRef, needed_bytes: int) -> None:
        await self._store.require_space(require_volume(self._state, ref.name).volume_class, needed_bytes)


class _StreamManifest:
    """Computes the manifest of a dump while it passes."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()
        self._size_bytes = 0

    @property
    def manifest(self) -> Manifest:
        return Manifest(digest=self._digest.hexdigest()[:32], file_count=1, size_bytes=self._size_bytes)

    def tap(self, write: dumps.Write) -> dumps.Write:
        async def count_and_write(chunk: bytes) -> None:
            self._digest.update(chunk)
            self._size_bytes += len(chunk)
            await write(chunk)

        return count_and_write


async def _is_reachable(restic: Restic) -> bool:
    try:
        await restic.list_snapshots()
    except BackupFailed:
        return False
    return True


def _compare(restored: Manifest, backup: Backup) -> None:
    """Raise `PermanentError` unless restored data has the manifest that was taken from its source."""
    if restored.digest == backup.manifest.digest:
        return
    actual_counts = _describe_counts(restored)
    expected_counts = _describe_counts(backup.manifest)
    if actual_counts == expected_counts:
        detail = "in contents, names, links or attributes"
    else:
        detail = f"{actual_counts} instead of {expected_counts}"
    raise PermanentError(f"backup {backup.id} differs from its source ({detail})")


def _describe_counts(manifest: Manifest) -> str:
    return f"{manifest.file_count:,} files with {manifest.size_bytes:,} bytes"
