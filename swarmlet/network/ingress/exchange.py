"""One request and its response, between whoever asks and whoever answers.

Rules:
- Neither knows the other, nor by which version of HTTP the other speaks. What one says the exchange passes on, piece by
  piece, and whoever can't take more holds up the other: no body is ever here as a whole.
- A request that may be repeated (RFC 9110, 9.2.2), and whose body has not begun to be sent, goes to another task
  where a connection ends without a response; any request does where none could be made.
- After 101 both sides say what they like, until both have ended.
"""

import time
from typing import TYPE_CHECKING, Protocol

from swarmlet._util.http_date import http_date
from swarmlet.network.ingress.forwarding import Asker, Forwarding, forwarding
from swarmlet.network.ingress.heads import Fields, RequestHead, ResponseHead, has_body
from swarmlet.network.ingress.policies import too_large
from swarmlet.network.ingress.replies import NO_RESPONSE, TOO_LATE, OwnReply, page

if TYPE_CHECKING:
    from swarmlet.model.ids import TaskId
    from swarmlet.network.ingress.engine import Ingress
    from swarmlet.network.ingress.passwords import Passwords
    from swarmlet.network.ingress.serving import ServedRule
    from swarmlet.network.proxy.balancer import EndpointLoad

REPEATABLE = frozenset({b"GET", b"HEAD", b"OPTIONS", b"PUT", b"DELETE", b"TRACE"})
SENT_MAX = 3
"""A request that ends one task after the other is not to end them all."""
CLIENT_GONE = 499
"""In counters and logs, as nginx has it: there was nobody to answer."""
SWITCHED, FINAL = 101, 200
NEVER = float("inf")


class Side(Protocol):
    """A connection of HTTP/1, or a stream of HTTP/2."""

    def write(self, data: bytes) -> None:
        """Of the body. It may wait until `flush` or `end`."""

    def flush(self) -> None: ...

    def end(self, trailers: Fields) -> None: ...

    def close(self) -> None:
        """After all that was written has left."""

    def reset(self) -> None:
        """What has begun is not completed, and the other end is to know."""

    def pause_reading(self) -> None: ...

    def resume_reading(self) -> None: ...


class Downstream(Side, Protocol):
    """Whoever asks. It makes the exchange and calls `start`, tells it of the body (`take_body`, `end_request`), when it
    can't take more or can again (`hold_response`), and when it is gone (`client_lost`)."""

    def respond(self, head: ResponseHead) -> None:
        """Once more for each response before the last one (1xx)."""


class Upstream(Side, Protocol):
    """Whoever answers. It tells its exchange of the response (`take_response`, `take_response_body`, `end_response`),
    when it can't take more or can again (`hold_request`), and of an end without a whole response (`upstream_lost`)."""

    load: "EndpointLoad"

    def ask(self, exchange: "HttpExchange", head: RequestHead) -> None: ...


