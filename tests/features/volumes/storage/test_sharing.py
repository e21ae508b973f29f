"""Snapshots of a plain volume share their unchanged files, miss no change, and never affect each other."""

import asyncio
import io
import mmap
import os
import tarfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage import mirroring
from swarmlet.features.volumes.storage.freezing import Freeze, Work, run_unfrozen
from swarmlet.features.volumes.storage.helper.digest import TIMESTAMP_RESOLUTION_NS
from swarmlet.features.volumes.storage.helper.linux import TMPFS_MAGIC, read_file_system_type
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.volumes import VolumeRef
from tests.features.volumes.storage.support import (
    FIRST,
    ID,
    LOCAL,
    MIB,
    SECOND,
    create,
    describe,
    fill_with_every_kind_of_file,
    run,
    unmount,
)


async def take(store: VolumeStore, name: str, freeze: Freeze = run_unfrozen, ref: VolumeRef = FIRST) -> Path:
    """Take a snapshot, and return the directory with its files."""
    await store.take_snapshots([ref], SnapshotRequest(name), freeze)
    return store.directory / ID / (await store.disk.read(ID)).require_snapshot(name).directory / "data"


async def restore(store: VolumeStore, name: str) -> Path:
    await store.begin_incoming(SECOND, LOCAL, "restore")
    await store.copy_to_incoming(FIRST, "restore", snapshot=name)
    await store.activate(SECOND)
    return await store.mount_path(SECOND)


async def settle(root: Path) -> None:
    """Wait until the files are old enough for their change times to be trusted."""
    newest_ns = await asyncio.to_thread(lambda: max(path.lstat().st_ctime_ns for path in root.rglob("*")))
    await asyncio.sleep((newest_ns + TIMESTAMP_RESOLUTION_NS - time.time_ns()) / 1e9 + 0.01)


def rewrite(path: Path, content: bytes) -> None:
    """Change a file in place, and keep its size and modification time."""
    before = path.stat()
    with path.open("r+b") as file:
        file.write(content)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


