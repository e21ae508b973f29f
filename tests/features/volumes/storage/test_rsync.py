"""Moving a copy between two stores with rsync."""

import asyncio
import mmap
import os
import time

import pytest

from swarmlet._util.channel import Channel
from swarmlet.features.volumes.errors import CopyMissing, StorageError, TransferFailed
from swarmlet.features.volumes.storage.helper.digest import TIMESTAMP_RESOLUTION_NS
from swarmlet.features.volumes.storage.link import connect
from swarmlet.features.volumes.storage.store import VolumeStore
from tests.features.volumes.storage.support import (
    FIRST,
    ID,
    MIB,
    SECOND,
    Tampered,
    copy_of,
    create,
    cut_after,
    describe,
    fill_with_every_kind_of_file,
    run,
    run_pass,
    unmount,
)

pytestmark = pytest.mark.needs("rsync")


@pytest.mark.root
async def test_a_move_preserves_every_kind_of_file_and_its_final_pass_sends_only_changes(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store, table=os.urandom(4 * MIB), deleted=b"")
    fill_with_every_kind_of_file(path)
    assert await run_pass(store, other, is_final=False) > 4 * MIB
    (path / "deleted").unlink()
    with (path / "table").open("r+b") as table:
        table.write(b"changed")
    with pytest.raises(CopyMissing):
        await other.activate(SECOND)

    await store.seal(FIRST)
    assert 0 < await run_pass(store, other, is_final=True) < MIB
    assert await run_pass(store, other, is_final=True) == 0
    await other.activate(SECOND)

    assert describe(await other.mount_path(SECOND)) == describe(path)
    await store.discard_stale_data(SECOND)
    assert await store.list_copies() == {}


async def test_a_change_that_keeps_size_and_time_is_copied(store: VolumeStore, other: VolumeStore) -> None:
    path = await create(store, rows=b"monday")
    await run_pass(store, other, is_final=False)
    before = (path / "rows").stat()
    (path / "rows").write_bytes(b"friday")
    os.utime(path / "rows", ns=(before.st_atime_ns, before.st_mtime_ns))

    await run_pass(store, other, is_final=True)

    await other.activate(SECOND)
    assert (await other.mount_path(SECOND) / "rows").read_bytes() == b"friday"


async def test_a_hard_link_that_was_separated_between_passes_is_separate(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store, one=b"first")
    os.link(path / "one", path / "two")
    await run_pass(store, other, is_final=False)
    (path / "two").unlink()
    (path / "two").write_bytes(b"second")

    await run_pass(store, other, is_final=True)

    await other.activate(SECOND)
    assert describe(await other.mount_path(SECOND)) == describe(path)


async def test_a_write_through_a_mapping_is_copied_although_the_file_was_hashed(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store, table=os.urandom(MIB))
    with (path / "table").open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:6] = b"monday"
        await asyncio.sleep(((path / "table").stat().st_ctime_ns + TIMESTAMP_RESOLUTION_NS - time.time_ns()) / 1e9)
        await run_pass(store, other, is_final=False)
        assert (path.parent / "hashes.json").read_text() != "{}"
        mapping[:6] = b"friday"

    await run_pass(store, other, is_final=True)

    await other.activate(SECOND)
    assert (await other.mount_path(SECOND) / "table").read_bytes()[:6] == b"friday"


async def test_a_source_that_is_written_during_the_final_pass_fails_verification(
    store: VolumeStore, other: VolumeStore
) -> None:
    path = await create(store)

    def write_after_rsync(message: bytes) -> bytes:
        if message == b"E":
            (path / "rows").write_bytes(os.urandom(8))
        return message

    with pytest.raises(TransferFailed, match="differs from its source"):
        await run_pass(store, other, is_final=True, wrap=lambda channel: Tampered(channel, write_after_rsync))

    with pytest.raises(CopyMissing):
        await other.activate(SECOND)


async def test_fields_of_a_newer_release_are_ignored(store: VolumeStore, other: VolumeStore) -> None:
    marker = (await create(store)).parents[1] / "marker.json"
    marker.write_text(marker.read_text().replace("{", '{"new": 1,', 1))

    def add_field(message: bytes) -> bytes:
        return b'C{"new": 1,' + bytes(message[2:]) if message[:2] == b"C{" else message

    await run_pass(store, other, is_final=True, wrap=lambda channel: Tampered(channel, add_field))

    await other.activate(SECOND)


async def test_a_cut_stream_is_not_complete_and_the_next_pass_succeeds(store: VolumeStore, other: VolumeStore) -> None:
    path = await create(store, table=os.urandom(4 * MIB))
    with pytest.raises(StorageError):
        await run_pass(store, other, is_final=True, wrap=cut_after(MIB))
    with pytest.raises(CopyMissing):
        await other.activate(SECOND)

    await run_pass(store, other, is_final=True)

    await other.activate(SECOND)
    assert describe(await other.mount_path(SECOND)) == describe(path)


async def test_a_silent_peer_ends_the_transfer(store: VolumeStore) -> None:
    await create(store)
    impatient = VolumeStore(store.directory, stall_timeout_s=0.2)

    async def accept_and_hang(channel: Channel) -> None:
        await channel.send(b'C{"is_complete": false}')
        await asyncio.Future()

    with pytest.raises(TransferFailed, match="no progress"):
        await connect(accept_and_hang, lambda channel: impatient.send(FIRST, channel, is_final=True))
    await impatient.close()


@pytest.mark.cluster
async def test_a_full_target_reports_it_and_a_full_source_can_be_moved(store: VolumeStore, other: VolumeStore) -> None:
    for directory, size in ((store.directory, "8m"), (other.directory, "4m")):
        directory.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", directory)
    try:
        path = await create(store)
        with pytest.raises(OSError, match="No space"):
            (path / "table").write_bytes(os.urandom(8 * MIB))
        with pytest.raises(StorageError, match="are needed, but"):
            await run_pass(store, other, is_final=False)
        await other.discard_incoming(ID, "move")
        run("mount", "-o", "remount,size=48m", other.directory)

        await store.seal(FIRST)
        await run_pass(store, other, is_final=True)

        assert (incoming := (await copy_of(other)).incoming) and incoming.is_complete
    finally:
        unmount(store.directory)
        unmount(other.directory)
