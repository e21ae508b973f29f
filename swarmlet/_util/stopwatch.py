"""A stopwatch that adds up several periods."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Stopwatch:
    """Measures the total time that is spent in `running` blocks, which must not overlap."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._earlier_s = 0.0
        self._started_at: float | None = None

    @property
    def total_s(self) -> float:
        """The time so far, including the current block."""
        return self._earlier_s + (0.0 if self._started_at is None else self._clock() - self._started_at)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Count the time of a block."""
        self._started_at = self._clock()
        try:
            yield
        finally:
            self._earlier_s = self.total_s
            self._started_at = None
