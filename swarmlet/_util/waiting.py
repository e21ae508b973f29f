"""Asyncio wait primitives: a resettable timer, a change notification and a monotonic counter."""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf

EARLY_S_MAX = 0.02
"""How early the timer may fire. This avoids rescheduling it on every event under load."""
TIMER_STEP_S = 0.001
"""The event loop's timer resolution. It is added to delays so that timers do not repeatedly fire early."""
STARTED_AT = time.monotonic()
"""The origin for aligned intervals. It differs per process, so agents on one machine do not wake together."""


class DeadlineTimer:
    """A resettable timer for a state machine's next deadline.

    Nearly every event moves the deadline, and in a healthy cluster it is rarely reached. Waking at outdated deadlines
    or polling would dominate an idle agent's CPU usage.
    """

    def __init__(self) -> None:
        self._deadline = inf
        self._timer: asyncio.TimerHandle | None = None
        self._fired = asyncio.Event()

    def set(self, at: float) -> None:
        """Schedule the timer for a monotonic time, replacing the previous deadline."""
        # If the deadline has moved only slightly later, keep the running timer and let it fire early.
        if self._deadline <= at <= self._deadline + EARLY_S_MAX:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._deadline = at
        delay_s = max(at - time.monotonic(), 0.0) + TIMER_STEP_S
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.fire)

    def fire(self) -> None:
        """Fire the timer now and clear its deadline."""
        if self._timer is not None:
            self._timer.cancel()
        self._deadline = inf
        self._timer = None
        self._fired.set()

    async def wait(self) -> None:
        """Wait until the timer fires. Return immediately if it has fired since the last call."""
        await self._fired.wait()
        self._fired.clear()


class ChangeSignal:
    """A change notification without a payload. Listeners are level-triggered and reread the state themselves."""

    def __init__(self) -> None:
        self.listeners: set[asyncio.Event] = set()

    def notify(self) -> None:
        """Wake all listeners."""
        for listener in self.listeners:
            listener.set()


@contextmanager
def subscribe_to_signals(*signals: ChangeSignal) -> Iterator[asyncio.Event]:
    """Yield an event that is set by any of the signals. Clear it before reading the state."""
    event = asyncio.Event()
    for signal in signals:
        signal.listeners.add(event)
    try:
        yield event
    finally:
        for signal in signals:
            signal.listeners.discard(event)


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait for an event, and return whether it was set before the timeout."""
    try:
        async with asyncio.timeout(max(timeout_s, 0.0)):
            await event.wait()
    except TimeoutError:
        return False
    return True


async def wait_until(condition: Callable[[], object], *signals: ChangeSignal) -> None:
    """Wait until a condition holds, checking it now and after each of the signals."""
    with subscribe_to_signals(*signals) as changed:
        while not condition():
            await changed.wait()
            changed.clear()


def seconds_until_next_interval(interval_s: float) -> float:
    """Return the time until the next multiple of an interval, so that polling loops share one wakeup."""
    # A timer may fire up to one step early. Counting from one step ahead keeps the caller from waking twice for the
    # same multiple.
    since_last_multiple_s = (time.monotonic() - STARTED_AT + TIMER_STEP_S) % interval_s
    return interval_s - since_last_multiple_s + TIMER_STEP_S


async def sleep_until_next_interval(interval_s: float) -> None:
    """Sleep until the next multiple of an interval."""
    await asyncio.sleep(seconds_until_next_interval(interval_s))


class AwaitableCounter:
    """A monotonically increasing number that tasks can wait on.

    Each waiter is woken only once, when its target is reached. Waking all waiters at every step would be quadratic.
    """

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        """A heap of (target value, arrival number, future). The arrival number breaks ties between equal targets."""
        self._arrival_numbers = count()
        self._abandoned_count = 0
        """Number of waiters in the heap that timed out or were cancelled."""

    def advance(self, value: int) -> None:
        """Raise the counter, and wake the coroutines that wait for a value that it has now reached."""
        self.value = value
        while self._waiting and self._waiting[0][0] <= value:  # the lowest target value
            _, _, reached = heappop(self._waiting)
            if reached.done():  # its waiter has timed out or was cancelled
                self._abandoned_count -= 1
            else:
                reached.set_result(None)

    async def wait_until_reached(self, value: int, timeout_s: float) -> bool:
        """Wait for the counter to reach a target, and return whether it did before the timeout."""
        if self.value >= value:
            return True
        reached: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heappush(self._waiting, (value, next(self._arrival_numbers), reached))
        try:
            async with asyncio.timeout(max(timeout_s, 0.0)):
                await reached
        except TimeoutError:
            return self.value >= value
        finally:
            if reached.cancelled():
                self._prune_abandoned()
        return True

    def _prune_abandoned(self) -> None:
        """Occasionally remove abandoned waiters, so that they do not accumulate while the value stands still."""
        self._abandoned_count += 1
        # Rebuild the heap only once most of it is abandoned, which keeps the amortized cost constant.
        if 2 * self._abandoned_count > len(self._waiting):
            self._waiting = [
                (target, arrival, future) for target, arrival, future in self._waiting if not future.done()
            ]
            heapify(self._waiting)
            self._abandoned_count = 0
