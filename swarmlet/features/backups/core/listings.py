"""Reconcile the records with the backups that their repositories really list.

A repository may lack a recorded backup, because somebody has deleted files. It may also have unrecorded ones, because
the cluster state was saved before they were made.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from swarmlet.model.backups import BACKUPS_MAX, Backup, VolumeBackups
from swarmlet.model.ids import NodeId


class Location(NamedTuple):
    """A restic repository of one record."""

    record: str
    repository: str
    node: NodeId


def location_of(record: VolumeBackups, backup: Backup) -> Location:
    """Return where a backup is stored."""
    return Location(record.name, backup.repository, backup.node)


def merge_listings(
    records: Sequence[VolumeBackups], listings: Mapping[Location, Sequence[Backup]]
) -> list[VolumeBackups]:
    """Return a stack's records with the missing backups marked, and with the unrecorded sets that are complete."""
    unrecorded: dict[str, dict[str, Backup]] = {}
    for record in records:
        unrecorded[record.name] = _find_unrecorded(record, listings)
    part_counts = Counter[str]()
    for backups_by_set in unrecorded.values():
        part_counts.update(backups_by_set.keys())

    merged = []
    for record in records:
        added = []
        for set_id, backup in unrecorded[record.name].items():
            if part_counts[set_id] >= backup.set_size:
                added.append(backup)
        backups = [*record.backups, *added]
        if added:
            backups.sort(key=lambda backup: backup.created_at)
        missing = tuple(backup.id for backup in record.backups if _is_missing(record, backup, listings))
        merged.append(record.model_copy(update={"backups": tuple(backups[-BACKUPS_MAX:]), "missing": missing}))
    return merged


def _find_unrecorded(record: VolumeBackups, listings: Mapping[Location, Sequence[Backup]]) -> dict[str, Backup]:
    """Return the listed backups of a record whose sets it does not know, by the id of their set."""
    known_sets = {backup.set_id for backup in (*record.backups, *record.discarded)}
    unrecorded = {}
    for location, listed in listings.items():
        if location.record != record.name:
            continue
        for backup in listed:
            if backup.set_id not in known_sets:
                unrecorded[backup.set_id] = backup
    return unrecorded


def _is_missing(record: VolumeBackups, backup: Backup, listings: Mapping[Location, Sequence[Backup]]) -> bool:
    listed = listings.get(location_of(record, backup))
    if listed is None:
        return backup.id in record.missing  # its repository was not read, so the last result stands
    return all(other.id != backup.id for other in listed)
