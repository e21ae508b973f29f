"""The snapshots of a group are from one instant, leave the reserve free, and have a manifest that sees every change."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmlet.features.volumes.errors import CopyMissing, NotEnoughSpace, StorageError
from swarmlet.features.volumes.storage.freezing import Work
from swarmlet.features.volumes.storage.helper.manifest import compute_manifest
from swarmlet.features.volumes.storage.link import connect
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.volumes import VolumeClass, VolumeRef
from tests.features.volumes.storage.support import FIRST, ID, LOCAL, MIB, REPLICATED, SECOND, create, run, unmount

WAL = VolumeRef(name="shop_wal", id=VolumeId("v2"), epoch=1)
NIGHTLY, NODE = SnapshotRequest("nightly", "set"), NodeId("node2")
ROOT = pytest.mark.root


async def create_pair(store: VolumeStore, volume_class: VolumeClass) -> Callable[[str], None]:
    """Create two volumes, and return a function that commits a value to both."""
    await store.create(WAL, volume_class)
    paths = [await create(store, volume_class), await store.mount_path(WAL)]

    def commit(value: str) -> None:
        for path in paths:
            (path / "rows").write_text(value)
            os.utime(path / "rows", (0, 0))  # hides the change from rsync's quick check

    commit("0")
    return commit


async def read_rows(store: VolumeStore, ref: VolumeRef) -> str:
    following = ref.model_copy(update={"epoch": 2})
    await store.begin_incoming(following, LOCAL, "restore")
    await store.copy_to_incoming(ref, "restore", snapshot=NIGHTLY.name)
    await store.activate(following)
    return (await store.mount_path(following) / "rows").read_text()


@pytest.mark.parametrize("volume_class", [LOCAL, pytest.param(REPLICATED, marks=ROOT)])
@pytest.mark.needs("rsync")
async def test_a_group_is_captured_as_it_is_during_the_freeze(store: VolumeStore, volume_class: VolumeClass) -> None:
    commit = await create_pair(store, volume_class)

    async def freeze(work: Work, _limit_s: float) -> None:
        commit("1")
        await work()
        commit("2")

    await store.take_snapshots([FIRST, WAL], NIGHTLY, freeze)

    assert [await read_rows(store, ref) for ref in (FIRST, WAL)] == ["1", "1"]


async def test_a_freeze_that_ends_early_leaves_no_snapshot(store: VolumeStore) -> None:
    await create_pair(store, LOCAL)

    async def freeze(work: Work, _limit_s: float) -> None:
        await work()
        raise StorageError("thawed")

    with pytest.raises(StorageError, match="thawed"):
        await store.take_snapshots([FIRST, WAL], NIGHTLY, freeze)

    assert not any(copy.snapshots for copy in (await store.list_copies()).values())


@ROOT
async def test_a_replica_keeps_and_promotes_the_newest_snapshot_of_the_whole_group(
    store: VolumeStore, other: VolumeStore
) -> None:
    commit, ids = await create_pair(store, REPLICATED), [ID, WAL.id]

    async def replicate(value: str, *refs: VolumeRef) -> None:
        commit(value)
        name = await store.take_sync_snapshots({FIRST: [NODE], WAL: [NODE]}, NODE)
        for ref in refs:
            await connect(
                lambda channel, ref=ref: store.send_replica(ref, channel, NODE, name),
                lambda channel, ref=ref: other.receive_replica(ref, channel, ids),
            )

    await replicate("1", FIRST, WAL)
    for value in "234":
        await replicate(value, FIRST)

    await other.begin_incoming(SECOND, REPLICATED, "failover")
    await other.stage_replica(ID, "failover", ids)
    await other.activate(SECOND)
    assert (await other.mount_path(SECOND) / "rows").read_text() == "1"


@ROOT
async def test_a_snapshot_that_would_not_fit_is_refused_before_it_writes(tmp_path: Path) -> None:
    run("mount", "-t", "tmpfs", "-o", "size=100m", "tmpfs", tmp_path)
    store = VolumeStore(tmp_path / "volumes")
    try:
        await create(store, rows=os.urandom(40 * MIB))

        with pytest.raises(NotEnoughSpace, match="are kept for the services"):
            await store.take_snapshots([FIRST], NIGHTLY)

        assert (await store.measure(ID)).space.free_bytes > 55 * MIB
        with pytest.raises(CopyMissing):
            await store.describe_snapshot(ID, NIGHTLY.name)
    finally:
        await store.close()
        unmount(tmp_path)


@pytest.mark.parametrize(
    "change",
    [
        lambda root: (root / "rows").write_text("mondaY"),
        lambda root: (root / "rows").write_text(""),
        lambda root: (root / "rows").chmod(0o400),
        lambda root: (root / "rows").rename(root / "other"),
        lambda root: (root / "empty").mkdir(),
    ],
)
def test_a_manifest_changes_with_the_files(tmp_path: Path, change: Callable[[Path], object]) -> None:
    (tmp_path / "rows").write_text("monday")
    before = compute_manifest(tmp_path, ())

    change(tmp_path)

    assert compute_manifest(tmp_path, ())["digest"] != before["digest"]


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("pgdata/global/pg_control", b"system-ID, then STATE"),
        ("auto.cnf", b"[auto]\nserver-uuid=ID\n# STATE"),
        ("aria_log_control", b"\xfe\xfe\x0c\x01sixteen-bytes-ID, then STATE"),
    ],
)
def test_a_database_s_id_changes_only_when_it_is_initialized(tmp_path: Path, name: str, content: bytes) -> None:
    file = tmp_path / name
    file.parent.mkdir(parents=True, exist_ok=True)

    def read_ids(id_: bytes, state: bytes) -> object:
        file.write_bytes(content.replace(b"ID", id_).replace(b"STATE", state))
        return compute_manifest(tmp_path, ())["database_ids"]

    assert read_ids(b"01", b"running") == read_ids(b"01", b"stopped") != read_ids(b"10", b"running")


async def test_a_volume_with_any_entry_is_not_empty(store: VolumeStore) -> None:
    await store.create(WAL, LOCAL)
    assert (await store.measure(WAL.id)).is_empty

    (await store.mount_path(WAL) / ".initialized").touch()

    assert not (await store.measure(WAL.id)).is_empty


@pytest.mark.parametrize("volume_class", [LOCAL, pytest.param(REPLICATED, marks=ROOT)])
@pytest.mark.needs("rsync")
async def test_a_single_volume_is_captured_during_a_freeze_too(store: VolumeStore, volume_class: VolumeClass) -> None:
    commit = await create_pair(store, volume_class)

    async def freeze(work: Work, _limit_s: float) -> None:
        commit("1")
        await work()
        commit("2")

    await store.take_snapshots([FIRST], NIGHTLY, freeze)

    assert await read_rows(store, FIRST) == "1"
