"""May a task's container be started again, and when? The restart policy, counted. Pure.

Each end of a run (and each start that the engine refused) is an attempt used up; the delay before the next start
doubles with each in a row, moved a little by a number that is the task's own, so that tasks which failed together do
not come back together. A task that has failed too often in a row is parked: it says why, and is tried again ever more
seldom, until it costs nothing; sooner when somebody asks for it. A run that was healthy for `restart_reset_after_s`
wipes the slate. A crash loop is reported long before a task is parked; with `on_crash_loop: page` it never is parked.
"""

from math import inf
from zlib import crc32

from swarmlet.model.ids import TaskId
from swarmlet.model.signals import LAST, signal_name
from swarmlet.model.spec import CrashLoopAction, RestartCondition, RestartPolicy
from swarmlet.node.settings import NodeSettings

CANT_BE_RUN = (126, 127)
"""By the shell's convention: found but not executable, or not found."""

SIGNALLED = 128
"""What exit codes of programs that a signal ended begin after."""


def end_in_words(exit_code: int | None, reason: str = "") -> str:
    """How a run ended; `reason`: what is known of it beside the exit code."""
    if exit_code is None:
        return reason or "ended, nobody saw how"
    words = f"exited with status {exit_code}"
    if SIGNALLED < exit_code <= SIGNALLED + LAST:
        words += f" ({signal_name(exit_code - SIGNALLED)})"
    return f"{reason}, {words}" if reason else words


class Restarts:
    def __init__(self, settings: NodeSettings, task: TaskId) -> None:
        self.count = 0
        """How often it was started again after a run, since this node took the task on (or adopted it)."""
        self.given_up = False
        """It ended and the policy leaves it so."""
        self.due_at: float | None = None
        """The earliest time of the next start, where it ended and is to be started again."""
        self.parked = False
        """It is tried again, but seldom."""
        self.message = ""
        self.failure = ""
        """Why its last run failed; empty once it has been healthy for long enough again."""
        self.crash_loop_until: float | None = None
        """None unless it is in a crash loop. That is over when it is healthy at this time, or later."""
        self._crashes = 0
        self._settings = settings
        self._task = task
        self._in_a_row = 0
        self._failed_in_a_row = 0
        self._unrunnable_in_a_row = 0
        self._parked_in_a_row = 0
        self._has_run = False
        """What ended last was a run, not a start that was refused."""

    def allowed(self, policy: RestartPolicy) -> bool:
        """Would a failure now be followed by a restart?"""
        if policy.condition is RestartCondition.NEVER:
            return False
        return policy.attempts_max == 0 or self._in_a_row < policy.attempts_max

    def ended(
        self,
        policy: RestartPolicy,
        failed: bool,
        healthy_for_s: float,
        why: str,
        now: float,
        *,
        unrunnable: bool = False,
        refused: bool = False,
    ) -> None:
        """A run ended, or its start was `refused`; `why` says so in words. `unrunnable`: the program can't be run."""
        self._has_run = not refused
        if healthy_for_s >= self._settings.restart_reset_after_s:
            self._forget_failures()
        self._failed_in_a_row = self._failed_in_a_row + 1 if failed else 0
        self.failure = why if failed else ""
        self._unrunnable_in_a_row = self._unrunnable_in_a_row + 1 if unrunnable or refused else 0
        if policy.condition is RestartCondition.NEVER:
            self._give_up(f"{why}; its restart policy is 'no'")
        elif policy.condition is RestartCondition.ON_FAILURE and not failed:
            self._give_up(why)
        elif not self.allowed(policy):
            self._give_up(f"{why}; all {policy.attempts_max} restarts of its policy are used up")
        else:
            self._in_a_row += 1
            self._wait(why, now, pages=policy.on_crash_loop is CrashLoopAction.PAGE)
            self._count_crash(failed, healthy_for_s)

    def _count_crash(self, failed: bool, healthy_for_s: float) -> None:
        settings = self._settings
        assert self.due_at is not None
        self._crashes += 1
        if not failed and healthy_for_s >= settings.brief_run_s:
            self.leave_crash_loop()
        elif self._crashes >= settings.crash_loop_after:
            self.crash_loop_until = self.due_at + max(settings.crash_loop_over_s, 2 * healthy_for_s)

    def leave_crash_loop(self) -> None:
        self._crashes, self.crash_loop_until = 0, None

    def _wait(self, why: str, now: float, *, pages: bool) -> None:
        settings = self._settings
        factor = 1 + settings.restart_jitter * (2 * self._spread() - 1)
        self.parked = not pages and (
            self._failed_in_a_row >= settings.park_after or self._unrunnable_in_a_row >= settings.park_unrunnable_after
        )
        if self.parked:
            self._parked_in_a_row += 1
            delay_s = settings.parked.delay_s(self._parked_in_a_row) * factor
            how = f"parked after {self._failed_in_a_row} failures in a row, for {delay_s / 60:.0f} min"
        else:
            self._parked_in_a_row = 0
            delay_s = (
                min(settings.restart.delay_s(self._in_a_row), settings.paged_delay_s_max if pages else inf) * factor
            )
            how = f"starts again after {delay_s:.3g} s" + (" (on_crash_loop: page)" if pages else "")
        self.due_at = now + delay_s
        self.message = f"{why}; {how}"

    def _spread(self) -> float:
        """From 0 to 1: another for each task and each of its restarts, the same whenever it is asked for."""
        return crc32(f"{self._task}/{self._in_a_row}".encode()) / 0xFFFFFFFF

    def begun(self) -> None:
        """A start is under way: count it if it is one after a run."""
        if self.due_at is not None:
            self.count += self._has_run
            self.due_at = None

    def retry(self, now: float) -> None:
        """Somebody asks for it: no more waiting, and its failures so far count for nothing."""
        self._forget_failures()
        self.parked = False
        if self.due_at is not None:
            self.due_at = now

    def forget_end(self) -> None:
        """The container turned out to run after all."""
        self.due_at = None
        self.given_up = False
        self.parked = False
        self.message = ""

    def _forget_failures(self) -> None:
        self.leave_crash_loop()
        self.failure = ""
        self._in_a_row = self._failed_in_a_row = self._unrunnable_in_a_row = self._parked_in_a_row = 0

    def _give_up(self, message: str) -> None:
        self.given_up = True
        self.leave_crash_loop()
        self.message = message
        self.due_at = None
