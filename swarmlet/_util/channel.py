"""A bidirectional message channel between a client and its handler.

The handler calls `accept`, or rejects the client by raising before that. The channel closes when the handler returns,
and the handler is cancelled when the client disconnects. Both API connections and peer streams are channels.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class Channel(Protocol):
    """The handler's end of a bidirectional message stream."""

    async def accept(self) -> None:
        """Accept the client's stream. Call this once, before sending or receiving."""

    async def send(self, message: bytes) -> None:
        """Send a message, waiting if the reader is slow. Only one task may send at a time."""

    async def receive(self) -> bytes:
        """Wait for the next message."""


async def copy_messages(source: Channel, sink: Channel) -> None:
    """Pass messages on until either channel raises."""
    while True:
        await sink.send(await source.receive())


async def run_with_background(main: Coroutine[Any, Any, T], *background: Coroutine[Any, Any, object]) -> T:
    """Run `main` with background coroutines, cancel them when it finishes, and return its result.

    The first failure of any of them is raised directly, not in an exception group.
    """
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in background]
            result = await main
            for task in tasks:
                task.cancel()
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return result


async def run_all(*coroutines: Coroutine[Any, Any, Any]) -> list[Any]:
    """Run coroutines concurrently and return their results. The first failure cancels the others and is raised."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in coroutines]
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    return [task.result() for task in tasks]
