"""Record the result of a backup run, which backs up several volumes together as one *set* of backups."""

from collections.abc import Mapping, Sequence
from typing import Annotated

from pydantic import Field

from swarmlet.errors import escape_unprintable
from swarmlet.features.backups.core.restore_tests import build_test_start
from swarmlet.features.backups.core.retention import find_suspect_since, merge_retention, select_expired_backups
from swarmlet.features.volumes.protection.records import build_state_outdated, find_backups_in_use, records_of
from swarmlet.model.backups import (
    BACKUPS_MAX,
    ERROR_CHARACTERS_MAX,
    Backup,
    BackupRequest,
    BackupRun,
    VolumeBackups,
)
from swarmlet.model.databases import identify_image
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId, ServiceId, VolumeId
from swarmlet.model.quantities import format_size
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import writes_to

SHRINK_FACTOR = 3
"""A backup is suspect if the previous one was this many times as large."""
SHRINK_BYTES_MIN = 16 << 10
"""A previous backup below this size raises no suspicion."""

RunParts = Sequence[tuple[Versioned[VolumeBackups], BackupRun]]
"""The parts of one backup run, one for each volume: the volume's backup record, and the run as stored in that record.
"""


class RunResult(FrozenModel):
    """A node's report on a finished run."""

    run: str
    error: str = Field(default="", max_length=ERROR_CHARACTERS_MAX)
    backups: dict[str, Backup] = Field(default_factory=dict)
    """The new backup of each volume, by the name of the volume's record."""
    listed: dict[str, Annotated[tuple[str, ...], Field(max_length=100 * BACKUPS_MAX)]] = Field(default_factory=dict)
    """For each volume: the ids of all backups in the restic repository that the run wrote to."""


def find_runs(state: ClusterState) -> Mapping[str, RunParts]:
    """Return the runs in progress by id."""
    runs: dict[str, list[tuple[Versioned[VolumeBackups], BackupRun]]] = {}
    for _, stored in sorted(records_of(state).items()):
        if run := stored.value.run:
            runs.setdefault(run.id, []).append((stored, run))
    return runs


def build_result(state: ClusterState, caller: NodeId, result: RunResult, now: float) -> Transaction | None:
    """Return the transaction that ends a run with its node's result, or None if that node has no such run."""
    parts = find_runs(state).get(result.run)
    # Only the run's own node may report a result, and not while the run still waits for its snapshot `operation`.
    if not parts or any(run.node != caller or run.operation for _, run in parts):
        return None

    stored, run = parts[0]
    names = [record.value.name for record, _ in parts]
    # If a dump that swarmlet chose by itself has failed, fall back on a backup of the volume's files.
    if result.error and run.is_automatic and run.method.is_dump:
        request = BackupRequest(repository=run.repository, is_tested=run.is_tested, avoids_dump=True)
        reason = f"volume {names[0]} is backed up as files, because its dump failed"
        return stored.build_update(reason, run=None, request=request, dump_error=_sanitize_message(result.error))
    # The volumes are restored together, so a run that missed a volume counts as failed. If it were recorded, retention
    # would delete older, complete sets in its favour.
    if result.error or result.backups.keys() != set(names):
        return build_run_failure(parts, now, result.error or "the node reported no backup")
    if any(backup.set_size != len(parts) for backup in result.backups.values()):
        return build_run_failure(parts, now, "a volume left the set during the backup")
    return _build_success(state, parts, result, now)


def build_run_failure(parts: RunParts, now: float, error: str) -> Transaction:
    """End a run without a backup."""
    # Clearing `unusable_dumps_of` allows dumps again after one has failed its test restore. If the fallback to files
    # fails too, for example on a full disk, then such a dump is better than no backup.
    return build_failure([stored for stored, _ in parts], now, error, unusable_dumps_of="")


def build_failure(records: Sequence[Versioned[VolumeBackups]], now: float, error: str, **fields: object) -> Transaction:
    """Record that an attempt to back up volumes has failed."""
    updates = []
    for stored in records:
        updates.append(stored.build_update(run=None, finished_at=now, error=_sanitize_message(error), **fields))
    return merge_all(updates, f"backup of volume {records[0].value.name} failed: {_sanitize_message(error)}")


