"""The limit on sandboxes that run at the same time, each of which holds a checkout in the leader's memory.

Production and previews have separate slots. A source holds or awaits at most one slot of each kind, and slots are
given in the order of arrival, so a source with many pull requests takes turns with all others.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

PRODUCTION_SLOTS = 4
PREVIEW_SLOTS = 2


class SandboxSlots:
    """The slots of one kind."""

    def __init__(self, count: int) -> None:
        self._slots = asyncio.Semaphore(count)
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """A lock for each source (followed stack). An entry lasts as long as a task holds or awaits it."""

    def must_wait(self, source: str) -> bool:
        """Return whether `hold` would wait now."""
        turn = self._turns.get(source)
        return self._slots.locked() or (turn is not None and turn.locked())

    @asynccontextmanager
    async def hold(self, source: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it during a block. The caller sets the deadline."""
        turn = self._turns.setdefault(source, asyncio.Lock())
        async with turn, self._slots:
            yield
