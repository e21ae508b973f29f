"""What a check says. Whatever is wrong comes with its fix, and a check that could not be made never passes."""

from collections.abc import Iterable
from typing import Literal, NamedTuple

Grade = Literal["ok", "skipped", "note", "warning", "failure"]
"""`note`: few hosts are affected. `warning`: a feature is missing, or trouble is near. `failure`: the work suffers."""


class CheckResult(NamedTuple):
    check: str
    grade: Grade
    message: str
    fix: str = ""

    @property
    def needs_attention(self) -> bool:
        return self.grade in ("warning", "failure")


class Flaw(NamedTuple):
    grade: Literal["skipped", "note", "warning", "failure"]
    message: str
    fix: str


def judged(check: str, flaws: Iterable[Flaw], otherwise: str) -> list[CheckResult]:
    """A result for each flaw; without any, one that says what was found in order."""
    return [CheckResult(check, *each) for each in flaws] or [CheckResult(check, "ok", otherwise)]
