"""Two plain sockets joined, without the event loop's transports: a client and a task on this very host.

It does what `pipe` does for any two transports. But these take a task and several turns of the loop to make and to
end, which is nearly a quarter of what a short connection costs (decision 154). The event loop watches one epoll(7)
descriptor for all of them.

Rules:
- What is read from one side is sent to the other at once. While a rest of it waits, that side is not read: so one read
  is all that is ever kept, and nothing waits when an end arrives.
- An end (FIN) of one direction is passed on and the other direction stays open; when both have ended, both sides are
  closed. A failure of one side resets both.
- A side that is neither read nor written is not watched: epoll would tell of its end again and again.
"""

import asyncio
import select
import socket
from collections.abc import Callable
from contextlib import suppress

from swarmlet.cluster.transport.sockets import is_lost, refuse
from swarmlet.network.proxy.sockets import watch_silence

READ_BYTES_MAX = 256 << 10
EVENTS_A_TURN = 256
READABLE, WRITABLE = select.EPOLLIN, select.EPOLLOUT


class _Side:
    __slots__ = ("events", "has_ended", "other", "pipe", "socket", "unsent")
    other: "_Side"

    def __init__(self, pipe: "SocketPipe", connected: socket.socket) -> None:
        self.pipe, self.socket = pipe, connected
        self.unsent = b""
        """What the other side has said, and this one's socket has not taken yet."""
        self.has_ended = False
        self.events = 0
        """For which it is watched."""


class Poller:
    """Moves the bytes of all socket pipes. Make it inside a running event loop; `close` it after them."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._buffer = memoryview(bytearray(READ_BYTES_MAX))
        self._watched: dict[int, _Side] = {}
        self._epoll = select.epoll()
        self._loop.add_reader(self._epoll.fileno(), self._poll)

    def close(self) -> None:
        if not self._epoll.closed:
            self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()

    def watch(self, side: _Side) -> None:
        """For what it waits for now. Raises `OSError`."""
        events = (0 if side.has_ended or side.other.unsent else READABLE) | (WRITABLE if side.unsent else 0)
        if not events:
            self.forget(side)
        elif not side.events:
            self._epoll.register(descriptor := side.socket.fileno(), events)
            self._watched[descriptor] = side
        elif events != side.events:
            self._epoll.modify(side.socket.fileno(), events)
        side.events = events

    def forget(self, side: _Side) -> None:
        if side.events:
            side.events = 0
            del self._watched[descriptor := side.socket.fileno()]
            self._epoll.unregister(descriptor)

    def _poll(self) -> None:
        for descriptor, events in self._epoll.poll(0, EVENTS_A_TURN):
            side = self._watched.get(descriptor)
            if side is None:
                continue  # its pipe has ended in this turn
            try:
                # A failure is an event of its own, and comes out of whichever call is next.
                if side.unsent and events != READABLE:
                    self._send(side, memoryview(side.unsent))
                if side.events & READABLE and events != WRITABLE:
                    if size := side.socket.recv_into(self._buffer):
                        self._send(side.other, self._buffer[:size])
                    else:
                        self._pass_end_on(side)
            except BlockingIOError:
                continue  # there was nothing to read after all
            except OSError:
                side.pipe.reset()

    def _send(self, side: _Side, data: memoryview) -> None:
        try:
            sent = side.socket.send(data)
        except BlockingIOError:
            sent = 0
        if sent < len(data) or side.unsent:
            side.unsent = bytes(data[sent:])
            self.watch(side)
            self.watch(side.other)

    def _pass_end_on(self, side: _Side) -> None:
        if side.other.has_ended:
            side.pipe.close()
        else:
            side.has_ended = True
            self.watch(side)
            side.other.socket.shutdown(socket.SHUT_WR)


class SocketPipe:
    """Owns both sockets, which are connected and don't block. `on_lost` is called once, when both are closed."""

    __slots__ = ("_is_silence_watched", "_on_lost", "_poller", "_sides")

    def __init__(
        self, poller: Poller, one: socket.socket, two: socket.socket, on_lost: Callable[["SocketPipe"], None]
    ) -> None:
        self._poller, self._on_lost = poller, on_lost
        first, second = _Side(self, one), _Side(self, two)
        first.other, second.other = second, first
        self._sides: tuple[_Side, ...] = first, second
        self._is_silence_watched = False

    def start(self) -> None:
        """Apart from the constructor, since `on_lost` may be called at once."""
        try:
            for side in self._sides:
                with suppress(OSError):  # it is a Unix socket
                    side.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._poller.watch(side)
        except OSError:
            self.reset()

    def end_if_lost(self) -> None:
        """Called now and then by the owner."""
        if any(is_lost(side.socket) for side in self._sides):
            self.reset()
        elif not self._is_silence_watched:
            self._is_silence_watched = True  # not from the start: most connections are over by now
            for side in self._sides:
                watch_silence(side.socket)

    def close(self) -> None:
        self._end(socket.socket.close)

    def reset(self) -> None:
        """Both ends learn that it is no regular end."""
        self._end(refuse)

    def _end(self, close: Callable[[socket.socket], None]) -> None:
        sides, self._sides = self._sides, ()
        for side in sides:
            self._poller.forget(side)
            close(side.socket)
            del side.other  # no cycle is left for the garbage collector
        if sides:
            self._on_lost(self)
