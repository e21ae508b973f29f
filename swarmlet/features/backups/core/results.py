"""Collect the nodes' reports on a backup run, and record its backups as one *set* once all volumes are stored."""

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated

from pydantic import Field

from swarmlet.errors import escape_unprintable
from swarmlet.features.backup_records.records import (
    BackupSet,
    build_state_outdated,
    find_backups_in_use,
    list_stack_records,
    records_of,
    repositories_of,
)
from swarmlet.features.backup_records.schedules import declares_policy, policy_of_set
from swarmlet.features.backups.core.restore_tests import build_test_start
from swarmlet.features.backups.core.retention import find_suspect_since, merge_retentions, select_expired_sets
from swarmlet.features.volumes.core.operations import find_origins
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
from swarmlet.model.ids import NodeId, ServiceId, StackName, VolumeId
from swarmlet.model.quantities import format_size, format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.model.volume_claims import writes_to
from swarmlet.model.volumes import OperationKind, RestoreSourceKind, Volume, VolumeOperation

SHRINK_FACTOR = 3
"""A backup is suspect if the previous one was this many times as large."""
SHRINK_BYTES_MIN = 16 << 10
"""A previous backup below this size raises no suspicion."""

RunParts = Sequence[tuple[Versioned[VolumeBackups], BackupRun]]
"""The parts of one backup run, one for each volume: the volume's backup record, and the run as stored in that record.
"""


class RunResult(FrozenModel):
    """A node's report on the parts of a run that were assigned to it."""

    run: str
    error: str = Field(default="", max_length=ERROR_CHARACTERS_MAX)
    backups: dict[str, Backup] = Field(default_factory=dict)
    """The new backup of each volume, by the name of the volume's record."""
    listed: dict[str, Annotated[tuple[str, ...], Field(max_length=100 * BACKUPS_MAX)]] = Field(default_factory=dict)
    """For each volume: the ids of all backups in the restic repositories that have a copy of the new one."""
    copy_errors: dict[str, Annotated[str, Field(max_length=ERROR_CHARACTERS_MAX)]] = Field(default_factory=dict)
    """For each volume whose backup has fewer copies than planned: the reason."""


def find_runs(state: ClusterState) -> Mapping[str, RunParts]:
    """Return the runs in progress by id."""
    runs: dict[str, list[tuple[Versioned[VolumeBackups], BackupRun]]] = {}
    for _, stored in sorted(records_of(state).items()):
        if run := stored.value.run:
            runs.setdefault(run.id, []).append((stored, run))
    return runs


def build_result(state: ClusterState, caller: NodeId, result: RunResult, now: float) -> Transaction | None:
    """Return the transaction that stores a node's report in the run, or None if the node has no such work."""
    parts = find_runs(state).get(result.run, ())
    assigned = [(stored, run) for stored, run in parts if run.node == caller and run.is_assigned]
    # A node may still be resending the report on its dumps when its files are assigned to it.
    is_repeated = any(run.backup and stored.value.name in result.backups for stored, run in parts)
    if not assigned or is_repeated:
        return None

    # A move or restore stops the volume's tasks and replaces its files, which makes the node's work fail.
    if result.error and (is_overtaken(state, parts) or _is_being_moved_or_restored(state, parts)):
        return build_run_interruption(state, parts)

    if result.error and any(run.is_automatic and run.method.is_dump for _, run in assigned):
        return _build_fallback_to_files(parts, result.error)
    # The volumes are restored together, so a run that missed a volume counts as failed. If it were recorded, retention
    # would delete older, complete sets in its favour.
    if result.error or result.backups.keys() != {stored.value.name for stored, _ in assigned}:
        return build_run_failure(parts, now, result.error or "the node reported no backup")

    updates = []
    for stored, run in assigned:
        record = stored.value
        backup = _apply_run_fields(result.backups[record.name], run)
        if run.repository_nodes[0] not in backup.copies:
            return build_run_failure(parts, now, "the node reported no backup")
        fields = {
            "backup": backup,
            "vanished": _list_vanished(record, backup, result.listed.get(record.name, ())),
            "copy_error": _sanitize_message(result.copy_errors.get(record.name, "")),
        }
        updates.append(stored.build_update(run=run.model_copy(update=fields)))
    return merge_all(updates)