def _build_success(state: ClusterState, parts: RunParts, result: RunResult, now: float) -> Transaction:
    """Record a run's new backups, discard the backups that expire, and queue a test restore if one is due."""
    first_record, run = parts[0]
    # Add the new backup to each volume's record.
    backups = {}
    sizes = {}
    for stored, volume_run in parts:
        new_backup = _apply_run_fields(result.backups[stored.value.name], volume_run)
        backups[stored.value.name] = new_backup
        sizes[new_backup.volume_id] = new_backup.size_bytes
    empty_volumes = _find_suspiciously_empty(state, sizes)
    records = [_add_backup(stored.value, volume_run, backups, result, empty_volumes) for stored, volume_run in parts]

    volumes = []
    retentions = []
    for record in records:
        if stored_volume := state.volumes.get(record.name):
            volumes.append(stored_volume.value)
            if policy := stored_volume.value.options.backup:
                retentions.append(policy.keep)
    retention = merge_retention(retentions)
    # A suspect backup of one volume protects the older backups of all volumes, since they are restored together.
    suspect_times = [since for since in map(find_suspect_since, records) if since]
    suspect_since = min(suspect_times, default=0.0)  # 0 protects no backup

    steps = [build_state_outdated(state, run.repository, now)]
    for (stored, _), record in zip(parts, records, strict=True):
        # Retention counts within one repository, so a backup to one place never deletes those in another.
        same_repository_backups = [backup for backup in record.backups if backup.repository == run.repository]
        in_use = find_backups_in_use(state, record)
        newest_backup = record.backups[-1]
        expired = select_expired_backups(record, same_repository_backups, newest_backup, retention, suspect_since)
        expired = [backup for backup in expired if backup.id not in in_use]
        fields = {
            "backups": tuple(backup for backup in record.backups if backup not in expired)[-BACKUPS_MAX:],
            "discarded": (*record.discarded, *expired)[-BACKUPS_MAX:],  # the leader deletes their data later
            "missing": (),  # `_add_backup` has removed the backups that were listed as missing
        }
        steps.append(stored.build_update(run=None, finished_at=now, error="", restore_error="", **fields))

    if run.is_tested:
        steps.append(build_test_start(state, first_record.value.stack, run.id, volumes, now))
    return merge_all(steps, f"backup of volume {', '.join(backups)} finished")


def _apply_run_fields(backup: Backup, run: BackupRun) -> Backup:
    """Return a backup that a node reported, with the fields that the leader decided overwritten from the run."""
    fields = {"set_id": run.id, "created_at": run.started_at, "method": run.method, "volume_id": run.volume_id}
    return backup.model_copy(update={**fields, "repository": run.repository, "node": run.repository_node, "test": None})


def _add_backup(
    record: VolumeBackups,
    run: BackupRun,
    backups: Mapping[str, Backup],
    result: RunResult,
    empty_volumes: Mapping[VolumeId, ServiceId],
) -> VolumeBackups:
    """Return a volume's record with its new backup added, and without the backups that its repository has lost.

    The new backup gets a warning if it is empty, if it has shrunk, or if earlier backups have vanished.
    """
    new_backup = backups[record.name]
    listed_ids = result.listed.get(record.name, ())
    # The node listed only the restic repository of this run, so backups stored elsewhere cannot count as vanished.
    vanished_ids = set()
    for old_backup in record.backups:
        if (
            old_backup.repository == new_backup.repository
            and old_backup.node == new_backup.node
            and old_backup.id not in listed_ids
        ):
            vanished_ids.add(old_backup.id)

    # Find the backup to compare the size with. Suspect backups are skipped, since otherwise a second small backup would
    # clear the warning. A run that a user requested does not skip them, and thereby confirms the new size.
    previous = None
    for old_backup in reversed(record.backups_of(new_backup.volume_id)):
        if run.is_requested or not old_backup.warning:
            previous = old_backup
            break

    warnings = [new_backup.warning] if new_backup.warning else []
    if new_backup.volume_id in empty_volumes:
        writer = empty_volumes[new_backup.volume_id]
        warnings.append(f"it is empty, although {writer} runs: if that has written any data, check where")
    elif previous and previous.method is new_backup.method and _has_shrunk(previous.size_bytes, new_backup.size_bytes):
        sizes = f"{format_size(new_backup.size_bytes)}, and an earlier one {format_size(previous.size_bytes)}"
        warnings.append(f"it has {sizes}: if that is right, confirm it with 'swarmlet volume backup run'")
    # `record.missing` has the backups that an earlier check of the repository has already found to be gone.
    if newly_vanished_ids := vanished_ids.difference(record.missing):
        warnings.append(f"{len(newly_vanished_ids)} earlier backups had vanished from the repository")

    remaining = (
        old_backup
        for old_backup in record.backups
        if old_backup.id not in vanished_ids and old_backup.id not in record.missing
    )
    new_backup = new_backup.model_copy(update={"warning": _sanitize_message("; ".join(warnings))})
    return record.model_copy(update={"backups": (*remaining, new_backup)})


def _has_shrunk(before_bytes: int, after_bytes: int) -> bool:
    return before_bytes >= max(SHRINK_BYTES_MIN, SHRINK_FACTOR * after_bytes)


def _find_suspiciously_empty(state: ClusterState, sizes: Mapping[VolumeId, int]) -> dict[VolumeId, ServiceId]:
    """Return the volumes whose backups are suspiciously empty, each with the running service that writes to it.

    One empty volume among others is normal, such as a volume for uploads. It is suspicious if all volumes of the run
    are empty, or all volumes that a database writes to.
    """
    writer_by_empty_volume: dict[VolumeId, ServiceId] = {}
    for stored in state.tasks.values():
        task = stored.value
        if not task.volumes:
            continue
        written_volumes = [volume for volume in sizes if writes_to(task, volume)]
        is_known_database = bool(identify_image(task.template.image))
        volumes_to_check = written_volumes if is_known_database else sizes.keys()
        is_job_task = bool(task.run)
        is_running_service = task.may_start and not is_job_task and task.final_exit_code is None
        if is_running_service and all(sizes[volume] == 0 for volume in volumes_to_check):
            writer_by_empty_volume |= dict.fromkeys(written_volumes, task.service)
    return writer_by_empty_volume


def _sanitize_message(message: str) -> str:
    return escape_unprintable(message)[:ERROR_CHARACTERS_MAX]
