"""Detect event loop stalls while they happen, from a thread that checks every 100 ms.

A stalled loop delays Raft heartbeats, probes and proxied traffic, and cannot observe that itself. When the loop is
busy, the thread schedules a callback on it. If that runs late, the thread samples the loop's stack to identify the
cause. A loop that is running no Python code is skipped.

The stall duration is the callback's delay minus two things that are not the loop's fault:

- Time its thread waited for a CPU (the second field of `/proc/self/task/TID/schedstat`, or 0 if unavailable). On an
  overloaded machine everything is late.
- Time by which the watchdog thread itself woke late, unless the process used CPU meanwhile. A stopped or starved
  process is not stalled, but one that holds the GIL in C code is. A very late sleep counts as late in full, since the
  process may have been stopped at any point in it.

A stall of `THRESHOLD_S` plus one check interval is always detected; a shorter one only if a check falls at its start.
An idle check wakes only this thread, which costs 0.1 % of a core on a small VM (100 µs per wake-up) and determines the
interval. A node that no quorum depends on pauses a second between checks and misses most shorter stalls.
"""

import asyncio
import gc
import linecache
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Self

import structlog
from msgspec import Struct

log = structlog.get_logger()

THRESHOLD_S = 0.1
"""The event loop counts as stalled if a callback waits longer than this."""
NON_URGENT_PAUSE_S = 1.0
"""The additional pause between checks while a short stall would not affect other nodes."""
FRAMES_MAX = 16
"""Number of innermost stack frames to log; the outer ones are the event loop itself."""
STALL_POLL_S = 0.02
"""Polling interval while the callback is overdue."""
STUCK_AFTER_S = 5.0
"""A stall this long is logged immediately, since it may never end."""
_FRAMES_LOCK = threading.Lock()
"""Held while garbage collection is turned off to read a thread's frames."""


def run_queue_delay_s(native_thread_id: int) -> float:
    """Return the total seconds that a thread has waited for a CPU."""
    try:
        # The second field of schedstat is the time spent on a run queue, in nanoseconds.
        return int(Path(f"/proc/self/task/{native_thread_id}/schedstat").read_text().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):
        return 0.0


class LoopPing(Struct):
    """One ping of the event loop, with the clock readings at the time it was sent."""

    cpu_s: float
    """The CPU time that the whole process had used."""
    queued_s: float
    """The total time that the event loop's thread had waited for a CPU."""
    sent_at: float = 0.0
    answered_at: float | None = None
    watched_s: float = 0.0
    """Time since the ping during which the watchdog thread woke on time, so that the process was certainly running."""

    def acknowledge(self) -> None:
        """Record that the event loop has run the ping's callback."""
        self.answered_at = time.monotonic()


