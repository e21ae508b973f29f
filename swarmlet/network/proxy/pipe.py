"""Two connections joined: what arrives on one leaves on the other.

Rules:
- Bytes go straight from `data_received` to the other side's `write`; no task, no queue of our own.
- Flow control both ways: while a side's write buffer is above its limit, the other side is not read.
- An end (FIN) of one direction is passed on and the other direction stays open; when both have ended, both sides are
  closed after what is buffered has left. A reset of one side resets the other.
- A side is not read before it is joined, so what a client sends early waits in the kernel.
"""

import asyncio
from collections.abc import Callable
from typing import cast

from swarmlet._util.connection_budget import BUFFER_BYTES_MAX
from swarmlet.cluster.transport.sockets import HasDescriptor, is_lost, reset_on_close
from swarmlet.network.proxy.sockets import watch_silence


class WatchedConnection(asyncio.Protocol):
    """A connection with a client or a task, whose other end may vanish without a word."""

    __slots__ = ("_is_watched", "transport")

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self._is_watched = False

    def reset(self) -> None:
        """Unless it has no connection."""
        if self.transport is not None:
            reset(self.transport)

    def end_if_lost(self) -> None:
        """Called now and then by the owner."""
        if self.transport is None:
            return
        connected = self.transport.get_extra_info("socket")
        if is_lost(connected):
            reset(self.transport)
        elif not self._is_watched and connected is not None and connected.fileno() >= 0:
            self._is_watched = True  # not from the start: most connections are over by now
            watch_silence(connected)


class Pipe(WatchedConnection):
    """One side. `on_lost` is called once when its connection is gone."""

    __slots__ = (
        "__weakref__",
        "_early",
        "_ended",
        "_greeting",
        "_on_lost",
        "_other",
        "_waits_for",
        "buffer_bytes",
    )

    def __init__(
        self,
        on_lost: Callable[["Pipe"], None],
        waits_for: "Pipe | None" = None,
        buffer_bytes: int = BUFFER_BYTES_MAX,
        greeting: bytes = b"",
    ) -> None:
        """With `waits_for`, it is joined to that side as soon as it is connected itself.

        `buffer_bytes`: what may wait here to be written; one read of uvloop's size may come on top of it. `greeting`:
        what is written before all else.
        """
        super().__init__()
        self._on_lost = on_lost
        self._waits_for, self._greeting = waits_for, greeting
        self._other: asyncio.Transport | None = None
        self._early: list[bytes] = []
        """What the loop had read before it was told not to: a read or two, kept until the join."""
        self._ended = False
        self.buffer_bytes = buffer_bytes

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have the methods but not the class.
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=self.buffer_bytes)
        self.transport.pause_reading()
        if self._greeting:
            self.transport.write(self._greeting)
        waits_for, self._waits_for = self._waits_for, None
        if waits_for is not None:
            join(waits_for, self)

    def data_received(self, data: bytes) -> None:
        other = self._other
        if other is not None:
            other.write(data)
            return
        self._early.append(data)
        if self.transport is not None:
            self.transport.pause_reading()

    def eof_received(self) -> bool:
        self._ended = True
        return self._other is None or self._pass_end_on(self._other)

    def pause_writing(self) -> None:
        if self._other is not None:
            self._other.pause_reading()

    def resume_writing(self) -> None:
        if self._other is not None and not self._other.is_closing():
            self._other.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        other, self._other, self.transport = self._other, None, None
        if other is not None and not other.is_closing():
            if exc is not None:
                reset(other)
            else:
                other.close()
        waits_for, self._waits_for = self._waits_for, None
        if waits_for is not None:
            # It was given up before it was ever connected: the side it was made for goes too.
            waits_for.reset()
        self._on_lost(self)

    def _pass_early_on(self, other: asyncio.Transport) -> None:
        early, self._early = self._early, []
        for data in early:
            other.write(data)

    def _pass_end_on(self, other: asyncio.Transport) -> bool:
        """False: both directions are complete, and this side's transport is to be closed too."""
        if cast(Pipe, other.get_protocol())._ended:
            other.close()  # after what is still buffered has left
            return False
        if not other.is_closing():
            other.write_eof()
        return True


def join(one: Pipe, two: Pipe) -> None:
    """Connect two sides; if one is gone already, the other one goes too."""
    if one.transport is None or two.transport is None:
        one.reset()
        two.reset()
        return
    one._other, two._other = two.transport, one.transport
    for transport in (one.transport, two.transport):
        if not transport.is_closing():
            transport.resume_reading()
    # After that: early bytes may fill a buffer, and then their sender is to stay paused.
    one._pass_early_on(two.transport)
    two._pass_early_on(one.transport)
    for side, other in ((one, two.transport), (two, one.transport)):
        if side._ended:
            side._pass_end_on(other)


def reset(transport: asyncio.Transport) -> None:
    """Close at once and let the other end know that it is no regular end."""
    connected = cast(HasDescriptor | None, transport.get_extra_info("socket"))
    if connected is not None and connected.fileno() >= 0:
        reset_on_close(connected)
    transport.abort()
