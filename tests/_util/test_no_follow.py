"""Opening paths whose components another process may replace by links."""

import os
import stat
from pathlib import Path

import pytest

from swarmlet._util.no_follow import LinkFound, open_host_path, open_regular_file


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    """A directory with a file, to which `tmp_path / "link"` leads."""
    directory = tmp_path / "outside"
    directory.mkdir()
    (directory / "file").write_text("private")
    (tmp_path / "link").symlink_to(directory)
    return directory


def opened_path(path: Path | str, *, creates_directories: bool = False) -> Path:
    descriptor = open_host_path(str(path), creates_directories=creates_directories)
    try:
        return Path(f"/proc/self/fd/{descriptor}").readlink()
    finally:
        os.close(descriptor)


def test_directories_and_files_are_opened(outside: Path) -> None:
    assert opened_path(outside) == outside
    assert opened_path(f"{outside}//./file") == outside / "file"


@pytest.mark.parametrize("path", ["link", "link/", "link/.", "link/file", "link/new/directory"])
@pytest.mark.parametrize("creates_directories", [False, True])
def test_link_is_named_and_not_followed(tmp_path: Path, outside: Path, path: str, creates_directories: bool) -> None:
    with pytest.raises(LinkFound) as raised:
        opened_path(f"{tmp_path}/{path}", creates_directories=creates_directories)

    assert raised.value.filename == str(tmp_path / "link")
    assert [entry.name for entry in outside.iterdir()] == ["file"]


def test_dangling_link_does_not_create_its_destination(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path / "destination")

    with pytest.raises(LinkFound):
        opened_path(tmp_path / "link", creates_directories=True)

    assert not (tmp_path / "destination").exists()


def test_parent_references_are_refused(outside: Path) -> None:
    with pytest.raises(OSError, match=r"Has '\.\.'"):
        opened_path(f"{outside}/..")


def test_link_in_the_root_directory_is_followed() -> None:
    assert opened_path("/bin") == Path("/bin").resolve()


def test_missing_directories_are_created_only_on_request_and_readable_despite_the_umask(tmp_path: Path) -> None:
    path = tmp_path / "new/directory"
    with pytest.raises(FileNotFoundError):
        opened_path(path)

    umask = os.umask(0o077)
    try:
        assert opened_path(path, creates_directories=True) == path
    finally:
        os.umask(umask)

    assert {stat.S_IMODE(created.stat().st_mode) for created in (path, path.parent)} == {0o755}


def test_only_a_regular_file_without_links_is_read(tmp_path: Path, outside: Path) -> None:
    (tmp_path / "file-link").symlink_to(outside / "file")
    os.mkfifo(tmp_path / "pipe")

    with open_regular_file(outside / "file") as file:
        assert file.read() == b"private"
    for name in ("link/file", "file-link", "pipe", "outside"):
        with pytest.raises(OSError, match=r"symbolic link|not a regular file"):
            open_regular_file(tmp_path / name)
