"""How long to wait between attempts: twice as long after each failure, up to a limit."""

from msgspec import Struct

DOUBLINGS_MAX = 64
"""A float would overflow long after any limit is reached."""


class Backoff(Struct, frozen=True):
    first_s: float
    longest_s: float

    def __post_init__(self) -> None:
        assert 0 <= self.first_s <= self.longest_s

    def delay_s(self, failures: int) -> float:
        """The wait after the given number of failures in a row (from 1)."""
        assert failures >= 1
        return min(self.first_s * 2.0 ** min(failures - 1, DOUBLINGS_MAX), self.longest_s)
