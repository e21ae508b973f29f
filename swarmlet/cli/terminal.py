"""Keeps users' text from controlling a terminal or a CI system's log viewer, whichever command prints it.

While a command runs, its standard output and error escape every character that moves the cursor, starts an escape
sequence or reorders a line. A plain `print` is therefore safe. Only code that has cleaned its text itself writes to
`unwrap(stream)`. A stream cannot tell our line breaks from a user's, so a value within a line still needs
`escape_unprintable`.
"""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO, cast

_CONTROL = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]|\r(?!\n)")


class _EscapingStream:
    """A text stream that escapes control characters, and is otherwise the stream that it wraps."""

    def __init__(self, stream: TextIO) -> None:
        self.wrapped = stream

    @property
    def rich_proxied_file(self) -> TextIO:
        """The stream to which Rich writes its tables, help and live rows, with their colours."""
        return cast(TextIO, getattr(self.wrapped, "rich_proxied_file", self.wrapped))

    def write(self, text: str) -> int:
        self.wrapped.write(_CONTROL.sub(_escape, text))
        return len(text)

    def writelines(self, lines: Iterator[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.wrapped, name)


def _escape(control: re.Match[str]) -> str:
    # JSON escapes the characters below a space itself. For the others, this spelling keeps it valid and its meaning.
    return ascii(control[0])[1:-1] if control[0] < " " else f"\\u{ord(control[0]):04x}"


@contextmanager
def escape_output() -> Iterator[None]:
    """Escape the control characters that a block writes to standard output and error."""
    with redirect_stdout(_wrap(sys.stdout)), redirect_stderr(_wrap(sys.stderr)):
        yield


def _wrap(stream: TextIO) -> TextIO:
    return stream and cast(TextIO, _EscapingStream(stream))  # Python has None for a stream that is closed at its start


def unwrap(stream: TextIO) -> TextIO:
    """Return the stream that takes text as it is, for a caller that has escaped all users' text in it."""
    while isinstance(stream, _EscapingStream):
        stream = stream.wrapped
    return stream


def print_exact(text: str) -> None:
    """Print text that is meant to be saved: unchanged and in UTF-8, except on a terminal. No line break is added."""
    output = unwrap(sys.stdout)
    if output.isatty():
        sys.stdout.write(text)
    elif hasattr(output, "buffer"):
        output.flush()
        output.buffer.write(text.encode(errors="surrogateescape"))
    else:
        output.write(text)
    output.flush()
