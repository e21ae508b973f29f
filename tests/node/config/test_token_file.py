"""Tests for loading the API token file."""

from pathlib import Path

import pytest

from swarmlet.node.config.token_file import BadTokenFile, load_token

TOKEN = "0123456789abcdef"


def a_token_file(directory: Path, text: str = TOKEN, mode: int = 0o600) -> Path:
    path = directory / "api.token"
    path.write_text(text)
    path.chmod(mode)
    return path


@pytest.mark.parametrize("mode", [0o600, 0o400])
def test_a_token_is_read_from_a_private_file(tmp_path: Path, mode: int) -> None:
    assert load_token(a_token_file(tmp_path, TOKEN + "\n", mode)) == TOKEN


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o620, 0o666])
def test_a_file_that_other_users_can_use_is_refused_with_the_fix(tmp_path: Path, mode: int) -> None:
    path = a_token_file(tmp_path, mode=mode)

    with pytest.raises(BadTokenFile, match=f"chmod 600 {path}"):
        load_token(path)


def test_a_missing_file_and_a_directory_are_refused(tmp_path: Path) -> None:
    with pytest.raises(BadTokenFile, match="No such file"):
        load_token(tmp_path / "absent")
    with pytest.raises(BadTokenFile, match="Is a directory"):
        load_token(tmp_path)


@pytest.mark.parametrize("text", ["short\n", "two words of some length", "", "ä" * 20, "x" * 5000], ids=range(5))
def test_malformed_token_is_refused(tmp_path: Path, text: str) -> None:
    with pytest.raises(BadTokenFile, match=str(tmp_path)):
        load_token(a_token_file(tmp_path, text))
