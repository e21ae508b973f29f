"""Broadcast container events to subscribers that read at their own pace.

A subscriber that falls `EVENTS_WAITING_MAX` events behind gets RESYNC in place of its backlog, so queues are bounded
and no event is lost silently.
"""

import asyncio
from collections.abc import AsyncGenerator

from swarmlet.node.runtime.interface import RESYNC, ContainerEvent

EVENTS_WAITING_MAX = 4_096


class EventFanout:
    """Broadcaster of container events. A new subscriber's first RESYNC waits until the source is connected."""

    def __init__(self, connected: bool) -> None:
        self._connected = connected
        self._closed = False
        self._subscriber_queues: set[asyncio.Queue[ContainerEvent | None]] = set()

    def mark_connected(self) -> None:
        """Mark the event source as connected and send RESYNC to every subscriber."""
        self._connected = True
        self.broadcast(RESYNC)

    def mark_disconnected(self) -> None:
        """Mark the event source as disconnected."""
        self._connected = False

    def broadcast(self, event: ContainerEvent) -> None:
        """Queue an event for every subscriber."""
        for queue in self._subscriber_queues:
            if queue.full():
                # The subscriber has fallen behind. Replace its backlog with RESYNC, which makes it list the containers.
                while not queue.empty():
                    queue.get_nowait()
                queue.put_nowait(RESYNC)
            else:
                queue.put_nowait(event)

    async def subscribe(self) -> AsyncGenerator[ContainerEvent, None]:
        """Subscribe and yield events until the broadcaster is closed."""
        queue: asyncio.Queue[ContainerEvent | None] = asyncio.Queue(EVENTS_WAITING_MAX)
        self._subscriber_queues.add(queue)
        if self._connected:
            queue.put_nowait(RESYNC)
        try:
            while not self._closed and (event := await queue.get()) is not None:
                yield event
        finally:
            self._subscriber_queues.discard(queue)

    def close(self) -> None:
        """End all subscriptions."""
        self._closed = True
        for queue in self._subscriber_queues:
            if queue.full():
                queue.get_nowait()
            # None marks the end of the stream.
            queue.put_nowait(None)
