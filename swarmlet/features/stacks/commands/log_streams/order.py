"""Deduplicate and order log lines: a resume cursor for one log, and a merger for several. No I/O.

- All lines of one write share a timestamp, so a position is a timestamp plus the lines already seen at it.
- A followed line is held for `REORDER_WINDOW_S` in case other tasks have earlier lines. One task's lines are never
  reordered.
"""

import heapq
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarmlet.api.schema.services import GAP, LogLineView

REORDER_WINDOW_S = 0.3
LINES_HELD_MAX = 10_000
TIMESTAMP_EPSILON_S = 5e-7
"""Half a microsecond. Log timestamps have microsecond resolution."""


class LogCursor:
    """A position in a task's log, for resuming a stream without losing or repeating lines."""

    def __init__(self, tail: int | None, since: float | None) -> None:
        # The parameters of the next log request.
        self.tail = tail
        self.since = since

        self.at: float | None = None
        """The timestamp of the last line that was yielded."""
        self._seen = Counter[tuple[str, str]]()
        """How often each line, as its stream and text, has been yielded with the timestamp `at`."""

    def filter_new_lines(self, lines: Iterable[LogLineView]) -> Iterator[LogLineView]:
        """Yield the lines not seen before and advance the cursor.

        `lines` is the response to a request with this cursor's `tail` and `since`.
        """
        # The response begins with all lines that have the cursor's timestamp, including those already yielded.
        expected_repeats = self._seen.copy()
        # Unseen lines before the first repeat. They may be new, or old lines that the first request's `tail` cut off.
        undecided = list[LogLineView]()
        for line in lines:
            key = line.stream, line.text
            if line.at != self.at or not expected_repeats:
                # The repeated part of the response is over, so this line and the undecided ones are new.
                expected_repeats.clear()
                yield from map(self._advance, (*undecided, line))
                undecided.clear()
            elif key in expected_repeats:
                expected_repeats[key] -= 1
                if not expected_repeats[key]:
                    del expected_repeats[key]
                undecided.clear()  # they precede a line that was already yielded, so `tail` had cut them off
            elif self._seen.total() > expected_repeats.total() and line.stream != GAP:
                # `expected_repeats` began as a copy of `_seen` and has shrunk, so a repeated line came before this one.
                # `tail` cuts off only the oldest lines, so this one is new. A gap marker stays undecided.
                yield self._advance(line)
            else:
                undecided.append(line)
        yield from map(self._advance, undecided)

    def _advance(self, line: LogLineView) -> LogLineView:
        """Move the cursor to a line, and return that line."""
        if line.at != self.at:
            self._seen.clear()
        self._seen[line.stream, line.text] += 1
        self.tail = None
        self.since = max(0.0, line.at - TIMESTAMP_EPSILON_S)
        self.at = line.at
        return line


class _BufferedLine(NamedTuple):
    """A log line, and the monotonic time at which it arrived."""

    arrived_at: float
    line: LogLineView


class _Arrival(NamedTuple):
    """The monotonic time at which a line of a task arrived."""

    arrived_at: float
    task: str


class LineMerger:
    """A short buffer that merges the log lines of several tasks in timestamp order."""

    def __init__(self) -> None:
        self._waiting: dict[str, deque[_BufferedLine]] = {}
        """Buffered lines with their arrival times, by task."""
        self._heads: list[tuple[float, str]] = []
        """A heap of the timestamp of each task's first buffered line, with that task."""
        self._arrivals: deque[_Arrival] = deque()
        """The arrival time and task of each line, oldest first."""

    def add(self, line: LogLineView, now: float) -> None:
        """Buffer a log line that arrived at the monotonic time `now`."""
        if line.task not in self._waiting:
            heapq.heappush(self._heads, (line.at, line.task))
        self._waiting.setdefault(line.task, deque()).append(_BufferedLine(now, line))
        self._arrivals.append(_Arrival(now, line.task))

    def pop_ready_lines(self, now: float) -> Iterator[LogLineView]:
        """Yield the lines that have been buffered for `REORDER_WINDOW_S`, and all lines with earlier timestamps."""
        arrivals = self._arrivals
        while arrivals and (arrivals[0].arrived_at + REORDER_WINDOW_S <= now or len(arrivals) > LINES_HELD_MAX):
            arrived_at, task = arrivals.popleft()
            # Yield the lines of all tasks in timestamp order, until the line that arrived then has been yielded.
            while task in self._waiting and self._waiting[task][0].arrived_at <= arrived_at:
                yield self._pop_earliest()

    def _pop_earliest(self) -> LogLineView:
        """Remove and return the line with the earliest timestamp among the first buffered lines of all tasks."""
        _, task = heapq.heappop(self._heads)
        _, line = self._waiting[task].popleft()
        if remaining := self._waiting[task]:
            _, next_line = remaining[0]
            heapq.heappush(self._heads, (next_line.at, task))
        else:
            del self._waiting[task]
        return line
