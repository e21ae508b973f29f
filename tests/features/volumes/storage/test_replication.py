"""Replicated volumes on real btrfs pools in loop files."""

import os
import shutil
import signal
import struct
from pathlib import Path

import pytest

from lab.cluster import eventually
from swarmlet.features.volumes import copying
from swarmlet.features.volumes.errors import CopyMissing, StorageError
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import NodeId
from swarmlet.model.volumes import CopyRole, VolumeRef
from tests.features.volumes.storage.conftest import open_store
from tests.features.volumes.storage.support import (
    FIRST,
    ID,
    LOCAL,
    MIB,
    REPLICATED,
    SECOND,
    THIRD,
    Tampered,
    copy_of,
    create,
    cut_after,
    describe,
    fill_with_every_kind_of_file,
    read_snapshot,
    replicate,
    run,
    unmount,
)

pytestmark = pytest.mark.cluster


def count_trees(store: VolumeStore) -> int:
    return len(list((store.directory / "btrfs.pool" / ID).iterdir()))


async def promote(store: VolumeStore, ref: VolumeRef) -> None:
    await store.begin_incoming(ref, REPLICATED, "failover")
    await store.stage_replica(ID, "failover")
    await store.activate(ref)


async def promote_and_read(store: VolumeStore) -> bytes:
    await promote(store, SECOND)
    return (await store.mount_path(SECOND) / "rows").read_bytes()


async def test_failover_and_failback_are_incremental_and_keep_divergent_data(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store, REPLICATED, table=os.urandom(2 * MIB))
    fill_with_every_kind_of_file(path)
    assert await replicate(store, other) > 2 * MIB
    for number in range(4):
        (path / "rows").write_text(f"row {number}")
        (path / f"clone{number}").touch()
        run("cp", "--reflink=always", path / "table", path / f"clone{number}")
        assert await replicate(store, other) < MIB
    assert max(count_trees(store), count_trees(other)) <= 4
    replicated = describe(path)
    (path / "rows").write_bytes(b"lost")

    await promote(other, SECOND)

    assert describe(await other.mount_path(SECOND)) == replicated
    with pytest.raises(StorageError, match="primary at epoch 2"):
        await replicate(store, other)
    await store.seal(SECOND)
    for _ in range(3):
        await other.take_sync_snapshots({SECOND: [NodeId("node1")]}, NodeId("node1"))
    assert await replicate(other, store, SECOND) < MIB
    assert (await read_snapshot(store, "diverged-epoch-1"))["rows"] == b"lost"
    await promote(store, THIRD)
    assert describe(await store.mount_path(THIRD)) == replicated
    await store.delete(ID)
    assert not list((store.directory / "btrfs.pool").iterdir())


async def test_btrbk_161_a_cut_stream_is_no_replica(store: VolumeStore, other: VolumeStore) -> None:
    await create(store, REPLICATED, rows=os.urandom(4 * MIB))

    with pytest.raises(StorageError):
        await replicate(store, other, wrap=cut_after(MIB))

    with pytest.raises(CopyMissing):
        await promote(other, SECOND)
    await other.discard_incoming(ID, "failover")
    await replicate(store, other)
    assert count_trees(other) == 1


