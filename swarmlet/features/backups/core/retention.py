"""Decides which backups expire, by the rules of restic's `--keep-*` options in UTC.

restic cannot apply the rules itself, because a volume's backups are in several restic repositories once it has moved.
"""

from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime

from swarmlet.model.backups import Backup, Retention, VolumeBackups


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


def merge_retention(rules: Iterable[Retention]) -> Retention | None:
    """Combine the retention rules of volumes that are backed up together by keeping the most. None without rules."""
    policies = [dict(keep) for keep in rules]
    if not policies:
        return None
    counts = {}
    for name in policies[0]:
        counts[name] = max(policy[name] for policy in policies)
    return Retention(**counts)


def find_suspect_since(record: VolumeBackups) -> float | None:
    """Return the time of the first backup in a volume's current streak of suspect backups, or None if there is none.

    A backup is suspect if it has a warning or has failed its test restore.
    """
    own_backups = record.backups_of(record.backups[-1].volume_id)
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
        if backup.test:
            break  # this backup has passed its test, which ends the streak; an untested one does not
    return since


def select_expired_backups(
    record: VolumeBackups, backups: Collection[Backup], new: Backup, keep: Retention | None, suspect_since: float = 0.0
) -> list[Backup]:
    """Return the backups that expire now that the backup `new` exists.

    Nothing expires without a policy (`keep`), since an earlier policy may have kept more. Backups of an unrelated
    volume with the same name are neither counted nor deleted. Nor are backups that a wrong clock has dated after the
    new backup.

    The last backup that passed a test restore is kept, because all newer backups may be unusable. For the same reason,
    all backups from before `suspect_since` are kept. Later backups expire as usual, since otherwise a test that can
    never pass would fill the repository.
    """
    times_of_expirable = {}
    tested_good_ids = []
    for backup in backups:
        if record.owner_of(backup) != new.volume_id:
            continue
        # Backups from before the suspect ones are kept, and so are those that a wrong clock has dated after `new`.
        if suspect_since <= backup.created_at <= new.created_at:
            times_of_expirable[backup.id] = backup.created_at
        has_passed_test = backup.test is not None and not backup.doubt
        if has_passed_test:
            tested_good_ids.append(backup.id)

    expired = select_expired(times_of_expirable, keep) if keep else set()
    # Always keep the new backup, and the last one that passed a test restore.
    expired -= {new.id, *tested_good_ids[-1:]}
    return [backup for backup in backups if backup.id in expired]
