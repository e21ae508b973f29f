"""Accepts API connections within their limit and hands them to the HTTP server.

- At the limit, a new connection evicts an unauthenticated one (`access.limits`). If there is none, it gets `503` with
  `Retry-After` instead of waiting.
- The Unix socket has its own limit, so remote clients cannot lock out local users.
- A connection has `REQUEST_TIMEOUT_S` to authenticate and to send each body. Idle connections are kept for
  `IDLE_TIMEOUT_S`.
- Until it has authenticated, a connection is charged to a memory budget (`anonymous`).
- The port serves both TLS and plain HTTP, detected by the first byte, so a client that forgot TLS gets a response.
"""

import asyncio
import socket
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet._util.task_scope import TaskScope
from swarmlet.api.access.authentication import Authenticator
from swarmlet.api.access.limits import ConnectionLimiter
from swarmlet.api.anonymous import AnonymousClients
from swarmlet.api.authorization import PRINCIPAL, HandlerT
from swarmlet.api.problems import RETRY_AFTER_S
from swarmlet.api.schema import PROBLEM_TYPE, Problem
from swarmlet.cluster.transport import CannotListen
from swarmlet.cluster.transport.accepting import COSTLY_BATCH_MAX, Acceptor, peek_first_bytes
from swarmlet.cluster.transport.listener import IPV4_MAPPED
from swarmlet.cluster.transport.sockets import open_listener, reject_connection
from swarmlet.model.observed import Address

REQUEST_TIMEOUT_S = 30.0
IDLE_TIMEOUT_S = 75.0
"""Longer than reverse proxies' idle timeouts (nginx: 60 s), so that the client closes first."""
REJECTIONS_MAX = 16
"""The limit on connections being sent a 503 at once. Further ones are reset."""
REJECTION_TIMEOUT_S = 1.0
TLS_HANDSHAKE = b"\x16"
"""The TLS record type of a handshake (RFC 8446, section 5.1)."""


