"""Time-outs of many short waits, by one timer for all of them."""

import asyncio
import time
from collections.abc import Awaitable
from typing import Any, TypeVar

GRAIN_S = 0.1
"""A wait may take so much longer than it should."""

T = TypeVar("T")


class TimeLimits:
    """As `asyncio.timeout`, whose timer costs 15 µs on uvloop each time, and the rest of it 4: a tenth of what a
    proxied connection does. A task waits for one thing at a time."""

    def __init__(self) -> None:
        self._until: dict[asyncio.Task[Any], float] = {}
        self._overdue: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None

    async def within(self, limit_s: float, work: Awaitable[T]) -> T:
        """Raises `TimeoutError`."""
        task = asyncio.current_task()
        assert task is not None and task not in self._until
        self._until[task] = time.monotonic() + limit_s
        if self._timer is None:
            self._look_later()
        try:
            return await work
        except asyncio.CancelledError as cancelled:
            if task in self._overdue and task.cancelling() == 1:  # nobody else wants it to end
                raise TimeoutError from cancelled
            raise
        finally:
            self._until.pop(task, None)
            if task in self._overdue:
                self._overdue.remove(task)
                task.uncancel()

    def _look_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(GRAIN_S, self._look)

    def _look(self) -> None:
        now, self._timer = time.monotonic(), None
        for task in [task for task, until in self._until.items() if until <= now]:
            del self._until[task]
            self._overdue.add(task)
            task.cancel()
        if self._until:
            self._look_later()
