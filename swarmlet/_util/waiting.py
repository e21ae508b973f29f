"""What loops and requests wait for: a moment that moves, a change, a number that grows."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf

EARLY_S_MAX = 0.02
"""The alarm may ring too early by so much: under load the moment moves with each event, and the timer now and then."""
TIMER_STEP_S = 0.001
"""Timers of the event loop are rounded to it: without it they would ring too early, and again and again."""
STARTED_AT = time.monotonic()
"""Multiples are counted from here, so that several agents on one machine do not wake together."""


class Alarm:
    """Rings when a core next wants to be told the time: a moment that nearly every event moves.

    What a core waits for is mostly an answer, and the moment is when it would be missed: on a healthy cluster it
    hardly ever comes. A loop that slept until the moment it knew first, or looked every few milliseconds, would cost an
    agent at rest more than all that it does.
    """

    def __init__(self) -> None:
        self._at = inf
        self._timer: asyncio.TimerHandle | None = None
        self._rung = asyncio.Event()

    def set(self, at: float) -> None:
        """Ring at this moment, not at the one that was set before."""
        if self._at <= at <= self._at + EARLY_S_MAX:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._at = at
        delay_s = max(at - time.monotonic(), 0.0) + TIMER_STEP_S
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.ring)

    def ring(self) -> None:
        """Now, whatever was set."""
        if self._timer is not None:
            self._timer.cancel()
        self._at, self._timer = inf, None
        self._rung.set()

    async def wait(self) -> None:
        """Until it rings; at once if it has rung since the last time."""
        await self._rung.wait()
        self._rung.clear()


class Signal:
    """Wakes whoever waits for a change. What changed they read for themselves: loops here are level-triggered."""

    def __init__(self) -> None:
        self.listeners: set[asyncio.Event] = set()

    def set(self) -> None:
        for listener in self.listeners:
            listener.set()


@contextmanager
def listening(*signals: Signal) -> Iterator[asyncio.Event]:
    """One event that any of the signals sets, while the block runs. The listener clears it before it looks."""
    event = asyncio.Event()
    for signal in signals:
        signal.listeners.add(event)
    try:
        yield event
    finally:
        for signal in signals:
            signal.listeners.discard(event)


async def wait_at_most(event: asyncio.Event, timeout_s: float) -> bool:
    """Whether the event was set within the time."""
    try:
        async with asyncio.timeout(max(timeout_s, 0.0)):
            await event.wait()
    except TimeoutError:
        return False
    return True


async def next_multiple_of(interval_s: float) -> None:
    """For loops that look at something now and then: all wake in one turn, as a wake-up costs more than their work."""
    await asyncio.sleep(interval_s - (time.monotonic() - STARTED_AT + TIMER_STEP_S) % interval_s + TIMER_STEP_S)


class Watermark:
    """A number that grows, and those who wait until it has reached theirs.

    Each is woken once, when its time has come: with a thousand writes under way, waking all of them at every step to
    look for themselves would cost a million looks.
    """

    def __init__(self, value: int = 0) -> None:
        self.value = value
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._order = count()
        self._given_up = 0
        """Of those in the heap: their time is over."""

    def advance(self, value: int) -> None:
        self.value = value
        while self._waiting and self._waiting[0][0] <= value:
            _, _, reached = heappop(self._waiting)
            if reached.done():
                self._given_up -= 1
            else:
                reached.set_result(None)

    async def reach(self, value: int, timeout_s: float) -> bool:
        """Whether it was reached within the time."""
        if self.value >= value:
            return True
        reached: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heappush(self._waiting, (value, next(self._order), reached))
        try:
            async with asyncio.timeout(max(timeout_s, 0.0)):
                await reached
        except TimeoutError:
            return self.value >= value
        finally:
            if reached.cancelled():
                self._forget_given_up()
        return True

    def _forget_given_up(self) -> None:
        """Now and then, so that nothing piles up while the number stands still."""
        self._given_up += 1
        if 2 * self._given_up > len(self._waiting):
            self._waiting = [each for each in self._waiting if not each[2].done()]
            heapify(self._waiting)
            self._given_up = 0
