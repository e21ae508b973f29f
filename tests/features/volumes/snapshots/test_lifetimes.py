"""The lifetime of each kind of snapshot, and what is dropped from a disk that fills up."""

from itertools import pairwise
from typing import Any

import pytest

from swarmlet.features.volumes.snapshots.lifetimes import (
    POLICIES,
    CollectionFacts,
    SnapshotSet,
    find_undo_names,
    is_part_of,
    list_droppable_sets,
    select_expired,
    select_for_new_snapshot,
    select_for_space,
)
from swarmlet.model.backups import VOLUME_BACKUPS, BackupRun, VolumeBackups
from swarmlet.model.clones import Clone
from swarmlet.model.deployments import Deployment, SavedData, SnapshotRef, TrafficWatch
from swarmlet.model.frozen import StoredModel, encode
from swarmlet.model.snapshot_names import SnapshotKind
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import ImageUpdate
from swarmlet.model.volumes import RestoreSource, SnapshotInfo, Volume, VolumeOperation, VolumeOptions

HOUR_S, GIB = 3600, 1 << 30
WEEK_S = 7 * 24 * HOUR_S
FOREVER_S = 1000 * WEEK_S


def a_snapshot(name: str, created_at: float) -> SnapshotInfo:
    return SnapshotInfo(name=name, created_at=created_at, epoch=1)


def list_expired(snapshots: list[SnapshotInfo], now: float, *objects: StoredModel, **facts: Any) -> list[str]:
    state = state_of(a_volume("shop_db"), *objects)
    return select_expired(
        CollectionFacts(state, state.volumes["shop_db"].value, snapshots, now, VolumeOptions(), **facts)
    )


def test_two_days_of_points_leave_a_thinned_day() -> None:
    kept, now = [a_snapshot("by-hand", 0), a_snapshot("before-epoch-2", 0)], 0
    for now in range(7, 48 * HOUR_S, 61):
        kept.append(a_snapshot(f"point-{now}", now))
        expired = list_expired(kept, now)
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
    expired = list_expired(SHOP_SNAPSHOTS, 1000 * HOUR_S, a_deployment("shop", 3))

    assert expired == ["before-deployment-2"]


def test_every_kind_has_a_lifetime() -> None:
    assert POLICIES.keys() == set(SnapshotKind)


@pytest.mark.parametrize(
    "name",
    ["mine", "for-trial-1", "before-epoch-2", "diverged-epoch-1", "unused-epoch-2", "stack-migrate-a"],
)
def test_a_user_s_data_and_unknown_names_outlast_any_time_and_any_full_disk(name: str) -> None:
    snapshots = [a_snapshot(name, 0), *(a_snapshot(f"{name}-{number}", number) for number in range(20))]

    assert list_expired(snapshots, FOREVER_S, idle_s={name: FOREVER_S}, partial_snapshots=[name]) == []
    assert list_droppable_sets(state_of(*CLUSTER), {"shop_db": snapshots}) == []


@pytest.mark.parametrize(("name", "kept_s"), [("before-deployment-1", WEEK_S), ("point-1", 24 * HOUR_S)])
def test_history_is_kept_for_its_whole_time(name: str, kept_s: float) -> None:
    assert list_expired([a_snapshot(name, 0)], kept_s) == []
    assert list_expired([a_snapshot(name, 0)], kept_s + 1) == [name]


def test_the_last_ten_deploy_snapshots_are_kept() -> None:
    snapshots = [a_snapshot(f"before-deployment-{number}", number) for number in range(11, 0, -1)]

    assert list_expired(snapshots, 20) == ["before-deployment-1"]


def a_recorded_update(number: int, at: float) -> SavedData:
    updates = (ImageUpdate(service="web", old="web:1", new="web:2"),)
    successor = a_deployment("shop", number).model_copy(update={"updates": updates, "applied_at": at})
    return SavedData(stack="shop", id=f"before-{number}", stack_created=1, successor=successor)


def test_daily_updates_leave_a_thinned_year() -> None:
    day_s = 24 * HOUR_S
    days: list[int] = []
    for today in range(1, 500):
        days.append(today)
        snapshots = [a_snapshot(f"before-deployment-{day}", day * day_s) for day in days]
        expired = list_expired(snapshots, today * day_s, *(a_recorded_update(day, day * day_s) for day in days))
        days = [day for day in days if f"before-deployment-{day}" not in expired]

    ages = [today - day for day in days]
    assert len(ages) <= 32 and 365 - 28 <= ages[0] <= 365
    for older, newer in pairwise(ages):
        assert older - newer <= (1 if older < 10 else 7 if older <= 56 else 28)


