"""The asking side of a connection: notifications, calls and streams of items.

Rules: each call, or bundle of calls, is a stream of its own; notifications of one kind and urgency share one, and so
keep their order. When the connection is lost everything open on it fails with `PeerUnavailable`, at once.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from functools import partial

from swarmlet._util.channel import Channel
from swarmlet.cluster.transport.errors import BUSY, PeerBusy, PeerUnavailable, RemoteError, Target
from swarmlet.cluster.transport.mux import Agreed, Ended, Event, Reason, Received, Reset, Stream, Urgency
from swarmlet.cluster.transport.mux.stream import MessageTooLarge
from swarmlet.cluster.transport.rpc.bundles import BODY_BYTES_MAX, Bundler
from swarmlet.cluster.transport.rpc.duplex import DuplexStream
from swarmlet.cluster.transport.rpc.requests import MESSAGE_BYTES_MAX, Form, decode_refusal, encode_request
from swarmlet.cluster.transport.rpc.session import Session

TOO_MUCH = "this peer has too much to do"
OPEN_REQUESTS_MAX = 4096
"""Calls and streams of one connection that wait for an answer; a caller above it is refused."""


class RpcClient(Session):
    """Made by `PeerLink`. It may be asked at once; what it has to say leaves when it is connected."""

    def __init__(self, target: Target, on_lost: Callable[["RpcClient"], None]) -> None:
        super().__init__(has_dialled=True)
        self._target, self._on_lost = target, on_lost
        self._calls: dict[Stream, asyncio.Future[bytes]] = {}
        self._items: dict[Stream, DuplexStream] = {}
        self._notifications: dict[tuple[str, Urgency], Stream] = {}
        self._bundler = Bundler(partial(self.call, form=Form.BUNDLE))
        self.has_answered = False
        self._ended: PeerUnavailable | None = None
        """Why it can't be asked any more."""

    @property
    def is_idle(self) -> bool:
        return not self._calls and not self._items

    # What the transport calls.

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.end(PeerUnavailable(self._target, f"connection lost: {exc}" if exc else "connection closed"))
        self._on_lost(self)

    # What `PeerLink` calls.

    def end(self, error: PeerUnavailable) -> None:
        """All that waits for an answer fails."""
        self._ended = error
        self.abort()
        for answer in self._calls.values():
            if not answer.done():
                answer.set_exception(error)
        for items in self._items.values():
            items.end(error)
        self._calls.clear()
        self._items.clear()

    def look_after(self, now: float) -> None:
        """Called now and then by the owner: find out whether a peer that says nothing is still there."""
        if not self.mux.tick(now):
            self.abort()
        self.write_out()

    def notify(self, method: str, body: bytes, urgency: Urgency) -> bool:
        """Never blocks. False: dropped."""
        if self._ended is not None or not self.has_room:
            return False
        stream = self._notifications.get((method, urgency))
        if stream is None or stream.is_over:
            stream = self._notifications[method, urgency] = self.mux.open(urgency)
            self.mux.send(stream, encode_request(Form.NOTIFY, method), ends_message=True)
        self.mux.send(stream, body, ends_message=True)
        self.write_out()
        return True

    def call(self, method: str, body: bytes, form: Form = Form.CALL) -> asyncio.Future[bytes]:
        """Sent when it returns. Has no deadline of its own: whoever loses interest cancels the future."""
        stream = self._ask(form, method, body)
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._calls[stream] = answer
        answer.add_done_callback(partial(self._call_ended, stream))
        return answer

    def call_bundled(self, method: str, body: bytes) -> asyncio.Future[bytes]:
        """As `call`, but with this turn's others of the method where that can be."""
        if len(body) > BODY_BYTES_MAX:
            return self.call(method, body)
        return self._bundler.call(method, body)

    async def stream(self, method: str, body: bytes) -> AsyncGenerator[bytes, None]:
        stream = self._ask(Form.ITEMS, method, body)
        items = self._items[stream] = DuplexStream(self, stream, MESSAGE_BYTES_MAX)
        try:
            while True:
                yield await items.receive()
        except StopAsyncIteration:
            return
        finally:
            self._items.pop(stream, None)
            self._forget(stream)

    async def duplex(self, method: str, body: bytes, near: Channel) -> None:
        stream = self._ask(Form.ITEMS, method, body, ends=False)
        far = self._items[stream] = DuplexStream(self, stream)
        try:
            await far.join(near)
        finally:
            self._items.pop(stream, None)
            self._forget(stream)

    def _ask(self, form: Form, method: str, body: bytes, *, ends: bool = True) -> Stream:
        if self._ended is not None:
            raise self._ended
        if len(self._calls) + len(self._items) >= OPEN_REQUESTS_MAX:
            raise PeerBusy(self._target, f"{OPEN_REQUESTS_MAX} requests are open already")
        if not self.has_room:
            raise PeerBusy(self._target, "its backlog is full")
        request = encode_request(form, method, body)
        stream = self.mux.open(Urgency.BULK if form is Form.ITEMS else Urgency.NORMAL)
        self.mux.send(stream, request, ends_message=True, ends=ends)
        self.write_out()
        return stream

    def _call_ended(self, stream: Stream, _answer: asyncio.Future[bytes]) -> None:
        if self._calls.pop(stream, None) is not None:
            # It ended without an answer: the peer need not go on.
            self._forget(stream)

    def _forget(self, stream: Stream) -> None:
        if not stream.is_over:
            self.mux.reset(stream)
            self.write_out()

    # What the peer says.

    def on_event(self, event: Event) -> None:
        if isinstance(event, Agreed):
            return  # whoever says hello has answered nothing yet
        self.has_answered = True
        match event:
            case Received():
                try:
                    self._on_received(event.stream, event)
                except MessageTooLarge as error:
                    self._fail(event.stream, RemoteError(type(error).__name__, str(error)))
            case Ended() if event.stream not in self._calls and event.stream not in self._items:
                pass  # as every call does after its answer
            case Ended(stream, failure):
                self._fail(stream, StopAsyncIteration() if failure is None else decode_refusal(failure))
            case Reset(stream, reason):
                given_up = PeerUnavailable(self._target, "it gave the request up")
                self._fail(stream, RemoteError(BUSY, TOO_MUCH) if reason is Reason.REFUSED else given_up)

    def _on_received(self, stream: Stream, received: Received) -> None:
        if stream in self._calls:
            answer = self.whole(received)
            if answer is not None:
                waiting = self._calls.pop(stream)
                if not waiting.done():
                    waiting.set_result(answer)
        elif (items := self._items.get(stream)) is not None:
            items.add(received)

    def _fail(self, stream: Stream, error: Exception) -> None:
        """Nothing more comes of it. A call that had its answer is not open any more."""
        answer, items = self._calls.pop(stream, None), self._items.get(stream)
        if answer is not None and not answer.done():
            is_end = isinstance(error, StopAsyncIteration)
            answer.set_exception(PeerUnavailable(self._target, "it gave no answer") if is_end else error)
        if items is not None:
            items.end(error)
