"""One HTTP request and its response, proxied between a client and a task.

- The two sides are independent of each other's HTTP version. Bodies are streamed with backpressure and never buffered
  in full.
- If a connection ends without a response, an idempotent request (RFC 9110, 9.2.2) whose body has not been sent is
  retried on another task. Any request is retried if no connection could be made.
- A task that responds to nothing until a request times out or is abandoned is avoided for a while. After a timeout, a
  safe request is retried once on another task.
- A client that expects a 100 response gets it from the ingress if its task sends none in time.
- The response to a write may be held by the `output_gate`.
- After a 101 response, raw bytes are relayed until both sides have closed.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from typing import Protocol

import structlog
from msgspec import Struct

from swarmlet._util.http_date import http_date
from swarmlet._util.memory_budget import MemoryAccount
from swarmlet._util.task_scope import TaskScope
from swarmlet.dataplane.ingress.active_rule import ActiveRule
from swarmlet.dataplane.ingress.canary_counter import CanaryCounter
from swarmlet.dataplane.ingress.compression import COMPRESSOR_BYTES, Compressor
from swarmlet.dataplane.ingress.forwarding import ClientInfo, ForwardingInfo, Networks, resolve_forwarding
from swarmlet.dataplane.ingress.heads import Fields, RequestHead, ResponseHead, has_body, measure_fields
from swarmlet.dataplane.ingress.mirror import RequestCopy
from swarmlet.dataplane.ingress.output_gate import HeldResponse, OutputGate, Volumes
from swarmlet.dataplane.ingress.policies import body_too_large_reply
from swarmlet.dataplane.ingress.replies import (
    INVALID_RESPONSE,
    NO_RESPONSE,
    RESPONSE_TIMED_OUT,
    IngressGeneratedResponse,
    render_reply,
)
from swarmlet.dataplane.ingress.rules import TaskTls
from swarmlet.dataplane.ingress.targets import derive_server_name
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import TaskId

SAFE_METHODS = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE"})
IDEMPOTENT_METHODS = SAFE_METHODS | {b"PUT", b"DELETE"}
ABANDONED_AFTER_S = 1.0
"""A client that disconnects after waiting this long has probably given up on the task."""
ATTEMPTS_MAX = 3
"""Attempts per request, so that a request that crashes tasks cannot crash all of them."""
CLIENT_CLOSED_STATUS = 499
"""nginx's status, for metrics and logs, for a client that disconnected before the response."""
CONTINUE = 100
CONTINUE_AFTER_S = 1.0
"""How long a task has to answer `Expect: 100-continue`, as in Traefik. Some ignore it, and some clients never go on."""
SWITCHING_PROTOCOLS = 101
FINAL_STATUS_MIN = 200
SERVER_ERROR_STATUS_MIN = 500
NEVER = float("inf")
EXCHANGE_BYTES = 10 << 10
"""The estimated memory of the Python objects of one request, including its stream and its asyncio task."""
BACKGROUND_STEPS_MAX = 256
"""With more background asyncio tasks than this, a connection attempt is cancelled when its client disconnects."""

Authorizer = Callable[["HttpExchange", ForwardingInfo], Awaitable[Fields]]
"""Asks an auth service to approve a request, and returns the headers to copy. Raises `IngressGeneratedResponse`."""

log = structlog.get_logger()


class InvalidUpstreamResponse(SwarmletError):
    """A task sent an unsolicited or invalid HTTP response."""


class ExchangeSide(Protocol):
    """The client or backend side of a proxied request: an HTTP/1 connection or an HTTP/2 stream."""

    def write(self, data: bytes) -> None:
        """Write body data, which may be buffered until `flush` or `end`."""

    def flush(self) -> None:
        """Send buffered data."""

    def end(self, trailers: Fields) -> None:
        """Finish the message, with optional trailers."""

    def close(self) -> None:
        """Close after all written data has been sent."""

    def reset(self) -> None:
        """Abort the message in a way that the peer can detect."""

    def pause_reading(self) -> None:
        """Stop reading from the peer."""

    def resume_reading(self) -> None:
        """Resume reading from the peer."""


