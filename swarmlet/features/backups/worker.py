"""A node's side of backups: it carries out the runs and restores that the committed state assigns to it.

A node stores all parts of a run that are assigned to it before it marks any as complete. That work is cancelled as soon
as the leader ends it, and starts again if the agent restarts.
"""

import asyncio
import hashlib
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import structlog

from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.backups import dumps
from swarmlet.features.backups.calls import (
    GRANT_RPC,
    PASSWORD_RPC,
    RESULT_RPC,
    Database,
    Grant,
    GrantRequest,
    PasswordRequest,
)
from swarmlet.features.backups.core.access import find_assigned_restore, volume_path
from swarmlet.features.backups.core.methods import BackupFailed, policy_of
from swarmlet.features.backups.core.results import RunParts, RunResult, find_runs
from swarmlet.features.backups.disk_share import ShareExhausted
from swarmlet.features.backups.repositories import DUMP_FILE, format_backup_tag, list_backups, open_repository
from swarmlet.features.backups.restic import LONG_TIMEOUT_S, SHORT_ID_CHARS, Restic, read_summary
from swarmlet.features.backups.stalls import watch_repository
from swarmlet.features.volumes.copying import Progress
from swarmlet.features.volumes.core.requests import require_volume
from swarmlet.features.volumes.errors import PermanentError
from swarmlet.features.volumes.interfaces import JailedProgram, StallReports, VolumeFiles
from swarmlet.model.backups import (
    ERROR_CHARACTERS_MAX,
    HOURLY_LEVEL,
    NODES_URL,
    Backup,
    BackupRun,
    Manifest,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE, NodeId, VolumeId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import VolumeOperation, VolumeRef
from swarmlet.outbound.rules import OutboundRules
from swarmlet.workloads.controllers.volumes.data_nodes import node_name

RETRY_PAUSE_S = 2.0
GRANT_ATTEMPTS = 5
FAILED_RESTORES_MAX = 64
LOADED_SIZE_FACTOR = 2
"""A low estimate of a database's size with its indexes and logs, relative to its dump."""
T = TypeVar("T")

log = structlog.get_logger()


class RepositorySession(NamedTuple):
    """A volume's opened restic repository, with the credentials that the leader has granted for it."""

    restic: Restic
    grant: Grant


class BackupWorker:
    """Carries out the backup runs and the restores that are assigned to this node."""

    def __init__(
        self,
        consensus: Consensus,
        network: PeerNetwork,
        outbound: OutboundRules,
        volume_files: VolumeFiles,
        containers: dumps.Containers,
        stalls: StallReports,
        clock: Callable[[], float],
    ) -> None:
        self._stalls = stalls
        self._clock = clock
        self._consensus = consensus
        self._network = network
        self._volume_files = volume_files
        self._containers = containers
        self._failed_restores = deque[tuple[str, NodeId]](maxlen=FAILED_RESTORES_MAX)
        """The latest failed attempts at a restore: the id of the operation, and the node of the copy."""
        self._outbound = outbound
        self.counters = Counter[str]()

    async def run(self) -> None:
        """Keep one asyncio task for each backup run that the cluster state assigns to this node, until cancelled."""
        running: dict[tuple[str, bool], asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            with subscribe_to_signals(self._consensus.replica.changed) as changed:
                while True:
                    changed.clear()
                    runs = self._find_own_runs()
                    assignments = _find_assignments(runs)
                    for key in running.keys() - assignments.keys():
                        running.pop(key).cancel()
                    for key in assignments.keys() - running.keys():
                        running[key] = group.create_task(self._run_and_report(assignments[key]))
                    await changed.wait()

    async def restore(self, operation: VolumeOperation, ref: VolumeRef, progress: Progress) -> None:
        """Restore a backup into the temporary directory of a restore operation. Raises `SwarmletError`."""
        assigned = find_assigned_restore(self._state, ref.name, self._network.node_id)
        if assigned is None:
            raise BackupFailed("the backup no longer exists")
        record, backup = assigned

        # A test reads only one copy. If it fell back on another, it would pass a backup that has a damaged one.
        is_test = operation.restore_from is not None and operation.restore_from.is_compared
        nodes = self._rank_copies(backup)
        *first_nodes, last_node = nodes[:1] if is_test else nodes
        progress(0, backup.size_bytes)
        for node in first_nodes:
            try:
                await self._restore_copy(record, backup, node, operation, ref)
            except SwarmletError as error:
                log.warning("backup_copy_not_restored", volume=ref.name, node=node, error=str(error))
            else:
                return
        await self._restore_copy(record, backup, last_node, operation, ref)

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    def _find_own_runs(self) -> dict[str, RunParts]:
        """Return this node's parts of the backup runs in progress, by run id."""
        own_runs: dict[str, RunParts] = {}
        for id_, parts in find_runs(self._state).items():
            if own_parts := [(stored, run) for stored, run in parts if run.node == self._network.node_id]:
                own_runs[id_] = own_parts
        return own_runs

    async def _request_grant(self, volume: str) -> Grant:
        """Ask the leader for a volume's repository credentials, with retries. The last attempt's error is raised."""
        for _ in range(GRANT_ATTEMPTS):
            with suppress(SwarmletError):
                return await self._consensus.leader_calls.call(GRANT_RPC, GrantRequest(volume))
            await asyncio.sleep(RETRY_PAUSE_S)
        return await self._consensus.leader_calls.call(GRANT_RPC, GrantRequest(volume))

    @asynccontextmanager
    async def _open(
        self, volume: str, record: VolumeBackups, repository: str, node: NodeId
    ) -> AsyncIterator[RepositorySession]:
        """Open a volume's restic repository with credentials from the leader. `node` stores it, unless it is remote."""
        grant = await self._request_grant(volume)
        path = volume_path(record)

        async def request_password() -> str:
            access = await self._consensus.leader_calls.call(PASSWORD_RPC, PasswordRequest(volume, node))
            return access.password

        async with open_repository(self._network, self._outbound, repository, grant.access, path, node) as restic:
            restic.fall_back_to(request_password)
            yield RepositorySession(restic, grant)

    async def _watch(self, work: Coroutine[Any, Any, T], restic: Restic, repository: str, volume: VolumeId) -> T:
        """Run work on a volume's repository, and tell the cluster meanwhile if that stalls."""
        report = partial(self._stalls.report_stall, volume)
        return await run_with_background(work, watch_repository(restic, repository, self._clock, report))

    # Backups

    async def _run_and_report(self, parts: RunParts) -> None:
        """Store parts of a run, and resend the result until the leader has taken it, which cancels this task."""
        try:
            result = await self._back_up(parts)
        except Exception as error:  # a bug in backups must not stop the agent
            if not isinstance(error, SwarmletError):
                log.exception("backup_crashed")
            if isinstance(error, ShareExhausted):
                for stored, run in parts:
                    await self._delete_incomplete(stored.value, run, run.repository_nodes[0])
            _, first_run = parts[0]
            result = RunResult(run=first_run.id, error=(str(error) or type(error).__name__)[:ERROR_CHARACTERS_MAX])

        self.counters["failed" if result.error else "succeeded"] += 1
        log.info("backup_finished", volumes=[stored.value.name for stored, _ in parts], error=result.error)
        while True:
            with suppress(SwarmletError):
                await self._consensus.leader_calls.call(RESULT_RPC, result)
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _back_up(self, parts: RunParts) -> RunResult:
        """Back up the volumes of a run's parts, and return their new backups."""
        stored_parts = []
        backups = {}
        listed_ids_by_volume = {}
        copy_errors = {}
        async with AsyncExitStack() as sessions:
            # Store every volume before marking any as complete, since the volumes are only useful together.
            for stored, run in parts:
                record = stored.value
                opened = self._open(record.name, record, run.repository, run.repository_nodes[0])
                session = await sessions.enter_async_context(opened)
                storing = self._store_part(session, record.name, run)
                snapshot, backup = await self._watch(storing, session.restic, run.repository, run.volume_id)
                stored_parts.append((record, run, session.restic, snapshot, backup))

            for record, run, restic, snapshot, backup in stored_parts:
                first_node, *other_nodes = run.repository_nodes
                completion = _complete(restic, snapshot, backup, first_node)
                first_snapshot, listed_ids = await self._watch(completion, restic, run.repository, run.volume_id)
                copies = {first_node: first_snapshot}
                for node in other_nodes:
                    # A backup with fewer copies is better than none.
                    try:
                        async with self._open(record.name, record, run.repository, node) as (target, _):
                            copying = _copy(restic, first_snapshot, backup, target, node)
                            copies[node], ids_on_node = await self._watch(
                                copying, target, run.repository, run.volume_id
                            )
                            listed_ids |= ids_on_node
                    except SwarmletError as error:
                        copy_errors[record.name] = f"on {node_name(self._state, node)}: {error}"[:ERROR_CHARACTERS_MAX]
                        if isinstance(error, ShareExhausted):
                            await self._delete_incomplete(record, run, node)
                backups[record.name] = backup.model_copy(update={"copies": copies})
                listed_ids_by_volume[record.name] = tuple(sorted(listed_ids))
        _, first_run = parts[0]
        return RunResult(run=first_run.id, backups=backups, listed=listed_ids_by_volume, copy_errors=copy_errors)

    async def _delete_incomplete(self, record: VolumeBackups, run: BackupRun, node: NodeId) -> None:
        """Delete the data of a backup that did not fit on a node, which would keep other stacks from the room."""
        try:
            async with self._open(record.name, record, run.repository, node) as (restic, _):
                await restic.delete_incomplete()
        except SwarmletError as error:
            log.warning("backup_leftovers_not_removed", error=str(error))

    async def _store_part(self, session: RepositorySession, name: str, run: BackupRun) -> tuple[str, Backup]:
        """Store one volume of a run, and return the id of its not yet complete restic snapshot and its description."""
        restic, grant = session
        snapshot_details = {}
        await restic.prepare(is_exclusive=False)
        if grant.database:
            snapshot, manifest = await self._store_dump(restic, run, grant.database)
        else:
            snapshot, manifest = await self._store_files(restic, name, run)
            volume_snapshot = await self._volume_files.describe_snapshot(run.volume_id, run.snapshot)
            snapshot_details = {
                "warning": volume_snapshot.warning[:ERROR_CHARACTERS_MAX],
                "pause_s": volume_snapshot.pause_s,
            }
        await self._check_repository(session, name, run)

        backup = Backup(
            id=snapshot[:SHORT_ID_CHARS],
            set_id=run.id,
            set_size=run.set_size,
            is_standalone=run.is_standalone,
            is_interim=run.is_interim,
            is_unasked=run.is_unasked,
            created_at=run.taken_at or run.started_at,
            method=run.method,
            manifest=manifest,
            volume_id=run.volume_id,
            repository=run.repository,
            is_on_volumes_disk=await asyncio.to_thread(self._is_on_volumes_disk, grant.access.url),
        )
        return snapshot, backup.model_copy(update=snapshot_details)

    def _is_on_volumes_disk(self, url: str) -> bool:
        """Return whether a repository shares a disk with the volumes of the node that stores it."""
        if url.startswith("/"):
            return Path(url).stat().st_dev == self._volume_files.directory.stat().st_dev
        return url == NODES_URL  # the repository on nodes always does, and a remote one never

    async def _store_dump(self, restic: Restic, run: BackupRun, database: Database) -> tuple[str, Manifest]:
        """Stream a database dump into restic. Return the snapshot's id and the dump's manifest (checksum and size)."""
        execute_in_task = partial(self._containers.read_from_task, run.service, run.volume_id)
        stream = _StreamManifest()
        snapshot, _ = await restic.store_stream(
            DUMP_FILE, run.volume_id, lambda write: dumps.dump(execute_in_task, run, database, stream.tap(write))
        )
        return snapshot, stream.manifest

    async def _store_files(self, restic: Restic, name: str, run: BackupRun) -> tuple[str, Manifest]:
        """Back up the files of the run's volume snapshot. Return the restic snapshot's id and the files' manifest."""
        ref = VolumeRef(name=name, id=run.volume_id, epoch=run.epoch)
        exclusions = policy_of(require_volume(self._state, name)).exclusions
        manifest = await self._volume_files.compute_manifest(ref, exclusions, snapshot=run.snapshot)
        if self._state.active_feature_level < HOURLY_LEVEL:  # an older leader would reject the report
            manifest = manifest.model_copy(update={"unlogged_table_count": 0})

        exclude_options = []
        for pattern in exclusions:
            # As in the manifest, a pattern without a slash matches a name at any depth.
            path = pattern.lstrip("/") if "/" in pattern else f"**/{pattern}"
            exclude_options.append(f"--exclude=/data/{path}")
        arguments = ("backup", "--json", f"--host={run.volume_id}", *exclude_options, *restic.helper_options, "/data")
        with restic.translate_errors():
            async with self._start_restic(restic, ref, run, arguments) as job, restic.unlock_on_error(job.interrupt):
                snapshot, _ = await read_summary(job.read)
                await job.wait()
        if not snapshot:
            raise BackupFailed("restic did not report a snapshot")
        return snapshot, manifest

    async def _check_repository(self, session: RepositorySession, name: str, run: BackupRun) -> None:
        """Check that the repository has the data that a new snapshot refers to, which it may have lost."""
        restic, grant = session
        if grant.database or restic.is_stored_by_node:
            await restic.check()
            return
        # The list of the repository's files is never cached. The leader's daily check uses no cache at all.
        ref = VolumeRef(name=name, id=run.volume_id, epoch=run.epoch)
        arguments = ("check", "--with-cache", "--no-lock", "--quiet", *restic.helper_options)
        with restic.translate_errors():
            async with asyncio.timeout(LONG_TIMEOUT_S), self._start_restic(restic, ref, run, arguments) as job:
                while await job.read():
                    pass
                await job.wait()

    def _start_restic(
        self, restic: Restic, ref: VolumeRef, run: BackupRun, arguments: Sequence[str]
    ) -> AbstractAsyncContextManager[JailedProgram]:
        """Start restic on a run's snapshot. Only S3 and SFTP get a cache, which another node could otherwise fill."""
        return self._volume_files.run_restic(
            ref,
            arguments,
            restic.environment,
            snapshot=run.snapshot,
            files=restic.files,
            is_cached=not restic.is_stored_by_node,
        )

    # Restores

    def _rank_copies(self, backup: Backup) -> list[NodeId]:
        """Return the nodes from which to try reading a backup, beginning with this one. Raises `BackupFailed`."""
        nodes = []
        for node in sorted(backup.copies):
            stored = self._state.nodes.get(node)
            if node == NO_NODE or (stored is not None and stored.value.status is NodeStatus.UP):
                nodes.append(node)
        if not nodes:
            raise BackupFailed(f"no node with backup {backup.set_id} is up")
        return sorted(nodes, key=lambda node: node != self._network.node_id)

    async def _restore_copy(
        self, record: VolumeBackups, backup: Backup, node: NodeId, operation: VolumeOperation, ref: VolumeRef
    ) -> None:
        """Restore the copy of a backup that a node stores. Raises `SwarmletError`."""
        snapshot = backup.copies[node]

        async def restore(restic: Restic, database: Database | None) -> None:
            try:
                await restic.is_initialized()
                if database:
                    await self._load_dump(restic, snapshot, backup, database, ref, operation.id)
                else:
                    await self._restore_files(restic, snapshot, backup, ref, operation.id)
            except SwarmletError as error:
                # The caller retries, and each attempt starts from scratch. So make the second failure final, unless the
                # repository is merely unreachable.
                if (operation.id, node) in self._failed_restores and await _is_reachable(restic):
                    raise PermanentError(str(error)) from error
                self._failed_restores.append((operation.id, node))
                raise

        async with self._open(ref.name, record, backup.repository, node) as (restic, grant):
            await self._watch(restore(restic, grant.database), restic, backup.repository, ref.id)

        # A test restore also compares the restored files with the original's manifest. A dump is verified as it loads.
        if not grant.database and operation.restore_from and operation.restore_from.is_compared:
            _verify_manifest(await self._volume_files.compute_manifest(ref, operation=operation.id), backup)

    async def _load_dump(
        self, restic: Restic, snapshot: str, backup: Backup, database: Database, ref: VolumeRef, operation: str
    ) -> None:
        """Restore a dump by loading it into a temporary database container, verifying its checksum on the way."""

        async def produce(write: dumps.Write) -> None:
            stream = _StreamManifest()
            await restic.read_stream(snapshot, DUMP_FILE, stream.tap(write))
            _verify_manifest(stream.manifest, backup)

        async with self._volume_files.fill_directory(ref.id, operation) as directory:
            await self._require_space(ref, LOADED_SIZE_FACTOR * backup.size_bytes)
            await self._containers.load_directory(database, backup.method, directory, produce)

    async def _restore_files(
        self, restic: Restic, snapshot: str, backup: Backup, ref: VolumeRef, operation: str
    ) -> None:
        """Restore a backup's files with restic, preserving the holes of sparse files."""
        restores_sparsely = backup.manifest.is_sparse and await restic.can_restore_sparse_files()
        options = ["--no-lock", "--verify", "--target=/", *restic.helper_options]
        if restores_sparsely:
            options.append("--sparse")
        # `fill_directory` deletes what an earlier attempt left, so that the free space is measured correctly.
        async with self._volume_files.fill_directory(ref.id, operation):
            # The backup's size includes the holes of sparse files, so it overstates what a sparse restore needs.
            await self._require_space(ref, 0 if restores_sparsely else backup.size_bytes)

        arguments = ("restore", snapshot, *options)
        restic_job = self._volume_files.run_restic(
            ref, arguments, restic.environment, operation=operation, files=restic.files
        )
        with restic.translate_errors():
            async with asyncio.timeout(LONG_TIMEOUT_S), restic_job as job:
                # Discard restic's output.
                while await job.read():
                    pass
                await job.wait()
        # An older restic writes holes as zeros, so make the files sparse again.
        if backup.manifest.is_sparse and not restores_sparsely:
            await self._volume_files.restore_holes(ref.id, operation)

    async def _require_space(self, ref: VolumeRef, needed_bytes: int) -> None:
        await self._volume_files.require_space(ref.id, require_volume(self._state, ref.name).volume_class, needed_bytes)


class _StreamManifest:
    """Computes the manifest (checksum and size) of a dump while the dump is streamed."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()
        self._size_bytes = 0

    @property
    def manifest(self) -> Manifest:
        return Manifest(digest=self._digest.hexdigest()[:32], file_count=1, size_bytes=self._size_bytes)

    def tap(self, write: dumps.Write) -> dumps.Write:
        """Return a writer that adds each chunk to the manifest, and passes it on to `write`."""

        async def count_and_write(chunk: bytes) -> None:
            self._digest.update(chunk)
            self._size_bytes += len(chunk)
            await write(chunk)

        return count_and_write


def _find_assignments(runs: Mapping[str, RunParts]) -> dict[tuple[str, bool], RunParts]:
    """Return the parts that a node must store now, by their run's id and whether they are its dumps or its files."""
    assignments: dict[tuple[str, bool], RunParts] = {}
    for id_, parts in runs.items():
        if assigned := [(stored, run) for stored, run in parts if run.is_assigned]:
            _, first_run = assigned[0]
            assignments[id_, first_run.method.is_dump] = assigned
    return assignments


async def _complete(restic: Restic, snapshot: str, backup: Backup, node: NodeId) -> tuple[str, set[str]]:
    """Mark a snapshot as a finished backup, and return the result of `_find_copy`."""
    await restic.mark_complete(snapshot, f"set={backup.set_id}", format_backup_tag(backup))
    return await _find_copy(restic, backup, node)


async def _copy(source: Restic, snapshot: str, backup: Backup, target: Restic, node: NodeId) -> tuple[str, set[str]]:
    """Copy a backup to the repository on another node, and return the result of `_find_copy`."""
    await target.prepare(is_exclusive=False)
    await target.copy_from(source, snapshot)
    await target.check()
    return await _find_copy(target, backup, node)


async def _find_copy(restic: Restic, backup: Backup, node: NodeId) -> tuple[str, set[str]]:
    """Return the id of a new backup's snapshot in a restic repository, and the ids of all backups there."""
    # Tagging or copying a snapshot changes its id.
    listed_by_id = {listed.id: listed for listed in await list_backups(restic, backup.repository, node)}
    if backup.id not in listed_by_id:
        raise BackupFailed("the repository does not list the new backup")
    return listed_by_id[backup.id].copies[node], set(listed_by_id)


async def _is_reachable(restic: Restic) -> bool:
    try:
        await restic.list_snapshots()
    except BackupFailed:
        return False
    return True


def _verify_manifest(restored: Manifest, backup: Backup) -> None:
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
