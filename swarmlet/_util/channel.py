"""A channel carries messages both ways between somebody who asks and the handler that serves them.

The handler calls `accept`, or refuses by raising before that. The conversation is over when the handler returns, and
the handler is cancelled when the asker is gone. A client's connection is a channel, and so is a stream between peers.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class Channel(Protocol):
    async def accept(self) -> None:
        """Once, before anything is sent or received."""

    async def send(self, message: bytes) -> None:
        """Waits for a reader that is behind. One task at a time sends."""

    async def receive(self) -> bytes: ...


async def alongside(main: Coroutine[Any, Any, T], *others: Coroutine[Any, Any, object]) -> T:
    """The result of `main`. The others end with it, and the first failure of any of them is raised as it is."""
    try:
        async with asyncio.TaskGroup() as group:
            running = [group.create_task(each) for each in others]
            result = await main
            for each in running:
                each.cancel()
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return result
