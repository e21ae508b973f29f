"""Record the result of a backup run: its new set, the doubts about it, its test, and the backups that expire."""

from collections.abc import Mapping, Sequence
from typing import Annotated

from pydantic import Field

from swarmlet.errors import escape_unprintable
from swarmlet.features.backups.core.restore_tests import build_test_start
from swarmlet.features.backups.core.retention import find_start_of_doubt, merge_retention, select_expired_backups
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

Parts = Sequence[tuple[Versioned[VolumeBackups], BackupRun]]
"""The records that take part in one run, each with its part."""


class RunResult(FrozenModel):
    """A node's report on a finished run."""

    run: str
    error: str = Field(default="", max_length=ERROR_CHARACTERS_MAX)
    backups: dict[str, Backup] = Field(default_factory=dict)
    """The new backups by record."""
    listed: dict[str, Annotated[tuple[str, ...], Field(max_length=100 * BACKUPS_MAX)]] = Field(default_factory=dict)
    """By record: the ids of all backups in the restic repository that the run wrote to."""


def find_runs(state: ClusterState) -> Mapping[str, Parts]:
    """Return the runs in progress by id."""
    runs: dict[str, list[tuple[Versioned[VolumeBackups], BackupRun]]] = {}
    for _, stored in sorted(records_of(state).items()):
        if run := stored.value.run:
            runs.setdefault(run.id, []).append((stored, run))
    return runs


def build_result(state: ClusterState, caller: NodeId, result: RunResult, now: float) -> Transaction | None:
    """Return the transaction that ends a run with its node's result, or None if that node has no such run."""
    parts = find_runs(state).get(result.run)
    # Only the run's own node may report a result, and not while the snapshot is still being taken.
    if not parts or any(run.node != caller or run.operation for _, run in parts):
        return None

    stored, run = parts[0]
    names = [record.value.name for record, _ in parts]
    if result.error and run.is_automatic and run.method.is_dump:
        request = BackupRequest(repository=run.repository, is_tested=run.is_tested, avoids_dump=True)
        reason = f"volume {names[0]} is backed up as files, because its dump failed"
        return stored.build_update(reason, run=None, request=request, dump_error=_clean(result.error))
    # A set is restored as a whole, so a partial one must not be recorded or make complete ones expire.
    if result.error or result.backups.keys() != set(names):
        return build_run_failure(parts, now, result.error or "the node reported no backup")
    if any(backup.set_size != len(parts) for backup in result.backups.values()):
        return build_run_failure(parts, now, "a volume left the set during the backup")
    return _build_success(state, parts, result, now)


def build_run_failure(parts: Parts, now: float, error: str) -> Transaction:
    """End a run without a backup."""
    # A dump that could not be tested, for example on a full disk, is better than no backup.
    return build_failure([stored for stored, _ in parts], now, error, unusable_dumps_of="")


def build_failure(records: Sequence[Versioned[VolumeBackups]], now: float, error: str, **fields: object) -> Transaction:
    """Record that an attempt to back up volumes has failed."""
    updates = []
    for stored in records:
        updates.append(stored.build_update(run=None, finished_at=now, error=_clean(error), **fields))
    return merge_all(updates, f"backup of volume {records[0].value.name} failed: {_clean(error)}")


