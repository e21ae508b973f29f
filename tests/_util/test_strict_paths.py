"""A path whose state is unknown is not reported as absent, on any version of Python."""

from collections.abc import Callable
from pathlib import Path

import pytest

from swarmlet._util.strict_paths import exists, is_dir, is_file


def test_answers_equal_those_of_pathlib(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for name, target in {"link": "file", "dangling": "absent", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)

    for name in (".", "file", "link", "dangling", "loop", "absent", "file/below", "null\0", "/dev/null"):
        path = tmp_path / name
        assert (exists(path), is_file(path), is_dir(path)) == (path.exists(), path.is_file(), path.is_dir())


@pytest.mark.parametrize("test", [exists, is_file, is_dir])
def test_other_errors_are_raised(tmp_path: Path, test: Callable[[Path], bool]) -> None:
    with pytest.raises(OSError, match="File name too long"):
        test(tmp_path / (300 * "x"))
