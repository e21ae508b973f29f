"""A path whose state is unknown is not reported as absent, on any version of Python."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmlet._util.strict_paths import exists, is_dir, is_file, is_mount, is_symlink, lexists


def test_answers_equal_those_of_pathlib(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for name, target in {"link": "file", "dangling": "absent", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)

    for name in (".", "file", "link", "dangling", "loop", "absent", "file/below", "null\0", "/dev/null", "/", "/proc"):
        path = tmp_path / name
        assert (exists(path), is_file(path), is_dir(path)) == (path.exists(), path.is_file(), path.is_dir())
        assert lexists(path) == os.path.lexists(path)
        assert is_symlink(path) == path.is_symlink()
        assert is_mount(path) == os.path.ismount(path)


@pytest.mark.parametrize("test", [exists, is_file, is_dir, lexists, is_symlink, is_mount])
def test_other_errors_are_raised(tmp_path: Path, test: Callable[[Path], bool]) -> None:
    with pytest.raises(OSError, match="File name too long"):
        test(tmp_path / (300 * "x"))
