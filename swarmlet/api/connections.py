"""Who may talk to the API at once: accepts its clients and hands them to the HTTP server.

Rules:
- So many connections as the budget says. One more takes the place of the oldest that has not said a byte yet; where all
  others have spoken it is answered `503` with `Retry-After`, never left waiting.
- Whoever comes by the Unix socket is counted apart: no stranger can keep the people on this host out.
- A connection has `REQUEST_WITHIN_S` for its first byte, and for each body; one that is idle is kept for `IDLE_S`.
"""

import asyncio
import socket
from collections.abc import Callable

from aiohttp import web
from aiohttp.typedefs import Handler

from swarmlet.api.problems import RETRY_AFTER_S
from swarmlet.api.schema import PROBLEM_TYPE, Problem
from swarmlet.connection_budget import Account
from swarmlet.transport.accepting import COSTLY_BATCH_MAX, Acceptor, first_bytes
from swarmlet.transport.sockets import refuse
from swarmlet.transport.task_scope import TaskScope

REQUEST_WITHIN_S = 30.0
IDLE_S = 75.0
"""Longer than reverse proxies keep theirs (nginx: 60 s): whoever asks is to be the one who closes."""
FAREWELLS_MAX = 16
"""Clients that are being told that there are too many. More are reset."""
FAREWELL_S = 1.0


class ApiConnections:
    """Those of one listening socket. Answers from `open` on."""

    def __init__(self, listener: socket.socket, server: Callable[[], asyncio.Protocol], account: Account) -> None:
        self._listener = listener
        self._server = server
        self._account = account
        self._scope = TaskScope("api")
        self._acceptor: Acceptor | None = None
        self._silent: dict[socket.socket, asyncio.Task[None]] = {}
        """Have not said a byte; the oldest comes first."""
        self._served: set[socket.socket] = set()
        """Have spoken. Those that are closed since are dropped when their number matters."""
        self._farewells = TaskScope("api farewells")

    def open(self) -> None:
        self._acceptor = Acceptor(self._listener, self._on_accepted, COSTLY_BATCH_MAX)

    async def close(self) -> None:
        """Those who are served go on: the server ends them."""
        if self._acceptor is not None:
            self._acceptor.close()
        self._listener.close()
        await self._scope.close()
        await self._farewells.close()

    def _on_accepted(self, accepted: socket.socket, _source: object) -> None:
        if self._is_full():
            if not self._silent:
                self._account.refuse(asyncio.get_running_loop().time())
                self._turn_away(accepted)
                return
            self._silent.pop(next(iter(self._silent))).cancel()
        serving = self._silent[accepted] = self._scope.spawn(self._serve(accepted))
        serving.add_done_callback(lambda task: self._ended(accepted, task))

    def _is_full(self) -> bool:
        if len(self._silent) + len(self._served) < self._account.limit:
            return False
        self._served = {each for each in self._served if each.fileno() >= 0}
        return len(self._silent) + len(self._served) >= self._account.limit

    async def _serve(self, accepted: socket.socket) -> None:
        try:
            await first_bytes(accepted, REQUEST_WITHIN_S)
            self._silent.pop(accepted, None)
            self._served.add(accepted)
            await asyncio.get_running_loop().connect_accepted_socket(self._server, accepted)
        except OSError:
            accepted.close()  # it has gone, or had nothing to say

    def _ended(self, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        self._silent.pop(accepted, None)
        if task.cancelled() or task.exception() is not None:
            accepted.close()

    def _turn_away(self, accepted: socket.socket) -> None:
        if len(self._farewells) >= FAREWELLS_MAX:
            refuse(accepted)
        else:
            self._farewells.spawn(_say_busy(accepted)).add_done_callback(lambda _: accepted.close())


@web.middleware
async def body_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Handlers don't wait for the body: it is all here."""
    if not request.content.is_eof():  # a small one comes with its head and needs no timer
        try:
            async with asyncio.timeout(REQUEST_WITHIN_S):
                await request.read()
        except TimeoutError as error:
            detail = f"the request's body did not arrive within {REQUEST_WITHIN_S:g} s"
            raise web.HTTPRequestTimeout(text=detail) from error
    return await handler(request)


async def _say_busy(accepted: socket.socket) -> None:
    """What the client says is read to its end: otherwise the kernel would reset the connection under our answer."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(FAREWELL_S):
            await loop.sock_sendall(accepted, TOO_BUSY)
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
