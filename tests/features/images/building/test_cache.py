"""The rules of the build cache's collectors. `test_node_cache.py` applies them to a real Podman."""

from typing import Any

import pytest

from swarmlet.features.images.building.core import cache
from swarmlet.features.images.building.core.cache import CacheContents, CacheGarbage, StoredContainer, StoredImage
from swarmlet.features.images.building.core.messages import CACHE_LABEL, CACHE_MOUNTS_LABEL

NOW = 1e9
DISK_BYTES = 1000
STEP_NAME = f"docker.io/library/{'a' * 64}-tmp:latest"
NEWEST = "swarmlet.internal/shop/web:linux-amd64"
BASE = StoredImage("base", created=0, size=100, containers=0, names=("localhost/base:1",))


def a_step(
    id_: str, parent: StoredImage = BASE, *, age_s: float = 60, added_bytes: int = 1, **fields: Any
) -> StoredImage:
    fields = {"containers": 0, "history": (STEP_NAME,), "labels": {CACHE_LABEL: "shop"}} | fields
    return StoredImage(id_, created=NOW - age_s, size=parent.size + added_bytes, parent_id=parent.id, **fields)


def find(*images: StoredImage, used_bytes: int = 0, containers: tuple[StoredContainer, ...] = ()) -> CacheGarbage:
    return cache.find_cache_garbage(CacheContents((BASE, *images), containers, used_bytes, DISK_BYTES), NOW)


def list_ids(garbage: CacheGarbage) -> list[str]:
    return [image.id for image in garbage.images]


def test_old_build_goes_without_the_steps_that_a_newer_one_shares() -> None:
    shared = a_step("shared", age_s=2 * cache.AGE_S_MAX)
    copy = a_step("copy", shared, age_s=cache.AGE_S_MAX + 2)
    old = a_step("old", copy, age_s=cache.AGE_S_MAX + 1)

    assert list_ids(find(shared, copy, old, a_step("new", shared))) == ["old", "copy"]


def test_oldest_builds_go_until_the_cache_fits_but_the_tagged_one_stays() -> None:
    tagged = a_step("tagged", age_s=99, added_bytes=60, names=(NEWEST,))
    builds = [a_step(f"build{age_s}", age_s=age_s, added_bytes=60) for age_s in (1, 2, 3, 4)]

    assert list_ids(find(tagged, *builds)) == ["build4", "build3"]


def test_disk_pressure_removes_even_the_newest_build_by_its_names() -> None:
    expired_hold = cache.format_hold(NOW - cache.HOLD_S - 1, "ab")
    tagged = a_step("tagged", age_s=0, names=(NEWEST, expired_hold))

    assert find(tagged, used_bytes=850).images == ()
    assert list(find(tagged, used_bytes=851).list_image_references()) == [NEWEST, expired_hold]


@pytest.mark.parametrize(
    "fields",
    [
        {"labels": None},
        {"names": ("localhost/mine:1",)},
        {"names": (NEWEST, "localhost/mine:1")},
        {"history": ("localhost/built-from-ours:1",)},
        {"names": (cache.format_hold(NOW, "ab"),)},
        {"containers": 1},
    ],
    ids=["unlabelled", "tagged", "tagged twice", "once tagged", "held", "has a container"],
)
def test_foreign_or_used_image_stays_with_its_steps_even_on_a_full_disk(fields: dict[str, Any]) -> None:
    step = a_step("step")

    assert find(step, a_step("image", step, **fields), used_bytes=DISK_BYTES) == CacheGarbage()


def test_onbuild_steps_go_with_their_build_but_an_unnamed_base_stays() -> None:
    old_base = a_step("old base", labels=None, history=("docker.io/library/node:22",))
    trigger = a_step("trigger", old_base, labels=None)

    garbage = find(old_base, trigger, a_step("build", trigger), used_bytes=DISK_BYTES)

    assert list_ids(garbage) == ["build", "trigger"]


@pytest.mark.parametrize(("used_bytes", "limit_s"), [(0, cache.ABANDONED_S), (DISK_BYTES, cache.HOLD_S)])
def test_build_container_protects_its_stack_until_it_is_abandoned(used_bytes: int, limit_s: float) -> None:
    old = {"age_s": 2 * cache.AGE_S_MAX}
    step, finished_stage = a_step("step", containers=1, **old), a_step("stage", **old)
    of_operator = StoredContainer("theirs", created=0, image_id=BASE.id, command=("buildah",))

    def find_after(age_s: float) -> CacheGarbage:
        container = StoredContainer("ours", created=NOW - age_s, image_id=step.id, command=("buildah",))
        return find(step, finished_stage, used_bytes=used_bytes, containers=(container, of_operator))

    assert find_after(limit_s) == CacheGarbage()
    garbage = find_after(limit_s + 1)
    assert (garbage.containers, list_ids(garbage)) == (("ours",), ["step", "stage"])


def test_cache_mount_goes_with_its_last_build_and_a_label_cannot_name_a_path() -> None:
    own, shared = "1" * 32, "2" * 32
    mounts = f"{own}:0:0,{shared}:0:0,../../etc:0:0"
    old = a_step("old", age_s=2 * cache.AGE_S_MAX, labels={CACHE_LABEL: "shop", CACHE_MOUNTS_LABEL: mounts})
    new = a_step("new", labels={CACHE_LABEL: "shop", CACHE_MOUNTS_LABEL: f"{shared}:0:0"})

    first, *hashes = find(old, new).mount_directories

    assert first == own and len(hashes) == 2
