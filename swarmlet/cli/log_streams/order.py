"""Each line once, and in order: the place in one log, and the merge of several that are followed. Pure.

Rules:
- All lines of one write have the same time. So a place is a time and the lines that were seen at that time.
- A followed line waits `HOLD_S` for earlier lines of other tasks. One task's lines never change their order.
"""

import heapq
from collections import Counter, deque
from collections.abc import Iterable, Iterator

from swarmlet.api.schema.services import GAP, LogLineView

HOLD_S = 0.3
LINES_HELD_MAX = 10_000
JUST_BEFORE_S = 5e-7
"""Times of lines are whole microseconds."""


class LogCursor:
    def __init__(self, tail: int | None, since: float | None) -> None:
        self.tail, self.since = tail, since
        """What to ask for next."""
        self.at: float | None = None
        self._seen = Counter[tuple[str, str]]()

    def unseen(self, lines: Iterable[LogLineView]) -> Iterator[LogLineView]:
        """`lines`: the answer to a request for `tail` and `since`."""
        repeated, held = self._seen.copy(), list[LogLineView]()
        for line in lines:
            key = line.stream, line.text
            if line.at != self.at or not repeated:
                repeated.clear()
                yield from map(self._passed, (*held, line))
                held.clear()
            elif key in repeated:
                repeated[key] -= 1
                if not repeated[key]:
                    del repeated[key]
                held.clear()  # they stand before a line that was seen: a tail had left them out
            elif self._seen.total() > repeated.total() and line.stream != GAP:
                yield self._passed(line)
            else:
                held.append(line)
        yield from map(self._passed, held)

    def _passed(self, line: LogLineView) -> LogLineView:
        if line.at != self.at:
            self._seen.clear()
        self._seen[line.stream, line.text] += 1
        self.tail, self.since, self.at = None, max(0.0, line.at - JUST_BEFORE_S), line.at
        return line


class LineMerger:
    def __init__(self) -> None:
        self._waiting: dict[str, deque[tuple[float, LogLineView]]] = {}
        """By task, with the times at which they arrived."""
        self._heads: list[tuple[float, str]] = []
        self._arrivals: deque[tuple[float, str]] = deque()

    def add(self, line: LogLineView, now: float) -> None:
        if line.task not in self._waiting:
            heapq.heappush(self._heads, (line.at, line.task))
        self._waiting.setdefault(line.task, deque()).append((now, line))
        self._arrivals.append((now, line.task))

    def due(self, now: float) -> Iterator[LogLineView]:
        """Those that have waited long enough, and all that were written before them."""
        arrivals = self._arrivals
        while arrivals and (arrivals[0][0] + HOLD_S <= now or len(arrivals) > LINES_HELD_MAX):
            arrived_at, task = arrivals.popleft()
            while task in self._waiting and self._waiting[task][0][0] <= arrived_at:
                yield self._earliest()

    def _earliest(self) -> LogLineView:
        _, task = heapq.heappop(self._heads)
        _, line = self._waiting[task].popleft()
        if self._waiting[task]:
            heapq.heappush(self._heads, (self._waiting[task][0][1].at, task))
        else:
            del self._waiting[task]
        return line
