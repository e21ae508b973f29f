"""Hostile archives, peers and requests cannot reach anything outside their volume."""

import json
import os
import subprocess
import sys
import tarfile
from contextlib import suppress
from pathlib import Path

import pytest

from swarmlet._util.channel import Channel
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.jobs import HelperClient
from swarmlet.features.volumes.storage.link import connect
from swarmlet.features.volumes.storage.store import VolumeStore
from tests.features.volumes.storage.support import (
    FIRST,
    ID,
    LOCAL,
    SECOND,
    Tampered,
    create,
    describe,
    make_archive,
    member,
    run_pass,
    stream,
)

ESCAPES = """
import os, sys
from pathlib import Path
from swarmlet.features.volumes.storage.helper.jail import enter_jail
from swarmlet.features.volumes.storage.helper.linux import execute
enter_jail(Path(sys.argv[1]), is_writable=True)
execute("sh", "-c", sys.argv[2])
"""
READS_THROUGH_DESCRIPTORS = """
import os, sys
from pathlib import Path
from swarmlet.features.volumes.storage.helper.operations import _enter_volume
_enter_volume(Path(sys.argv[1]), "v1/live", "v1/snapshot", None, is_writable=True)
for descriptor in os.listdir("/proc/self/fd"):
    print(os.path.exists(f"/proc/self/fd/{descriptor}{'/..' * 30}{sys.argv[2]}"))
"""


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    (directory := tmp_path / "outside").mkdir()
    (directory / "secret").write_bytes(b"top secret")
    return directory


async def test_a_hostile_archive_changes_nothing_outside(store: VolumeStore, outside: Path) -> None:
    before, secret = describe(outside), str(outside / "secret")
    for members in (
        [member(secret)],
        [member("../" * 12 + secret)],
        [member("../../marker.json")],
        [member("link", tarfile.SYMTYPE, linkname=str(outside)), member("link/secret")],
        [member("link", tarfile.SYMTYPE, linkname="../.."), member("link/marker.json")],
        [member("link", tarfile.SYMTYPE, linkname=str(outside)), member("link/", tarfile.DIRTYPE, mode=0o777)],
        [member("hard", tarfile.LNKTYPE, linkname=secret), member("hard")],
        [member(".", tarfile.SYMTYPE, linkname=str(outside)), member("secret")],
        [member("disk", tarfile.BLKTYPE, devmajor=7, devminor=250), member("disk")],
    ):
        await store.begin_incoming(FIRST, LOCAL, "import")
        with suppress(StorageError):
            await store.import_tar(ID, "import", stream(make_archive(*members)))
        assert describe(outside) == before
        await store.discard_incoming(ID, "import")

    assert describe(outside) == before and await store.list_copies() == {}


@pytest.mark.needs("rsync")
async def test_a_link_from_an_earlier_pass_is_not_followed(
    store: VolumeStore, other: VolumeStore, outside: Path
) -> None:
    before, path = describe(outside), await create(store)
    (path / "link").symlink_to(outside)
    await run_pass(store, other, is_final=False)
    (path / "link").unlink()
    (path / "link").mkdir()
    (path / "link/secret").write_bytes(b"overwritten")

    await run_pass(store, other, is_final=True)

    assert describe(outside) == before


@pytest.mark.parametrize("name", [b"../../../../", b"/tmp/planted", b"link/planted"])
@pytest.mark.needs("rsync")
async def test_a_sender_that_forges_file_names_writes_nothing_outside(
    store: VolumeStore, other: VolumeStore, outside: Path, name: bytes
) -> None:
    before, path = describe(outside), await create(store, placeholder_=b"planted")
    (path / "link").symlink_to(outside)
    forged = []

    def forge(message: bytes) -> bytes:
        forged.append(b"placeholder_" in message)
        return message.replace(b"placeholder_", name)

    with pytest.raises(StorageError):
        await run_pass(store, other, is_final=True, wrap=lambda channel: Tampered(channel, forge))

    assert any(forged) and describe(outside) == before


@pytest.mark.needs("rsync")
async def test_a_receiver_gets_links_but_not_their_targets(
    store: VolumeStore, other: VolumeStore, outside: Path
) -> None:
    path = await create(store, public=b"public data")
    (path / "directory").symlink_to(outside)
    (path / "file").symlink_to(outside / "secret")
    sent = bytearray()

    def record(message: bytes) -> bytes:
        sent.extend(message)
        return message

    await run_pass(store, other, is_final=True, wrap=lambda channel: Tampered(channel, record))

    assert b"public data" in sent and b"top secret" not in sent


