"""The lease of an exclusive task, as its node sees it (see `model.exclusive`). Pure."""

from swarmlet.model.exclusive import STOP_AHEAD_S


class TaskLease:
    """The expiry of an exclusive task's lease on its node."""

    def __init__(self) -> None:
        self.until = float("-inf")
        """The task may run until this time."""
        self.is_stopping_task = False
        """Whether the task is being stopped because its lease is expiring."""
        self._has_expired_during_run = False
        """Whether the lease has expired during the current run, even if it was extended right afterwards."""

    def extend(self, until: float, now: float) -> None:
        """Extend the lease, noting whether it had already expired."""
        self._has_expired_during_run |= self.until <= now
        self.until = max(self.until, until)

    def begin_run(self) -> None:
        """Forget earlier expiries at the start of a new run."""
        self._has_expired_during_run = False

    def may_have_expired(self, now: float) -> bool:
        """Return whether the container's guard may have seen the lease expire during the current run."""
        return self._has_expired_during_run or self.until <= now + STOP_AHEAD_S
