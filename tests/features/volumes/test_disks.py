"""One full disk is one problem, with the stacks that it affects and what fills it."""

import pytest

from swarmlet.features.volumes.views import volume_problems
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import VolumeClass
from tests.features.volumes.test_views import ADMIN, diagnosed, running, snapshot_of, view_of
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.volume_builders import report, volume

MIB, GIB = 1 << 20, 1 << 30
FULL = {"free_bytes": MIB, "capacity_bytes": 10 * GIB}
NO_INODES = {"free_bytes": 9 * GIB, "capacity_bytes": 10 * GIB, "free_inodes": 0, "capacity_inodes": 20_000}
WEB_VIEWER = Principal("ada", (AccessGrant(role=AccessRole.VIEWER, stacks=("web",)),), find_withheld=withhold_no_stack)


def add_volume(cluster: FakeCluster, stack: str, **fields: object) -> None:
    """Give another stack a volume on the node of `web_data`."""
    names = {"name": f"{stack}_data", "id": f"id-{stack}", "stack": stack}
    assert cluster.commit(build_write(volume(cluster).model_copy(update={**names, **fields}), None))


def a_shared_disk(space: dict[str, int], **hog_usage: int) -> FakeCluster:
    cluster = running()
    add_volume(cluster, "hog")
    report(cluster, used_bytes=MIB, **space)
    report(cluster, name="hog_data", **hog_usage, **space)
    return cluster


def disk_problems(cluster: FakeCluster, principal: Principal = ADMIN) -> list[str]:
    return [line for line in volume_problems(snapshot_of(cluster), principal) if "has only" in line or "inodes" in line]


def test_fifty_stacks_on_one_full_disk_are_one_problem() -> None:
    cluster = running()
    report(cluster, used_bytes=200 * MIB, **FULL)
    for number in range(49):
        add_volume(cluster, f"s{number:02}")
        report(cluster, name=f"s{number:02}_data", used_bytes=200 * MIB, **FULL)

    assert disk_problems(cluster) == [
        "The disk for volumes on n2 has only 1 MiB of 10 GiB free. That affects s00, s01, s02, s03, s04 and 45 more. "
        "Many small volumes fill it. Enlarge the disk."
    ]


def test_the_volume_that_fills_a_disk_is_named_and_no_images_are_blamed() -> None:
    cluster = a_shared_disk(FULL, used_bytes=9900 * MIB)

    assert disk_problems(cluster) == [
        "The disk for volumes on n2 has only 1 MiB of 10 GiB free. That affects hog, web. It holds 9.67 GiB in "
        "hog_data. Delete files in hog_data, or run 'swarmlet volume move hog_data', or enlarge the disk."
    ]
    assert "image" not in " ".join(view_of(cluster).problems + view_of(cluster, "hog_data").problems)


def test_no_volume_is_blamed_for_a_disk_that_other_files_fill() -> None:
    (problem,) = disk_problems(a_shared_disk(FULL, used_bytes=GIB))

    assert "It holds 9 GiB in snapshots, backups, images and other files, 1 GiB in hog_data. Delete other" in problem


def test_exhausted_inodes_are_a_full_disk() -> None:
    cluster = a_shared_disk(NO_INODES, file_count=19_900)

    (problem,) = disk_problems(cluster)

    assert "has inodes for only 0 more files. That affects hog, web. It holds 19,900 files in hog_data." in problem
    assert view_of(cluster).state == "degraded"
    assert diagnosed(cluster) == ["disk-full: the disk of volume web_data on n2 has inodes for only 0 more files"]


@pytest.mark.parametrize("space", [FULL, NO_INODES], ids=["bytes", "inodes"])
def test_a_reader_of_one_stack_learns_no_other_name(space: dict[str, int]) -> None:
    (problem,) = disk_problems(a_shared_disk(space, used_bytes=9900 * MIB, file_count=19_900), WEB_VIEWER)

    assert "That affects web." in problem and "in other data." in problem and "hog" not in problem


def test_a_reader_is_not_told_of_a_disk_without_their_volumes() -> None:
    cluster = running()
    add_volume(cluster, "hog", node="n1")
    report(cluster, "n1", "hog_data", **FULL)

    assert len(disk_problems(cluster)) == 1 and disk_problems(cluster, WEB_VIEWER) == []


def test_the_btrfs_file_system_is_a_disk_of_its_own() -> None:
    cluster = running()
    add_volume(cluster, "shop", volume_class=VolumeClass.BTRFS)
    report(cluster, **FULL)
    report(cluster, name="shop_data", free_bytes=MIB, capacity_bytes=2 * GIB)

    pool, disk = disk_problems(cluster)

    assert pool.startswith("The btrfs file system") and "affects shop." in pool and "volumes.pool_size" in pool
    assert "affects web." in disk and "pool_size" not in disk