def test_no_link_leads_out_of_the_jail_of_a_snapshot(tmp_path: Path, outside: Path) -> None:
    """A container can replace a directory with a link to `/proc/self/fd/N/..` while a pass is copying it."""
    for tree in ("live", "snapshot"):
        (tmp_path / "v1" / tree / "data").mkdir(parents=True)
    command = [sys.executable, "-c", READS_THROUGH_DESCRIPTORS, str(tmp_path), str(outside / "secret")]

    is_reachable = subprocess.check_output(command, text=True).split()

    assert set(is_reachable) == {"False"}


async def test_a_peer_cannot_choose_arguments(store: VolumeStore, outside: Path) -> None:
    await create(store)
    await store.begin_incoming(SECOND, LOCAL, "move")
    received = bytearray()

    async def demand(channel: Channel) -> None:
        wishes = {"is_complete": False, "is_final": "--copy-links", "total_bytes": 0, "tree": str(outside)}
        await channel.send(b"C" + json.dumps(wishes).encode())
        await channel.send(b"D--server\0--sender\0--copy-links\0.\0" + bytes(outside) + b"\0\0")
        await channel.send(b"E")
        while True:
            received.extend(await channel.receive())

    with pytest.raises(StorageError):
        await connect(demand, lambda channel: store.send(FIRST, channel, is_final=True))
    with pytest.raises(StorageError, match="invalid message"):
        await connect(demand, lambda channel: store.receive(ID, "move", channel))
    assert b"secret" not in received


def test_a_program_that_is_taken_over_cannot_leave_the_jail(tmp_path: Path, outside: Path) -> None:
    (data := tmp_path / "data").mkdir()
    attempts = [
        f"cat {outside}/secret",
        f"cat /data/../outside/secret /proc/1/root{outside}/secret",
        "touch /usr/planted",
        "touch /planted",
        "chmod 666 /dev/null",
        "cat /etc/shadow",
        "ls /proc/sys",
        f"kill -0 {os.getpid()}",
        "mknod /data/null c 1 3 && echo >/data/null",
        "mount -o remount,dev /data",
        "chroot / true",
    ]
    script = "touch /data/works; " + "; ".join(
        f"({attempt}) >/dev/null 2>&1 && echo '{attempt}'" for attempt in attempts
    )

    done = subprocess.run([sys.executable, "-c", ESCAPES, data, script], capture_output=True, text=True, check=False)

    assert (data / "works").exists(), done.stderr
    assert done.stdout == ""


async def test_the_helper_accepts_only_its_operations_on_its_trees(store: VolumeStore, outside: Path) -> None:
    path = await create(store)
    tree, before = f"{ID}/{path.parent.name}", describe(outside)
    (store.directory / "linked").symlink_to(outside.parent)
    (store.directory / ID / "swapped").mkdir()
    (store.directory / ID / "swapped/data").symlink_to(outside)
    helper = HelperClient(store.directory)
    restic: dict[str, object] = {
        "tree": tree,
        "arguments": ["backup", "/data"],
        "environment": {"RESTIC_REPOSITORY": "rest:http://127.0.0.1:1"},
        "files": {},
    }
    mirror: dict[str, object] = {"live": tree, "snapshot": f"{ID}/new", "base": None, "is_final": False}

    for operation, arguments, reason in (
        ("sh", {}, "no such operation"),
        *(("remove", {"tree": name}, "not the name of a tree") for name in ("../outside", str(outside), ID, "v1/..")),
        ("remove", {"tree": "linked/outside"}, "symbolic link"),
        ("tar-create", {"tree": f"{ID}/swapped", "is_snapshot": False}, "symbolic link"),
        ("mirror", mirror | {"snapshot": f"{ID}/swapped"}, "symbolic link"),
        ("mirror", mirror | {"snapshot": tree}, "not another tree of the same volume"),
        ("mirror", mirror | {"base": "v2/other"}, "not another tree of the same volume"),
        ("btrfs-receive", {"tree": tree}, "not the name of a tree"),
        ("rsync-send", {"tree": tree, "is_thorough": False, "options": ["-L"]}, "unexpected keyword"),
        ("restic-backup", restic | {"arguments": ["backup", "--password-command=id"]}, "does not run restic"),
        ("restic-backup", restic | {"arguments": ["mount"]}, "does not run restic"),
        ("restic-backup", restic | {"environment": {"LD_PRELOAD": "/data/x"}}, "does not run restic"),
        ("restic-backup", restic | {"files": {"../x": ""}}, "does not run restic"),
    ):
        with pytest.raises(StorageError, match=reason):
            await helper.run(operation, timeout_s=60, **arguments)

    await helper.run("remove", tree=f"{ID}/swapped")
    await helper.close()
    assert describe(outside) == before
