"""A client's connection by HTTP/2: many requests at once, each an exchange of its own.

Rules:
- A stream costs the account as much as a client of HTTP/1: it can hold as much memory.
- A request starts when all frames that came with it are handled. No task hears of a stream that is reset at once.
- A connection ends by GOAWAY. Its streams finish, and the client knows which requests it has to send elsewhere.
- A call of gRPC may be silent for as long as it likes. Other requests have to go on with their bodies.
"""

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from h2 import events
from h2.errors import ErrorCodes
from h2.exceptions import NoSuchStreamError, ProtocolError

from swarmlet._util.connection_budget import Grant
from swarmlet.network.ingress import limits
from swarmlet.network.ingress.exchange import NEVER, HttpExchange
from swarmlet.network.ingress.forwarding import Asker
from swarmlet.network.ingress.heads import GRPC, RequestHead, ResponseHead
from swarmlet.network.ingress.http2.framing import CREDIT_A_SECOND, RESET_COSTS, Framing
from swarmlet.network.ingress.http2.messages import MalformedMessage, read_request, response_block
from swarmlet.network.ingress.http2.streams import Http2Connection, Http2Stream
from swarmlet.network.ingress.replies import OwnReply

if TYPE_CHECKING:
    from swarmlet.network.ingress.port import IngressPort

SLICE_BYTES, TURN_MAX_S = 4_096, 0.005
"""One read can bring 25,000 frames. Other clients get their turn between its slices."""
ALL_READ = b"all read"
UNSENT_BYTES_MAX = 4 << 20
"""Streams stop writing long before. A client gets beyond it only by asking for answers to frames and reading none."""


class Http2Downstream(Http2Connection["ClientStream"]):
    def __init__(self, port: "IngressPort", peer: Asker) -> None:
        super().__init__()
        self.framing = Framing(is_client=False)
        self.port, self.peer = port, peer
        self._is_leaving, self._unread = False, b""
        self._until = time.monotonic() + limits.HEAD_WITHIN_S
        """While there is no stream."""

    def data_received(self, data: bytes) -> None:
        is_waiting, self._unread = bool(self._unread), self._unread + data
        if not is_waiting:
            self._read_some()

    def _read_some(self) -> None:
        until, done = time.monotonic() + TURN_MAX_S, 0
        while self.transport is not None and not self.transport.is_closing():
            if done >= len(self._unread):
                self._unread = b""
                self.transport.resume_reading()
                return
            if done and time.monotonic() > until:
                self._unread = self._unread[done:]
                self.transport.pause_reading()
                asyncio.get_running_loop().call_soon(self._read_some)
                return
            super().data_received(self._unread[done : done + SLICE_BYTES])
            done += SLICE_BYTES

    def _hear(self, event: events.Event) -> None:
        if isinstance(event, events.PingAckReceived) and self._is_leaving and not self.streams:
            self.close()
        if not isinstance(event, events.RequestReceived):
            return
        refusal = None
        try:
            head = read_request(event.headers, has_ended=event.stream_ended is not None)
        except MalformedMessage:
            self._refuse(event.stream_id, ErrorCodes.PROTOCOL_ERROR)
            return
        except OwnReply as reply:
            head, refusal = RequestHead.unread(), reply
        has_room = not self._is_leaving and len(self.streams) < limits.STREAMS_MAX
        grant = self.port.grant_for_stream(is_first=not self.streams) if has_room else None
        if grant is None:
            self._refuse(event.stream_id, ErrorCodes.REFUSED_STREAM)
        else:
            self.streams[event.stream_id] = ClientStream(self, event.stream_id, grant, head, refusal)

    def _refuse(self, stream_id: int, code: ErrorCodes) -> None:
        self.framing.earn(-RESET_COSTS)
        with suppress(NoSuchStreamError):  # the client has reset it already
            self.framing.reset_stream(stream_id, code)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self.port.lost(self)

    def restart_idle_time(self) -> None:
        self._until = time.monotonic() + limits.IDLE_MAX_S
        if self._is_leaving and not self.streams:
            # A client that still reads sends WINDOW_UPDATE. A closed socket would answer that by a reset.
            with suppress(ProtocolError):  # the connection has failed
                self.framing.ping(ALL_READ)
            self.send()

    def close_if_idle(self) -> None:
        """Or as soon as it is."""
        if not self._is_leaving:
            self._is_leaving = True
            self.framing.go_away()
            self.restart_idle_time()
            self.send()

    def tick(self, now: float) -> None:
        """To be called every second or so."""
        if self.transport is None:
            return
        self.framing.earn(CREDIT_A_SECOND)
        for stream in list(self.streams.values()):
            stream.tick(now)
        is_over = not self.streams and now > self._until
        was_told = self._is_leaving or self.transport.is_closing()
        if (is_over and was_told) or self.transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
            self.reset()
        elif is_over:
            self.close_if_idle()


class ClientStream(Http2Stream):
    def __init__(
        self, connection: Http2Downstream, stream_id: int, grant: Grant, head: RequestHead, refusal: OwnReply | None
    ) -> None:
        super().__init__(connection, stream_id)
        self._connection, self._grant, self._refusal = connection, grant, refusal
        self._exchange = HttpExchange(connection.port.ingress, self, connection.peer, head)
        self._announced_bytes = head.body_bytes
        self._has_started, self._lingers_until = False, NEVER
        self._progress, self._still_since = (0, 0), self._exchange.begun_at

    def respond(self, head: ResponseHead) -> None:
        self.queue.append(response_block(head))

    def reset(self, code: ErrorCodes = ErrorCodes.INTERNAL_ERROR) -> None:
        super().reset(code)

    def tick(self, now: float) -> None:
        exchange = self._exchange
        exchange.tick(now)
        owes_body = not (self._has_ended_there or self._is_paused or self._is_grpc())
        progress = self.frames, 0 if self.queue else self._body_bytes
        if now > self._lingers_until:
            self.close()
        elif progress != self._progress or not (self.queue or owes_body):
            self._progress, self._still_since = progress, now
        elif now > self._still_since + limits.STILL_MAX_S:
            if self.queue:
                self.fail(TimeoutError("the client takes nothing"))
            else:
                exchange.reply(OwnReply(408, f"nothing came for {limits.STILL_MAX_S:g} s"))

    def _is_grpc(self) -> bool:
        return self._exchange.wants_http2 and self._exchange.request.get(b"content-type").startswith(GRPC)

    def _take_head(self, event: events.Event) -> None:
        """The stream was made from it."""

    def _take_body(self, data: bytes) -> None:
        self._exchange.take_body(data)

    def _take_end(self) -> None:
        self._exchange.end_request(self._trailers)
        if self._lingers_until != NEVER:
            self.close()

    def pass_on(self) -> None:
        has_started, self._has_started = self._has_started, True
        if has_started:
            self._exchange.flush_request()
        elif self._refusal is not None:
            self._exchange.reply(self._refusal)
        else:
            self._exchange.start()

    def _hold(self, is_full: bool) -> None:
        self._exchange.hold_response(is_full)

    def _sent_all(self) -> None:
        if self._has_ended_there:
            self.close()
        else:
            # RFC 9113, 8.1 allows a reset at once, but curl then drops the response.
            self._lingers_until = time.monotonic() + limits.LINGER_S
            self.resume_reading()

    def _lost(self, error: Exception | None) -> None:
        self._exchange.client_lost(error)

    def _closed(self) -> None:
        self._grant.let_go()
        self._connection.restart_idle_time()
