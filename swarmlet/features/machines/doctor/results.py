"""Result types for `swarmlet doctor`. Every problem includes a fix, and a check that could not run never passes."""

from collections.abc import Iterable
from typing import Literal, NamedTuple

CheckSeverity = Literal["ok", "skipped", "note", "warning", "failure"]
"""`note`: affects few hosts. `warning`: a feature is missing or a failure is near. `failure`: the node is impaired."""


class CheckResult(NamedTuple):
    """The outcome of a doctor check, with a suggested fix."""

    check: str
    severity: CheckSeverity
    message: str
    fix: str = ""

    @property
    def needs_attention(self) -> bool:
        """Whether the result is a warning or a failure."""
        return self.severity in ("warning", "failure")


class CheckProblem(NamedTuple):
    """A problem found by a doctor check, with its severity and fix."""

    severity: Literal["skipped", "note", "warning", "failure"]
    message: str
    fix: str


def build_check_results(check: str, problems: Iterable[CheckProblem], ok_message: str) -> list[CheckResult]:
    """Return one result per problem, or a single "ok" result with the message `ok_message`."""
    return [CheckResult(check, *problem) for problem in problems] or [CheckResult(check, "ok", ok_message)]
