"""The retention of automatic snapshots: periodic ones ("points in time"), and those taken before a deploy.

Named snapshots and the snapshots of replaced data never expire.

Points in time are thinned as they age: all for `RECENT_POINTS` intervals, then every tenth for `MEDIUM_POINTS` such
steps, and finally `OLD_POINTS` for the whole period. With the defaults, that is one per minute for 15 minutes, one per
ten minutes for two hours, and then one per hour.
"""

from collections.abc import Iterable, Sequence

from swarmlet.model.volumes import (
    DEPLOY_SNAPSHOT_PREFIX,
    POINT_SNAPSHOT_PREFIX,
    SnapshotInfo,
    VolumeOptions,
    compute_reserve_bytes,
)

RECENT_POINTS = 15
"""All points of this many latest snapshot intervals are kept."""
THINNING_FACTOR = 10
"""Before those, one point is kept per "medium period", which lasts this many intervals."""
MEDIUM_POINTS = 12
"""A point is old after this many medium periods."""
OLD_POINTS = 24
"""About this many old points are kept, spread over the whole retention time."""
DEPLOY_SNAPSHOTS_MAX = 10
DEPLOY_SNAPSHOT_KEPT_S = 7 * 86_400.0
SHORT_OF_SPACE_RESERVES = 2
"""Old snapshots are dropped once the free space is less than this multiple of the disk's reserve."""


def list_points(snapshots: Iterable[SnapshotInfo]) -> list[SnapshotInfo]:
    """Return the points in time among a volume's snapshots, oldest first."""
    return _select(snapshots, POINT_SNAPSHOT_PREFIX)


def select_expired(snapshots: Sequence[SnapshotInfo], options: VolumeOptions, now: float) -> list[str]:
    """Return the names of the snapshots that are no longer kept at the Unix time `now`.

    The members of a group keep the same points, because the choice depends only on the times.
    """
    deploy_snapshots = _select(snapshots, DEPLOY_SNAPSHOT_PREFIX)
    expired = deploy_snapshots[:-DEPLOY_SNAPSHOTS_MAX]
    for info in deploy_snapshots[-DEPLOY_SNAPSHOTS_MAX:]:
        if now - info.created_at > DEPLOY_SNAPSHOT_KEPT_S:
            expired.append(info)

    # Thin out the points: time is divided into periods, which are longer for older points, and each keeps one point.
    interval_s = options.snapshot_interval_s
    medium_period_s = interval_s * THINNING_FACTOR
    old_period_s = max(medium_period_s, options.keep_snapshots_s / OLD_POINTS)
    periods_with_point = set[tuple[float, float]]()  # each as its length and its number since the Unix epoch
    for info in list_points(snapshots):
        age_s = now - info.created_at
        is_recent = age_s <= interval_s * RECENT_POINTS
        is_old = age_s > medium_period_s * MEDIUM_POINTS
        period_s = old_period_s if is_old else medium_period_s
        # The oldest point of a period stays, so that a point which is kept now is not replaced by a later one.
        period = period_s, info.created_at // period_s
        is_redundant = not is_recent and period in periods_with_point
        if age_s > options.keep_snapshots_s or is_redundant:
            expired.append(info)
        periods_with_point.add(period)
    return [info.name for info in expired]


def select_for_space(snapshots: Sequence[SnapshotInfo], free_bytes: int, capacity_bytes: int) -> list[str]:
    """Return the names of the snapshots to drop from a disk that is filling up. Call it again once space is freed.

    The oldest snapshots go first, since they hold the most space. The snapshot of the last deploy goes last, and only
    if the disk is full.
    """
    deploy_snapshots = _select(snapshots, DEPLOY_SNAPSHOT_PREFIX)
    reserve_bytes = compute_reserve_bytes(capacity_bytes)
    all_but_last_deploy = sorted([*list_points(snapshots), *deploy_snapshots[:-1]], key=lambda info: info.created_at)
    names_in_drop_order = [info.name for info in (*all_but_last_deploy, *deploy_snapshots[-1:])]
    if free_bytes < reserve_bytes:
        # The disk is full. The last snapshot in the order is spared, unless it is the only one left to drop.
        return names_in_drop_order[:-1] if len(names_in_drop_order) > 1 else names_in_drop_order
    if free_bytes < SHORT_OF_SPACE_RESERVES * reserve_bytes:
        # The disk is nearly full, so the older half goes.
        return names_in_drop_order[: len(names_in_drop_order) // 2]
    return []


def _select(snapshots: Iterable[SnapshotInfo], prefix: str) -> list[SnapshotInfo]:
    """Return the snapshots whose names have a prefix, oldest first."""
    return sorted((info for info in snapshots if info.name.startswith(prefix)), key=lambda info: info.created_at)