def test_the_last_ten_updates_are_kept_for_a_year_whatever_else_is_deployed() -> None:
    records = [a_recorded_update(number, number) for number in range(1, 11)]
    snapshots = [a_snapshot(f"before-deployment-{number}", number) for number in range(1, 31)]

    assert list_expired(snapshots, 52 * WEEK_S, *records) == [info.name for info in snapshots[10:]]
    assert len(list_expired(snapshots, 53 * WEEK_S, *records)) == 30


def test_a_volume_that_was_added_later_keeps_the_same_updates_as_the_others() -> None:
    records = [a_recorded_update(number, number) for number in range(1, 13)]
    snapshots = [a_snapshot(f"before-deployment-{number}", number) for number in range(1, 13)]

    assert list_expired(snapshots, WEEK_S, *records) == ["before-deployment-2"]
    assert list_expired(snapshots[1:], WEEK_S, *records) == ["before-deployment-2"]


def test_the_snapshot_of_an_update_goes_from_a_full_disk() -> None:
    state = state_of(*CLUSTER, a_recorded_update(2, 30))

    old, undo = list_droppable_sets(state, {"shop_db": SHOP_SNAPSHOTS})

    assert (old.kind, old.is_undo, undo.is_undo) == (SnapshotKind.UPDATE, False, True)
    assert is_part_of(old, state, a_volume("shop_db"), SHOP_SNAPSHOTS[0])


def test_an_export_s_snapshot_is_kept_for_twenty_minutes_whatever_the_clock_says() -> None:
    snapshots = [a_snapshot("for-export-a", 0)]

    assert list_expired(snapshots, FOREVER_S) == []
    assert list_expired(snapshots, FOREVER_S, idle_s={"for-export-a": 1200}) == []
    assert list_expired(snapshots, 0, idle_s={"for-export-a": 1201}) == ["for-export-a"]


def test_a_backup_s_snapshot_is_kept_until_its_run_ends() -> None:
    run = BackupRun(id="b", started_at=0, volume_id="shop_db", epoch=1, node="n1", repository="r", method="files")
    record = VolumeBackups(name="shop_db", stack="shop", created_at=0, run=run)
    snapshots = [a_snapshot("for-backup-a", 0), a_snapshot("for-backup-b", 0)]

    assert list_expired(snapshots, FOREVER_S, record) == ["for-backup-a"]


def test_a_backup_s_snapshot_is_kept_while_a_record_is_unreadable() -> None:
    state = state_of()
    state.put(f"{VOLUME_BACKUPS}shop_db", b"from a newer release", 1)
    facts = CollectionFacts(state, a_volume("shop_db"), [a_snapshot("for-backup-a", 0)], 0, VolumeOptions())

    assert select_expired(facts) == []


def an_operation(kind: str, **fields: Any) -> VolumeOperation:
    defaults = {"id": "o", "volumes": (a_volume("shop_db").ref,), "started_at": 10, "step_since": 10}
    return VolumeOperation(kind=kind, stack="shop", **defaults | fields)


def test_no_snapshot_expires_before_its_operation_ends() -> None:
    operation = an_operation("snapshot", snapshot="for-backup-a")
    volume = a_volume("shop_db").model_copy(update={"operation": operation.id})

    assert list_expired([a_snapshot("for-backup-a", 0)], 0, volume, operation) == []


@pytest.mark.parametrize("name", ["for-clone-1", "for-backup-a", "point-1", "before-deployment-1"])
def test_a_snapshot_is_kept_until_the_restore_that_reads_it_ends(name: str) -> None:
    source = RestoreSource(kind="snapshot", names={"try_db": name})
    snapshots = [a_snapshot(name, 0)]

    assert list_expired(snapshots, FOREVER_S, an_operation("restore", restore_from=source)) == []
    assert list_expired(snapshots, FOREVER_S, an_operation("restore", restore_from=source, step="done")) == [name]


def test_incomplete_snapshots_go_unless_they_are_being_taken_or_belong_to_an_operation() -> None:
    partial = ["point-", "for-clone-1", "for-clone-2", "before-deployment-1", "for-backup-a", "for-export-a"]
    fill = an_operation("restore", restore_from=RestoreSource(kind="snapshot", names={"try_db": "for-clone-2"}))

    assert list_expired([], 0, fill, partial_snapshots=partial) == ["point-", "for-clone-1"]
    assert list_expired([], 0, fill, partial_snapshots=partial, is_taking_point=True) == ["for-clone-1"]