@pytest.mark.full
async def test_longhorn_7425_interrupted_transfers_never_displace_the_complete_replica(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    held = (await copy_of(other)).sync_snapshots
    (path / "rows").write_bytes(os.urandom(4 * MIB))

    def kill(message: bytes) -> bytes:
        if message == b"E":  # the receiver has the whole stream, but is cancelled before it records that
            raise ConnectionError
        return message

    for wrap in (cut_after(MIB), *[lambda channel: Tampered(channel, kill)] * 3):
        with pytest.raises((StorageError, ConnectionError)):
            await replicate(store, other, wrap=wrap)

    assert (await copy_of(other)).sync_snapshots == held and count_trees(other) <= 2
    assert await promote_and_read(other) == b"monday"


@pytest.mark.full
async def test_lxd_12519_a_full_pool_stays_writable_and_keeps_its_replica(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    filler = other.directory / "btrfs.pool/filler"
    with pytest.raises(OSError, match="No space"):
        filler.write_bytes(bytes(256 * MIB))
    (path / "rows").write_bytes(os.urandom(16 * MIB))

    with pytest.raises(StorageError, match="kept for the services"):
        await replicate(store, other)

    assert await promote_and_read(other) == b"monday"
    filler.unlink()
    assert not os.statvfs(filler.parent).f_flag & os.ST_RDONLY


async def test_a_snapshot_that_takes_the_reserve_is_dropped_so_that_later_ones_fit(
    store: VolumeStore, other: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "WATCH_INTERVAL_S", 3600.0)  # btrfs may count the data only at the very end
    path = await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    pool = other.directory / "btrfs.pool"
    (path / "large").write_bytes(bytes(shutil.disk_usage(pool).free - 16 * MIB))

    with pytest.raises(StorageError, match="kept for the services"):
        await replicate(store, other)

    assert count_trees(other) == 1
    (path / "large").unlink()
    (path / "rows").write_bytes(b"tuesday")
    for command in ("filesystem", "subvolume", "filesystem"):  # or the space is freed only within a minute
        run("btrfs", command, "sync", pool)
    await replicate(store, other)
    assert await promote_and_read(other) == b"tuesday"


async def test_a_nested_subvolume_stops_replication_instead_of_being_omitted(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store, REPLICATED)
    run("btrfs", "subvolume", "create", path / "inner")
    (path / "inner/rows").touch()
    run("btrfs", "subvolume", "snapshot", "-r", path / "inner", path / "inner/frozen")

    for refused in (replicate(store, other), store.take_snapshots([FIRST], SnapshotRequest("nightly"))):
        with pytest.raises(StorageError, match="'inner' is a nested btrfs subvolume"):
            await refused

    await store.delete(ID)
    assert not list((store.directory / "btrfs.pool").iterdir())


async def test_the_pool_is_mounted_after_a_reboot_grows_and_stays_allocated(store: VolumeStore) -> None:
    path = await create(store, REPLICATED, rows=b"monday")
    pool, image = store.directory / "btrfs.pool", store.directory / "btrfs.img"
    unmount(pool)
    assert (await copy_of(store)).role is CopyRole.PRIMARY
    capacity_bytes = (await store.measure(ID)).space.capacity_bytes

    larger = VolumeStore(store.directory, pool_size_bytes=320 * MIB)

    assert await larger.mount_path(FIRST) == path and (path / "rows").read_bytes() == b"monday"
    assert (await larger.measure(ID)).space.capacity_bytes == capacity_bytes + 64 * MIB
    await larger.close()
    run("fstrim", pool, check=False)
    assert image.stat().st_blocks * 512 >= 320 * MIB
    assert {"nodev", "nosuid"} <= set(run("findmnt", "-no", "OPTIONS", pool).split(","))
    unmount(pool)
    image.unlink()
    assert (await copy_of(store)).role is CopyRole.MISSING and not image.exists()


@pytest.mark.full
async def test_a_pool_that_does_not_fit_on_the_disk_is_refused(tmp_path: Path) -> None:
    store = VolumeStore(tmp_path, pool_size_bytes=1 << 50)
    with pytest.raises(StorageError, match=r"lower volumes\.pool_size"):
        await store.create(FIRST, REPLICATED)
    await store.delete(ID)
    await store.close()
    assert not list(store.directory.glob("btrfs.[in]*"))


@pytest.mark.full
async def test_a_directory_on_btrfs_needs_no_loop_file(store: VolumeStore) -> None:
    await create(store, REPLICATED)
    run("mount", "-o", "remount,dev,suid", store.directory / "btrfs.pool")
    async for first in open_store(store.directory / "btrfs.pool/first"):
        async for second in open_store(store.directory / "btrfs.pool/second"):
            path = await create(first, REPLICATED)
            for day in (b"monday", b"tuesday"):
                (path / "rows").write_bytes(day)
                await replicate(first, second)

            assert await promote_and_read(second) == b"tuesday"
            assert os.statvfs(path).f_flag & os.ST_NODEV and not (first.directory / "btrfs.img").exists()


async def test_a_volume_changes_class_and_restores_a_snapshot(store: VolumeStore) -> None:
    fill_with_every_kind_of_file(path := await create(store, LOCAL))
    await store.begin_incoming(SECOND, REPLICATED, "move")
    for is_final in (False, True):
        await store.copy_to_incoming(FIRST, "move", is_final=is_final)
    await store.activate(SECOND)
    await store.take_snapshots([SECOND], SnapshotRequest("nightly"))
    (await store.mount_path(SECOND) / "hard").unlink()

    await store.begin_incoming(THIRD, REPLICATED, "restore")
    await store.copy_to_incoming(SECOND, "restore", snapshot="nightly")
    await store.activate(THIRD)

    assert (await copy_of(store)).volume_class is REPLICATED
    restored = await store.mount_path(THIRD)
    assert describe(restored) == describe(path)
    (restored / "writable").touch()


@pytest.mark.full
async def test_a_replica_that_lost_its_files_is_rebuilt(store: VolumeStore, other: VolumeStore) -> None:
    await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    unmount(other.directory / "btrfs.pool")
    (other.directory / "btrfs.img").unlink()
    assert (await copy_of(other)).role is CopyRole.MISSING

    await replicate(store, other)

    assert await promote_and_read(other) == b"monday"


@pytest.mark.full
async def test_an_unusable_parent_leads_to_a_full_transfer(store: VolumeStore, other: VolumeStore) -> None:
    await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    (tree,) = (other.directory / "btrfs.pool" / ID).iterdir()
    run("btrfs", "property", "set", "-f", tree / "data", "ro", "false")
    with pytest.raises(StorageError, match="parent subvolume"):
        await replicate(store, other)

    await replicate(store, other)

    assert await promote_and_read(other) == b"monday"


def encode_stream(*commands: tuple[int, dict[int, bytes]]) -> bytes:
    """Encode a btrfs send stream: https://btrfs.readthedocs.io/en/latest/dev/dev-send-stream.html."""
    encoded = b"btrfs-stream\0" + struct.pack("<I", 1)
    for command, attributes in commands:
        body = b"".join(struct.pack("<HH", kind, len(value)) + value for kind, value in attributes.items())
        checksum = 0
        for byte in struct.pack("<IHI", len(body), command, 0) + body:
            checksum ^= byte
            for _ in range(8):
                checksum = (checksum >> 1) ^ (0x82F63B78 * (checksum & 1))
        encoded += struct.pack("<IHI", len(body), command, checksum) + body
    return encoded


@pytest.mark.full
async def test_a_hostile_stream_reaches_nothing_outside_its_new_snapshot(
    store: VolumeStore, other: VolumeStore, tmp_path: Path
) -> None:
    subvolume, make_file, make_node, symlink, write, clone, end = 1, 3, 5, 8, 15, 16, 21
    uuid, transaction, inode, mode, device, name, link, offset, data = 1, 2, 3, 5, 8, 15, 17, 18, 19
    zero, one = struct.pack("<Q", 0), struct.pack("<Q", 1)
    await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    neighbour = FIRST.model_copy(update={"id": "v2"})
    await other.create(neighbour, REPLICATED)
    secret = await other.mount_path(neighbour) / "secret"
    secret.write_bytes(b"s" * 4096)
    (victim := tmp_path / "victim").write_bytes(b"intact")
    (replica,) = (other.directory / "btrfs.pool" / ID).iterdir()

    async def send(*commands: tuple[int, dict[int, bytes]]) -> None:
        start = (subvolume, {name: b"data", uuid: b"u" * 16, transaction: one})
        messages = iter([b"D" + encode_stream(start, *commands, (end, {}))])

        def replace(message: bytes) -> bytes:
            return next(messages, b"D") if message[:1] == b"D" else message

        await replicate(store, other, wrap=lambda channel: Tampered(channel, replace))

    def write_to(path: str) -> tuple[int, dict[int, bytes]]:
        return write, {name: path.encode(), offset: zero, data: b"hacked"}

    def steal(path: str) -> tuple[int, dict[int, bytes]]:
        source = {20: b"u" * 16, 21: one, 22: path.encode(), 23: zero, 24: struct.pack("<Q", 4096)}
        return clone, {name: b"file", offset: zero, **source}

    file = (make_file, {name: b"file", inode: one})
    null = {mode: struct.pack("<Q", 0o20666), device: struct.pack("<Q", os.makedev(1, 3))}
    for attack in (
        [write_to(f"{'../' * 12}{victim}")],
        [(symlink, {name: b"link", inode: one, link: bytes(victim)}), write_to("link")],
        [(make_node, {name: b"null", inode: one, **null}), write_to("null")],
        [(make_file, {name: f"../../{replica.name}/planted".encode(), inode: one})],
        [(make_file, {name: b"../planted", inode: one})],
        *([file, steal("../" * depth + str(secret.relative_to(replica.parents[1])))] for depth in range(4)),
        [file, steal(f"{'../' * 12}{secret}")],
    ):
        with pytest.raises(StorageError):
            await send(*attack)

    assert victim.read_bytes() == b"intact" and not (replica / "planted").exists()
    await send(file, (make_file, {name: b"rows", inode: one}), write_to("rows"))
    assert await promote_and_read(other) == b"hacked", "the encoding is valid, so the attacks failed for other reasons"


def list_helper_processes(store: VolumeStore) -> set[int]:
    """Return the helper's server and the processes that serve its connections."""
    server = store.helper._child.pid
    return {server, *map(int, Path(f"/proc/{server}/task/{server}/children").read_text().split())}


async def test_rounds_reuse_the_helper_s_processes_and_leak_no_descriptors(
    store: VolumeStore, other: VolumeStore
) -> None:
    def count_descriptors() -> dict[int, int]:
        pids = list_helper_processes(store) | list_helper_processes(other)
        return {pid: len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in pids}

    await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    earlier_counts = count_descriptors()

    for _ in range(10):
        await replicate(store, other)

    assert len(earlier_counts) > 2 and count_descriptors() == earlier_counts


async def test_a_round_follows_the_death_of_the_helper_s_idle_processes(store: VolumeStore, other: VolumeStore) -> None:
    path = await create(store, REPLICATED, rows=b"monday")
    await replicate(store, other)
    for pid in list_helper_processes(other) - {other.helper._child.pid}:
        os.kill(pid, signal.SIGKILL)
    eventually("only the server is left", lambda: len(list_helper_processes(other)) == 1)
    (path / "rows").write_bytes(b"tuesday")

    await replicate(store, other)

    assert await promote_and_read(other) == b"tuesday"
