"""The observation window of a new task: it must stay ready for some seconds before its rollout may succeed. Pure.

The window ends only when the engine, asked after the time is up, reports the same run. A timer alone would accept a
task whose exit a busy node has not noticed yet.
"""


class ObservationWindow:
    """The progress of one task through its observation window."""

    def __init__(self, duration_s: float = 0.0) -> None:
        self.is_open = duration_s > 0
        self.ends_at: float | None = None
        """When the task will have been ready for long enough. None while it is not ready, and after the window."""
        self.crashes = 0
        """The number of runs that became ready but ended before the window did."""
        self._duration_s = duration_s
        self._was_ready = False
        self._is_confirming = False
        """Whether the time is up and the inspection that confirms the run is in flight."""

    def record_readiness(self, is_ready: bool, now: float) -> None:
        """Start the clock when the task becomes ready, and reset it when the task stops being ready."""
        if not is_ready:
            self.ends_at = None
            self._is_confirming = False
        elif self.is_open and self.ends_at is None:
            self.ends_at = now + self._duration_s
            self._was_ready = True

    def record_run_end(self, is_crash: bool) -> None:
        """Record the end of a run."""
        if is_crash and self.is_open and self._was_ready:
            self.crashes += 1
        self.ends_at = None
        self._was_ready = False
        self._is_confirming = False

    def begin_confirmation(self) -> None:
        """Record that the time is up, and that an inspection of the container begins now."""
        self._is_confirming = True

    def record_inspection(self) -> None:
        """Close the window if the run has outlasted an inspection that began after the time was up."""
        if self._is_confirming:
            self.is_open = False
            self.ends_at = None
            self._is_confirming = False
