"""The thinning of points in time, and what is dropped from a disk that fills up."""

from itertools import pairwise

from swarmlet.features.volumes.core.retention import select_expired, select_for_space
from swarmlet.model.volumes import SnapshotInfo, VolumeOptions

HOUR_S, GIB = 3600, 1 << 30


def a_snapshot(name: str, created_at: float) -> SnapshotInfo:
    return SnapshotInfo(name=name, created_at=created_at, epoch=1)


def test_two_days_of_points_leave_a_thinned_day() -> None:
    kept, now = [a_snapshot("by-hand", 0), a_snapshot("before-epoch-2", 0)], 0
    for now in range(7, 48 * HOUR_S, 61):
        kept.append(a_snapshot(f"point-{now}", now))
        expired = select_expired(kept, VolumeOptions(), now)
        kept = [snapshot for snapshot in kept if snapshot.name not in expired]

    ages = [now - snapshot.created_at for snapshot in kept[2:]]
    assert [snapshot.name for snapshot in kept[:2]] == ["by-hand", "before-epoch-2"]
    assert len(ages) < 55 and 22.9 * HOUR_S < ages[0] <= 24 * HOUR_S
    for older, newer in pairwise(ages):
        assert older - newer <= (61 if older < 900 else 700 if older < 2 * HOUR_S else HOUR_S + 700)


def test_old_points_go_first_and_the_last_deploy_s_snapshot_last() -> None:
    snapshots = [a_snapshot(name, at) for at, name in enumerate(["mine", "before-deployment-2", "point-2", "point-3"])]

    assert select_for_space(snapshots, 3 * GIB, 10 * GIB) == []
    assert select_for_space(snapshots, GIB + 1, 10 * GIB) == ["point-2"]
    assert select_for_space(snapshots, 0, 10 * GIB) == ["point-2", "point-3"]
    assert select_for_space(snapshots[:2], 0, 10 * GIB) == ["before-deployment-2"]
