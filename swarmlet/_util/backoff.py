"""Exponential backoff with an upper limit."""

from msgspec import Struct

DOUBLINGS_MAX = 64
"""Caps the exponent to prevent float overflow."""


class Backoff(Struct, frozen=True):
    """A retry delay that starts at `initial_s` and doubles up to `max_s`."""

    initial_s: float
    max_s: float

    def __post_init__(self) -> None:
        assert 0 <= self.initial_s <= self.max_s

    def delay_s(self, failures: int) -> float:
        """Return the delay after a number of consecutive failures (at least 1)."""
        assert failures >= 1
        return min(self.initial_s * 2.0 ** min(failures - 1, DOUBLINGS_MAX), self.max_s)
