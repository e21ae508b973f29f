"""Let concurrent callers share one call, without giving any of them a result that predates its request."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class SharedCall(Generic[T]):
    """A call that runs once for all callers that arrived before it began.

    Only successes are shared. After a failure or a cancellation, the next caller makes the call itself.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._begun_count = 0
        self._last_success: tuple[int, T] | None = None
        """The number and the result of the last call that succeeded."""

    async def run(self, call: Callable[[], Awaitable[T]]) -> T:
        """Return the result of a call that began after this request. All callers must pass equivalent calls."""
        # A call that is already running may have missed what this caller has just done.
        first_sufficient_number = self._begun_count + 1
        async with self._lock:
            if self._last_success is not None:
                number, result = self._last_success
                if number >= first_sufficient_number:
                    return result
            self._begun_count += 1
            result = await call()
            self._last_success = self._begun_count, result
            return result
