"""The wall time that the cluster uses for decisions: the time on most voters' clocks. Pure.

- Deadlines, monitoring and schedules use wall time. A clock that jumps ahead makes every task overdue, and the
  consequences remain after the clock is corrected.
- So the leader compares its clock with the other voters' at the start of its term, every `COMPARE_INTERVAL_S`, and as
  soon as its own clock jumps. Differences up to `TOLERANCE_S` are ignored. While it applies a correction it compares
  every `CORRECTED_COMPARE_INTERVAL_S`, since nothing signals when the other clocks change.
- The time shown by most clocks wins. In a tie, the time that matches the previous cluster time plus the elapsed
  monotonic time wins, because those clocks have not jumped. A remaining tie goes to the leader's clock.
- Nothing is decided until a majority has responded, since nothing could be committed either. After `MAJORITY_TIMEOUT_S`
  the previous time is extrapolated.
- Every other node follows the leader's time on the same schedule, since the leader counts deadlines from the times that
  API handlers store. Without a leader, it extrapolates the previous time.
- The cluster time itself may jump when most clocks are changed. Controllers see this in `clock_jumped_at`, since the
  skipped time must not count toward their timeouts.
"""

from collections.abc import Collection
from math import inf

from swarmlet.model.voting import majority

COMPARE_INTERVAL_S = 60.0
CORRECTED_COMPARE_INTERVAL_S = 4.0
TOLERANCE_S = 60.0
MAJORITY_TIMEOUT_S = 10.0
"""How long to wait for a majority of voters to report their clocks, before the previous time is extrapolated."""


class ClusterTime:
    """The correction from this node's clock to the majority's.

    `wall` and `monotonic` are readings of the local clocks, taken together.
    """

    def __init__(self, wall: float, monotonic: float) -> None:
        self.correction_s = 0.0
        """Seconds to add to the local wall clock."""
        self.clock_jumped_at = 0.0
        """The cluster time just after the last detected jump, or 0 if there was none."""
        self._time_at_monotonic_zero = wall - monotonic
        """The cluster time at which the monotonic clock was 0. It lets the time be extrapolated if the clock jumps."""
        self._next_comparison_at = -inf
        """The monotonic time of the next comparison, or -inf if there has been none under the current leader."""
        self._without_majority_since: float | None = None
        """The monotonic time since which too few voters have responded to comparisons, or None."""

    def from_local_time(self, wall: float) -> float:
        """Convert a local wall clock reading to cluster time."""
        return wall + self.correction_s

    def is_comparison_due(self, wall: float, monotonic: float) -> bool:
        """Return whether a clock comparison is due or the local clock has jumped."""
        return self.needs_confirmation(wall, monotonic) or monotonic >= self._next_comparison_at

    def needs_confirmation(self, wall: float, monotonic: float) -> bool:
        """Return whether the local clock has jumped, or has not been compared since the leader changed."""
        has_jumped = not _agree(self.from_local_time(wall), self._time_at_monotonic_zero + monotonic)
        is_new_term = self._next_comparison_at == -inf  # see `begin_term`
        return has_jumped or is_new_term

    def begin_term(self) -> None:
        """Force a new comparison because the leader has changed."""
        self._next_comparison_at = -inf
        self._without_majority_since = None

    def compare(self, others_ahead_s: Collection[float], voters: int, wall: float, monotonic: float) -> bool:
        """Update the correction from the voters' clock offsets. Return False if too few have responded yet.

        `others_ahead_s` holds the offsets of the voters that responded. `voters` is the total, including this node.
        """
        # Each clock is represented by how far it is ahead of the local one.
        offsets_s = [0.0, *others_ahead_s]
        extrapolated_offset_s = self._extrapolate_offset_s(wall, monotonic)

        def rank(ahead_s: float) -> tuple[int, bool, bool]:
            """Rank a clock by how many clocks agree with it, then by not having jumped, then by being local."""
            return (
                sum(_agree(ahead_s, offset_s) for offset_s in offsets_s),
                _agree(ahead_s, extrapolated_offset_s),
                ahead_s == 0.0,
            )

        if len(offsets_s) >= majority(voters):
            chosen_s = max(offsets_s, key=rank)
            self._without_majority_since = None
        else:
            # Too few voters have responded. Keep waiting for a while, then continue from the previous cluster time.
            if self._without_majority_since is None:
                self._without_majority_since = monotonic
            if monotonic - self._without_majority_since < MAJORITY_TIMEOUT_S:
                return False
            chosen_s = extrapolated_offset_s
        self._apply_offset(chosen_s, wall, monotonic)
        return True

    def follow(self, leader_time: float | None, wall: float, monotonic: float) -> None:
        """Update the correction from the leader's cluster time, which is None if no leader has responded."""
        if leader_time is None:
            # Continue from the previous cluster time, and ask the leader again soon.
            self._apply_offset(self._extrapolate_offset_s(wall, monotonic), wall, monotonic)
            self._next_comparison_at = monotonic + CORRECTED_COMPARE_INTERVAL_S
        else:
            self._apply_offset(leader_time - wall, wall, monotonic)

    def _extrapolate_offset_s(self, wall: float, monotonic: float) -> float:
        """Return how far the previous cluster time, advanced by the monotonic clock, is ahead of the local clock."""
        return self._time_at_monotonic_zero + monotonic - wall

    def _apply_offset(self, ahead_s: float, wall: float, monotonic: float) -> None:
        """Set the cluster time to `ahead_s` ahead of the local clock, note a jump, and plan the next comparison."""
        extrapolated_offset_s = self._extrapolate_offset_s(wall, monotonic)
        self.correction_s = 0.0 if _agree(ahead_s, 0.0) else ahead_s
        if not _agree(self.correction_s, extrapolated_offset_s):
            self.clock_jumped_at = self.from_local_time(wall)
        self._time_at_monotonic_zero = self.from_local_time(wall) - monotonic
        # Compare more often while a correction applies, since nothing signals when the other clocks change.
        interval_s = CORRECTED_COMPARE_INTERVAL_S if self.correction_s else COMPARE_INTERVAL_S
        self._next_comparison_at = monotonic + interval_s


def majority_confirms_clock(others_ahead_s: Collection[float], voters: int) -> bool:
    """Return whether a majority of voters, including this node, already agrees with the local clock."""
    return 1 + sum(_agree(offset_s, 0.0) for offset_s in others_ahead_s) >= majority(voters)


def _agree(first_s: float, second_s: float) -> bool:
    """Return whether two times or clock offsets are equal within `TOLERANCE_S`."""
    return abs(first_s - second_s) <= TOLERANCE_S
