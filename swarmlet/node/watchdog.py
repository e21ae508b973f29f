"""Sees when the event loop is stuck, while it is: a thread that looks at it each 100 ms.

A stuck loop delays Raft heartbeats, probes and proxied bytes at once, and from inside it can't be seen. Where the
thread finds the loop at work it hands it a callback; if that has not run in time it samples the loop thread's stack,
which names the culprit. A loop that runs no Python at that moment is left alone: it waits, or goes on in an instant.

What counts: the delay of the answer, less what was not the loop's doing:
- the time its thread waited for a CPU (run-queue delay, the second number of `/proc/self/task/TID/schedstat`; a
  kernel without it makes this 0): on an overloaded machine everything is late and no stack explains it;
- the time by which this thread itself woke late, unless this process burned CPU meanwhile: a stopped or starved
  process is not stuck, one whose loop holds the interpreter lock in C code is. A sleep that ends very late counts
  as late from its beginning, since the process may have been stopped at any moment of it.
A stall of `THRESHOLD_S` plus one beat is always found; one between the two only if a beat falls into its beginning.

At rest a beat costs one wake-up of this thread and none of the loop's: 0.1 % of a core where a wake-up costs 100 µs, as
on a small virtual machine. That price sets its interval. A node that no quorum waits for pauses a second between two
beats, and so misses most stalls that are shorter.
"""

import asyncio
import linecache
import sys
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Self

import structlog
from msgspec import Struct

log = structlog.get_logger()

THRESHOLD_S = 0.1
RELAXED_PAUSE_S = 1.0
FRAMES_MAX = 16
"""Of a sampled stack, the innermost ones: deeper than that is the event loop itself."""
STUCK_SLICE_S = 0.02
"""While an answer is overdue it is looked for this often."""
STUCK_AFTER_S = 5.0
"""A stall this long is told while it lasts: it may never end."""


def queued_s(native_thread_id: int) -> float:
    """How long a thread has waited for a CPU so far."""
    try:
        return int(Path(f"/proc/self/task/{native_thread_id}/schedstat").read_text().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):
        return 0.0


class Beat(Struct):
    """One question to the loop, and what the clocks said when it was asked."""

    cpu_s: float
    queued_s: float
    sent_at: float = 0.0
    answered_at: float | None = None
    watched_s: float = 0.0
    """For so long since then the process has certainly run."""

    def answer(self) -> None:
        self.answered_at = time.monotonic()


class Watchdog:
    """Made and entered in the loop's thread."""

    def __init__(self, beat_s: float = 0.1, is_urgent: Callable[[], bool] = lambda: True) -> None:
        """`is_urgent`: whether others would feel a short stall of this node. The thread asks it."""
        assert 0 < beat_s <= THRESHOLD_S
        self.stalls = 0
        self._beat_s, self._is_urgent = beat_s, is_urgent
        self._loop = asyncio.get_running_loop()
        self._loop_thread = threading.get_ident()
        self._native_id = threading.get_native_id()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Waits for the thread, which looks up once a beat."""
        self._stopping.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._stopping.is_set():
            if not self._is_urgent() and self._stopping.wait(RELAXED_PAUSE_S):
                return
            if self._loop_is_idle() and not self._loop.is_closed():
                time.sleep(self._beat_s)
                continue
            beat = Beat(time.process_time(), queued_s(self._native_id))
            try:
                self._loop.call_soon_threadsafe(beat.answer)
            except RuntimeError:
                return  # the loop is closed: nothing left to watch
            beat.sent_at = time.monotonic()
            self._sleep(beat, self._beat_s)
            stack = self._await_answer(beat)
            late_s = time.monotonic() - beat.sent_at - beat.watched_s
            if beat.answered_at is not None and beat.answered_at - beat.sent_at > THRESHOLD_S:
                self._judge(beat, beat.answered_at - beat.sent_at, late_s, stack)

    def _loop_is_idle(self) -> bool:
        """Whether its thread runs nothing but uvloop, which has no Python frames. Other loops are always asked."""
        frame = sys._current_frames().get(self._loop_thread)
        return frame is not None and frame.f_code is asyncio.Runner.run.__code__

    def _await_answer(self, beat: Beat) -> str:
        """Returns the loop's stack if the answer took too long."""
        stack, told = "", False
        while beat.answered_at is None and not self._stopping.is_set() and not self._loop.is_closed():
            if not stack and time.monotonic() - beat.sent_at >= THRESHOLD_S:
                stack = self._sample()
            self._sleep(beat, STUCK_SLICE_S)
            waited_s = time.monotonic() - beat.sent_at
            if not told and beat.watched_s > STUCK_AFTER_S:
                told = True
                log.error("event_loop_stuck", so_far_s=round(waited_s, 1), stack=self._sample())
        return stack

    def _sleep(self, beat: Beat, duration_s: float) -> None:
        began = time.monotonic()
        time.sleep(duration_s)
        if time.monotonic() - began < duration_s + THRESHOLD_S:
            beat.watched_s += duration_s

    def _sample(self) -> str:
        frame = sys._current_frames().get(self._loop_thread)
        if frame is None:
            return ""
        stack = "".join(traceback.format_stack(frame)[-FRAMES_MAX:])
        linecache.clearcache()  # the sources of all these modules: 2 MB that would stay until the agent ends
        return stack

    def _judge(self, beat: Beat, delay_s: float, late_s: float, stack: str) -> None:
        starved_s = max(0.0, late_s - (time.process_time() - beat.cpu_s))
        duration_s = delay_s - starved_s - (queued_s(self._native_id) - beat.queued_s)
        if duration_s <= THRESHOLD_S:
            return
        self.stalls += 1
        log.warning("event_loop_stalled", duration_s=round(duration_s, 3), stack=stack or "ended before it was sampled")
