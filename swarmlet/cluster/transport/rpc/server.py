"""The server side of an RPC connection.

Notifications are handled immediately and in order, without a task. Each stream, and each call whose handler returns no
future, runs in a task. At most `RUNNING_MAX` run per connection; they are cancelled when the client cancels or
disconnects. A stream pauses when its reader is a window behind.
"""

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Any

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.errors import BUSY, RemoteError
from swarmlet.cluster.transport.mux import (
    DataReceived,
    Event,
    HelloReceived,
    MessageTooLarge,
    ProtocolViolation,
    ResetReason,
    Stream,
    StreamEnded,
    StreamReset,
)
from swarmlet.cluster.transport.rpc.declarations import DuplexRpc, Rpc, StreamRpc, decode_message, encode_message
from swarmlet.cluster.transport.rpc.duplex import DuplexStream
from swarmlet.cluster.transport.rpc.handlers import RpcHandlers, as_remote_error
from swarmlet.cluster.transport.rpc.requests import RequestKind, check_message_size, decode_request, encode_remote_error
from swarmlet.cluster.transport.rpc.session import RpcSession
from swarmlet.model.ids import NodeId

RUNNING_MAX = 1024
"""Maximum number of concurrent calls and streams per peer."""


class RpcServer(RpcSession):
    """The protocol that serves RPC requests on an accepted connection."""

    def __init__(
        self,
        peer: NodeId,
        handlers: RpcHandlers,
        scope: TaskScope,
        on_hello: Callable[[], None],
        on_lost: Callable[[Exception | None], None],
    ) -> None:
        super().__init__(has_dialled=False)
        self.peer = peer
        self._handlers = handlers
        self._scope = scope
        self._on_hello = on_hello
        self._on_lost = on_lost
        self._running: dict[Stream, asyncio.Future[Any]] = {}
        """The task or future of each request whose handler is running."""
        self._duplex_streams: dict[Stream, DuplexStream] = {}
        self._notification_streams: dict[Stream, str] = {}
        """The method of each notification stream."""

    # Transport callbacks

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel all running handlers and notify the listener."""
        super().connection_lost(exc)
        for work in self._running.values():
            work.cancel()
        self._on_lost(exc)

    # Incoming events

    def on_event(self, event: Event) -> None:
        """Dispatch a multiplexer event: a request, a cancellation or the peer's hello."""
        match event:
            case DataReceived():
                self._on_received(event.stream, event)
            case StreamEnded():
                self._notification_streams.pop(event.stream, None)
            case StreamReset(stream):
                self._notification_streams.pop(stream, None)
                if stream in self._running:
                    self._running[stream].cancel()
            case HelloReceived():
                self._on_hello()

    def on_violation(self, error: ProtocolViolation) -> None:
        """Count and log the peer's protocol violation."""
        self._handlers.record_violation(self.peer, error)

    def _on_received(self, stream: Stream, received: DataReceived) -> None:
        """Route received data: to a bidirectional stream, to a notification's handler, or as a new request."""
        if (duplex := self._duplex_streams.get(stream)) is not None:
            duplex.add(received)
            return
        if stream.has_ended_locally and stream not in self._notification_streams:
            # The handler has already returned. Discard the data that the client sent before it learned of that. A
            # notification stream is exempt: this side ends it at once, and the client keeps sending on it.
            self.mux.mark_consumed(stream, received.cost_bytes)
            return

        try:
            message = self.assemble_message(received)
        except MessageTooLarge:
            self.mux.reset(stream, ResetReason.REFUSED)
            return
        if message is None:
            return  # more parts of the message are still to come

        method = self._notification_streams.get(stream)
        if method is not None:
            self._handlers.run_notify(self.peer, method, message)
        elif stream in self._running:
            raise ProtocolViolation("extra data after the request on a stream")
        else:
            self._on_request(stream, *decode_request(message))

    def _on_request(self, stream: Stream, kind: RequestKind, method: str, body: bytes) -> None:
        """Start serving the request that opens a stream, or reject it if too many are running."""
        if kind is RequestKind.NOTIFY:
            # Each further message on this stream is a notification. There is never a response.
            self._notification_streams[stream] = method
            self.mux.end(stream)
        elif len(self._running) >= RUNNING_MAX:
            self._fail(stream, method, RemoteError(BUSY, f"{RUNNING_MAX} requests of this peer are running already"))
        elif kind is RequestKind.RELAY:
            raise ProtocolViolation("a relay on a connection for calls")
        else:
            try:
                self._start_handler(stream, kind, method, body)
            except Exception as error:  # noqa: BLE001 - sent to the caller
                self._fail(stream, method, error)

    def _start_handler(self, stream: Stream, kind: RequestKind, method: str, body: bytes) -> None:
        """Authorize and decode a request, start its handler, and arrange for the result to be sent."""
        declaration_types = (Rpc,) if kind is RequestKind.CALL else (StreamRpc, DuplexRpc)
        rpc, handler = self._handlers.find(self.peer, method, *declaration_types)
        # Decode only after the authorization in `find`, so that an unauthorized caller can't reach any decoder.
        request = decode_message(rpc.request, body, method)

        if isinstance(rpc, Rpc):
            # A handler may return a future instead of a coroutine, which saves creating a task.
            pending = handler(self.peer, request)
            work = pending if isinstance(pending, asyncio.Future) else self._scope.spawn(pending, is_error_handled=True)
            work.add_done_callback(partial(self._send_response, stream, rpc))
        elif isinstance(rpc, DuplexRpc):
            duplex = DuplexStream(self, stream)
            self._duplex_streams[stream] = duplex
            work = self._scope.spawn(self._handlers.run_duplex(self.peer, rpc, request, duplex), is_error_handled=True)
            work.add_done_callback(partial(self._duplex_ended, stream, method))
        else:
            assert isinstance(rpc, StreamRpc)
            work = self._scope.spawn(self._stream_items(stream, rpc, request))
            work.add_done_callback(lambda _: self._running.pop(stream, None))
        self._running[stream] = work

    def _send_response(self, stream: Stream, rpc: Rpc[Any, Any], response: asyncio.Future[Any]) -> None:
        """Send the result or the error of a finished call handler, unless the call was cancelled."""
        self._running.pop(stream, None)
        if response.cancelled():
            return
        try:
            body = encode_message(rpc.response, response.result())
            self.mux.send(stream, check_message_size(body), ends_message=True, ends=True)
            self.flush_output()
        except Exception as error:  # noqa: BLE001 - sent to the caller
            self._fail(stream, rpc.name, error)

    async def _stream_items(self, stream: Stream, rpc: StreamRpc[Any, Any], request: object) -> None:
        """Send each item that a streaming handler yields, pausing while the client is slow to read."""
        try:
            async with aclosing(self._handlers.run_stream(self.peer, rpc, request)) as items:
                async for item in items:
                    self.mux.send(stream, check_message_size(encode_message(rpc.item, item)), ends_message=True)
                    self.flush_output()
                    await self.wait_writable(stream)
        except Exception as error:  # noqa: BLE001 - sent to the caller
            self._fail(stream, rpc.name, error)
            return
        self.mux.end(stream)
        self.flush_output()

    def _duplex_ended(self, stream: Stream, method: str, task: asyncio.Future[None]) -> None:
        """Close a bidirectional stream according to how its handler ended: cancelled, failed or returned."""
        del self._running[stream], self._duplex_streams[stream]
        if task.cancelled():
            self.mux.reset(stream)
        else:
            error = task.exception()
            if isinstance(error, Exception):
                self._fail(stream, method, error)
            else:
                self.mux.end(stream)
        self.flush_output()

    def _fail(self, stream: Stream, method: str, error: Exception) -> None:
        """End a stream with an error response."""
        self.mux.fail(stream, encode_remote_error(as_remote_error(error, method, self.peer)))
        self.flush_output()
