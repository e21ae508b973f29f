"""The client side of an RPC connection.

Each call has its own stream. Notifications with the same method and priority share one, which keeps their
order. When the connection is lost, all open requests fail at once with `PeerUnavailable`.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from functools import partial

from swarmlet._util.channel import Channel
from swarmlet.cluster.transport.errors import BUSY, PeerBusy, PeerUnavailable, RemoteError, Target
from swarmlet.cluster.transport.mux import (
    DataReceived,
    Event,
    HelloReceived,
    ResetReason,
    Stream,
    StreamEnded,
    StreamPriority,
    StreamReset,
)
from swarmlet.cluster.transport.mux.stream import MessageTooLarge
from swarmlet.cluster.transport.rpc.duplex import DuplexStream
from swarmlet.cluster.transport.rpc.requests import MESSAGE_BYTES_MAX, RequestKind, decode_remote_error, encode_request
from swarmlet.cluster.transport.rpc.session import RpcSession

BUSY_MESSAGE = "this peer is overloaded"
OPEN_REQUESTS_MAX = 4096
"""Maximum number of open calls and streams per connection. Further requests are rejected."""


class RpcClient(RpcSession):
    """The RPC client of a `PeerLink`. Requests made before it is connected are queued."""

    def __init__(self, target: Target, on_lost: Callable[["RpcClient"], None]) -> None:
        super().__init__(has_dialled=True)
        self._target = target
        self._on_lost = on_lost
        self._calls: dict[Stream, asyncio.Future[bytes]] = {}
        """The future response of each open call."""
        self._items: dict[Stream, DuplexStream] = {}
        """The receive buffer of each open streaming or bidirectional request."""
        self._notifications: dict[tuple[str, StreamPriority], Stream] = {}
        self.has_responded = False
        """Whether the peer has sent anything beyond its hello, which shows that the connection has worked."""
        self._end_error: PeerUnavailable | None = None
        """The error that ended this client, raised for all later requests."""

    @property
    def is_idle(self) -> bool:
        """Whether no call or stream is open."""
        return not self._calls and not self._items

    # Transport callbacks

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all open requests and notify the link."""
        super().connection_lost(exc)
        self.end(PeerUnavailable(self._target, f"connection lost: {exc}" if exc else "connection closed"))
        self._on_lost(self)

    # Interface for `PeerLink`

    def end(self, error: PeerUnavailable) -> None:
        """Abort the connection and fail all open requests with the error."""
        self._end_error = error
        self.abort()
        for response in self._calls.values():
            if not response.done():
                response.set_exception(error)
        for items in self._items.values():
            items.end(error)
        self._calls.clear()
        self._items.clear()

    def check_keepalive(self, now: float) -> None:
        """Ping a silent peer and abort if it stays silent. The owner calls this periodically."""
        if not self.mux.tick(now):
            self.abort()
        self.flush_output()

    def notify(self, method: str, body: bytes, urgency: StreamPriority) -> bool:
        """Send a one-way message without blocking. Return False if it was dropped."""
        if self._end_error is not None or not self.has_capacity:
            return False
        stream = self._notifications.get((method, urgency))
        if stream is None or stream.is_closed:
            # All notifications of one method and priority share a stream, which keeps them in order.
            stream = self.mux.open(urgency)
            self._notifications[method, urgency] = stream
            self.mux.send(stream, encode_request(RequestKind.NOTIFY, method), ends_message=True)
        self.mux.send(stream, body, ends_message=True)
        self.flush_output()
        return True

    def call(self, method: str, body: bytes) -> asyncio.Future[bytes]:
        """Send a request and return a future for the response. There is no timeout; cancel the future instead."""
        stream = self._send_request(RequestKind.CALL, method, body)
        response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._calls[stream] = response
        response.add_done_callback(partial(self._on_call_done, stream))
        return response

    async def stream(self, method: str, body: bytes) -> AsyncGenerator[bytes, None]:
        """Send a streaming request and yield the peer's items."""
        stream = self._send_request(RequestKind.ITEMS, method, body)
        items = DuplexStream(self, stream, MESSAGE_BYTES_MAX)
        self._items[stream] = items
        try:
            while True:
                yield await items.receive()
        except StopAsyncIteration:
            return
        finally:
            self._items.pop(stream, None)
            self._reset_if_open(stream)

    async def duplex(self, method: str, body: bytes, local_channel: Channel) -> None:
        """Connect a local channel to the peer's bidirectional handler until that returns."""
        stream = self._send_request(RequestKind.ITEMS, method, body, ends=False)
        remote_channel = DuplexStream(self, stream)
        self._items[stream] = remote_channel
        try:
            await remote_channel.bridge(local_channel)
        finally:
            self._items.pop(stream, None)
            self._reset_if_open(stream)

    def _send_request(self, kind: RequestKind, method: str, body: bytes, *, ends: bool = True) -> Stream:
        """Open a stream and send a request on it. With `ends`, nothing more will be sent on the stream.

        Raises `PeerUnavailable` if the client has ended, or `PeerBusy` if too much is pending.
        """
        if self._end_error is not None:
            raise self._end_error
        if len(self._calls) + len(self._items) >= OPEN_REQUESTS_MAX:
            raise PeerBusy(self._target, f"{OPEN_REQUESTS_MAX} requests are open already")
        if not self.has_capacity:
            raise PeerBusy(self._target, "its backlog is full")

        request = encode_request(kind, method, body)
        stream = self.mux.open(StreamPriority.BULK if kind is RequestKind.ITEMS else StreamPriority.NORMAL)
        self.mux.send(stream, request, ends_message=True, ends=ends)
        self.flush_output()
        return stream

    def _on_call_done(self, stream: Stream, _response: asyncio.Future[bytes]) -> None:
        """Reset a call's stream if the caller has cancelled the call, so that the peer stops its handler."""
        if self._calls.pop(stream, None) is not None:
            # A response or an error would already have removed the call from the table.
            self._reset_if_open(stream)

    def _reset_if_open(self, stream: Stream) -> None:
        if not stream.is_closed:
            self.mux.reset(stream)
            self.flush_output()

    # Incoming events

    def on_event(self, event: Event) -> None:
        """Route a multiplexer event to the call or stream that it belongs to."""
        if isinstance(event, HelloReceived):
            return  # a hello does not count as a response
        self.has_responded = True
        match event:
            case DataReceived():
                try:
                    self._on_received(event.stream, event)
                except MessageTooLarge as error:
                    self._fail(event.stream, RemoteError(type(error).__name__, str(error)))
            case StreamEnded() if event.stream not in self._calls and event.stream not in self._items:
                pass  # the normal end after a response
            case StreamEnded(stream, failure):
                # A normal end is passed as `StopAsyncIteration`. That ends the iteration of a streaming request, and
                # fails a call, which is still waiting for its response.
                self._fail(stream, StopAsyncIteration() if failure is None else decode_remote_error(failure))
            case StreamReset(stream, reason):
                if reason is ResetReason.REFUSED:
                    self._fail(stream, RemoteError(BUSY, BUSY_MESSAGE))
                else:
                    self._fail(stream, PeerUnavailable(self._target, "it cancelled the request"))

    def _on_received(self, stream: Stream, received: DataReceived) -> None:
        """Add data to a call's response, completing the call if the response is whole, or to a stream's buffer."""
        if stream in self._calls:
            response = self.assemble_message(received)
            if response is not None:
                future = self._calls.pop(stream)
                if not future.done():
                    future.set_result(response)
        elif (items := self._items.get(stream)) is not None:
            items.add(received)

    def _fail(self, stream: Stream, error: Exception) -> None:
        """End the call or stream with an error, unless it has already completed."""
        response = self._calls.pop(stream, None)
        items = self._items.get(stream)
        if response is not None and not response.done():
            is_end = isinstance(error, StopAsyncIteration)
            response.set_exception(PeerUnavailable(self._target, "it sent no response") if is_end else error)
        if items is not None:
            items.end(error)
