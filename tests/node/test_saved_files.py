"""The copies that a node keeps of the files in removed containers."""

import io
import os
import shutil
import tarfile
from pathlib import Path

import pytest

from swarmlet.node.container_files import ContainerFiles, WritableLayer
from swarmlet.node.exec.archive import END_MARKER
from swarmlet.node.saved_files import KEPT_DAYS, SavedCopy, SavedFiles, build_directory_entry, select_deletions
from tests.node.test_container_files import write_files

DAY_S = 86_400
GIB = 1 << 30


def a_layer(directory: Path, task: str, *paths: str, service: str = "shop.web") -> WritableLayer:
    write_files(directory / task, *paths, text=task)
    return WritableLayer(directory / task, service=service, task=task)


async def read_files(saved: SavedFiles, service: str, path: str) -> list[tuple[str, bytes]]:
    """Return the paths in the containers and the contents, as the standard library reads them."""
    entries = b"".join([chunk async for chunk in saved.read(service, path)])
    with tarfile.open(fileobj=io.BytesIO(build_directory_entry() + entries + END_MARKER)) as archive:
        members = [member for member in archive if member.isfile()]
        return sorted((member.name.split("/", 2)[2], archive.extractfile(member).read()) for member in members)


async def test_each_container_of_a_service_keeps_its_own_copy(tmp_path: Path) -> None:
    saved = SavedFiles(tmp_path / "saved")
    long_name = "app/" + "n" * 200
    first = a_layer(tmp_path, "first", "app/key", long_name, "etc/other", "tmp/cache")
    (tmp_path / "first/app/link").symlink_to("/etc/passwd")
    os.mkfifo(tmp_path / "first/app/pipe")
    for layer in (
        first,
        first,
        a_layer(tmp_path, "second", "app/key"),
        a_layer(tmp_path, "x", "app/key", service="a.b"),
    ):
        saved.save(layer)
    shutil.rmtree(tmp_path / "first")

    assert await read_files(saved, "shop.web", "/app/key") == [("app/key", b"first"), ("app/key", b"second")]
    all_paths = [path for path, _ in await read_files(saved, "shop.web", "/")]
    assert all_paths == ["app/key", "app/key", long_name, "etc/other"]
    assert await read_files(saved, "shop.db", "/") == []


async def test_a_file_larger_than_a_chunk_is_saved_whole(tmp_path: Path) -> None:
    saved = SavedFiles(tmp_path / "saved")
    layer = a_layer(tmp_path, "task", "a", "z")
    content = os.urandom(200_001)
    (tmp_path / "task/large").write_bytes(content)

    saved.save(layer)

    assert await read_files(saved, "shop.web", "/large") == [("large", content)]


@pytest.mark.parametrize(
    ("files", "free_bytes", "can_save"),
    [
        (ContainerFiles(count=1, size_bytes=4 * GIB), 50 * GIB, True),
        (ContainerFiles(count=1, size_bytes=6 * GIB), 50 * GIB, False),
        (ContainerFiles(count=1, size_bytes=1), 1 << 20, False),
        (ContainerFiles(count=1, is_complete=False), 50 * GIB, False),
    ],
    ids=["within the share", "beyond the share", "full disk", "partly read"],
)
def test_copies_stay_within_their_share_of_the_disk(tmp_path, monkeypatch, files, free_bytes, can_save) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(total=100 * GIB, free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: usage)

    assert SavedFiles(tmp_path / "saved").can_save(files) == can_save


def test_large_caches_do_not_displace_another_service_s_key() -> None:
    now = 100 * DAY_S
    expired = SavedCopy(Path("shop.web/0.tar"), 1, now - (KEPT_DAYS + 1) * DAY_S)
    key = SavedCopy(Path("shop.web/1.tar"), 1, now - 20 * DAY_S)
    caches = [SavedCopy(Path(f"blog.web/{day}.tar"), 40, now - day * DAY_S) for day in (1, 2, 3)]

    assert list(select_deletions([*caches, key, expired], 100, now)) == [expired, caches[2]]
