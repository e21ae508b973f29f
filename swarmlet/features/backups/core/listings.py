"""Reconcile each volume's recorded backups with the backups that its restic repositories really contain.

A repository may lack a recorded backup, because somebody has deleted files. It may also have unrecorded ones, because
the cluster state was saved before they were made.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from swarmlet.model.backups import BACKUPS_MAX, Backup, VolumeBackups
from swarmlet.model.ids import NodeId


class Location(NamedTuple):
    """Identifies one restic repository: by volume record, backup repository and the node that stores it, if any."""

    record: str
    repository: str
    node: NodeId


def location_of(record: VolumeBackups, backup: Backup) -> Location:
    """Return where a backup is stored."""
    return Location(record.name, backup.repository, backup.node)


def merge_listings(
    records: Sequence[VolumeBackups], listings: Mapping[Location, Sequence[Backup]]
) -> list[VolumeBackups]:
    """Return a stack's backup records, updated from the listings of their restic repositories.

    Recorded backups that a listing lacks are marked as missing. Unrecorded backups are added if their whole set was
    found. A set consists of the backups of several volumes that were taken together.
    """
    unrecorded: dict[str, dict[str, Backup]] = {}
    for record in records:
        unrecorded[record.name] = _find_unrecorded(record, listings)
    found_count_by_set = Counter[str]()
    for backups_by_set in unrecorded.values():
        found_count_by_set.update(backups_by_set.keys())

    merged = []
    for record in records:
        added = []
        for set_id, backup in unrecorded[record.name].items():
            if found_count_by_set[set_id] >= backup.set_size:
                added.append(backup)
        backups = [*record.backups, *added]
        if added:
            backups.sort(key=lambda backup: backup.created_at)
        missing = tuple(backup.id for backup in record.backups if _is_missing(record, backup, listings))
        merged.append(record.model_copy(update={"backups": tuple(backups[-BACKUPS_MAX:]), "missing": missing}))
    return merged


def _find_unrecorded(record: VolumeBackups, listings: Mapping[Location, Sequence[Backup]]) -> dict[str, Backup]:
    """Return the listed backups of a volume that its record does not know, keyed by the id of their backup set."""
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
    """Return whether a recorded backup is absent from the listing of its restic repository."""
    listed = listings.get(location_of(record, backup))
    if listed is None:
        return backup.id in record.missing  # its repository was not read, so the last result stands
    return all(other.id != backup.id for other in listed)