def _build_success(state: ClusterState, parts: Parts, result: RunResult, now: float) -> Transaction:
    first, run = parts[0]
    backups = {}
    sizes = {}
    for stored, part in parts:
        new = _bind(result.backups[stored.value.name], part)
        backups[stored.value.name] = new
        sizes[new.volume_id] = new.size_bytes
    empty = _find_empty(state, sizes)
    records = [_add_backup(stored.value, part, backups, result, empty) for stored, part in parts]

    volumes = []
    retentions = []
    for record in records:
        if stored_volume := state.volumes.get(record.name):
            volumes.append(stored_volume.value)
            if policy := stored_volume.value.options.backup:
                retentions.append(policy.keep)
    retention = merge_retention(retentions)
    # Doubt about one volume keeps the older backups of all, because they are restored as sets.
    doubted_since = min(filter(None, map(find_start_of_doubt, records)), default=0.0)

    steps = [build_state_outdated(state, run.repository, now)]
    for (stored, _), record in zip(parts, records, strict=True):
        # Retention counts within one repository, so a backup to one place never deletes those in another.
        same_place = [backup for backup in record.backups if backup.repository == run.repository]
        in_use = find_backups_in_use(state, record)
        expired = select_expired_backups(record, same_place, record.backups[-1], retention, doubted_since)
        expired = [backup for backup in expired if backup.id not in in_use]
        fields = {
            "backups": tuple(backup for backup in record.backups if backup not in expired)[-BACKUPS_MAX:],
            "discarded": (*record.discarded, *expired)[-BACKUPS_MAX:],
            "missing": (),
        }
        steps.append(stored.build_update(run=None, finished_at=now, error="", restore_error="", **fields))

    if run.is_tested:
        steps.append(build_test_start(state, first.value.stack, run.id, volumes, now))
    return merge_all(steps, f"backup of volume {', '.join(backups)} finished")


def _bind(backup: Backup, run: BackupRun) -> Backup:
    """Return a reported backup with the fields that the node does not get to choose."""
    fields = {"set_id": run.id, "created_at": run.started_at, "method": run.method, "volume_id": run.volume_id}
    return backup.model_copy(update={**fields, "repository": run.repository, "node": run.repository_node, "test": None})


def _add_backup(
    record: VolumeBackups,
    run: BackupRun,
    backups: Mapping[str, Backup],
    result: RunResult,
    empty: Mapping[VolumeId, ServiceId],
) -> VolumeBackups:
    """Return a record with its new backup, and without those that its repository no longer has."""
    new = backups[record.name]
    listed = result.listed.get(record.name, ())
    # The listing covers only the restic repository of this run, and says nothing about the others.
    vanished = set()
    for old in record.backups:
        if old.repository == new.repository and old.node == new.node and old.id not in listed:
            vanished.add(old.id)

    # Skip suspect backups, or a second small one would clear the warning. A user's request confirms the size.
    previous = None
    for old in reversed(record.backups_of(new.volume_id)):
        if run.is_requested or not old.warning:
            previous = old
            break

    warnings = [new.warning] if new.warning else []
    if new.volume_id in empty:
        warnings.append(f"it is empty, although {empty[new.volume_id]} runs: if that has written any data, check where")
    elif previous and previous.method is new.method and _has_shrunk(previous.size_bytes, new.size_bytes):
        sizes = f"{format_size(new.size_bytes)}, and an earlier one {format_size(previous.size_bytes)}"
        warnings.append(f"it has {sizes}: if that is right, confirm it with 'swarmlet volume backup run'")
    if unnoticed := vanished.difference(record.missing):
        warnings.append(f"{len(unnoticed)} earlier backups had vanished from the repository")

    remaining = (old for old in record.backups if old.id not in vanished and old.id not in record.missing)
    new = new.model_copy(update={"warning": _clean("; ".join(warnings))})
    return record.model_copy(update={"backups": (*remaining, new)})


def _has_shrunk(before_bytes: int, after_bytes: int) -> bool:
    return before_bytes >= max(SHRINK_BYTES_MIN, SHRINK_FACTOR * after_bytes)


def _find_empty(state: ClusterState, sizes: Mapping[VolumeId, int]) -> dict[VolumeId, ServiceId]:
    """Return the volumes whose emptiness is suspect, each with a running writer.

    One empty volume among others is normal, such as that for uploads. It is not for all the volumes of a database.
    """
    empty: dict[VolumeId, ServiceId] = {}
    for stored in state.tasks.values():
        task = stored.value
        if not task.volumes:
            continue
        written = [volume for volume in sizes if writes_to(task, volume)]
        judged = written if identify_image(task.template.image) else sizes
        is_server = task.may_start and not task.run and task.final_exit_code is None
        if is_server and not any(sizes[volume] for volume in judged):
            empty |= dict.fromkeys(written, task.service)
    return empty


def _clean(message: str) -> str:
    return escape_unprintable(message)[:ERROR_CHARACTERS_MAX]