async def check_hidden_writes(store: VolumeStore) -> None:
    live = await create(store, written=b"0" * 8192, mapped=b"0" * 8192)
    with (live / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:

        def commit(value: bytes) -> None:
            rewrite(live / "written", value)
            before = (live / "mapped").stat()
            mapping[:1] = value
            if (live / "mapped").stat().st_mtime_ns != before.st_mtime_ns:
                os.utime(live / "mapped", ns=(before.st_atime_ns, before.st_mtime_ns))

        async def commit_last(value: bytes, work: Work, _limit_s: float) -> None:
            commit(value)
            await work()

        commit(b"0")  # leaves the page dirty, so that by itself the next write would set no time at all
        await settle(live)
        snapshots = [await take(store, "first", partial(commit_last, b"1"))]
        await settle(live)
        snapshots.append(await take(store, "idle"))
        commit(b"2")
        snapshots.append(await take(store, "second"))

    for name in ("written", "mapped"):
        assert [(snapshot / name).read_bytes()[:1] for snapshot in snapshots] == [b"1", b"1", b"2"]


async def test_a_database_that_is_rewritten_with_its_size_and_time_unchanged_is_captured(store: VolumeStore) -> None:
    await check_hidden_writes(store)


@pytest.mark.root
@pytest.mark.parametrize("file_system", ["tmpfs", "btrfs"])
async def test_hidden_writes_are_captured_without_writeback_and_with_reflinks(tmp_path: Path, file_system: str) -> None:
    (disk := tmp_path / "disk").mkdir()
    if file_system == "tmpfs":
        run("mount", "-t", "tmpfs", "-o", "size=100m", "tmpfs", disk)
    else:
        run("truncate", "--size=256M", tmp_path / "image")
        run("mkfs.btrfs", "--quiet", tmp_path / "image")
        run("mount", "-o", "loop", tmp_path / "image", disk)
    store = VolumeStore(disk / "volumes")
    try:
        await check_hidden_writes(store)
    finally:
        await store.close()
        unmount(disk)


async def test_unchanged_files_are_shared_without_being_read(store: VolumeStore) -> None:
    live = await create(store, upload=os.urandom(4 * MIB), rows=os.urandom(MIB))
    if read_file_system_type(live) == TMPFS_MAGIC:
        pytest.skip("temporary files are in memory here")
    await settle(live)
    assert (await store.forecast_snapshots([FIRST])).copy_bytes >= 5 * MIB
    first = await take(store, "first")
    (live / "rows").write_bytes(os.urandom(MIB))

    forecast = await store.forecast_snapshots([FIRST])
    reports = [0]
    await store.take_snapshots([FIRST], SnapshotRequest("second"), progress=lambda read, _: reports.append(read))

    assert (forecast.size_bytes or 0) >= 5 * MIB and MIB <= forecast.copy_bytes < 1.1 * MIB
    assert reports[-1] < 4 * MIB
    assert [(root / "upload").stat().st_nlink for root in (live, first)] == [1, 2]
    assert MIB <= await store.measure_snapshots([(ID, "first")]) < 1.1 * MIB
    assert 6 * MIB <= await store.measure_snapshots([(ID, "first"), (ID, "second")]) < 6.1 * MIB


async def test_files_stay_shared_after_an_entry_point_sets_the_same_owner_again(store: VolumeStore) -> None:
    live = await create(store, upload=os.urandom(MIB))
    first = await take(store, "first")
    os.chown(live / "upload", os.geteuid(), os.getegid())

    assert (await store.forecast_snapshots([FIRST])).copy_bytes < MIB / 10
    assert (await take(store, "second") / "upload").samefile(first / "upload")


@pytest.mark.needs("rsync")
async def test_restoring_or_deleting_one_snapshot_never_changes_another(store: VolumeStore) -> None:
    live = await create(store, sealed=b"kept", twin=b"kept")
    (live / "sealed").chmod(0o400)
    fill_with_every_kind_of_file(live)
    expected = describe(live)
    first, second, _third = [await take(store, name) for name in ("first", "second", "third")]
    assert (first / "hard").samefile(second / "hard")

    await store.delete_snapshot(ID, "third")
    restored = await restore(store, "second")
    assert describe(restored) == expected
    for name in ("hard", "twin", "sealed"):
        (restored / name).chmod(0o600)
        rewrite(restored / name, b"lost")
    await take(store, "fourth", ref=SECOND)
    await store.delete_snapshot(ID, "second")
    await store.delete_snapshot(ID, "fourth")

    assert describe(first) == expected


@pytest.mark.parametrize(
    "change",
    [
        lambda path: rewrite(path, b"new"),
        lambda path: path.chmod(0o600),
        lambda path: os.utime(path, (1, 1)),
        lambda path: os.setxattr(path, "user.colour", b"red"),
    ],
    ids=["content", "mode", "time", "attribute"],
)
async def test_a_change_to_a_file_that_is_already_shared_spares_the_earlier_snapshot(
    store: VolumeStore, change: Callable[[Path], object]
) -> None:
    live = await create(store, rows=b"old")
    before = describe(live)
    first = await take(store, "first")

    async def fail(_work: Work, _limit_s: float) -> None:
        assert (first / "rows").stat().st_nlink == 2
        raise StorageError("thawed")

    with pytest.raises(StorageError, match="thawed"):
        await take(store, "second", fail)
    change(live / "rows")
    second = await take(store, "second")

    assert (describe(first), describe(second)) == (before, describe(live))


@pytest.mark.needs("rsync")
async def test_data_that_was_once_mounted_is_never_shared(store: VolumeStore) -> None:
    replaced = await create(store, rows=b"old")
    await take(store, "first")
    restored = await restore(store, "first")
    await store.delete_snapshot(ID, "first")

    second = await take(store, "second", ref=SECOND)

    assert [(root / "rows").stat().st_nlink for root in (replaced, restored, second)] == [1, 1, 1]


async def test_an_export_survives_a_snapshot_that_links_to_the_file_being_read(store: VolumeStore) -> None:
    rows = os.urandom(4 * MIB)
    await create(store, rows=rows)
    await take(store, "first")
    download = store.export_tar(FIRST, "first")
    content = await anext(download)

    await take(store, "second")

    content += b"".join([chunk async for chunk in download])
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        file = archive.extractfile("./rows")
        assert file is not None and file.read() == rows


async def test_the_forecast_follows_the_measured_rate_after_a_restart(
    store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirroring, "SAMPLE_BYTES_MIN", 1)
    monkeypatch.setattr(mirroring, "DEFAULT_BYTES_PER_S", 1024)
    await create(store, rows=os.urandom(MIB))
    unmeasured = await store.forecast_snapshots([FIRST])
    await take(store, "first")
    await store.delete_snapshot(ID, "first")

    restarted = VolumeStore(store.directory)
    measured = await restarted.forecast_snapshots([FIRST])
    await restarted.close()

    assert measured.duration_s < 1024 <= unmeasured.duration_s
