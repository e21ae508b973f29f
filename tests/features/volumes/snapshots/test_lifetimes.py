"""The thinning of points in time, and what is dropped from a disk that fills up."""

from itertools import pairwise

import pytest

from swarmlet.features.volumes.snapshots.lifetimes import (
    SnapshotSet,
    find_undo_names,
    list_droppable_sets,
    select_expired,
    select_for_new_snapshot,
    select_for_space,
)
from swarmlet.model.clones import Clone
from swarmlet.model.deployments import Deployment, SnapshotRef
from swarmlet.model.frozen import StoredModel, encode
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import RestoreSource, SnapshotInfo, Volume, VolumeOperation, VolumeOptions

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


def a_volume(name: str) -> Volume:
    return Volume(name=name, id=name, stack=name.partition("_")[0], node="n1", created_at=0)


def a_deployment(stack: str, number: int, status: str = "healthy", *, is_applied: bool = True) -> Deployment:
    snapshots = {"db": SnapshotRef(volume="db", name=f"before-deployment-{number}")}
    times = {"created_at": 1, "applied_at": float(is_applied), "ended_at": float(status != "snapshotting")}
    return Deployment(stack=stack, number=number, position=number, status=status, snapshots=snapshots, **times)


def a_code_rollback(stack: str, number: int) -> Deployment:
    return a_deployment(stack, number).model_copy(update={"rollback_to": 1, "snapshots": {}})


def state_of(*objects: StoredModel) -> ClusterState:
    state = ClusterState()
    for revision, stored in enumerate(objects, 1):
        state.put(stored.key, encode(stored), revision)
    return state


def label(sets: list[SnapshotSet]) -> list[str]:
    return [f"{entry.stack} {entry.name.removeprefix('before-deployment-')}" for entry in sets]


CLUSTER = (
    *map(a_volume, ("shop_db", "shop_uploads", "blog_db", "try_db")),
    a_deployment("shop", 3),
    a_deployment("blog", 2),
    Clone(name="try", parent="shop", author="ada", created_at=0, data_at=0, step_since=0),
)
SHOP_SNAPSHOTS = [a_snapshot("before-deployment-2", 30), a_snapshot("before-deployment-3", 50)]
DISK = {
    "shop_db": [a_snapshot("mine", 0), a_snapshot("before-epoch-2", 1), *SHOP_SNAPSHOTS],
    "shop_uploads": SHOP_SNAPSHOTS,
    "blog_db": [a_snapshot("before-deployment-2", 10), a_snapshot("point-20", 20), a_snapshot("point-40", 40)],
    "try_db": [a_snapshot("point-60", 60)],
    "unknown": [a_snapshot("point-1", 1)],
}


def test_the_oldest_sets_of_the_whole_disk_go_first_and_each_stack_s_undo_last() -> None:
    sets = list_droppable_sets(state_of(*CLUSTER), DISK)

    assert label(sets) == ["try point-60", "blog point-20", "shop 2", "blog point-40", "blog 2", "shop 3"]
    assert sets[2].volumes == ("shop_db", "shop_uploads")


def test_a_set_that_is_being_restored_stays() -> None:
    source = RestoreSource(kind="snapshot", names={"blog_db": "point-20"})
    restore = VolumeOperation(
        id="r", kind="restore", stack="blog", volumes=(), restore_from=source, started_at=0, step_since=0
    )

    assert "blog point-20" not in label(list_droppable_sets(state_of(*CLUSTER, restore), DISK))


@pytest.mark.parametrize(
    ("first", "free_bytes", "frees_at_once", "count"),
    [
        (0, 2 * GIB, True, 0),
        (0, 2 * GIB - 1, True, 1),
        (0, GIB, False, 2),
        (0, 0, False, 4),
        (4, GIB - 1, True, 0),  # a copy that runs into the reserve costs nobody their undo
        (4, GIB // 2 - 1, True, 1),
        (4, 0, False, 1),
    ],
)
def test_a_fuller_disk_loses_more(first: int, free_bytes: int, frees_at_once: bool, count: int) -> None:
    sets = list_droppable_sets(state_of(*CLUSTER), DISK)[first:]

    assert select_for_space(sets, free_bytes, 10 * GIB, frees_at_once=frees_at_once) == sets[:count]


def test_a_new_snapshot_displaces_neither_an_undo_nor_its_base_and_a_clone_s_only_those_of_clones() -> None:
    state = state_of(*CLUSTER)
    sets = list_droppable_sets(state, DISK)

    for_shop = select_for_new_snapshot(state, sets, [a_volume("shop_db").ref], {"shop_db": "before-deployment-2"})
    for_clone = select_for_new_snapshot(state, sets, [a_volume("try_db").ref], {})

    assert label(for_shop) == ["try point-60", "blog point-20", "blog point-40"]
    assert label(for_clone) == ["try point-60"]


@pytest.mark.parametrize(
    ("later", "numbers"),
    [
        ([], {2}),
        ([a_deployment("shop", 3, "snapshotting", is_applied=False)], {2, 3}),
        ([a_deployment("shop", 3, "failed", is_applied=False)], {2}),
        ([a_deployment("shop", number, "failed") for number in (3, 4, 5)], {3, 5}),
        ([a_deployment("shop", 3, "failed"), a_deployment("shop", 4, "failed"), a_code_rollback("shop", 5)], {3, 4}),
    ],
)
def test_the_undo_is_that_of_the_latest_deployment_and_of_the_first_to_fail(
    later: list[Deployment], numbers: set[int]
) -> None:
    state = state_of(a_deployment("shop", 1), a_deployment("shop", 2), *later)

    assert find_undo_names(state, "shop") == {f"before-deployment-{number}" for number in numbers}


def test_an_undo_snapshot_does_not_expire() -> None:
    expired = select_expired(SHOP_SNAPSHOTS, VolumeOptions(), 1000 * HOUR_S, {"before-deployment-3"})

    assert expired == ["before-deployment-2"]
