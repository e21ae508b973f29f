"""Read the text files that users write: the one place that limits their size and decodes them.

A file is UTF-8, unless its byte order mark says UTF-16, as after `>` in Windows PowerShell. No encoding is guessed, and
no byte is replaced, because either would change a password or an ignore rule unnoticed. A wrong file, such as a
database dump, is refused after one byte more than the limit has been read.
"""

import codecs
import re
import sys
from pathlib import Path
from typing import IO

from swarmlet.errors import SwarmletError

SIZE_BYTES_MAX = 1 << 20
STANDARD_INPUT = Path("-")
_LINE_END = re.compile(r"\r\n?|\n")


class UnreadableFile(SwarmletError):
    """A user's file cannot be read, is too large or is not text. The message never quotes its content."""

    def __init__(self, path: Path | str, problem: str, remedy: str = "specify a readable file", line: int = 0) -> None:
        place = f"{path}:{line}" if line else path
        super().__init__(f"{place}: {problem}: {remedy}")
        self.problem = problem
        self.remedy = remedy
        self.line = line
        """0 if the problem is not in one line."""


def read_text(path: Path) -> str:
    """Return a file's text with line feeds for all kinds of line ends. Raises `UnreadableFile`."""
    return _LINE_END.sub("\n", read_exact_text(path))


def read_exact_text(path: Path) -> str:
    """Return a file's text with its own line ends, or standard input for `-`. Raises `UnreadableFile`."""
    try:
        if path == STANDARD_INPUT:
            return read_stream(sys.stdin.buffer, path)
        with path.open("rb") as file:
            return read_stream(file, path)
    except OSError as error:
        raise UnreadableFile(path, error.strerror or str(error)) from error


def read_input_line() -> str:
    """Return the first line of standard input, without waiting for more. Raises `UnreadableFile` or `OSError`."""
    return _decode_bounded(sys.stdin.buffer.readline(SIZE_BYTES_MAX + 1), STANDARD_INPUT).rstrip("\r\n")


def read_stream(stream: IO[bytes], name: Path | str) -> str:
    """Return the text of a file that is already open. Raises `UnreadableFile` or `OSError`."""
    return _decode_bounded(stream.read(SIZE_BYTES_MAX + 1), name)


def _decode_bounded(content: bytes, name: Path | str) -> str:
    if len(content) > SIZE_BYTES_MAX:
        raise UnreadableFile(name, f"is larger than {SIZE_BYTES_MAX >> 20} MiB", "check that it is the right file")
    return decode_text(content, name)


def decode_text(content: bytes, name: Path | str) -> str:
    """Return the text of a file's content, without its byte order mark. Raises `UnreadableFile`."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    encoding = "UTF-16" if is_utf16 else "UTF-8"
    remedy = "save the file as UTF-8"
    try:
        text = content.decode(encoding).removeprefix("\N{BYTE ORDER MARK}")
    except UnicodeDecodeError as error:
        line = _count_lines(content[: error.start].decode(encoding))
        problem = f"is not {encoding} text, because of the byte 0x{content[error.start]:02X}"
        raise UnreadableFile(name, problem, remedy, line) from None
    # Without a mark, the UTF-16 of Latin letters is also valid UTF-8, with a NUL after each letter.
    if "\0" in text:
        line = _count_lines(text.partition("\0")[0])
        problem = "has a NUL byte, like a binary file or UTF-16 without a byte order mark"
        raise UnreadableFile(name, problem, remedy, line)
    return text


def _count_lines(text: str) -> int:
    return len(_LINE_END.findall(text)) + 1
