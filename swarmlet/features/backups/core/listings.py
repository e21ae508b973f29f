"""Reconcile each volume's recorded backups with the backups that its restic repositories really contain.

A repository may lack a recorded backup, because somebody has deleted files. It may also have unrecorded ones, because
the cluster state was saved before they were made.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from swarmlet.model.backups import BACKUPS_MAX, Backup, VolumeBackups
from swarmlet.model.ids import NodeId


class Location(NamedTuple):
    """Identifies one restic repository: by volume record, backup repository and the node that stores it, if any."""

    record: str
    repository: str
    node: NodeId


def list_locations(record: VolumeBackups, backup: Backup) -> list[Location]:
    """Return where the copies of a backup are stored."""
    return [Location(record.name, backup.repository, node) for node in sorted(backup.copies)]


def merge_listings(
    records: Sequence[VolumeBackups], listings: Mapping[Location, Sequence[Backup]]
) -> list[VolumeBackups]:
    """Return a stack's backup records, updated from the listings of their restic repositories.

    A recorded backup gets the copies that were found and loses those that a listing lacks. Without any, it is marked as
    missing. Unrecorded backups are added if their whole set was found. A set consists of the backups of several volumes
    that were taken together.
    """
    listed_by_record = {record.name: _collect_copies(record, listings) for record in records}
    unrecorded = {record.name: _find_unrecorded(record, listed_by_record[record.name].values()) for record in records}
    found_count_by_set = Counter[str]()
    for backups_by_set in unrecorded.values():
        found_count_by_set.update(backups_by_set.keys())

    merged = []
    for record in records:
        backups = []
        missing_ids = []
        for backup in record.backups:
            listed = listed_by_record[record.name].get((backup.repository, backup.id))
            copies = _list_unchecked_copies(record, backup, listings) | (listed.copies if listed else {})
            if not copies:
                missing_ids.append(backup.id)
            # A missing backup keeps its former places, so that the next check looks there again.
            backups.append(backup.model_copy(update={"copies": copies or backup.copies}))

        added = []
        for set_id, backup in unrecorded[record.name].items():
            if found_count_by_set[set_id] >= backup.set_size:
                added.append(backup)
        if added:
            backups = sorted([*backups, *added], key=lambda backup: backup.created_at)
        fields = {"backups": tuple(backups[-BACKUPS_MAX:]), "missing": tuple(missing_ids)}
        merged.append(record.model_copy(update=fields))
    return merged


def _collect_copies(
    record: VolumeBackups, listings: Mapping[Location, Sequence[Backup]]
) -> dict[tuple[str, str], Backup]:
    """Return the listed backups of a volume by repository and id, each with its copies in all listings."""
    backups = dict[tuple[str, str], Backup]()
    for location, listed in listings.items():
        for backup in listed if location.record == record.name else ():
            key = (backup.repository, backup.id)
            earlier_copies = backups[key].copies if key in backups else {}
            backups[key] = backup.model_copy(update={"copies": earlier_copies | backup.copies})
    return backups


def _find_unrecorded(record: VolumeBackups, listed: Iterable[Backup]) -> dict[str, Backup]:
    """Return the listed backups of a volume that its record does not know, keyed by the id of their backup set."""
    known_backups = (*record.backups, *record.discarded)
    known_sets = {backup.set_id for backup in known_backups}
    known_ids = {backup.id for backup in known_backups}  # a migration may have recorded a backup in another set
    unrecorded = [backup for backup in listed if backup.set_id not in known_sets and backup.id not in known_ids]
    return {backup.set_id: backup for backup in unrecorded}


def _list_unchecked_copies(record: VolumeBackups, backup: Backup, listings: Container[Location]) -> dict[NodeId, str]:
    """Return a backup's copies in the restic repositories that were not read, for which the last result stands."""
    if backup.id in record.missing:
        return {}
    unread_nodes = [location.node for location in list_locations(record, backup) if location not in listings]
    return {node: backup.copies[node] for node in unread_nodes}
