"""The life of a local copy: creation, checks before a mount, restores, snapshots and deletion."""

import gzip
import itertools
import os
import shutil
import stat
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

import pytest

from swarmlet._util.atomic_file import open_atomic_replacement
from swarmlet.features.volumes.errors import CopyMismatch, CopyMissing, StorageError
from swarmlet.features.volumes.storage import disk
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.volumes import CopyRole
from tests.features.volumes.storage.support import (
    FIRST,
    ID,
    LOCAL,
    SECOND,
    THIRD,
    copy_of,
    create,
    describe,
    fill_with_every_kind_of_file,
    make_archive,
    member,
    read_snapshot,
    stream,
)


async def import_archive(store: VolumeStore, chunks: AsyncIterable[bytes]) -> None:
    if (copy := await store.find_copy(ID)) is None or copy.epoch < FIRST.epoch:
        await store.begin_incoming(FIRST, LOCAL, "import")
        await store.import_tar(ID, "import", chunks)
        await store.activate(FIRST, "import")


async def test_an_unused_store_creates_nothing(store: VolumeStore) -> None:
    assert await store.list_copies() == {}
    await store.seal(FIRST)
    await store.delete(ID)
    with pytest.raises(CopyMissing):
        await store.mount_path(FIRST)
    assert not store.directory.exists()


async def test_creating_again_keeps_the_data_and_hides_it_from_other_users(store: VolumeStore) -> None:
    path = await create(store, rows=b"monday")

    await store.create(FIRST, LOCAL)

    assert await store.mount_path(FIRST) == path == (store.directory / ID / "data").resolve()
    assert (path / "rows").read_bytes() == b"monday"
    assert [stat.S_IMODE(other_path.stat().st_mode) for other_path in (store.directory, path)] == [0o700, 0o755]


async def test_a_copy_of_another_epoch_or_a_sealed_copy_is_not_mounted(store: VolumeStore) -> None:
    path = await create(store)
    for refused in (store.mount_path(SECOND), store.create(SECOND, LOCAL), store.unseal(SECOND)):
        with pytest.raises(CopyMismatch):
            await refused

    await store.seal(FIRST)

    for refused in (store.mount_path(FIRST), store.create(FIRST, LOCAL)):
        with pytest.raises(CopyMismatch, match="stale at epoch 1"):
            await refused
    await store.unseal(FIRST)
    assert await store.mount_path(FIRST) == path


@pytest.mark.parametrize(
    "damage",
    [
        shutil.rmtree,
        lambda data: (data.parents[1] / "marker.json").unlink(),
        lambda data: (data.parents[1] / "marker.json").write_text("{"),
    ],
)
async def test_a_damaged_copy_is_missing_and_is_not_recreated(
    store: VolumeStore, damage: Callable[[Path], object]
) -> None:
    damage(await create(store))

    with suppress(CopyMissing):
        await store.create(FIRST, LOCAL)

    with pytest.raises(CopyMissing):
        await store.mount_path(FIRST)
    assert (await copy_of(store)).role is CopyRole.MISSING
    await store.delete(ID)
    assert not (store.directory / ID).exists()


@pytest.mark.needs("rsync")
async def test_a_restore_keeps_the_replaced_data_as_a_snapshot(store: VolumeStore) -> None:
    path = await create(store, rows=b"monday")
    await store.take_snapshots([FIRST], SnapshotRequest("nightly"))
    (path / "rows").write_bytes(b"tuesday")
    await store.take_snapshots([FIRST], SnapshotRequest("nightly"))

    await store.begin_incoming(SECOND, LOCAL, "restore")
    with pytest.raises(CopyMissing):
        await store.activate(SECOND)
    await store.copy_to_incoming(FIRST, "restore", snapshot="nightly")
    await store.activate(SECOND)
    await store.seal(FIRST)
    await store.discard_stale_data(SECOND)

    assert (await store.mount_path(SECOND) / "rows").read_bytes() == b"monday"
    assert await read_snapshot(store, "before-epoch-2") == {"rows": b"tuesday"}
    await store.delete_snapshot(ID, "before-epoch-2")
    assert [snapshot.name for snapshot in (await copy_of(store)).snapshots] == ["nightly"]
    assert not path.exists() and (await store.measure(ID)).used_bytes > 0


