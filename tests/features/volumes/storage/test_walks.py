"""A deployment's snapshot walks a tree as seldom as it can, and still captures every change."""

import os

import pytest

from swarmlet.features.volumes.errors import NotEnoughSpace
from swarmlet.features.volumes.storage import mirroring, snapshots
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from tests.features.volumes.storage.support import FIRST, ID, create, read_snapshot

PREPARATION = SnapshotRequest("deploy-1", "set", is_preparation=True)
CAPTURE = SnapshotRequest("deploy-1", "set")


@pytest.fixture
def walks(store, monkeypatch):
    """The helper's jobs that have visited every file."""
    started = []
    start = store.helper.start

    def record(operation, **arguments):
        if operation == "estimate-mirror":
            started.append("estimate")
        elif operation == "mirror":
            started.append("last pass" if arguments["is_final"] else "pass")
        return start(operation, **arguments)

    monkeypatch.setattr(store.helper, "start", record)
    return started


async def test_a_stopped_service_waits_for_one_walk_which_sees_a_hidden_change(store, walks) -> None:
    rows = await create(store, rows=b"old") / "rows"
    await store.forecast_snapshots([FIRST])
    await store.take_snapshots([FIRST], PREPARATION)
    assert walks == ["estimate", "pass"]

    status = rows.stat()
    rows.write_bytes(b"new")
    os.utime(rows, ns=(status.st_atime_ns, status.st_mtime_ns))
    await store.take_snapshots([FIRST], CAPTURE._replace(idle_volumes=[ID]))

    assert walks == ["estimate", "pass", "last pass"]
    assert await read_snapshot(store, CAPTURE.name) == {"rows": b"new"}


async def test_a_running_service_gets_another_pass_before_its_freeze(store, walks) -> None:
    await create(store, rows=b"old")
    await store.take_snapshots([FIRST], PREPARATION)
    await store.take_snapshots([FIRST], CAPTURE)

    assert walks == ["estimate", "pass", "pass", "last pass"]


async def test_an_old_preparation_is_measured_and_repeated(store, walks, monkeypatch) -> None:
    await create(store, rows=b"old")
    await store.take_snapshots([FIRST], PREPARATION)
    monkeypatch.setattr(mirroring, "RECALL_S", 0)
    await store.take_snapshots([FIRST], CAPTURE._replace(idle_volumes=[ID]))

    assert walks == ["estimate", "pass", "estimate", "pass", "last pass"]


async def test_a_disk_without_room_for_the_whole_volume_is_measured_again(store, walks, monkeypatch) -> None:
    await create(store, rows=b"old")
    await store.forecast_snapshots([FIRST])

    def refuse(*_arguments):
        raise NotEnoughSpace("no room to spare")

    monkeypatch.setattr(snapshots, "check_space", refuse)
    await store.take_snapshots([FIRST], PREPARATION)

    assert walks == ["estimate", "estimate", "pass"]
