"""Control messages that have a response. Each starts with a number, which its `ControlKind.QUERY_RESULT` repeats."""

import asyncio
from itertools import count
from typing import Any

from swarmlet.dataplane.protocol.messages import ControlKind, write_message


class PendingQueries:
    """The queries to data plane processes that await their results."""

    def __init__(self) -> None:
        self._numbers = count()
        self._waiting: dict[int, asyncio.Future[Any]] = {}

    async def ask(self, process: asyncio.StreamWriter, kind: ControlKind, *fields: object) -> Any:
        """Send a query and return its result. The caller sets the timeout."""
        number = next(self._numbers)
        self._waiting[number] = asyncio.get_running_loop().create_future()
        try:
            write_message(process, kind, number, *fields)
            return await self._waiting[number]
        finally:
            del self._waiting[number]

    def on_result(self, number: int, result: object) -> None:
        """Complete the pending query with this number."""
        if (waiting := self._waiting.get(number)) is not None and not waiting.done():
            waiting.set_result(result)
