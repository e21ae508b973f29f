"""Apply a task's restart policy: decide whether and when its container restarts. No I/O.

Every exit or refused start uses one attempt. The delay doubles with each consecutive attempt, with per-task jitter so
that tasks that failed together do not restart together. A run that stays healthy for `restart_reset_after_s` resets the
counts.

After too many consecutive failures a task is parked: it reports the reason and is retried at growing intervals, or on
request. A crash loop is reported long before that. With `on_crash_loop: page` a task is never parked.
"""

from math import inf
from zlib import crc32

from swarmlet.model.ids import TaskId
from swarmlet.model.quantities import format_duration
from swarmlet.model.signals import SIGNAL_MAX, signal_name
from swarmlet.model.spec import CrashLoopAction, RestartCondition, RestartPolicy
from swarmlet.node.settings import NodeSettings

UNRUNNABLE_EXIT_CODES = (126, 127)
"""Shell exit codes for "not executable" and "not found"."""

SIGNAL_EXIT_BASE = 128
"""Exit codes above this mean that signal (code - 128) killed the process."""


def describe_exit(exit_code: int | None, reason: str = "") -> str:
    """Describe an exit for users, from its exit code and an optional reason."""
    if exit_code is None:
        return reason or "exited with unknown status"
    description = f"exited with status {exit_code}"
    if SIGNAL_EXIT_BASE < exit_code <= SIGNAL_EXIT_BASE + SIGNAL_MAX:
        description += f" ({signal_name(exit_code - SIGNAL_EXIT_BASE)})"
    return f"{reason}, {description}" if reason else description


