"""Deduplicate and order log lines: a resume cursor for one log, and a merger for several. No I/O.

- All lines of one write share a timestamp, so a position is a timestamp plus the lines already seen at it.
- A followed line is held for `REORDER_WINDOW_S` in case other tasks have earlier lines. One task's lines are never
  reordered.
"""

import heapq
from collections import Counter, deque
from collections.abc import Iterable, Iterator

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
        self._seen = Counter[tuple[str, str]]()

    def filter_new_lines(self, lines: Iterable[LogLineView]) -> Iterator[LogLineView]:
        """Yield the lines not seen before and advance the cursor.

        `lines` is the response to a request with this cursor's `tail` and `since`.
        """
        # The response starts again with the lines at the cursor's timestamp. `repeated` counts those still expected.
        repeated = self._seen.copy()
        held = list[LogLineView]()
        for line in lines:
            key = line.stream, line.text
            if line.at != self.at or not repeated:
                repeated.clear()
                yield from map(self._advance, (*held, line))
                held.clear()
            elif key in repeated:
                repeated[key] -= 1
                if not repeated[key]:
                    del repeated[key]
                held.clear()  # these precede a line already seen, so `tail` had excluded them
            elif self._seen.total() > repeated.total() and line.stream != GAP:
                yield self._advance(line)
            else:
                held.append(line)
        yield from map(self._advance, held)

    def _advance(self, line: LogLineView) -> LogLineView:
        if line.at != self.at:
            self._seen.clear()
        self._seen[line.stream, line.text] += 1
        self.tail = None
        self.since = max(0.0, line.at - TIMESTAMP_EPSILON_S)
        self.at = line.at
        return line


class LineMerger:
    """A short buffer that merges the log lines of several tasks in timestamp order."""

    def __init__(self) -> None:
        self._waiting: dict[str, deque[tuple[float, LogLineView]]] = {}
        """Buffered lines with their arrival times, by task."""
        self._heads: list[tuple[float, str]] = []
        """A heap of the timestamp of each task's first buffered line, with that task."""
        self._arrivals: deque[tuple[float, str]] = deque()
        """The arrival time and task of each line, oldest first."""

    def add(self, line: LogLineView, now: float) -> None:
        """Buffer a log line that arrived at the monotonic time `now`."""
        if line.task not in self._waiting:
            heapq.heappush(self._heads, (line.at, line.task))
        self._waiting.setdefault(line.task, deque()).append((now, line))
        self._arrivals.append((now, line.task))

    def pop_ready_lines(self, now: float) -> Iterator[LogLineView]:
        """Yield the lines that have been buffered for `REORDER_WINDOW_S`, and all lines with earlier timestamps."""
        arrivals = self._arrivals
        while arrivals and (arrivals[0][0] + REORDER_WINDOW_S <= now or len(arrivals) > LINES_HELD_MAX):
            arrived_at, task = arrivals.popleft()
            while task in self._waiting and self._waiting[task][0][0] <= arrived_at:
                yield self._pop_earliest()

    def _pop_earliest(self) -> LogLineView:
        _, task = heapq.heappop(self._heads)
        _, line = self._waiting[task].popleft()
        if remaining := self._waiting[task]:
            _, next_line = remaining[0]
            heapq.heappush(self._heads, (next_line.at, task))
        else:
            del self._waiting[task]
        return line