@pytest.mark.parametrize(
    ("lock", "latest", "expired"),
    [
        ("m-a-b", an_operation("snapshot", id="b", snapshot="stack-migrate-b"), ["stack-migrate-a"]),
        ("", an_operation("snapshot", id="b", snapshot="stack-migrate-b"), []),
        ("m-a-a", an_operation("snapshot", id="b", snapshot="mine"), []),
        ("m-a-b", an_operation("snapshot", id="b", snapshot="stack-migrate-b", volumes=()), []),
    ],
    ids=["a later run", "no migration", "another snapshot", "another volume"],
)
def test_a_migration_s_snapshot_is_kept_until_a_later_run_takes_its_own(
    lock: str, latest: VolumeOperation, expired: list[str]
) -> None:
    volume = a_volume("shop_db").model_copy(update={"lock": lock})
    first = an_operation("snapshot", id="a", snapshot="stack-migrate-a", step="done")

    # The node's clock is behind, so the snapshot seems older than its own operation.
    assert list_expired([a_snapshot("stack-migrate-a", 5)], FOREVER_S, volume, first, latest) == expired


def an_automatic_restore(**failed_fields: Any) -> tuple[Deployment, Deployment]:
    """Return a failed deployment and its restore, which has begun epoch 2 of one volume and epoch 3 of another."""
    fields = {"rolled_back_by": 4, "watch": TrafficWatch(step="confirmed", since=0)} | failed_fields
    failed = a_deployment("shop", 3, "rolled back").model_copy(update=fields)
    replaced = {
        "shop_db": SnapshotRef(volume="shop_db", name="before-epoch-2"),
        "shop_uploads": SnapshotRef(volume="shop_uploads", name="before-epoch-3"),
    }
    restore = {"snapshots": replaced, "data_at": 50, "created_at": 60, "rollback_to": 2}
    return failed, a_deployment("shop", 4).model_copy(update=restore)


UNDONE_DB = a_snapshot("before-epoch-2", 70)
UNDONE_UPLOADS = SnapshotInfo(name="before-epoch-3", created_at=70, epoch=2)


@pytest.mark.parametrize(
    ("failed_fields", "info", "expires"),
    [
        pytest.param({}, UNDONE_DB, True, id="measured"),
        pytest.param({"watch": None}, UNDONE_DB, False, id="by a release that measured nothing"),
        pytest.param({"watch": TrafficWatch(step="ended", since=0)}, UNDONE_DB, False, id="with traffic"),
        pytest.param({"rolled_back_by": 0}, UNDONE_DB, False, id="by a person"),
        pytest.param({}, UNDONE_UPLOADS, False, id="the name of another volume's part"),
        pytest.param({}, a_snapshot("before-epoch-2", 59), False, id="a user's earlier namesake"),
        pytest.param({}, UNDONE_DB.model_copy(update={"epoch": 2}), False, id="a user's later namesake"),
    ],
)
def test_replaced_data_goes_only_if_its_restore_is_known_to_have_lost_nothing(
    failed_fields: dict[str, Any], info: SnapshotInfo, expires: bool
) -> None:
    history = an_automatic_restore(**failed_fields)

    assert bool(list_expired([info], FOREVER_S, *history)) is expires
    assert bool(list_droppable_sets(state_of(*CLUSTER, *history), {"shop_db": [info]})) is expires


def test_undone_data_does_not_count_among_the_ten_deploy_snapshots() -> None:
    snapshots = [a_snapshot(f"before-deployment-{number}", number) for number in range(10)]

    assert list_expired([*snapshots, UNDONE_DB], 80, *an_automatic_restore()) == []


def test_undone_data_is_dropped_first_as_one_set_without_its_namesakes() -> None:
    state = state_of(*CLUSTER, *an_automatic_restore())
    by_a_person = a_snapshot("before-epoch-2", 70)
    disk = DISK | {"shop_db": [UNDONE_DB, *SHOP_SNAPSHOTS], "shop_uploads": [by_a_person, UNDONE_UPLOADS]}

    undone, *others = list_droppable_sets(state, disk)

    assert (undone.kind, undone.volumes) == (SnapshotKind.UNDONE, ("shop_db", "shop_uploads"))
    assert label(others) == label(list_droppable_sets(state, DISK))
    assert is_part_of(undone, state, a_volume("shop_uploads"), UNDONE_UPLOADS)
    assert not is_part_of(undone, state, a_volume("shop_uploads"), by_a_person)
    assert not is_part_of(undone, state, a_volume("shop_db"), a_snapshot("before-epoch-2", 59))