class Downstream(ExchangeSide, Protocol):
    """The client side of a proxied HTTP request.

    It creates the exchange, calls `start`, and reports the body (`on_request_body`, `end_request`), backpressure
    (`set_response_backpressure`) and disconnection (`client_lost`).
    """

    def respond(self, head: ResponseHead) -> None:
        """Send a response's status and headers to the client. Also called for each interim (1xx) response."""


class Upstream(ExchangeSide, Protocol):
    """The backend side of a proxied HTTP request, which leads to a task.

    It reports the response (`on_response_head`, `on_response_body`, `end_response`), backpressure
    (`set_request_backpressure`) and a connection that ends before the response is complete (`upstream_lost`).
    """

    load: EndpointLoad

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that this side holds, with its connection."""

    def send_request(self, exchange: "HttpExchange", head: RequestHead) -> None:
        """Send a request's method, target and headers to the task."""


class Dispatcher(Protocol):
    """A matched rule with its auth services and backend."""

    active: ActiveRule
    authorizers: Sequence[Authorizer]

    @property
    def is_sticky(self) -> bool:
        """True if clients are tied to their tasks."""

    def has_usable_task(self) -> bool:
        """Return whether the backend has a task that is not being avoided."""

    def dispatch(self, exchange: "HttpExchange", tried: Collection[EndpointLoad]) -> None:
        """Select a task, avoiding those in `tried`, and call the exchange's `send` or `send_local_reply`."""


class ExchangeContext(Struct):
    """The state and callbacks that all exchanges of an ingress share."""

    match_rule: Callable[[RequestHead, ClientInfo], Dispatcher]
    on_finished: Callable[["HttpExchange"], None]
    trusted_proxies: Networks
    canaries: CanaryCounter
    scope: TaskScope
    gate: OutputGate
    http2_problem: str = ""


class DiscardingDownstream:
    """A client side that ignores everything (`Downstream`)."""

    def respond(self, head: ResponseHead) -> None:
        """Ignore a response's status and headers."""

    def write(self, data: bytes) -> None:
        """Ignore body data."""

    def end(self, trailers: Fields) -> None:
        """Ignore the end of the response."""

    def flush(self) -> None:
        """Do nothing, because there is no connection."""

    close = reset = pause_reading = resume_reading = flush


_NO_CLIENT = DiscardingDownstream()