class ApiListener:
    """Accepts the connections of one API listening socket, starting at `open`."""

    def __init__(
        self,
        listener: socket.socket,
        server: Callable[[], asyncio.Protocol],
        quota: DescriptorQuota,
        memory: MemoryBudget,
        authenticator: Authenticator | None,
    ) -> None:
        """Wrap a listener. `authenticator` is None for the Unix socket, which file permissions protect."""
        self._listener = listener
        self._server = server
        self._quota = quota
        self._scope = TaskScope("api")
        self._acceptor: Acceptor | None = None
        self._authenticator = authenticator
        self._limiter = authenticator.connections if authenticator is not None else ConnectionLimiter()
        self._limiter.limit = quota.limit
        self._anonymous = AnonymousClients(memory, self._limiter, self._scope)
        self._deadlines: dict[int, asyncio.TimerHandle] = {}
        """The timers that close unauthenticated connections. Keyed by file descriptor, so their number is bounded."""
        self._rejections = TaskScope("api farewells")

    def open(self) -> None:
        """Start accepting connections."""
        self._acceptor = Acceptor(self._listener, self._on_accepted, COSTLY_BATCH_MAX)

    def move(self, old: Address, new: Address) -> None:
        """Listen on another address. Established connections stay. Raises `CannotListen`, and is then back at `old`."""
        was_open = self._acceptor is not None
        if self._acceptor is not None:
            self._acceptor.close()
        # A port cannot be bound on all addresses and on one of them at once.
        self._listener.close()
        try:
            self._listener = open_listener(new)
        except CannotListen:
            self._listener = open_listener(old)
            raise
        finally:
            self._acceptor = None
            if was_open and self._listener.fileno() >= 0:
                self.open()

    async def close(self) -> None:
        """Stop accepting connections. Established ones are left for the HTTP server to close."""
        if self._acceptor is not None:
            self._acceptor.close()
        self._listener.close()
        for deadline in self._deadlines.values():
            deadline.cancel()
        await self._scope.close()
        await self._rejections.close()

    def _on_accepted(self, accepted: socket.socket, source: object) -> None:
        """Admit a new connection within the limit, start its authentication deadline, and serve it in a task."""
        loop = asyncio.get_running_loop()
        address = source[0].removeprefix(IPV4_MAPPED) if isinstance(source, tuple) else ""
        if not self._limiter.admit(accepted, address):
            self._quota.record_refusal(loop.time())
            self._reject(accepted)
            return
        # The descriptor number may have belonged to an earlier connection, whose timer is still pending.
        if (stale_deadline := self._deadlines.get(accepted.fileno())) is not None:
            stale_deadline.cancel()
        self._deadlines[accepted.fileno()] = loop.call_later(
            REQUEST_TIMEOUT_S, self._limiter.close_if_unauthenticated, accepted
        )
        serving = self._scope.spawn(self._serve(accepted, address))
        serving.add_done_callback(lambda task: self._close_if_failed(accepted, task))

    async def _serve(self, accepted: socket.socket, address: str) -> None:
        """Hand a connection to the HTTP server, as a Unix socket client or, by its first byte, as TLS or plain HTTP."""
        try:
            first_bytes = await peek_first_bytes(accepted, REQUEST_TIMEOUT_S)
            if self._authenticator is None:
                # Only the Unix socket has no authenticator. Count its client as authenticated, under the name "", so
                # that the connection is neither evicted nor closed at the authentication deadline.
                self._limiter.assign_principal(accepted.fileno(), "", is_limited=False)
                await asyncio.get_running_loop().connect_accepted_socket(self._server, accepted)
            elif first_bytes.startswith(TLS_HANDSHAKE):
                await self._serve_tls(accepted, address, self._authenticator)
            else:
                await self._anonymous.serve(accepted, self._server())
        except OSError:
            accepted.close()  # disconnected, silent or failed handshake

    async def _serve_tls(self, accepted: socket.socket, address: str, authenticator: Authenticator) -> None:
        """Perform the TLS handshake, and count it against the rate limit of the client's address."""
        if not authenticator.allows_handshake(address):
            reject_connection(accepted)
            return
        if (context := await authenticator.tls.context()) is None:  # this node has no certificate
            await _respond_and_drain(accepted, NO_TLS)
            accepted.close()
            return
        try:
            await self._anonymous.serve(accepted, self._server(), context)
        except OSError as error:
            authenticator.count_handshake(address, error)
            raise
        authenticator.count_handshake(address)

    def _close_if_failed(self, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is not None:
            accepted.close()

    def _reject(self, accepted: socket.socket) -> None:
        """Respond with 503 and close the connection, or just reset it if too many are being rejected already."""
        if len(self._rejections) >= REJECTIONS_MAX:
            reject_connection(accepted)
        else:
            self._rejections.spawn(_respond_and_drain(accepted, TOO_BUSY)).add_done_callback(lambda _: accepted.close())


def streams_body(handler: HandlerT) -> HandlerT:
    """Mark a route whose handler reads a body of any size itself, with its own deadline."""
    vars(handler)["streams_body"] = True
    return handler


@web.middleware
async def body_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Read the whole request body under a timeout, so that handlers never wait for it."""
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise web.HTTPUnsupportedMediaType(
            text="the API does not accept compressed bodies: send the request without Content-Encoding"
        )
    if hasattr(request.match_info.handler, "streams_body"):
        return await handler(request)
    if (size_bytes := request.content_length or 0) > request.client_max_size:
        raise web.HTTPRequestEntityTooLarge(request.client_max_size, size_bytes)
    # A small body arrives with the headers and needs no timer. Unauthenticated bodies are never buffered.
    if not request.content.is_eof() and PRINCIPAL in request:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                await request.read()
        except TimeoutError as error:
            detail = f"the request's body did not arrive within {REQUEST_TIMEOUT_S:g} s"
            raise web.HTTPRequestTimeout(text=detail) from error
    return await handler(request)


async def _respond_and_drain(accepted: socket.socket, response: bytes) -> None:
    """Send a response and drain the input.

    With unread input the kernel would reset the connection and lose the response.
    """
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(REJECTION_TIMEOUT_S):
            await loop.sock_sendall(accepted, response)
            accepted.shutdown(socket.SHUT_WR)
            while await loop.sock_recv(accepted, 1 << 16):
                pass
    except OSError:
        return


def _build_too_busy_response() -> bytes:
    detail = "this peer has reached its limit of API connections: try again shortly, or use another peer"
    body = Problem(title="Too busy", status=503, detail=detail, safe_to_retry=True).model_dump_json(exclude_none=True)
    head = (
        "HTTP/1.1 503 Service Unavailable",
        f"Content-Type: {PROBLEM_TYPE}",
        f"Content-Length: {len(body.encode())}",
        f"Retry-After: {RETRY_AFTER_S}",
        "Connection: close",
    )
    return "\r\n".join((*head, "", body)).encode()


TOO_BUSY = _build_too_busy_response()
NO_TLS = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
