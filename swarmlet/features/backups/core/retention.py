"""Decides which backups expire, by the rules of restic's `--keep-*` options in UTC.

restic cannot apply the rules itself, because a volume's backups are in several restic repositories once it has moved.

Interim sets have a rule of their own, so hourly backups never shorten the history that daily ones would keep.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from datetime import UTC, datetime

from swarmlet.features.backup_records.records import BackupSet, list_sets
from swarmlet.features.backup_records.schedules import INTERIM_INTERVAL_S
from swarmlet.model.backups import Retention, VolumeBackups

INTERIM_SETS_KEPT = 24
"""This many of the newest interim sets are kept, and the newest one of each of as many hours."""


def select_expired(times: Mapping[str, float], keep: Retention) -> set[str]:
    """Return the ids of the backups that no rule keeps, given each backup's Unix time."""
    newest_first = sorted(times, key=times.__getitem__, reverse=True)
    kept_ids = set(newest_first[: keep.last])
    # Keep the newest backup of each of the latest days, weeks and months. %G is the ISO year: with %Y, the week around
    # New Year would count as two weeks.
    for count, period in ((keep.daily, "%F"), (keep.weekly, "%G-%V"), (keep.monthly, "%Y-%m")):
        newest_by_period: dict[str, str] = {}
        for backup in newest_first:
            newest_by_period.setdefault(datetime.fromtimestamp(times[backup], UTC).strftime(period), backup)
        kept_ids.update(list(newest_by_period.values())[:count])
    return times.keys() - kept_ids


def merge_retentions(retentions: Iterable[Retention]) -> Retention:
    """Return the retention that keeps every backup that the default or any of `retentions` keeps."""
    counts = dict(Retention())
    for retention in retentions:
        for rule, count in retention:
            counts[rule] = max(counts[rule], count)
    return Retention(**counts)


def find_suspect_since(record: VolumeBackups) -> float | None:
    """Return the time of the first backup in a volume's current streak of suspect backups, or None if there is none.

    A backup is suspect if it has a warning or has failed its test restore.
    """
    # An interim backup is not tested, so it can begin a streak but not end one.
    all_backups = record.backups_of(record.backups[-1].volume_id)
    own_backups = [backup for backup in all_backups if backup.doubt or not backup.is_interim]
    # Walk back from the newest backup, until a backup shows that the earlier ones are not part of the streak.
    since = None
    for backup in reversed(own_backups):
        if backup.doubt:
            since = backup.created_at
            continue
        if backup is own_backups[-1]:
            continue  # the newest backup has not been tested yet, so it proves nothing
        if since is None:
            break  # no newer backup is suspect, so there is no streak
        if backup.has_passed_test:
            break  # this backup has passed its test, which ends the streak; an untested one does not
    return since


def select_expired_sets(
    records: Sequence[VolumeBackups],
    new: BackupSet,
    keep: Retention,
    suspect_since: float = 0.0,
    predecessors: Container[str] = (),
) -> list[BackupSet]:
    """Return the sets that expire now that the set `new` is in its stack's `records`.

    Retention counts within one repository and the `predecessors` that it has replaced, so a backup to one place never
    deletes those in another. Sets that share no volume with the new one are neither counted nor deleted, even if their
    volumes had the same names. Nor are sets that a wrong clock has dated after the new one.

    The last set that passed a test restore is kept, because all newer sets may be unusable. For the same reason, all
    sets from before `suspect_since` are kept. Later sets expire as usual, since otherwise a test that can never pass
    would fill the repository. The last set of each volume that has left the stack is kept too.
    """
    records_by_volume = {record.volume_name: record for record in records}
    present_volumes = {backup.volume_id for backup in new.backups.values()}
    expirable = {}
    complete_times = {}
    interim_sets = []
    tested_ids = []
    last_set_by_former_volume = {}
    for backup_set in list_sets(records, new.stack):
        backups = backup_set.backups
        owners = {records_by_volume[name].owner_of(backup) for name, backup in backups.items()}
        is_same_place = backup_set.repository == new.repository or backup_set.repository in predecessors
        is_same_series = is_same_place and backup_set.is_standalone == new.is_standalone
        if not is_same_series or owners.isdisjoint(present_volumes):
            continue
        for owner in owners - present_volumes:
            last_set_by_former_volume[owner] = backup_set.id
        if backup_set.is_complete and all(backup.has_passed_test for backup in backups.values()):
            tested_ids.append(backup_set.id)
        if suspect_since <= backup_set.taken_at <= new.taken_at:
            expirable[backup_set.id] = backup_set
            if backup_set.is_complete and backup_set.is_interim:
                interim_sets.append(backup_set)
            elif backup_set.is_complete:
                complete_times[backup_set.id] = backup_set.taken_at

    # The rest of an incomplete set takes no complete set's place, and goes when it is older than all that are kept.
    kept_ids = complete_times.keys() - select_expired(complete_times, keep)
    oldest_kept_at = min((complete_times[id_] for id_ in kept_ids), default=0.0)
    kept_ids |= {new.id, *tested_ids[-1:], *last_set_by_former_volume.values()}
    # The frequent sets of young data must not push out the hourly ones.
    hourly_sets = list({interim.taken_at // INTERIM_INTERVAL_S: interim for interim in interim_sets}.values())
    recent_sets = [*interim_sets[-INTERIM_SETS_KEPT:], *hourly_sets[-INTERIM_SETS_KEPT:]]
    kept_ids |= {interim.id for interim in recent_sets if interim.taken_at >= oldest_kept_at}
    expired = []
    for backup_set in expirable.values():
        if backup_set.id not in kept_ids and (backup_set.is_complete or backup_set.taken_at < oldest_kept_at):
            expired.append(backup_set)
    return expired