def _build_fallback_to_files(parts: RunParts, error: str) -> Transaction:
    """End all parts of a run whose automatic dump has failed, and request a backup of the files in its place."""
    updates = []
    for stored, run in parts:
        request = BackupRequest(
            repository=run.repository, is_tested=run.is_tested, avoids_dump=True, is_interim=run.is_interim
        )
        discarded = (*stored.value.discarded, run.backup) if run.backup else stored.value.discarded
        fields = {"request": request, "dump_error": _sanitize_message(error), "discarded": discarded[-BACKUPS_MAX:]}
        updates.append(stored.build_update(run=None, **fields))
    first_record, _ = parts[0]
    return merge_all(updates, f"{first_record.value.stack} is backed up as files, because a dump failed")


def is_overtaken(state: ClusterState, parts: RunParts) -> bool:
    """Return whether a volume of a run was moved, restored or removed since the run began."""
    for stored, part in parts:
        if len(parts) != part.set_size:
            return True  # a restore has ended another part
        volume = state.volumes.get(stored.value.name)
        if volume is None or (volume.value.id, volume.value.epoch) != (part.volume_id, part.epoch):
            return True
    return False


def _is_being_moved_or_restored(state: ClusterState, parts: RunParts) -> bool:
    for stored, _ in parts:
        operation = state.operation_of(state.volumes[stored.value.name].value)
        if operation and operation.kind in (OperationKind.MOVE, OperationKind.RESTORE):
            return True
    return False


def build_run_interruption(state: ClusterState, parts: RunParts) -> Transaction:
    """End a run that a deploy, move, restore or removal has overtaken. That is no failure."""
    updates = [stored.build_update(**interrupt_run(state, stored.value)) for stored, _ in parts]
    first_record, _ = parts[0]
    return merge_all(updates, f"backup of {first_record.value.stack} was interrupted by a change of its volumes")


def interrupt_run(state: ClusterState, record: VolumeBackups) -> dict[str, object]:
    """Return the field updates that abort a volume's running backup, and make it due again."""
    run = record.run
    if run is None:
        return {}
    fields: dict[str, object] = {"run": None}
    if run.backup:
        fields["discarded"] = (*record.discarded, run.backup)[-BACKUPS_MAX:]
    if not run.is_requested:
        # A request would not wait for a deployment's outcome, and would accept a suspect size.
        fields["scheduled_at"] = 0.0
    elif record.name in state.volumes and record.request is None:
        request = BackupRequest(repository=run.repository, is_standalone=run.is_standalone, is_tested=run.is_tested)
        fields["request"] = request
    return fields


def build_run_failure(parts: RunParts, now: float, error: str) -> Transaction:
    """End a run without a backup, and discard the parts that were stored."""
    failures = []
    for stored, run in parts:
        discarded = (*stored.value.discarded, run.backup) if run.backup else stored.value.discarded
        # Clearing `unusable_dumps_of` allows dumps again after one has failed its test restore. If the fallback to
        # files fails too, for example on a full disk, then such a dump is better than no backup.
        failures.append(build_failure(stored, now, error, unusable_dumps_of="", discarded=discarded[-BACKUPS_MAX:]))
    first_record, _ = parts[0]
    return merge_all(failures, describe_failure(first_record.value.stack, error))


def build_failure(stored: Versioned[VolumeBackups], now: float, error: str, **fields: object) -> Transaction:
    """Record for one volume that an attempt to back it up has failed."""
    return stored.build_update(run=None, finished_at=now, error=_sanitize_message(error), **fields)


def describe_failure(stack: StackName, error: str) -> str:
    """Return the reason of a transaction that records a failed backup."""
    return f"backup of {stack} failed: {_sanitize_message(error)}"


