"""Who may talk to the API at once: accepts its clients and hands them to the HTTP server.

Rules:
- So many connections as the budget says. One more takes the place of one that has not authenticated (`access.limits`);
  where all have, it is answered `503` with `Retry-After`, never left waiting.
- Whoever comes by the Unix socket is counted apart: no stranger can keep the people on this host out.
- A connection has `REQUEST_WITHIN_S` to authenticate, and for each body; one that is idle is kept for `IDLE_S`.
- The port speaks TLS and plain HTTP, told apart by the first byte: a client that forgot TLS gets an answer.
"""

import asyncio
import socket
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet._util.connection_budget import Account
from swarmlet._util.task_scope import TaskScope
from swarmlet.api.access.gate import Gatekeeper
from swarmlet.api.access.limits import ConnectionOwners
from swarmlet.api.problems import RETRY_AFTER_S
from swarmlet.api.rights import PRINCIPAL
from swarmlet.api.schema import PROBLEM_TYPE, Problem
from swarmlet.cluster.transport.accepting import COSTLY_BATCH_MAX, Acceptor, first_bytes
from swarmlet.cluster.transport.listener import IPV4_MAPPED
from swarmlet.cluster.transport.sockets import refuse

REQUEST_WITHIN_S = 30.0
IDLE_S = 75.0
"""Longer than reverse proxies keep theirs (nginx: 60 s): whoever asks is to be the one who closes."""
FAREWELLS_MAX = 16
"""Clients that are being told that there are too many. More are reset."""
FAREWELL_S = 1.0
HANDSHAKE_WITHIN_S = 10.0
TLS_HANDSHAKE = b"\x16"
"""The type of a record (RFC 8446, section 5.1)."""


class ApiConnections:
    """Those of one listening socket. Answers from `open` on."""

    def __init__(
        self,
        listener: socket.socket,
        server: Callable[[], asyncio.Protocol],
        account: Account,
        gate: Gatekeeper | None = None,
    ) -> None:
        """`gate`: None for the Unix socket, which no stranger can open."""
        self._listener = listener
        self._server = server
        self._account = account
        self._scope = TaskScope("api")
        self._acceptor: Acceptor | None = None
        self._gate = gate
        self._owners = gate.connections if gate is not None else ConnectionOwners()
        self._owners.limit = account.limit
        self._deadlines: dict[int, asyncio.TimerHandle] = {}
        """By descriptor, so there are never more than the process has."""
        self._farewells = TaskScope("api farewells")

    def open(self) -> None:
        self._acceptor = Acceptor(self._listener, self._on_accepted, COSTLY_BATCH_MAX)

    async def close(self) -> None:
        """Those who are served go on: the server ends them."""
        if self._acceptor is not None:
            self._acceptor.close()
        self._listener.close()
        for deadline in self._deadlines.values():
            deadline.cancel()
        await self._scope.close()
        await self._farewells.close()

    def _on_accepted(self, accepted: socket.socket, source: object) -> None:
        loop = asyncio.get_running_loop()
        address = source[0].removeprefix(IPV4_MAPPED) if isinstance(source, tuple) else ""
        if not self._owners.admit(accepted, address):
            self._account.refuse(loop.time())
            self._turn_away(accepted)
            return
        if (of_closed := self._deadlines.get(accepted.fileno())) is not None:
            of_closed.cancel()
        self._deadlines[accepted.fileno()] = loop.call_later(REQUEST_WITHIN_S, self._owners.end_if_stranger, accepted)
        self._scope.spawn(self._serve(accepted, address)).add_done_callback(lambda task: self._ended(accepted, task))

    async def _serve(self, accepted: socket.socket, address: str) -> None:
        try:
            said = await first_bytes(accepted, REQUEST_WITHIN_S)
            if self._gate is None:
                self._owners.claim(accepted.fileno(), "", is_limited=False)
            elif said.startswith(TLS_HANDSHAKE):
                await self._serve_tls(accepted, address, self._gate)
                return
            await asyncio.get_running_loop().connect_accepted_socket(self._server, accepted)
        except OSError:
            accepted.close()  # it has gone, had nothing to say, or failed the handshake

    async def _serve_tls(self, accepted: socket.socket, address: str, gate: Gatekeeper) -> None:
        if not gate.may_shake_hands(address):
            refuse(accepted)
            return
        if (context := await gate.tls.context()) is None:
            await _say(accepted, NO_TLS)
            accepted.close()
            return
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._server,
                accepted,
                ssl=context,
                ssl_handshake_timeout=HANDSHAKE_WITHIN_S,
                ssl_shutdown_timeout=REQUEST_WITHIN_S,
            )
        except OSError as error:
            gate.count_handshake(address, error)
            raise
        gate.count_handshake(address)

    def _ended(self, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is not None:
            accepted.close()

    def _turn_away(self, accepted: socket.socket) -> None:
        if len(self._farewells) >= FAREWELLS_MAX:
            refuse(accepted)
        else:
            self._farewells.spawn(_say(accepted, TOO_BUSY)).add_done_callback(lambda _: accepted.close())


@web.middleware
async def body_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Handlers don't wait for the body: it is all here."""
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise web.HTTPUnsupportedMediaType(text="the API takes no compressed bodies: send it without Content-Encoding")
    if (size_bytes := request.content_length or 0) > request.client_max_size:
        raise web.HTTPRequestEntityTooLarge(request.client_max_size, size_bytes)
    # A small body comes with its head and needs no timer. That of a stranger is never kept.
    if not request.content.is_eof() and PRINCIPAL in request:
        try:
            async with asyncio.timeout(REQUEST_WITHIN_S):
                await request.read()
        except TimeoutError as error:
            detail = f"the request's body did not arrive within {REQUEST_WITHIN_S:g} s"
            raise web.HTTPRequestTimeout(text=detail) from error
    return await handler(request)


async def _say(accepted: socket.socket, answer: bytes) -> None:
    """What the client says is read to its end: otherwise the kernel would reset the connection under our answer."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(FAREWELL_S):
            await loop.sock_sendall(accepted, answer)
            accepted.shutdown(socket.SHUT_WR)
            while await loop.sock_recv(accepted, 1 << 16):
                pass
    except OSError:
        return


def _too_busy() -> bytes:
    detail = "this peer has as many API connections as it can serve: try again in a moment, or ask another peer"
    body = Problem(title="Too busy", status=503, detail=detail, nothing_done=True).model_dump_json(exclude_none=True)
    head = (
        "HTTP/1.1 503 Service Unavailable",
        f"Content-Type: {PROBLEM_TYPE}",
        f"Content-Length: {len(body.encode())}",
        f"Retry-After: {RETRY_AFTER_S}",
        "Connection: close",
    )
    return "\r\n".join((*head, "", body)).encode()


TOO_BUSY = _too_busy()
NO_TLS = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
