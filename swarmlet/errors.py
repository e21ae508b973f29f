"""Base exception classes and helpers for error messages.

Each package derives its errors from `SwarmletError`. Errors carry data in attributes for the API and CLI, and
`str(error)` is always one actionable line.

An error that the API can return names no option of the CLI, because the dashboard shows it too. It carries a `Remedy`
instead, which the CLI words as an option and the dashboard as a control.
"""

from typing import NamedTuple, Self

HEARTBEAT_PREFIX = "still waiting"
"""Starts the lines on a command's standard error that are no errors."""


class Remedy(NamedTuple):
    """The next step after an error: another value for a field of the request, or a command."""

    text: str
    """What to do, in words that suit a form as well as a terminal."""
    field: str = ""
    """The dotted path in the request's body, or the name of a query parameter."""
    value: bool | str | None = None
    """None if the user must choose it."""
    command: str = ""
    """For a step that no field of this request can take."""

    def append_to(self, cause: str, aside: str = "") -> str:
        """Return a message of a cause and this remedy. `aside` says how the reader's program sets the field."""
        step = f"{self.text} with '{self.command}'" if self.command else self.text
        if aside:
            step += f" ({aside})"
        if cause.endswith("."):
            return f"{cause} {step[:1].upper()}{step[1:]}."
        return f"{cause}: {step}"


class SwarmletError(Exception):
    """Base class for expected runtime errors, which callers should handle or show to the user."""

    is_usage_error = False
    """True for a mistake in how the program was started. The command then exits with 2 instead of 1."""
    # Optional: most errors have their next step in their message, and `with_remedy` serves any subclass.
    attached_remedy: Remedy | None = None

    @property
    def bare_message(self) -> str:
        """The message without `attached_remedy`."""
        return super().__str__()

    def with_remedy(self, remedy: Remedy | None) -> Self:
        """Give the error its next step, and return it."""
        self.attached_remedy = remedy
        return self

    def __str__(self) -> str:
        return self.attached_remedy.append_to(self.bare_message) if self.attached_remedy else self.bare_message


class InvalidValue(SwarmletError, ValueError):
    """The error for a model's validator to raise if it has a remedy."""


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