class RestartTracker:
    """Restart backoff and crash loop detection for one task."""

    def __init__(self, settings: NodeSettings, task: TaskId) -> None:
        self.count = 0
        """Restarts since this node started or adopted the task."""
        self.has_given_up = False
        """The container has exited and the policy allows no restart."""
        self.due_at: float | None = None
        """The earliest time of a pending restart."""
        self.parked = False
        """The task has failed so often that it is retried only rarely."""
        self.message = ""
        self.failure = ""
        """Why the last run failed. Cleared once the task has been healthy long enough."""
        self.crash_loop_until: float | None = None
        """Set during a crash loop, which ends when the task is healthy at or after this time."""
        self._crash_count = 0
        """The exits that count towards a crash loop."""
        self._settings = settings
        self._task = task
        self._attempts_in_a_row = 0
        """Restarts since the task was last healthy for long, also after successful exits. It sets the backoff."""
        self._failed_in_a_row = 0
        """Consecutive exits that were failures. Too many park the task."""
        self._unrunnable_in_a_row = 0
        """Consecutive attempts in which the program could not even start. These have a limit of their own."""
        self._parked_in_a_row = 0
        """Consecutive restarts of a parked task. It sets the backoff while the task is parked."""
        self._has_run = False
        """The last attempt was a real run rather than a refused start."""

    def can_restart(self, policy: RestartPolicy) -> bool:
        """Return whether a failure now would be followed by a restart."""
        if policy.condition is RestartCondition.NEVER:
            return False
        is_unlimited = policy.attempts_max == 0
        return is_unlimited or self._attempts_in_a_row < policy.attempts_max

    def record_exit(
        self,
        policy: RestartPolicy,
        failed: bool,
        healthy_for_s: float,
        why: str,
        now: float,
        *,
        unrunnable: bool = False,
        refused: bool = False,
        has_check: bool = False,
    ) -> None:
        """Record an exit or a `refused` start, and schedule a restart if the policy allows it.

        `why` describes the exit for users. `unrunnable` means that the program cannot be executed. `has_check` means
        that a health check or a port has shown the run's health.
        """
        self._has_run = not refused
        if healthy_for_s >= self._settings.restart_reset_after_s:
            self._forget_failures()
        self._failed_in_a_row = self._failed_in_a_row + 1 if failed else 0
        self.failure = why if failed else ""
        self._unrunnable_in_a_row = self._unrunnable_in_a_row + 1 if unrunnable or refused else 0

        # A database exits with status 0 when it is told to shut down, which has not completed any work. A script has no
        # check, or passes it only briefly when it runs again.
        was_server = has_check and healthy_for_s >= self._settings.brief_run_s
        if policy.condition is RestartCondition.UNLESS_COMPLETED:
            is_success_final = not was_server
        else:
            is_success_final = policy.condition is RestartCondition.ON_FAILURE

        if policy.condition is RestartCondition.NEVER:
            self._give_up(f"{why}; its restart policy is 'no'")
        elif is_success_final and not failed:
            self._give_up(why)
        elif not self.can_restart(policy):
            self._give_up(f"{why}; all {policy.attempts_max} attempts of its restart policy are used up")
        else:
            self._attempts_in_a_row += 1
            self._schedule_restart(why, now, never_parks=policy.on_crash_loop is CrashLoopAction.PAGE)
            self._count_crash(failed, healthy_for_s)

    def _count_crash(self, failed: bool, healthy_for_s: float) -> None:
        """Count an exit towards a crash loop. A successful run that lasted long enough ends the loop instead."""
        settings = self._settings
        assert self.due_at is not None
        self._crash_count += 1
        if not failed and healthy_for_s >= settings.brief_run_s:
            self.leave_crash_loop()
        elif self._crash_count >= settings.crash_loop_after:
            # To leave the loop, the task must stay healthy for twice as long as last time. Otherwise a task that
            # crashes at long intervals would seem to recover in between.
            self.crash_loop_until = self.due_at + max(settings.crash_loop_over_s, 2 * healthy_for_s)

    def leave_crash_loop(self) -> None:
        """Clear the crash loop state."""
        self._crash_count = 0
        self.crash_loop_until = None

    def _schedule_restart(self, exit_description: str, now: float, *, never_parks: bool) -> None:
        """Set the time and message of the next restart.

        A task that has failed too often is parked, which means that it is retried only at long intervals. `never_parks`
        is set for `on_crash_loop: page`, which keeps restarting the task and raises an alert instead.
        """
        settings = self._settings
        # Map the jitter from the range 0 to 1 onto a factor of 1 plus or minus `restart_jitter`.
        jitter_factor = 1 + settings.restart_jitter * (2 * self._jitter() - 1)
        has_failed_too_often = self._failed_in_a_row >= settings.park_after
        is_unrunnable = self._unrunnable_in_a_row >= settings.park_unrunnable_after
        self.parked = not never_parks and (has_failed_too_often or is_unrunnable)

        if self.parked:
            self._parked_in_a_row += 1
            delay_s = settings.parked.delay_s(self._parked_in_a_row) * jitter_factor
            outcome = f"parked after {self._failed_in_a_row} failures in a row, for {format_duration(delay_s)}"
        else:
            self._parked_in_a_row = 0
            delay_s_max = settings.paged_delay_s_max if never_parks else inf
            delay_s = min(settings.restart.delay_s(self._attempts_in_a_row), delay_s_max) * jitter_factor
            outcome = f"restarting in {delay_s:.3g} s"
            if never_parks:
                outcome += " (on_crash_loop: page)"
        self.due_at = now + delay_s
        self.message = f"{exit_description}; {outcome}"

    def _jitter(self) -> float:
        """Return a deterministic jitter value from 0 to 1 for this task and attempt."""
        return crc32(f"{self._task}/{self._attempts_in_a_row}".encode()) / 0xFFFFFFFF

    def record_start(self) -> None:
        """Record that a start has begun, counting it as a restart if it follows a run."""
        if self.due_at is not None:
            if self._has_run:
                self.count += 1
            self.due_at = None

    def retry(self, now: float) -> None:
        """Skip the remaining backoff and reset the failure counts, at a user's request."""
        self._forget_failures()
        self.parked = False
        if self.due_at is not None:
            self.due_at = now

    def cancel_pending_restart(self) -> None:
        """Cancel the pending restart, because the container is running."""
        self.due_at = None
        self.has_given_up = False
        self.parked = False
        self.message = ""

    def _forget_failures(self) -> None:
        self.leave_crash_loop()
        self.failure = ""
        self._attempts_in_a_row = 0
        self._failed_in_a_row = 0
        self._unrunnable_in_a_row = 0
        self._parked_in_a_row = 0

    def _give_up(self, message: str) -> None:
        self.has_given_up = True
        self.leave_crash_loop()
        self.message = message
        self.due_at = None
