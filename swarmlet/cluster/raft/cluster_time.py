"""What time a leader decides by: the one that most voters' clocks show. Pure.

Rules:
- Deadlines, monitoring and schedules go by wall time. To a clock that leaps ahead every task is overdue, and what
  is given up for that stays given up when the clock is right again.
- So a leader compares its clock with the other voters' when it begins to lead, every `COMPARED_EVERY_S`, and at once
  when its own has leapt. Differences of up to `TOLERANCE_S` are none. While it goes by other clocks than
  its own it asks every `OUTVOTED_EVERY_S`, since nothing tells it when those are set right.
- Where clocks differ, the time that most of them show counts. Of equally many, that which goes on from what counted
  before, since it shows whose clock has leapt; then the leader's own.
- Until most voters have said theirs nothing is decided: without them nothing could be committed either. If they still
  haven't after `HEARD_WITHIN_S`, the time goes on from what counted before.
- The time that counts may leap as well: most clocks are set right, or wrong alike. Controllers are told (`leapt_at`),
  since what they wait for has not had the time that was skipped.

Decision record 0124.
"""

from collections.abc import Collection
from math import inf

from swarmlet.model.voting import majority

COMPARED_EVERY_S = 60.0
OUTVOTED_EVERY_S = 4.0
TOLERANCE_S = 60.0
HEARD_WITHIN_S = 10.0
"""Whoever answers Raft's calls for so long, and not this one, won't."""


class ClusterTime:
    """`wall` and `monotonic` are readings of this peer's own clocks, taken together."""

    def __init__(self, wall: float, monotonic: float) -> None:
        self.correction_s = 0.0
        """What its own clock lacks."""
        self.leapt_at = 0.0
        """What the time was just after this peer last found that it had leapt; 0 for never."""
        self._epoch = wall - monotonic
        """What counted as the time when the monotonic clock showed 0."""
        self._compare_at = -inf
        self._unheard_since: float | None = None

    def at(self, wall: float) -> float:
        return wall + self.correction_s

    def is_to_compare(self, wall: float, monotonic: float) -> bool:
        has_leapt = not _agree(self.at(wall), self._epoch + monotonic)
        return has_leapt or monotonic >= self._compare_at

    def begin_term(self) -> None:
        """It leads anew: what others' clocks showed was long ago."""
        self._compare_at, self._unheard_since = -inf, None

    def compare(self, others_ahead_s: Collection[float], voters: int, wall: float, monotonic: float) -> bool:
        """Whether it is known now what time it is; else ask again before anything is decided.

        `others_ahead_s`: how far ahead the clocks are of those that have answered, of so many voters with this one.
        """
        clocks = [0.0, *others_ahead_s]
        goes_on_s = self._epoch + monotonic - wall

        def weight(ahead_s: float) -> tuple[int, bool, bool]:
            return sum(_agree(ahead_s, each) for each in clocks), _agree(ahead_s, goes_on_s), ahead_s == 0.0

        if len(clocks) >= majority(voters):
            chosen_s, self._unheard_since = max(clocks, key=weight), None
        else:
            self._unheard_since = monotonic if self._unheard_since is None else self._unheard_since
            if monotonic - self._unheard_since < HEARD_WITHIN_S:
                return False
            chosen_s = goes_on_s
        self.correction_s = 0.0 if _agree(chosen_s, 0.0) else chosen_s
        if not _agree(self.correction_s, goes_on_s):
            self.leapt_at = self.at(wall)
        self._epoch = self.at(wall) - monotonic
        self._compare_at = monotonic + (OUTVOTED_EVERY_S if self.correction_s else COMPARED_EVERY_S)
        return True


def is_confirmed(others_ahead_s: Collection[float], voters: int) -> bool:
    """Whether most of so many voters, this peer among them, show its own time: the rest need not be waited for."""
    return 1 + sum(_agree(each, 0.0) for each in others_ahead_s) >= majority(voters)


def _agree(one: float, other: float) -> bool:
    return abs(one - other) <= TOLERANCE_S
