"""Heartbeats: a line on standard error whenever a waiting command has been silent for nearly five seconds.

They come from a thread, so they also cover a single blocking call. Only code inside `during` gets them, which keeps
them out of prompts, sessions and streams.
"""

import math
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from swarmlet.errors import HEARTBEAT_PREFIX, escape_unprintable

SILENCE_S = 4.5
QUIET_SILENCE_S = 60.0
QUIET_SILENCE_S_MAX = 300.0
"""A quiet command's silences double up to this. CI systems end a job after ten silent minutes."""
SAME_WAIT_GAP_S_MAX = 0.1
"""Blocks that follow each other within this time share one silence timer, like the many requests of an upload."""


class Heartbeat:
    """The heartbeat of this process, which has only one standard error."""

    def __init__(self) -> None:
        self.status = ""
        """What the command is waiting for."""
        self._started_at = time.monotonic()
        self._is_muted = False
        self._quiet_silence_s = 0.0
        self._active_lock = threading.Lock()
        self._last_output_at = -math.inf
        self._last_block_ended_at = -math.inf

    @contextmanager
    def during(self, status: str) -> Iterator[None]:
        """Print heartbeats during a block. Inside another such block, the outer status applies."""
        if not self._active_lock.acquire(blocking=False):
            yield
            return
        if time.monotonic() - self._last_block_ended_at > SAME_WAIT_GAP_S_MAX:
            self._last_output_at = time.monotonic()
        self.status = status
        ended = threading.Event()
        try:
            threading.Thread(target=self._run, args=(ended,), daemon=True).start()
            yield
        finally:
            ended.set()
            self._last_block_ended_at = time.monotonic()
            self._active_lock.release()

    @contextmanager
    def muted(self) -> Iterator[None]:
        """Print no heartbeats during a block that shows an animation of its own."""
        self._is_muted = True
        try:
            yield
        finally:
            self._is_muted = False

    def begin_command(self) -> None:
        """Count from now, at the usual pace. One process may run several commands."""
        self._started_at = time.monotonic()
        self._quiet_silence_s = 0.0

    def slow_down(self) -> None:
        """Make the heartbeats rare for the rest of the command, since a log keeps every line."""
        self._quiet_silence_s = self._quiet_silence_s or QUIET_SILENCE_S

    def record_output(self) -> None:
        """Postpone the next heartbeat, because the command has just printed something."""
        self._last_output_at = time.monotonic()

    @property
    def _silence_s(self) -> float:
        return self._quiet_silence_s or SILENCE_S

    def _run(self, ended: threading.Event) -> None:
        """Print the status after every silence without other output, until `ended` is set. Runs in a thread."""
        while not ended.wait(self._last_output_at + self._silence_s - time.monotonic()):
            if time.monotonic() - self._last_output_at < self._silence_s:
                continue
            self._quiet_silence_s = min(2 * self._quiet_silence_s, QUIET_SILENCE_S_MAX)
            self.record_output()
            # Write to the original stderr, because `--watch` captures `sys.stderr` until its refresh has ended.
            if not self._is_muted and sys.__stderr__ is not None:
                line = f"{HEARTBEAT_PREFIX} after {time.monotonic() - self._started_at:.0f} s: {self.status}"
                with suppress(OSError):  # a closed pipe must not print a traceback
                    sys.__stderr__.write(f"{escape_unprintable(line)}\n")


HEARTBEAT = Heartbeat()
