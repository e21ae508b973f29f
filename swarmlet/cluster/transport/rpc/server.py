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
        self._duplex: dict[Stream, DuplexStream] = {}
        self._notified: dict[Stream, str] = {}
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
                self._notified.pop(event.stream, None)
            case StreamReset(stream):
                self._notified.pop(stream, None)
                if stream in self._running:
                    self._running[stream].cancel()
            case HelloReceived():
                self._on_hello()

    def on_violation(self, error: ProtocolViolation) -> None:
        """Count and log the peer's protocol violation."""
        self._handlers.record_violation(self.peer, error)

    def _on_received(self, stream: Stream, received: DataReceived) -> None:
        if (duplex := self._duplex.get(stream)) is not None:
            duplex.add(received)
            return
        if stream.has_ended_locally and stream not in self._notified:
            self.mux.mark_consumed(stream, received.cost_bytes)  # in flight when the handler returned
            return

        try:
            message = self.assemble_message(received)
        except MessageTooLarge:
            self.mux.reset(stream, ResetReason.REFUSED)
            return
        if message is None:
            return

        method = self._notified.get(stream)
        if method is not None:
            self._handlers.run_notify(self.peer, method, message)
        elif stream in self._running:
            raise ProtocolViolation("extra data after the request on a stream")
        else:
            self._on_request(stream, *decode_request(message))

    def _on_request(self, stream: Stream, form: RequestKind, method: str, body: bytes) -> None:
        if form is RequestKind.NOTIFY:
            self._notified[stream] = method
            self.mux.end(stream)
        elif len(self._running) >= RUNNING_MAX:
            self._fail(stream, method, RemoteError(BUSY, f"{RUNNING_MAX} requests of this peer are running already"))
        elif form is RequestKind.RELAY:
            raise ProtocolViolation("a relay on a connection for calls")
        else:
            try:
                self._start_handler(stream, form, method, body)
            except Exception as error:  # noqa: BLE001 - sent to the caller
                self._fail(stream, method, error)

    def _start_handler(self, stream: Stream, form: RequestKind, method: str, body: bytes) -> None:
        kinds = (Rpc,) if form is RequestKind.CALL else (StreamRpc, DuplexRpc)
        rpc, handler = self._handlers.find(self.peer, method, *kinds)
        request = decode_message(rpc.request, body, method)  # only now, so that a denied caller reaches no decoder

        if isinstance(rpc, Rpc):
            pending = handler(self.peer, request)
            work = pending if isinstance(pending, asyncio.Future) else self._scope.spawn(pending, is_heard=True)
            work.add_done_callback(partial(self._send_response, stream, rpc))
        elif isinstance(rpc, DuplexRpc):
            duplex = self._duplex[stream] = DuplexStream(self, stream)
            work = self._scope.spawn(self._handlers.run_duplex(self.peer, rpc, request, duplex), is_heard=True)
            work.add_done_callback(partial(self._duplex_ended, stream, method))
        else:
            assert isinstance(rpc, StreamRpc)
            work = self._scope.spawn(self._stream_items(stream, rpc, request))
            work.add_done_callback(lambda _: self._running.pop(stream, None))
        self._running[stream] = work

    def _send_response(self, stream: Stream, rpc: Rpc[Any, Any], response: asyncio.Future[Any]) -> None:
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
        del self._running[stream], self._duplex[stream]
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
        self.mux.fail(stream, encode_remote_error(as_remote_error(error, method, self.peer)))
        self.flush_output()
