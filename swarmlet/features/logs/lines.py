"""The selection of log lines, and their merging by time. Pure.

Merging never reorders the lines of one input, even if its clock was set back.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import accumulate
from math import inf
from operator import itemgetter
from typing import Generic, TypeVar

from msgspec import Struct

from swarmlet.features.logs.archive import Source

PAGE_LINES_MAX = 5_000
PAGE_CHARS_MAX = 512 << 10
"""A page ends with the line that exceeds this size."""

InputT = TypeVar("InputT")


class Line(Struct, frozen=True, array_like=True, gc=False):
    """A redacted line of a task's log. In the stream `gap`, the text says why lines are missing."""

    at: float
    source: Source
    stream: str
    text: str
    node: str = ""
    """The node's id, which the voter adds."""


class Selection(Struct, frozen=True):
    """The conditions that a line of a stack must meet. Both times are inclusive."""

    stack: str
    names: tuple[str, ...] = ()
    """Services (`web`, `shop.web`), replicas (`shop.web.2`) or task ids, of which one must match. Empty selects all."""
    task: str | None = None
    revision: int | None = None
    since: float = 0.0
    until: float = inf
    grep: str | None = None

    def has_task(self, source: Source) -> bool:
        """Return whether a task is selected."""
        if source.stack != self.stack or self.task not in (None, source.task):
            return False
        own_names = {source.service, source.service.partition(".")[2], f"{source.service}.{source.slot}", source.task}
        return not self.names or not own_names.isdisjoint(self.names)


class LineMerger(Generic[InputT]):
    """Merges several inputs of lines by time. It works on lists, because a step per line would be too slow."""

    def __init__(self, inputs: Iterable[InputT]) -> None:
        self._waiting: dict[InputT, list[tuple[float, Line]]] = {name: [] for name in inputs}
        """The unmerged lines of each open input, each with the latest time up to that line."""

    @property
    def is_done(self) -> bool:
        """Whether all inputs have ended."""
        return not self._waiting

    def list_empty_inputs(self) -> list[InputT]:
        """Return the inputs that must get lines, or end, before more can be merged."""
        return [name for name, lines in self._waiting.items() if not lines]

    def add(self, name: InputT, lines: list[Line] | None) -> None:
        """Give an empty input its next lines, or end it with None."""
        if lines is None:
            del self._waiting[name]
        else:
            latest_times = accumulate((line.at for line in lines), max)
            self._waiting[name] = list(zip(latest_times, lines, strict=True))

    def pop(self) -> list[Line]:
        """Remove and return the lines that no future line can precede."""
        if self.is_done or self.list_empty_inputs():
            return []
        get_time = itemgetter(0)
        known_until = min(get_time(lines[-1]) for lines in self._waiting.values())
        ready: list[tuple[float, Line]] = []
        for lines in self._waiting.values():
            count = bisect_right(lines, known_until, key=get_time)
            ready += lines[:count]
            del lines[:count]
        ready.sort(key=get_time)
        return [line for _, line in ready]


def split_into_pages(lines: list[Line]) -> Iterator[list[Line]]:
    """Yield the lines in parts that are small enough for one message."""
    start = 0
    while start < len(lines):
        candidates = lines[start : start + PAGE_LINES_MAX]
        total_chars = list(accumulate(len(line.text) for line in candidates))
        page = candidates[: bisect_right(total_chars, PAGE_CHARS_MAX) + 1]
        yield page
        start += len(page)
