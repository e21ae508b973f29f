"""Cheap timeouts for many short waits, using one shared timer."""

import asyncio
import time
from collections.abc import Awaitable
from typing import Any, TypeVar

RESOLUTION_S = 0.1
"""The timer's resolution: a timeout may fire this much too late."""

T = TypeVar("T")


class CoarseTimeouts:
    """A cheaper, less precise replacement for `asyncio.timeout`, limited to one wait per asyncio task at a time.

    On uvloop, `asyncio.timeout` costs 15 µs for its timer and 4 µs besides, a tenth of a proxied connection's work.
    """

    def __init__(self) -> None:
        self._deadlines: dict[asyncio.Task[Any], float] = {}
        self._overdue: set[asyncio.Task[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None

    async def wait_for(self, limit_s: float, work: Awaitable[T]) -> T:
        """Await `work`, and raise `TimeoutError` if it takes longer than `limit_s`."""
        task = asyncio.current_task()
        assert task is not None and task not in self._deadlines
        self._deadlines[task] = time.monotonic() + limit_s
        if self._timer is None:
            self._schedule_check()
        try:
            return await work
        except asyncio.CancelledError as cancelled:
            # Turn the cancellation into a timeout only if it came from `_expire`, and no other is pending.
            if task in self._overdue and task.cancelling() == 1:
                raise TimeoutError from cancelled
            raise
        finally:
            self._deadlines.pop(task, None)
            if task in self._overdue:
                self._overdue.remove(task)
                task.uncancel()

    def _schedule_check(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(RESOLUTION_S, self._expire)

    def _expire(self) -> None:
        """Cancel the tasks whose deadline has passed, and schedule the next check if any task is still waiting."""
        now = time.monotonic()
        self._timer = None
        for task in [task for task, deadline in self._deadlines.items() if deadline <= now]:
            del self._deadlines[task]
            self._overdue.add(task)
            task.cancel()
        if self._deadlines:
            self._schedule_check()
