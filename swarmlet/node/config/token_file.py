"""Reads the API token from the file that `api.token_file` names."""

import os
import stat
from pathlib import Path

from swarmlet._util.text_files import UnreadableFile, decode_text
from swarmlet.errors import SwarmletError

FILE_SIZE_BYTES_MAX = 1024
"""Larger files cannot be token files and are not read into memory."""
TOKEN_LENGTH_MIN = 16
"""Shorter tokens can be guessed."""


class BadTokenFile(SwarmletError):
    """The file is missing, malformed, or readable by other users."""

    def __init__(self, path: Path, problem: str) -> None:
        super().__init__(f"{path}: {problem}")


def load_token(path: Path) -> str:
    """Return the API token in a file of mode 0600 or stricter. Raises `BadTokenFile`."""
    token = _read_private(path).strip()
    has_valid_characters = token.isascii() and token.isprintable() and " " not in token
    if len(token) < TOKEN_LENGTH_MIN or not has_valid_characters:
        raise BadTokenFile(
            path, f"a token must be at least {TOKEN_LENGTH_MIN} letters, digits and symbols, without spaces"
        )
    return token


def _read_private(path: Path) -> str:
    """Read a small regular file that only its owner can access. Raises `BadTokenFile`."""
    try:
        with path.open("rb") as file:
            # Check the mode on the open descriptor, so the file cannot be swapped between check and read.
            mode = os.fstat(file.fileno()).st_mode
            if not stat.S_ISREG(mode):
                raise BadTokenFile(path, "is not a regular file")
            if mode & (stat.S_IRWXG | stat.S_IRWXO):
                raise BadTokenFile(
                    path, f"mode is {stat.S_IMODE(mode):04o}, other users can access it: run `chmod 600 {path}`"
                )
            content = file.read(FILE_SIZE_BYTES_MAX + 1)
    except OSError as error:
        raise BadTokenFile(path, error.strerror or str(error)) from error
    if len(content) > FILE_SIZE_BYTES_MAX:
        raise BadTokenFile(path, f"is larger than {FILE_SIZE_BYTES_MAX} bytes, too large for a token file")
    try:
        return decode_text(content, path)
    except UnreadableFile as error:
        raise BadTokenFile(path, f"line {error.line} {error.problem}: {error.remedy}") from error
