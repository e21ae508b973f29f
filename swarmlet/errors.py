"""The root of swarmlet's error tree.

Each package grows its own small branch below `SwarmletError`. Errors carry data in attributes, so that the
API and the command line can phrase them once; `str(error)` is always one line that a user can act on.
"""


class SwarmletError(Exception):
    """Something that may happen in operation and that a caller is expected to handle or to show."""

    is_usage_error = False
    """True for a mistake in how the program was started. The command then exits with 2 instead of 1."""


class Failed(SwarmletError):
    """What was asked for is not so. `kind` is a word for programs; `told` is "cause: next step"."""

    def __init__(self, kind: str, told: str) -> None:
        super().__init__(told)
        self.kind = kind


SHOWN_MAX = 60


def shown(text: str) -> str:
    """A user's text, quoted for a one-line message and shortened where it is long."""
    return repr(text if len(text) <= SHOWN_MAX else text[: SHOWN_MAX - 1] + "…")


def one_line(text: str) -> str:
    """Names and keys are users' texts: whatever is in them, a message stays one line."""
    return text if text.isprintable() else "".join(mark if mark.isprintable() else ascii(mark)[1:-1] for mark in text)
