"""Retention, with the meaning of restic's `--keep-*` options in UTC.

restic cannot apply it itself, because a volume's backups are in several restic repositories once it has moved.
"""

from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime

from swarmlet.model.backups import Backup, Retention, VolumeBackups


def select_expired(times: Mapping[str, float], keep: Retention) -> set[str]:
    """Return the ids of the backups that no rule keeps, given each backup's Unix time."""
    newest_first = sorted(times, key=times.__getitem__, reverse=True)
    kept_ids = set(newest_first[: keep.last])
    # %G is the ISO year. With %Y, the week around New Year would count as two.
    for count, period in ((keep.daily, "%F"), (keep.weekly, "%G-%V"), (keep.monthly, "%Y-%m")):
        newest_by_period: dict[str, str] = {}
        for backup in newest_first:
            newest_by_period.setdefault(datetime.fromtimestamp(times[backup], UTC).strftime(period), backup)
        kept_ids.update(list(newest_by_period.values())[:count])
    return times.keys() - kept_ids


def merge_retention(rules: Iterable[Retention]) -> Retention | None:
    """Return the retention of a set, which keeps what any of its volumes' policies keeps; None without a policy."""
    policies = [dict(keep) for keep in rules]
    if not policies:
        return None
    counts = {}
    for name in policies[0]:
        counts[name] = max(policy[name] for policy in policies)
    return Retention(**counts)


def find_start_of_doubt(record: VolumeBackups) -> float | None:
    """Return since when the backups of a record's newest volume have been suspect or failed their tests, if they do."""
    own_backups = record.backups_of(record.backups[-1].volume_id)
    since = None
    for backup in reversed(own_backups):
        if backup.doubt:
            since = backup.created_at
        elif backup is not own_backups[-1] and (backup.test or since is None):
            break
    return since


def select_expired_backups(
    record: VolumeBackups, backups: Collection[Backup], new: Backup, keep: Retention | None, doubted_since: float = 0.0
) -> list[Backup]:
    """Return the backups that a new one makes expire.

    Backups of unrelated volumes with the same name are neither counted nor deleted, nor are those that a wrong clock
    has dated after the new one. Nothing expires without a policy, since an earlier policy may have kept more.
    The last backup that passed a test is kept, because the newer ones may all be unusable. So are all from before
    `doubted_since`. Those after it expire as usual, or a test that cannot pass would fill the repository.
    """
    times = {}
    proven_ids = []
    for backup in backups:
        if record.owner_of(backup) != new.volume_id:
            continue
        if doubted_since <= backup.created_at <= new.created_at:
            times[backup.id] = backup.created_at
        if backup.test and not backup.doubt:
            proven_ids.append(backup.id)

    expired = select_expired(times, keep) if keep else set()
    expired -= {new.id, *proven_ids[-1:]}
    return [backup for backup in backups if backup.id in expired]