def build_success(state: ClusterState, parts: RunParts, now: float) -> Transaction:
    """Record the set of a run whose parts are all stored, discard the sets that expire, and queue a due test."""
    first_record, run = parts[0]
    stack = first_record.value.stack
    taken_at = run.taken_at or run.started_at
    backups = {}
    for stored, part in parts:
        assert part.backup is not None, "the run is complete"
        backups[stored.value.name] = part.backup.model_copy(update={"created_at": taken_at})
    empty_volumes = _find_suspiciously_empty(
        state, {backup.volume_id: backup.size_bytes for backup in backups.values()}
    )

    # Add the new backup to each volume's record.
    records = {record.name: record for record in list_stack_records(state, stack)}
    volumes = [state.volumes[name].value for name in backups]
    has_policy = declares_policy(volumes)
    origins = find_origins(state)
    # Only a declared `keep` shortens the retention. Otherwise a rollback to an older file would delete backups.
    keep = policy_of_set(volumes).keep or merge_retentions(stored.value.keep for stored, _ in parts)
    for stored, part in parts:
        name = stored.value.name
        record = stored.value.model_copy(update={"keep": keep})
        origin = origins.get(backups[name].volume_id)
        warning = _check_content(record, part, backups[name], empty_volumes, origin, has_policy=has_policy)
        records[name] = _add_backup(record, part, backups[name], warning, now)

    expired_ids = _select_expired_ids(state, records, BackupSet(run.id, stack, taken_at, backups), volumes)
    steps = [build_state_outdated(state, run.repository, now)]
    for name, record in records.items():
        expired = [backup for backup in record.backups if backup.set_id in expired_ids]
        # A volume that has left the stack gets no further backup, which would clear its last failure.
        is_error_obsolete = bool(record.error) and not run.is_standalone
        if name not in backups and not expired and not is_error_obsolete:
            continue
        fields = {
            "backups": tuple(backup for backup in record.backups if backup not in expired)[-BACKUPS_MAX:],
            "discarded": (*record.discarded, *expired)[-BACKUPS_MAX:],  # the leader deletes their data later
            "error": "" if is_error_obsolete else record.error,
        }
        steps.append(build_write(record.model_copy(update=fields), records_of(state)[name]))

    if run.is_tested:
        steps.append(build_test_start(state, stack, run.id, volumes, now))
    return merge_all(steps, f"backup {run.id} of {stack} finished")


def _select_expired_ids(
    state: ClusterState, records: Mapping[str, VolumeBackups], new: BackupSet, volumes: Sequence[Volume]
) -> set[str]:
    """Return the ids of the sets that the new one makes unnecessary, except those that are being read."""
    has_policy = declares_policy(volumes)
    # Deleting needs an exclusive lock and reads the whole repository, so it does not follow each interim set.
    if new.is_interim or (new.is_standalone and not has_policy):
        return set()
    keep = records[volumes[0].name].keep  # the same for all volumes of the new set
    # A suspect backup of one volume protects the older backups of all volumes, since they are restored together.
    suspect_times = [find_suspect_since(records[name]) for name in new.backups]
    suspect_since = min(filter(None, suspect_times), default=0.0)  # 0 protects no backup
    predecessors = [
        name for name, stored in repositories_of(state).items() if stored.value.former_name == new.repository
    ]
    expired_sets = select_expired_sets(list(records.values()), new, keep, suspect_since, predecessors)

    expired_ids = {backup_set.id for backup_set in expired_sets}
    for record in records.values():
        ids_in_use = find_backups_in_use(state, record)
        expired_ids -= {backup.set_id for backup in record.backups if backup.id in ids_in_use}
    if not has_policy:
        for name, backup in new.backups.items():
            expired_ids -= _find_last_larger_sets(records[name], backup)
    return expired_ids


def _find_last_larger_sets(record: VolumeBackups, new_backup: Backup) -> set[str]:
    """Return the ids of the sets with a volume's last backups from before it shrank or became empty.

    A cache that was cleared looks like a database that has lost its data, so these are kept in both cases.
    """
    # A dump and the files of the same data differ in size, so neither takes the other's place.
    set_id_by_method = {}
    for backup in record.backups_of(new_backup.volume_id):
        is_same_series = (backup.repository, backup.is_standalone) == (new_backup.repository, new_backup.is_standalone)
        was_emptied = backup.size_bytes > 0 and new_backup.size_bytes == 0
        if is_same_series and (was_emptied or _has_shrunk(backup.size_bytes, new_backup.size_bytes)):
            set_id_by_method[backup.method] = backup.set_id
    return set(set_id_by_method.values())


def _apply_run_fields(backup: Backup, run: BackupRun) -> Backup:
    """Return a backup that a node reported, with the fields that the leader decided overwritten from the run."""
    fields = {
        "set_id": run.id,
        "set_size": run.set_size,
        "is_standalone": run.is_standalone,
        "is_interim": run.is_interim,
        "is_unasked": run.is_unasked,
        "method": run.method,
        "volume_id": run.volume_id,
        "repository": run.repository,
        "copies": {node: snapshot for node, snapshot in backup.copies.items() if node in run.repository_nodes},
        "test": None,
    }
    return backup.model_copy(update=fields)