async def test_a_complete_copy_of_an_earlier_epoch_survives_the_next_operation(store: VolumeStore) -> None:
    await store.begin_incoming(SECOND, LOCAL, "first")
    await store.import_tar(ID, "first", stream(make_archive(member("rows"))))

    await store.begin_incoming(THIRD, LOCAL, "second")

    assert await read_snapshot(store, "unused-epoch-2") == {"rows": b"archived"}


@pytest.mark.root
async def test_an_exported_archive_restores_every_kind_of_file(store: VolumeStore, other: VolumeStore) -> None:
    fill_with_every_kind_of_file(path := await create(store))

    await import_archive(other, store.export_tar(FIRST, None))

    assert describe(await other.mount_path(FIRST)) == describe(path)


async def test_a_cut_archive_is_refused_and_leaves_nothing_in_the_next_attempt(store: VolumeStore) -> None:
    archive = make_archive(member("one"), member("two"))
    for cut in (b"", archive[:700], archive[:1024], gzip.compress(archive)[:-9]):
        with pytest.raises(StorageError):
            await import_archive(store, stream(cut))

    await import_archive(store, stream(gzip.compress(make_archive(member("three")))))

    assert [path.name for path in (await store.mount_path(FIRST)).iterdir()] == ["three"]


@pytest.mark.needs("rsync")
async def test_a_snapshot_that_is_deleted_during_its_export_is_exported_completely(store: VolumeStore) -> None:
    await create(store, **{f"file{number}": b"x" * 500_000 for number in range(8)})
    await store.take_snapshots([FIRST], SnapshotRequest("export"))
    chunks = store.export_tar(FIRST, "export")
    size_bytes = len(await anext(chunks))

    await store.delete_snapshot(ID, "export")

    assert size_bytes + sum([len(chunk) async for chunk in chunks]) > 4_000_000


@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.needs("rsync")
async def test_every_step_can_be_repeated_after_a_crash_at_any_marker_write(
    store: VolumeStore, monkeypatch: pytest.MonkeyPatch, is_written: bool
) -> None:
    calls, write = itertools.count(), open_atomic_replacement

    class Crash(Exception):
        pass

    @contextmanager
    def crash_on_write(path: Path, beside: Path) -> Iterator[BinaryIO]:
        with write(path, beside) as file:
            yield file
            if not is_written and next(calls) % 2 == 0:
                raise Crash
        if is_written:
            raise Crash

    monkeypatch.setattr(disk, "open_atomic_replacement", crash_on_write)

    async def repeat(step: Callable[[], Awaitable[object]]) -> None:
        for _ in range(20):
            with suppress(Crash):
                await step()
                return
        pytest.fail("the step never finished")

    await repeat(lambda: import_archive(store, stream(make_archive(member("rows")))))
    await repeat(lambda: store.take_snapshots([FIRST], SnapshotRequest("nightly")))
    await repeat(lambda: store.begin_incoming(SECOND, LOCAL, "restore"))
    await repeat(lambda: store.copy_to_incoming(FIRST, "restore", snapshot="nightly"))
    await repeat(lambda: store.activate(SECOND))

    assert (await store.mount_path(SECOND) / "rows").read_bytes() == b"archived"
    assert len((await copy_of(store)).snapshots) == 2
    await repeat(lambda: store.delete(ID))
    assert await store.list_copies() == {}


async def test_diverged_data_is_dated_by_its_last_write(store: VolumeStore) -> None:
    path = await create(store, rows=b"lost", old=b"", skewed=b"")
    for name, written_at in (("rows", 2000), ("old", 1000), ("skewed", 2**33), (".", 1500)):
        os.utime(path / name, (written_at, written_at))
    await store.seal(FIRST)

    await store.keep_stale_data(SECOND)

    (snapshot,) = (await copy_of(store)).snapshots
    assert (snapshot.name, snapshot.created_at) == ("diverged-epoch-1", 2000)


async def test_unlogged_tables_are_counted_in_a_snapshot(store: VolumeStore) -> None:
    path = await create(store)
    (path / "base/5").mkdir(parents=True)
    for name, content in (("postmaster.pid", b"1"), ("base/5/16384", b"rows"), ("base/5/16384_init", b"")):
        (path / name).write_bytes(content)
    await store.take_snapshots([FIRST], SnapshotRequest("running"))
    (path / "postmaster.pid").unlink()
    await store.take_snapshots([FIRST], SnapshotRequest("stopped"))

    assert [await store.count_unlogged_tables(FIRST, name) for name in ("running", "stopped")] == [1, 0]
