"""The answering side of a connection.

Rules: notifications are handled at once, in order, without a task. Streams of items, and calls whose handler gives no
future, run in a task each. At most `RUNNING_MAX` calls and streams are open on one connection; they are cancelled when
the asker says so or the connection is lost. A stream waits for a reader that is a window behind.
"""

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Any

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.transport.errors import BUSY, FrameTooLarge, RemoteError
from swarmlet.cluster.transport.mux import (
    Agreed,
    Ended,
    Event,
    MessageTooLarge,
    ProtocolViolation,
    Reason,
    Received,
    Reset,
    Stream,
)
from swarmlet.cluster.transport.rpc.bundles import answer_bundle, decode_bundle
from swarmlet.cluster.transport.rpc.duplex import DuplexStream
from swarmlet.cluster.transport.rpc.handlers import CallHandler, Handlers, as_remote_error
from swarmlet.cluster.transport.rpc.requests import Form, checked, decode_request, encode_refusal
from swarmlet.cluster.transport.rpc.session import Session
from swarmlet.model.ids import NodeId

RUNNING_MAX = 1024
"""Calls and streams that one peer may have running here at once; the last bundle may go beyond."""


class RpcServer(Session):
    """Takes over an accepted connection."""

    def __init__(
        self,
        peer: NodeId,
        handlers: Handlers,
        scope: TaskScope,
        on_hello: Callable[[], None],
        on_lost: Callable[[Exception | None], None],
    ) -> None:
        super().__init__(has_dialled=False)
        self.peer, self._handlers, self._scope = peer, handlers, scope
        self._on_hello, self._on_lost = on_hello, on_lost
        self._running: dict[Stream, asyncio.Future[Any]] = {}
        self._duplex: dict[Stream, DuplexStream] = {}
        self._bundled = 0
        """Calls that run beside the first of their stream."""
        self._notified: dict[Stream, str] = {}
        """The method of what else comes on a stream."""

    # What the transport calls.

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        for work in self._running.values():
            work.cancel()
        self._on_lost(exc)

    # What the peer says.

    def on_event(self, event: Event) -> None:
        match event:
            case Received():
                self._on_received(event.stream, event)
            case Ended():
                self._notified.pop(event.stream, None)
            case Reset(stream):
                self._notified.pop(stream, None)
                if stream in self._running:
                    self._running[stream].cancel()
            case Agreed():
                self._on_hello()

    def on_violation(self, error: ProtocolViolation) -> None:
        self._handlers.broke_protocol(self.peer, error)

    def _on_received(self, stream: Stream, received: Received) -> None:
        if (duplex := self._duplex.get(stream)) is not None:
            duplex.add(received)
            return
        if stream.has_ended_here and stream not in self._notified:
            self.mux.consumed(stream, received.cost_bytes)  # it was under way when the handler returned
            return
        try:
            message = self.whole(received)
        except MessageTooLarge:
            self.mux.reset(stream, Reason.REFUSED)
            return
        if message is None:
            return
        method = self._notified.get(stream)
        if method is not None:
            self._handlers.run_notify(self.peer, method, message)
        elif stream in self._running:
            raise ProtocolViolation("more than a request on a stream")
        else:
            self._on_request(stream, *decode_request(message))

    def _on_request(self, stream: Stream, form: Form, method: str, body: bytes) -> None:
        if form is Form.NOTIFY:
            self._notified[stream] = method
            self.mux.end(stream)
        elif len(self._running) + self._bundled >= RUNNING_MAX:
            self._fail(stream, method, RemoteError(BUSY, f"{RUNNING_MAX} requests of this peer are running already"))
        elif form in (Form.CALL, Form.BUNDLE):
            self._begin_call(stream, form, method, body)
        elif form is Form.ITEMS and method in self._handlers.duplex:
            duplex = self._duplex[stream] = DuplexStream(self, stream)
            answering = self._handlers.run_duplex(self.peer, method, body, duplex)
            task = self._running[stream] = self._scope.spawn(answering, is_heard=True)
            task.add_done_callback(partial(self._duplex_ended, stream, method))
        elif form is Form.ITEMS:
            task = self._running[stream] = self._scope.spawn(self._answer_items(stream, method, body))
            task.add_done_callback(lambda _: self._running.pop(stream, None))
        else:
            raise ProtocolViolation("a relay on a connection for calls")

    def _begin_call(self, stream: Stream, form: Form, method: str, body: bytes) -> None:
        try:
            begin = partial(self._begin, self._handlers.of_call(self.peer, method))
            answer = self._begin_bundle(method, decode_bundle(body), begin) if form is Form.BUNDLE else begin(body)
        except Exception as error:  # noqa: BLE001 - whoever asked is told
            self._fail(stream, method, error)
            return
        self._running[stream] = answer
        answer.add_done_callback(partial(self._answered, stream, method))

    def _begin(self, handler: CallHandler, body: bytes) -> asyncio.Future[bytes]:
        answer = handler(self.peer, body)
        return answer if isinstance(answer, asyncio.Future) else self._scope.spawn(answer, is_heard=True)

    def _begin_bundle(
        self, method: str, bodies: list[bytes], begin: Callable[[bytes], asyncio.Future[bytes]]
    ) -> asyncio.Future[bytes]:
        def ended(_answer: asyncio.Future[bytes]) -> None:
            self._bundled -= len(bodies) - 1

        self._bundled += len(bodies) - 1
        answer = answer_bundle(bodies, begin, lambda error: as_remote_error(error, method, self.peer))
        answer.add_done_callback(ended)
        return answer

    def _answered(self, stream: Stream, method: str, answer: asyncio.Future[bytes]) -> None:
        self._running.pop(stream, None)
        if answer.cancelled():
            return
        try:
            self.mux.send(stream, checked(answer.result()), ends_message=True, ends=True)
            self.write_out()
        except Exception as error:  # noqa: BLE001 - whoever asked is told
            self._fail(stream, method, error)

    async def _answer_items(self, stream: Stream, method: str, body: bytes) -> None:
        try:
            async with aclosing(self._handlers.run_stream(self.peer, method, body)) as items:
                async for item in items:
                    self.mux.send(stream, checked(item), ends_message=True)
                    self.write_out()
                    await self.writable(stream)
        except (RemoteError, FrameTooLarge) as error:
            self._fail(stream, method, error)
            return
        self.mux.end(stream)
        self.write_out()

    def _duplex_ended(self, stream: Stream, method: str, task: asyncio.Task[None]) -> None:
        del self._running[stream], self._duplex[stream]
        if task.cancelled():
            self.mux.reset(stream)
        elif isinstance(error := task.exception(), Exception):
            self._fail(stream, method, error)
        else:
            self.mux.end(stream)
        self.write_out()

    def _fail(self, stream: Stream, method: str, error: Exception) -> None:
        self.mux.fail(stream, encode_refusal(as_remote_error(error, method, self.peer)))
        self.write_out()
