"""Base exception classes and helpers for error messages.

Each package derives its errors from `SwarmletError`. Errors carry data in attributes for the API and CLI, and
`str(error)` is always one actionable line.
"""

HEARTBEAT_PREFIX = "still waiting"
"""Starts the lines on a command's standard error that are no errors."""


class SwarmletError(Exception):
    """Base class for expected runtime errors, which callers should handle or show to the user."""

    is_usage_error = False
    """True for a mistake in how the program was started. The command then exits with 2 instead of 1."""


class ActionFailed(SwarmletError):
    """A failed operation, with a machine-readable `kind` and a message of the form "cause: next step"."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


QUOTED_CHARS_MAX = 60


def quote_for_message(text: str) -> str:
    """Quote user input for a one-line message, truncating it if it is long."""
    return repr(text if len(text) <= QUOTED_CHARS_MAX else text[: QUOTED_CHARS_MAX - 1] + "…")


def escape_unprintable(text: str) -> str:
    """Escape non-printable characters, so that user input cannot break a message into several lines."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


class ErrorWithStatus(SwarmletError):
    """An error of a feature that chooses its own HTTP status, and the title of its problem document."""

    status: int
    title: str