class HttpExchange:
    """The state of one proxied request and its response."""

    __slots__ = (
        "_auth_cookies",
        "_buffered_body",
        "_compressor",
        "_connecting",
        "_context",
        "_continue_deadline",
        "_dispatcher",
        "_downstream",
        "_has_sent_body",
        "_has_sent_continue",
        "_head_bytes",
        "_held",
        "_is_request_complete",
        "_peer",
        "_releasing",
        "_request_body_bytes",
        "_response_deadline",
        "_sent_at",
        "_subrequest",
        "_trailers",
        "_tried_endpoints",
        "_upstream",
        "account",
        "client",
        "copy",
        "is_finished",
        "path",
        "reply",
        "request",
        "request_id",
        "rule",
        "sent_bytes",
        "service",
        "started_at",
        "status",
        "task",
        "took_s",
    )

    def __init__(
        self,
        context: ExchangeContext,
        downstream: Downstream,
        peer: ClientInfo,
        request: RequestHead,
        account: MemoryAccount,
    ) -> None:
        """Create an exchange.

        `peer` is the directly connected client or proxy. `account` tracks the memory of the client's connection.
        """
        self.account = account
        self._head_bytes = 0
        """The memory of the request's head, once it has been measured."""
        self._connecting: asyncio.Task[None] | None = None
        self._context = context
        self._downstream = downstream
        self._peer = peer
        self.request = request
        self.client = peer
        """The original client, which differs from `peer` if the request came through a trusted proxy."""
        self.request_id = ""
        self.rule: ActiveRule | None = None
        self._dispatcher: Dispatcher
        """Set together with `rule`."""
        self.service = ""
        """Display name of the service that handles the request."""
        self.task: TaskId | None = None
        self.status = 0
        """The latest status sent to the client, or 0 before any response."""
        self.is_finished = False
        self.reply: IngressGeneratedResponse | None = None
        """The response, if the ingress has generated it."""
        self._upstream: Upstream | None = None
        self._tried_endpoints: tuple[EndpointLoad, ...] = ()
        """Endpoints that closed the connection without a response."""
        self._buffered_body = bytearray()
        """Request body buffered until a task is connected."""
        self._trailers: Fields = []
        self._is_request_complete = False
        self._has_sent_body = False
        """True once part of the request body has gone to a task, which usually rules out a retry."""
        self.path = request.path
        """The original path, before any prefix is stripped."""
        self._request_body_bytes = 0
        self.sent_bytes = 0
        """The size of the response body so far."""
        self.took_s = 0.0
        """Time until the response started."""
        self.started_at = time.monotonic()
        self._response_deadline = NEVER
        self._continue_deadline = NEVER
        self._has_sent_continue = False
        self._sent_at = NEVER
        """When the complete request was sent to the task."""
        self._compressor: Compressor | None = None
        self._held: HeldResponse | None = None
        self._releasing: asyncio.Task[None] | None = None
        self._subrequest: HttpExchange | None = None
        """The latest request to an auth service on behalf of this request."""
        self.copy: RequestCopy | None = None
        """The copy for a mirror, if the request is mirrored."""
        self._auth_cookies: Fields = []
        """`Set-Cookie` headers with which auth services have renewed the client's session."""

    @property
    def client_connection(self) -> Downstream | None:
        """The connection or stream of the client, or None if a proxy may share it among several clients."""
        is_directly_connected = self.client is self._peer
        return self._downstream if is_directly_connected else None

    @property
    def wants_http2(self) -> bool:
        """True if the request goes to the task over HTTP/2. Upgrades exist only in HTTP/1."""
        return self.rule is not None and self.rule.rule.is_http2 and not self.request.upgrade

    @property
    def task_tls(self) -> TaskTls | None:
        """The TLS settings for connecting to the task, if any.

        The server name defaults to the request's host. It stays empty if that host is not a domain name.
        """
        tls = self.rule.rule.tls if self.rule is not None else None
        if tls is None or tls.server_name:
            return tls
        return tls._replace(server_name=derive_server_name(self.request.authority).decode())

    @property
    def is_streaming(self) -> bool:
        """True from the task's response head until the end of the exchange."""
        return not self.is_finished and (self.status >= FINAL_STATUS_MIN or self.status == SWITCHING_PROTOCOLS)

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the exchange holds, with its task's side but without its client's."""
        self._head_bytes = self._head_bytes or self.request.measure_memory()
        size_bytes = EXCHANGE_BYTES + self._head_bytes + len(self._buffered_body)
        if self._trailers:
            size_bytes += measure_fields(self._trailers)
        if self._upstream is not None:
            size_bytes += self._upstream.measure_memory()
        if self._compressor is not None:
            size_bytes += COMPRESSOR_BYTES
        if self._held is not None:
            size_bytes += self._held.size_bytes
        if self.copy is not None:
            size_bytes += len(self.copy.body)
        if self._subrequest is not None:
            size_bytes += self._subrequest.measure_memory() + self._subrequest.sent_bytes  # its response is buffered
        return size_bytes

    # Events from the client

    def start(self) -> None:
        """Match the request to a rule, enforce its policies, and forward or reject the request."""
        request = self.request
        context = self._context
        forwarded = resolve_forwarding(self._peer, request.authority, request.control_headers, context.trusted_proxies)
        self.client = forwarded.client
        self.request_id = forwarded.request_id
        try:
            dispatcher = context.match_rule(request, forwarded.client)
            self._dispatcher = dispatcher
            rule = dispatcher.active
            self.rule = rule
            rule.policies.enforce(forwarded.client, request, self.started_at)
            if rule.exceeds_body_limit(self._request_body_bytes):
                raise body_too_large_reply(rule.rule)
            if context.http2_problem and self.wants_http2:
                raise IngressGeneratedResponse(502, "this node lacks the library for HTTP/2: see 'swarmlet status'")
            if rule.basic_auth is None and not dispatcher.authorizers:
                self._forward(rule, forwarded, [])
            else:
                self.spawn_step(self._authenticate_and_forward(rule, forwarded))
        except IngressGeneratedResponse as reply:
            self.send_local_reply(reply)

    def on_request_body(self, data: bytes) -> None:
        """Forward a chunk of the request body, or buffer it until a task is connected."""
        self._request_body_bytes += len(data)
        if self.copy is not None:
            self.copy.add_body(data)
        # The limit does not apply after an upgrade, when the data is no longer a request body.
        if (
            self.rule is not None
            and self.rule.exceeds_body_limit(self._request_body_bytes)
            and self.status != SWITCHING_PROTOCOLS
        ):
            self.send_local_reply(body_too_large_reply(self.rule.rule))  # finishes the exchange, so `data` is dropped
        if self._upstream is not None:
            self._has_sent_body = True
            self._upstream.write(data)
        elif not self.is_finished and self._held is None:
            self._buffered_body += data
            self._downstream.pause_reading()

    def flush_request(self) -> None:
        """Send buffered request data to the task."""
        if self._upstream is not None:
            self._upstream.flush()

    def end_request(self, trailers: Fields) -> None:
        """Mark the request as complete and forward its trailers."""
        self._is_request_complete = True
        self._trailers = trailers
        if self._upstream is not None:
            self._end_upstream_request(self._upstream)

    def set_response_backpressure(self, is_full: bool) -> None:
        """Pause or resume reading the response, depending on whether the client's buffer is full."""
        if self._held is not None:
            self._held.set_client_full(is_full)
        else:
            self._pause_response(is_full)

    def _pause_response(self, is_full: bool) -> None:
        if self._upstream is not None:
            _set_backpressure(self._upstream, is_full)

    def client_lost(self, error: Exception | None) -> None:
        """Finish the exchange after the client has disconnected."""
        self.detach_client()
        if self.is_finished:
            return
        if self._subrequest is not None:
            self._subrequest.send_local_reply(IngressGeneratedResponse(400, "the client has disconnected"))
        # A client that gives up waiting suggests a hung task. But an abandoned long poll looks the same, so the task is
        # not penalized if that would move sticky clients to another task.
        if self.rule is not None and not self._dispatcher.is_sticky:
            self._avoid_silent_task(time.monotonic(), ABANDONED_AFTER_S)
        upstream, self._upstream = self._upstream, None
        connecting = self._connecting
        # If no response has started, `status` and `took_s` are still 0, so fill them in for the metrics and the log.
        self.status = self.status or CLIENT_CLOSED_STATUS
        self.took_s = self.took_s or time.monotonic() - self.started_at
        self._finish()
        if upstream is not None:
            _close_or_reset(upstream, is_clean=self.status == SWITCHING_PROTOCOLS and error is None)

        # A background step can keep this exchange alive for seconds, while no memory account covers it any more.
        # The request's data is therefore dropped now.
        self.request.path = b""
        self.request.query = b""
        self.path = b""
        self.request.fields = []
        self.request.control_headers = {}
        self._trailers = []
        # A pending connection attempt normally continues, because its result tells the load balancer about the task. It
        # is cancelled only if too many background steps have piled up.
        if connecting is not None and len(self._context.scope) > BACKGROUND_STEPS_MAX:
            connecting.cancel()

    def detach_client(self) -> None:
        """Forget a closed client side, so that no reference cycle keeps it and this exchange in memory."""
        self._downstream = _NO_CLIENT

    def tick(self, now: float) -> None:
        """Send an overdue 100 response, and retry or fail a request that has timed out. Call about once a second."""
        if now > self._continue_deadline:
            self._continue_deadline = NEVER
            is_client_waiting = not self._request_body_bytes and not self._is_request_complete
            if is_client_waiting and self.status < FINAL_STATUS_MIN and self.status != SWITCHING_PROTOCOLS:
                self._send_continue(ResponseHead(CONTINUE, []))
                self._downstream.flush()
        if now <= self._response_deadline or self.rule is None:
            return

        # A safe request is retried once on another task if its task has stopped responding to all requests.
        upstream = self._upstream
        is_task_unresponsive = self._avoid_silent_task(now, wait_s=0.0)  # this also penalizes such a task
        is_first_attempt = not self._tried_endpoints
        is_repeatable = self.request.method in SAFE_METHODS and not self._has_sent_body and is_first_attempt
        if upstream is not None and is_task_unresponsive and is_repeatable and self._dispatcher.has_usable_task():
            # Canary analysis counts the timeout against this task now, because the retry would hide it.
            self._context.canaries.count(self.task, 504, now - self._sent_at)
            self._upstream = None
            self.task = None
            self._tried_endpoints = (upstream.load,)
            self._response_deadline = NEVER
            upstream.reset()
            self._dispatcher.dispatch(self, self._tried_endpoints)
            return

        reason = RESPONSE_TIMED_OUT.format(service=self.service, limit=f"{self.rule.rule.response_timeout_s:g}")
        self.send_local_reply(IngressGeneratedResponse(504, reason))

    def _send_continue(self, head: ResponseHead) -> None:
        """Tell the client to send its body, at most once. Some clients take a second 100 for the final response."""
        if not self._has_sent_continue:
            self._has_sent_continue = True
            self._downstream.respond(head)

    def _avoid_silent_task(self, now: float, wait_s: float) -> bool:
        """Penalize the task if it has had this request for `wait_s` and has responded to no request meanwhile.

        Returns whether the task is unresponsive in this sense.
        """
        has_response = self.status != 0
        if self._upstream is None or has_response or now < self._sent_at + wait_s:
            return False
        return self._upstream.load.penalize_silence(self._sent_at, now)

    # Events from the task

    def on_response_head(self, head: ResponseHead) -> None:
        """Forward a response header section to the client, applying the rule's header edits."""
        self.status = head.status
        if head.status == CONTINUE:
            self._send_continue(head)
            return
        head.date = head.date or http_date()
        if head.is_final:
            now = time.monotonic()
            self._response_deadline = NEVER
            self.took_s = now - self.started_at
            if self.rule is not None and self._upstream is not None:
                load = self._upstream.load
                load.record_response(now)
                if self.copy is not None:
                    self.copy.note_response(head)
                self._compressor = self.rule.edit_response(head, self.request, self.client, load.endpoint.task)
                if self._compressor is not None:
                    self.account.charge_later(COMPRESSOR_BYTES)
            head.fields += self._auth_cookies
            if self.rule is not None and self.rule.rule.gated_volumes and self._may_acknowledge_write(head):
                self._held = HeldResponse(head, self._downstream, self._pause_response)
                self._releasing = self.spawn_step(self._release(self._held, self.rule.rule.gated_volumes))
                return
        self._downstream.respond(head)

    def _may_acknowledge_write(self, head: ResponseHead) -> bool:
        """Return whether a client may conclude from a response that data is stored. Even "already exists" says so."""
        return self.request.method not in SAFE_METHODS and FINAL_STATUS_MIN <= head.status < SERVER_ERROR_STATUS_MIN

    async def _release(self, held: HeldResponse, volumes: Volumes) -> None:
        trailers = await held.release(self._context.gate, volumes, self.started_at)
        self._releasing = None
        self._finish()
        self._downstream.end(trailers)

    def on_response_body(self, data: bytes) -> None:
        """Forward a chunk of the response body to the client."""
        if self._compressor is not None and data:
            data = self._compressor.compress(data)
        self.sent_bytes += len(data)
        (self._held or self._downstream).write(data)

    def flush_response(self) -> None:
        """Send buffered response data to the client."""
        self._downstream.flush()

    def end_response(self, trailers: Fields) -> None:
        """Finish the response and forward its trailers."""
        if self.status == SWITCHING_PROTOCOLS:
            # After an upgrade this is only a half-close. The client may keep sending, so the exchange stays open.
            self._downstream.end([])
            return
        if self._compressor is not None:
            (self._held or self._downstream).write(self._compressor.finish())
            self._compressor = None
        self._upstream = None
        if self._held is not None:
            self._held.end(trailers)
            return
        self._finish()
        self._downstream.end(trailers)

    def set_request_backpressure(self, is_full: bool) -> None:
        """Pause or resume reading the request, depending on whether the task's buffer is full."""
        if self.status == SWITCHING_PROTOCOLS:
            _set_backpressure(self._downstream, is_full)  # the request is complete, but the upgraded stream continues
        elif not self._is_request_complete and self.rule is not None:
            # A task that neither reads the request nor responds must time out too.
            if is_full and self.status < FINAL_STATUS_MIN:
                self._response_deadline = time.monotonic() + (self.rule.rule.response_timeout_s or NEVER)
            else:
                self._response_deadline = NEVER
            _set_backpressure(self._downstream, is_full)

    def upstream_lost(self, error: Exception | None, unprocessed: bytes | None = None) -> None:
        """Retry the request or fail it after the connection to the task was lost.

        `unprocessed` is the body sent so far, if the task reported that it did not start processing the request.
        """
        assert self.rule is not None and self._upstream is not None
        self._tried_endpoints += (self._upstream.load,)
        # Canary analysis counts the failure against this task now, because a retry on another task would hide it.
        may_have_been_processed = unprocessed is None
        if self.status != SWITCHING_PROTOCOLS and may_have_been_processed:
            self._context.canaries.count(self.task, status=502, took_s=0.0)
            self.task = None  # so that the request is not counted against it again
        self._upstream = None

        # A retry is possible only if no response has started and sending the request again is harmless.
        has_response = self.status != 0
        if may_have_been_processed:
            is_repeatable = self.request.method in IDEMPOTENT_METHODS and not self._has_sent_body
        else:
            is_repeatable = True
        if self.status == SWITCHING_PROTOCOLS:
            self._finish()
            _close_or_reset(self._downstream, is_clean=error is None)
        elif has_response or not is_repeatable or len(self._tried_endpoints) >= ATTEMPTS_MAX:
            reason = INVALID_RESPONSE if isinstance(error, InvalidUpstreamResponse) else NO_RESPONSE
            self.send_local_reply(IngressGeneratedResponse(502, reason.format(service=self.service, problem=error)))
        else:
            self._buffered_body += unprocessed or b""
            self._dispatcher.dispatch(self, self._tried_endpoints)

    # Dispatch

    def spawn_connect(self, coroutine: Coroutine[object, None, None]) -> None:
        """Connect to a task in the background, and send the client an error response if that fails."""
        self._connecting = self.spawn_step(coroutine)

    def spawn_step(self, coroutine: Coroutine[object, None, None]) -> asyncio.Task[None]:
        """Run a slow step of the request in the background, and send the client an error response if it fails."""

        async def run_and_report_errors() -> None:
            try:
                await coroutine
            except IngressGeneratedResponse as reply:
                self.send_local_reply(reply)
            except Exception:
                log.exception("request_failed", request=self.request_id)
                self.send_local_reply(IngressGeneratedResponse(500, "see this node's log for details"))

        task = self._context.scope.spawn(run_and_report_errors())
        task.add_done_callback(lambda _: coroutine.close())  # it may be cancelled before it starts
        return task

    async def _authenticate_and_forward(self, rule: ActiveRule, forwarded: ForwardingInfo) -> None:
        """Check the password and the auth services, then forward the request. Raises `IngressGeneratedResponse`."""
        if rule.basic_auth is not None:
            await rule.basic_auth.check(self.request)
        auth_fields: Fields = []
        for authorize in self._dispatcher.authorizers:
            if not self.is_finished:
                for field in await authorize(self, forwarded):
                    # An auth service's cookies go to the client, and its other headers to the task.
                    if field[0].lower() == b"set-cookie":
                        self._auth_cookies.append(field)
                    else:
                        auth_fields.append(field)
        if not self.is_finished:
            self._forward(rule, forwarded, auth_fields)

    def _forward(self, rule: ActiveRule, forwarded: ForwardingInfo, auth_fields: Fields) -> None:
        """Apply the rule's edits to the request, and send it to a backend."""
        # The edits come after authentication, since they may remove the Authorization header.
        rule.edit_request(self.request, forwarded, auth_fields)
        if rule.mirror is not None:
            self.copy = rule.mirror.begin_copy(self.request, self._buffered_body)
        self._dispatcher.dispatch(self, ())

    def start_subrequest(self, dispatcher: Dispatcher, request: RequestHead, receiver: Downstream) -> "HttpExchange":
        """Send a request without a body on behalf of this one. It is aborted if the client disconnects."""
        subrequest = HttpExchange(self._context, receiver, self._peer, request, self.account)
        self._subrequest = subrequest
        self.account.charge_later(EXCHANGE_BYTES)
        # The subrequest skips `start`, which would match a rule and enforce its policies. So set these fields here.
        subrequest._dispatcher = dispatcher
        subrequest.rule = dispatcher.active
        subrequest.client = self.client
        subrequest.request_id = self.request_id
        subrequest.end_request([])
        dispatcher.dispatch(subrequest, ())
        return subrequest

    def send(self, upstream: Upstream, service: str) -> None:
        """Send the request to the selected task of `service`."""
        self._upstream = upstream
        self.service = service
        self.task = upstream.load.endpoint.task
        if not self._is_request_complete:
            self._downstream.resume_reading()  # before writing, which may pause reading again
        upstream.send_request(self, self.request)
        if self._buffered_body:
            self._has_sent_body = True
            upstream.write(bytes(self._buffered_body))
            self._buffered_body.clear()
        if self._is_request_complete:
            self._end_upstream_request(upstream)
        else:
            if self.request.expects_continue:
                self._continue_deadline = time.monotonic() + CONTINUE_AFTER_S
            upstream.flush()

    def _end_upstream_request(self, upstream: Upstream) -> None:
        """End the request to the task, and start the response timeout unless the response has begun."""
        awaits_response = self.status < FINAL_STATUS_MIN and self.status != SWITCHING_PROTOCOLS
        if self.rule is not None and awaits_response:
            self._sent_at = time.monotonic()
            self._response_deadline = self._sent_at + (self.rule.rule.response_timeout_s or NEVER)  # 0 disables it
        trailers = self.rule.edit_trailers(self._trailers) if self._trailers and self.rule is not None else []
        upstream.end(trailers)

    def send_local_reply(self, reply: IngressGeneratedResponse) -> None:
        """Send a response generated by the ingress, or reset the client if the task's response has started."""
        if self.is_finished:
            return
        has_response_started = self.status >= FINAL_STATUS_MIN or self.status == SWITCHING_PROTOCOLS
        if has_response_started and (self._held is None or self._held.has_sent_head):
            self._abort_upstream()
            self._downstream.reset()
            return

        route = self.rule.name if self.rule is not None else ""
        head, body = render_reply(reply, route, self.request_id, self.request.get(b"accept"))
        # The traceback would keep this exchange alive in a cycle.
        self.reply = reply.with_traceback(None)
        self.status = head.status
        self.took_s = time.monotonic() - self.started_at
        self._abort_upstream()

        head.date = http_date()
        head.fields = self._auth_cookies + head.fields
        self._downstream.respond(head)
        if body and has_body(self.request.method, head.status):
            self._downstream.write(body)
        self._downstream.end([])

    def _abort_upstream(self) -> None:
        """Finish the exchange and reset its connection or stream to the task, if there is one."""
        upstream, self._upstream = self._upstream, None
        self._finish()
        if upstream is not None:
            upstream.reset()

    def _finish(self) -> None:
        """Mark the exchange as finished, and report it for the metrics and the access log."""
        self.is_finished = True
        self._response_deadline = NEVER
        self._buffered_body.clear()
        self._connecting = None
        self._held = None
        if self._releasing is not None:
            self._releasing.cancel()
            self._releasing = None
        if not self._is_request_complete:
            self.copy = None
        self._context.on_finished(self)
        self.copy = None


def _close_or_reset(side: ExchangeSide, is_clean: bool) -> None:
    if is_clean:
        side.close()
    else:
        side.reset()


def _set_backpressure(side: ExchangeSide, is_full: bool) -> None:
    if is_full:
        side.pause_reading()
    else:
        side.resume_reading()