def _list_vanished(record: VolumeBackups, new_backup: Backup, listed_ids: Collection[str]) -> tuple[str, ...]:
    """Return the ids of a volume's recorded backups that were only beside the new one, and are not listed there."""
    vanished_ids = []
    for old_backup in record.backups:
        is_on_same_nodes = old_backup.copies.keys() <= new_backup.copies.keys()
        if old_backup.repository == new_backup.repository and is_on_same_nodes and old_backup.id not in listed_ids:
            vanished_ids.append(old_backup.id)
    return tuple(vanished_ids)


def _check_content(
    record: VolumeBackups,
    run: BackupRun,
    new_backup: Backup,
    empty_volumes: Mapping[VolumeId, ServiceId],
    origin: VolumeOperation | None,
    *,
    has_policy: bool,
) -> str:
    """Return a warning if a new backup is suspiciously empty or small or has a new database, or else an empty string.

    Without a policy the volume may be unused, so one that has always been empty is not suspect.
    `origin` is the operation that began the volume's present epoch.
    """
    # Find the backup to compare with. Suspect backups are skipped, since otherwise a second small backup would
    # clear the warning. A run that a user requested does not skip them, and thereby confirms the change.
    previous = None
    for old_backup in reversed(record.backups_of(new_backup.volume_id)):
        if run.is_requested or not old_backup.warning:
            previous = old_backup
            break

    writer = empty_volumes.get(new_backup.volume_id)
    if writer and has_policy:
        return f"it is empty, although {writer} runs: if that has written any data, check where"
    if previous is None:
        return ""
    restore = origin.restore_from if origin and previous.created_at < origin.step_since else None
    # A conversion makes a compact database, and has compared it with the old one. A refresh brings another stack's.
    if restore and (restore.kind is RestoreSourceKind.CONVERSION or restore.origins):
        return ""

    confirmation = f"if that is right, confirm it with 'swarmlet backup run {record.stack}'"
    # A restore may bring back an earlier database, or load a dump into a new one.
    is_restored = restore is not None or previous.created_at <= record.restored_at
    former_ids = () if is_restored else previous.manifest.database_ids
    new_ids = new_backup.manifest.database_ids
    if former_ids and not set(new_ids).issubset(former_ids):
        since = format_time(previous.created_at)
        return f"a database in it was initialized after the backup of {since}: {confirmation}"

    has_shrunk = _has_shrunk(previous.size_bytes, new_backup.size_bytes)
    if new_backup.size_bytes == 0:
        is_suspect = has_shrunk or (writer is not None and previous.size_bytes > 0)
    else:
        is_suspect = has_shrunk and previous.method is new_backup.method
    if not is_suspect:
        return ""
    sizes = f"{format_size(new_backup.size_bytes)}, and an earlier one {format_size(previous.size_bytes)}"
    return f"it has {sizes}: {confirmation}"


def _add_backup(
    record: VolumeBackups, run: BackupRun, new_backup: Backup, content_warning: str, now: float
) -> VolumeBackups:
    """Return a volume's record after its run, with the new backup and without those that its repository has lost."""
    warnings = [warning for warning in (new_backup.warning, content_warning) if warning]
    # `record.missing` has the backups that an earlier check of the repository has already found to be gone.
    if newly_vanished_ids := set(run.vanished).difference(record.missing):
        warnings.append(f"{len(newly_vanished_ids)} earlier backups had vanished from the repository")

    lost_ids = {*run.vanished, *record.missing}
    remaining = [old_backup for old_backup in record.backups if old_backup.id not in lost_ids]
    new_backup = new_backup.model_copy(update={"warning": _sanitize_message("; ".join(warnings))})
    outcome: dict[str, object] = {"run": None, "finished_at": now, "error": "", "restore_error": "", "missing": ()}
    outcome["duration_s"] = max(0.0, now - run.started_at)
    if not new_backup.method.is_dump:
        outcome["has_unlogged_rows"] = new_backup.manifest.unlogged_table_count > 0
    return record.model_copy(update={"backups": (*remaining, new_backup), "copy_error": run.copy_error, **outcome})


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