class HttpExchange:
    __slots__ = (
        "_body_bytes",
        "_downstream",
        "_early",
        "_has_sent_body",
        "_ingress",
        "_is_complete",
        "_peer",
        "_trailers",
        "_tried",
        "_until",
        "_upstream",
        "asker",
        "begun_at",
        "is_over",
        "path",
        "request",
        "request_id",
        "rule",
        "sent_bytes",
        "service",
        "status",
        "task",
        "took_s",
    )

    def __init__(self, ingress: "Ingress", downstream: Downstream, peer: Asker, request: RequestHead) -> None:
        """`peer`: whoever is connected to us."""
        self._ingress, self._downstream, self._peer = ingress, downstream, peer
        self.request, self.asker, self.request_id = request, peer, ""
        self.rule: ServedRule | None = None
        self.service = ""
        """Who answers, as people call it."""
        self.task: TaskId | None = None
        self.status, self.is_over = 0, False
        """What the client was told."""
        self._upstream: Upstream | None = None
        self._tried: tuple[EndpointLoad, ...] = ()
        """Tasks that ended without a response."""
        self._early = bytearray()
        """Of the body, while nobody takes it."""
        self._trailers: Fields = []
        self._is_complete = self._has_sent_body = False
        """The request."""
        self.path = request.path
        """As the client wrote it."""
        self._body_bytes = self.sent_bytes = 0
        """Of the request's body, and of the response's."""
        self.took_s = 0.0
        """Until the response began."""
        self.begun_at, self._until = time.monotonic(), NEVER

    @property
    def wants_http2(self) -> bool:
        """Towards the task. Upgrades exist in HTTP/1 alone."""
        return self.rule is not None and self.rule.rule.is_http2 and not self.request.upgrade

    # What the client's side says

    def start(self) -> None:
        request, ingress = self.request, self._ingress
        told = forwarding(self._peer, request.authority, request.apart, ingress.trusted)
        self.asker, self.request_id = told.asker, told.request_id
        try:
            self.rule = rule = ingress.find(request, told.asker)
            rule.judge(request, told.asker, self.begun_at)
            if rule.takes_less(self._body_bytes):
                raise too_large(rule.rule)
        except OwnReply as reply:
            self.reply(reply)
            return
        if rule.passwords is None:
            self._ask(rule, told)
        else:
            ingress.work(self, self._ask_if_known(rule, rule.passwords, told))

    def take_body(self, data: bytes) -> None:
        self._body_bytes += len(data)
        if self.rule is not None and self.rule.takes_less(self._body_bytes) and self.status != SWITCHED:
            self.reply(too_large(self.rule.rule))
        if self._upstream is not None:
            self._has_sent_body = True
            self._upstream.write(data)
        elif not self.is_over:
            self._early += data
            self._downstream.pause_reading()

    def flush_request(self) -> None:
        if self._upstream is not None:
            self._upstream.flush()

    def end_request(self, trailers: Fields) -> None:
        self._is_complete, self._trailers = True, trailers
        if self._upstream is not None:
            self._end_upstream(self._upstream)

    def hold_response(self, is_full: bool) -> None:
        if self._upstream is not None:
            _hold(self._upstream, is_full)

    def client_lost(self, error: Exception | None) -> None:
        if self.is_over:
            return
        upstream, self._upstream = self._upstream, None
        self.status = self.status or CLIENT_GONE
        self.took_s = self.took_s or time.monotonic() - self.begun_at
        self._finish()
        if upstream is not None:
            _end(upstream, is_proper=self.status == SWITCHED and error is None)

    def tick(self, now: float) -> None:
        """To be called every second or so."""
        if now > self._until and self.rule is not None:
            limit_s = self.rule.rule.answer_within_s
            self.reply(OwnReply(504, TOO_LATE.format(service=self.service, limit=f"{limit_s:g}")))

    # What the service's side says

    def take_response(self, head: ResponseHead) -> None:
        self.status = head.status
        head.date = head.date or http_date()
        if head.is_final:
            self._until, self.took_s = NEVER, time.monotonic() - self.begun_at
            if self.rule is not None and self._upstream is not None:
                self.rule.edit_response(self, head, self._upstream.load)
        self._downstream.respond(head)

    def take_response_body(self, data: bytes) -> None:
        self.sent_bytes += len(data)
        self._downstream.write(data)

    def flush_response(self) -> None:
        self._downstream.flush()

    def end_response(self, trailers: Fields) -> None:
        if self.status == SWITCHED:
            self._downstream.end([])  # the client may go on
            return
        self._upstream = None
        self._finish()
        self._downstream.end(trailers)

    def hold_request(self, is_full: bool) -> None:
        if self.status == SWITCHED:
            _hold(self._downstream, is_full)  # the request was complete before, and what follows has no end
        elif not self._is_complete and self.rule is not None:
            self._until = (
                time.monotonic() + self.rule.rule.answer_within_s if is_full and self.status < FINAL else NEVER
            )
            _hold(self._downstream, is_full)

    def upstream_lost(self, error: Exception | None, unprocessed: bytes | None = None) -> None:
        """`unprocessed`: all that was sent of the body, where the task says that it has not begun with the request."""
        assert self.rule is not None and self._upstream is not None
        self._tried += (self._upstream.load,)
        if self.status != SWITCHED and unprocessed is None:  # this task has failed, even if another one answers
            self._ingress.canaries.count(self.task, 502, 0.0)
            self.task = None
        self._upstream = None
        is_repeatable = unprocessed is not None or (self.request.method in REPEATABLE and not self._has_sent_body)
        if self.status == SWITCHED:
            self._finish()
            _end(self._downstream, is_proper=error is None)
        elif self.status or not is_repeatable or len(self._tried) >= SENT_MAX:
            self.reply(OwnReply(502, NO_RESPONSE.format(service=self.service)))
        else:
            self._early += unprocessed or b""
            self.rule.serve(self, self._tried)

    # In between

    async def _ask_if_known(self, rule: "ServedRule", passwords: "Passwords", told: Forwarding) -> None:
        """Raises `OwnReply`."""
        await passwords.check(self.request)
        if not self.is_over:
            self._ask(rule, told)

    def _ask(self, rule: "ServedRule", told: Forwarding) -> None:
        rule.edit_request(self.request, told)  # not before: what it takes out may be the password
        rule.serve(self, ())

    def send(self, upstream: Upstream, service: str) -> None:
        """To the task that was chosen for it. `service`: whose."""
        self._upstream, self.service, self.task = upstream, service, upstream.load.endpoint.task
        if not self._is_complete:
            self._downstream.resume_reading()  # before anything is written: it may be too much
        upstream.ask(self, self.request)
        if self._early:
            self._has_sent_body = True
            upstream.write(bytes(self._early))
            self._early.clear()
        if self._is_complete:
            self._end_upstream(upstream)
        else:
            upstream.flush()

    def _end_upstream(self, upstream: Upstream) -> None:
        if self.rule is not None and self.status < FINAL and self.status != SWITCHED:
            self._until = time.monotonic() + self.rule.rule.answer_within_s
        upstream.end(self._trailers)

    def reply(self, reply: OwnReply) -> None:
        """The ingress answers; where the service has begun to, the client is to see that something is missing."""
        if self.is_over:
            return
        has_begun = self.status >= FINAL or self.status == SWITCHED
        if not has_begun:
            self.status, self.took_s = reply.status, time.monotonic() - self.begun_at
        self._give_up()
        if has_begun:
            self._downstream.reset()
            return
        route = self.rule.name if self.rule is not None else ""
        head, body = page(reply, route, self.request_id, self.request.get(b"accept"))
        head.date = http_date()
        self._downstream.respond(head)
        if has_body(self.request.method, head.status):
            self._downstream.write(body)
        self._downstream.end([])

    def _give_up(self) -> None:
        upstream, self._upstream = self._upstream, None
        self._finish()
        if upstream is not None:
            upstream.reset()

    def _finish(self) -> None:
        self.is_over, self._until = True, NEVER
        self._early.clear()
        self._ingress.ended(self)


def _end(side: Side, is_proper: bool) -> None:
    if is_proper:
        side.close()
    else:
        side.reset()


def _hold(side: Side, is_full: bool) -> None:
    if is_full:
        side.pause_reading()
    else:
        side.resume_reading()
