"""The content of a deployment's log, and its limit.

Lines are numbered without gaps as they arrive. A long log keeps its beginning, its end, and the errors between them
with the lines around each, so a gap in the numbers shows where lines were dropped.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from enum import StrEnum
from hashlib import sha256
from typing import NamedTuple

from pydantic import Field

from swarmlet.errors import escape_unprintable
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.warnings import format_warning, load_warnings

LINE_CHARACTERS_MAX = 2_000
HEAD_BYTES_MAX = 64 << 10
TAIL_BYTES_MAX = 128 << 10
ERROR_BYTES_MAX = 64 << 10
"""For the errors between the head and the tail. Half of it goes to the first ones, and half to the last."""
LINE_OVERHEAD_BYTES = 32
ERROR_CONTEXT_LINES = 3
EVENTS_MAX = 2_000
# It only chooses among lines that would otherwise be dropped, so a wrong match costs nothing but space.
_ERROR_PATTERN = re.compile(r"(?i)error\b|\berr!|exception\b|\b(fatal|panic|traceback|failed|failure|denied)\b")


class LineKind(StrEnum):
    """What a line of the log is about."""

    BUILD = "build"
    """Output of the client that has read the files and built the images."""
    STATUS = "status"
    PROGRESS = "progress"
    WARNING = "warning"
    """A warning or a risk."""
    ERROR = "error"


class LogLine(FrozenModel):
    """One line of a deployment's log."""

    number: int
    at: float
    """Unix time."""
    kind: LineKind
    text: str


class LogEvent(NamedTuple):
    """Something that the cluster reports. It is logged once, however often it is reported, and by whichever leader."""

    kind: LineKind
    text: str
    at: float
    occasion: str = ""
    """Distinguishes events that have the same text."""


class DeploymentLog(FrozenModel):
    """A deployment's log."""

    lines: tuple[LogLine, ...] = ()
    line_count: int = 0
    """How many lines it has ever had."""
    build_line_count: int = 0
    event_ids: tuple[str, ...] = Field(default=(), repr=False)
    """Hashes of the events that are logged."""

    def with_build_output(self, offset: int, texts: Sequence[str], now: float) -> "DeploymentLog":
        """Return the log with a client's lines, of which the first follows `offset` earlier ones."""
        # A client that has missed a reply sends the same lines again.
        repeated_count = max(0, self.build_line_count - offset)
        new_texts = texts[repeated_count:]
        if not new_texts:
            return self
        log = self._with_lines(LogEvent(LineKind.BUILD, text, now) for text in new_texts)
        return log.model_copy(update={"build_line_count": offset + len(texts)})

    def with_events(self, events: Iterable[LogEvent]) -> "DeploymentLog":
        """Return the log with the events that it lacks."""
        known_ids = dict.fromkeys(self.event_ids)  # an ordered set
        new_events = []
        for event in events:
            id_ = sha256(repr((event.kind.value, event.text, event.occasion)).encode()).hexdigest()[:12]
            # Only progress is unbounded, as when each crash of a task has another message.
            has_room = len(known_ids) < EVENTS_MAX or event.kind is not LineKind.PROGRESS
            if id_ not in known_ids and has_room:
                known_ids[id_] = None
                new_events.append(event)
        if not new_events:
            return self
        return self._with_lines(new_events).model_copy(update={"event_ids": tuple(known_ids)})

    def _with_lines(self, events: Iterable[LogEvent]) -> "DeploymentLog":
        lines = list(self.lines)
        number = self.line_count
        for event in events:
            number += 1
            text = escape_unprintable(event.text.expandtabs())[:LINE_CHARACTERS_MAX]
            lines.append(LogLine(number=number, at=event.at, kind=event.kind, text=text))
        return self.model_copy(update={"lines": tuple(_trim(lines)), "line_count": number})


def list_recorded_events(deployment: Deployment) -> Iterator[LogEvent]:
    """Yield the events that a deployment's record shows. So a log has them even if its stored copies are lost."""
    events = [LogEvent(LineKind.STATUS, change.status, change.at, str(change.at)) for change in deployment.timeline]
    for approval in deployment.approvals:
        events.append(LogEvent(LineKind.STATUS, f"{approval.author} has approved {approval.risk}", approval.at))

    # The plan has made the warnings and risks, at the first change of status after the build.
    later_changes = [change for change in deployment.timeline if change.status is not DeploymentStatus.BUILDING]
    planned_at = later_changes[0].at if later_changes else deployment.created_at
    findings = map(format_warning, load_warnings((*deployment.warnings, *deployment.notes)))
    finding_events = [LogEvent(LineKind.WARNING, text, planned_at) for text in findings]
    # A rehearsal adds its risks when it has ended.
    decisions = [change for change in later_changes if change.status is not DeploymentStatus.REHEARSING]
    judged_at = decisions[0].at if decisions else planned_at
    finding_events += [
        LogEvent(LineKind.WARNING, f"risk {risk.id}: {risk.text}", judged_at) for risk in deployment.risks
    ]

    yield from sorted([*finding_events, *events], key=lambda event: event.at)
    if deployment.reason and deployment.timeline:
        kind = LineKind.ERROR if deployment.status.is_failure else LineKind.STATUS
        yield LogEvent(kind, deployment.reason, deployment.timeline[-1].at)


def _trim(lines: Sequence[LogLine]) -> list[LogLine]:
    """Return the head and the tail of a log, and the most important lines between them."""
    head = _take_within(lines, HEAD_BYTES_MAX)
    tail = _take_within(lines[len(head) :][::-1], TAIL_BYTES_MAX)[::-1]
    middle = lines[len(head) : len(lines) - len(tail)]

    # Keep each error with the lines around it. An error at the start of the tail counts too, because the lines before
    # it are in the middle, and would otherwise be gone by the time that the error moves there.
    important_numbers: set[int] = set()
    for line in (*middle, *tail[:ERROR_CONTEXT_LINES]):
        if line.kind in (LineKind.ERROR, LineKind.WARNING) or _ERROR_PATTERN.search(line.text):
            important_numbers.update(range(line.number - ERROR_CONTEXT_LINES, line.number + ERROR_CONTEXT_LINES + 1))
    important = [line for line in middle if line.number in important_numbers]

    # The first error is often the cause, and the last one is what has ended the build.
    first_errors = _take_within(important, ERROR_BYTES_MAX // 2)
    last_errors = _take_within(important[len(first_errors) :][::-1], ERROR_BYTES_MAX // 2)[::-1]
    return [*head, *first_errors, *last_errors, *tail]


def _take_within(lines: Sequence[LogLine], bytes_max: int) -> list[LogLine]:
    """Return as many of the first lines as fit within a size."""
    taken = []
    size_bytes = 0
    for line in lines:
        size_bytes += len(line.text.encode(errors="replace")) + LINE_OVERHEAD_BYTES
        if size_bytes > bytes_max:
            break
        taken.append(line)
    return taken