class EventLoopWatchdog:
    """Context manager that logs event loop stalls. Create and enter it on the loop's thread."""

    def __init__(self, beat_s: float = 0.1, *, is_urgent: Callable[[], bool]) -> None:
        """Create a watchdog that checks the event loop every `beat_s` seconds.

        `is_urgent`, called from the watchdog thread, returns whether a short stall would affect other nodes.
        """
        assert 0 < beat_s <= THRESHOLD_S
        self.stalls = 0
        self._check_interval_s = beat_s
        self._is_urgent = is_urgent
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._loop_native_thread_id = threading.get_native_id()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the thread and wait for it, which takes up to one check interval."""
        self._stopping.set()
        self._thread.join()

    def _watch(self) -> None:
        """Ping the event loop whenever it is busy, and report late answers. Runs in the watchdog thread."""
        while not self._stopping.is_set():
            # While a short stall would harm no other node, pause between checks. The pause ends early on a stop.
            if not self._is_urgent() and self._stopping.wait(NON_URGENT_PAUSE_S):
                return
            # An idle loop needs no ping. A closed loop gets one, whose failure ends this thread.
            if self._loop_is_idle() and not self._loop.is_closed():
                time.sleep(self._check_interval_s)
                continue

            # Schedule a callback on the event loop, and wait until it has run.
            ping = LoopPing(time.process_time(), run_queue_delay_s(self._loop_native_thread_id))
            try:
                self._loop.call_soon_threadsafe(ping.acknowledge)
            except RuntimeError:
                return  # the loop is closed: nothing left to watch
            ping.sent_at = time.monotonic()
            self._sleep_and_count_watched_time(ping, self._check_interval_s)
            stack = self._wait_for_callback(ping)

            # During the unwatched time, this thread woke late too, so the whole process may have been suspended.
            unwatched_s = time.monotonic() - ping.sent_at - ping.watched_s
            if ping.answered_at is not None and ping.answered_at - ping.sent_at > THRESHOLD_S:
                self._report_if_stalled(ping, ping.answered_at - ping.sent_at, unwatched_s, stack)

    def _loop_is_idle(self) -> bool:
        """Return whether the loop's thread is inside uvloop, running no Python callback. False for other loops."""
        frame = find_frame(self._loop_thread)
        # uvloop is C code, so while it runs no callback, the innermost Python frame is the one that started it.
        return frame is not None and frame.f_code is asyncio.Runner.run.__code__

    def _wait_for_callback(self, ping: LoopPing) -> str:
        """Wait for the callback, and return the loop's stack if it took too long."""
        stack = ""
        is_logged = False
        while ping.answered_at is None and not self._stopping.is_set() and not self._loop.is_closed():
            if not stack and time.monotonic() - ping.sent_at >= THRESHOLD_S:
                stack = format_stack_of(self._loop_thread)
            self._sleep_and_count_watched_time(ping, STALL_POLL_S)
            waited_s = time.monotonic() - ping.sent_at
            if not is_logged and ping.watched_s > STUCK_AFTER_S:
                is_logged = True
                log.error("event_loop_stuck", elapsed_s=round(waited_s, 1), stack=format_stack_of(self._loop_thread))
        return stack

    def _sleep_and_count_watched_time(self, ping: LoopPing, duration_s: float) -> None:
        """Sleep, and add the duration to the ping's watched time unless this thread woke very late."""
        sleep_began_at = time.monotonic()
        time.sleep(duration_s)
        if time.monotonic() - sleep_began_at < duration_s + THRESHOLD_S:
            ping.watched_s += duration_s

    def _report_if_stalled(self, ping: LoopPing, delay_s: float, unwatched_s: float, stack: str) -> None:
        """Log a stall if the callback's delay exceeds the threshold after the host's delays are subtracted."""
        # Time in which the process got no CPU is the host's delay, not a stall of the event loop.
        process_cpu_s = time.process_time() - ping.cpu_s
        starved_s = max(0.0, unwatched_s - process_cpu_s)  # the watchdog overslept, and no other thread ran either
        waited_for_cpu_s = run_queue_delay_s(self._loop_native_thread_id) - ping.queued_s
        duration_s = delay_s - starved_s - waited_for_cpu_s
        if duration_s <= THRESHOLD_S:
            return
        self.stalls += 1
        log.warning("event_loop_stalled", duration_s=round(duration_s, 3), stack=stack or "ended before it was sampled")


def find_frame(thread: int) -> FrameType | None:
    """Return the frame that a thread is running."""
    with _without_garbage_collection():
        return sys._current_frames().get(thread)


def format_stack_of(thread: int) -> str:
    """Return the innermost frames of another thread's stack, or an empty string if it has none."""
    summaries: list[traceback.FrameSummary] = []
    with _without_garbage_collection():
        frame = sys._current_frames().get(thread)
        while frame is not None and len(summaries) < FRAMES_MAX:
            code = frame.f_code
            summaries.append(traceback.FrameSummary(code.co_filename, frame.f_lineno, code.co_name, lookup_line=False))
            frame = frame.f_back
    stack = "".join(traceback.format_list(summaries[::-1]))
    linecache.clearcache()  # otherwise 2 MB of module sources would stay cached
    return stack


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Keep the collector off while another thread's frames are read.

    Python 3.11 may collect while it creates a frame object. A finalizer can then let the other thread return from that
    frame, which ends in SIGSEGV. Freeing a thread-local inside `sys._current_frames` deadlocks (CPython #106883).
    """
    with _FRAMES_LOCK:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()
