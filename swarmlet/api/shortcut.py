"""The short way to the objects of `/v1/kv/`, for requests that come thousands of times a second (decision 148).

aiohttp takes as long to read and answer a write as the store takes to commit it. So each connection begins here, and
stays as long as its requests are plain. At the first that is not, aiohttp gets the connection for good, with all bytes
that are not answered: nothing here has to know the rest of HTTP, or what is wrong with a request.

A request is plain if it came whole and by itself, is about one object, has nothing to be decoded, and has only headers
of `PLAIN_HEADERS`, each once. It meets the same check of access and the same handler as on aiohttp's way.
A worker has no shortcut, since it passes writes on.
"""

import asyncio
import re
from collections.abc import Callable, Mapping
from typing import cast

from multidict import CIMultiDict

from swarmlet._util.http_date import http_date
from swarmlet._util.task_scope import TaskScope
from swarmlet.api.access.auditing import record_failure, record_request
from swarmlet.api.access.callers import ApiCaller
from swarmlet.api.access.gate import Gatekeeper
from swarmlet.api.access.rights import check_right
from swarmlet.api.connections import IDLE_S
from swarmlet.api.peer import Peer
from swarmlet.api.problems import answer_to
from swarmlet.api.queries import ReadQuery
from swarmlet.api.resources.kv import OBJECT_HANDLERS, OBJECT_RIGHTS, ROOT, ObjectRequest, RevisionQuery
from swarmlet.api.schema import REVISION_HEADER

HEAD_BYTES_MAX = 4096
PLAIN_HEADERS = frozenset({
    "accept", "accept-encoding", "authorization", "connection", "content-length", "content-type", "host", "if-match",
    "if-none-match", "swarmlet-request", "user-agent",
})  # fmt: skip
_PLAIN_HEAD = re.compile(
    rf"({'|'.join(OBJECT_HANDLERS)}) {ROOT}([\w./~:-]+)(?:\?(\w+)=(\w+))? HTTP/1\.1"
    r"\r\n((?:[\w-]+: [!-~][ -~]*(?<! )\r\n)+)\r\n",
    re.ASCII,
)
_FIELD = re.compile(r"([^:]+): ([^\r]+)\r\n")


def plain_request(data: bytes) -> ObjectRequest[dict[str, str]] | None:
    """The request that these bytes are, all of them; None if they are anything else."""
    head = _PLAIN_HEAD.match(data[:HEAD_BYTES_MAX].decode("latin-1"))
    if head is None:
        return None
    method, key, parameter, value, lines = head.groups()
    fields = _FIELD.findall(lines)
    if len(PLAIN_HEADERS.intersection([name.lower() for name, _ in fields])) != len(fields):
        return None
    headers, body = CIMultiDict[str](fields), data[head.end() :]
    is_whole = headers.get("Content-Length", "0") == str(len(body))
    if not is_whole or "Host" not in headers or headers.get("Connection", "keep-alive") != "keep-alive":
        return None
    return ObjectRequest(method, key, {parameter: value} if parameter else {}, headers, body)


class Shortcut:
    """Makes the protocol of each new connection. `usual` makes aiohttp's."""

    def __init__(self, peer: Peer, gate: Gatekeeper, usual: Callable[[], asyncio.Protocol]) -> None:
        self.peer, self.gate, self.usual = peer, gate, usual
        self.connections: set[_PlainConnection] = set()
        self.scope = TaskScope("api shortcut")

    def __call__(self) -> asyncio.Protocol:
        return _PlainConnection(self)

    async def close(self, within_s: float) -> None:
        """What is being answered has so long to leave."""
        if self.connections:
            await asyncio.wait([each.stop() for each in self.connections], timeout=within_s)
        for each in tuple(self.connections):
            each.transport.abort()
        await self.scope.close()


class _PlainConnection(asyncio.Protocol):
    """One request at a time. What comes before its answer is taken waits, and nothing more is read meanwhile."""

    def __init__(self, shortcut: Shortcut) -> None:
        self._shortcut = shortcut
        self._loop = asyncio.get_running_loop()
        self._answering: asyncio.Task[None] | None = None
        self._early = b""
        self._is_full = False
        self._stopped: asyncio.Future[None] | None = None
        """From when it is told to stop."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's have the methods but not the class
        self._caller = ApiCaller.of(transport)
        self._shortcut.connections.add(self)
        self._asked_at = self._loop.time()
        self._timer = self._loop.call_later(IDLE_S, self._end_if_idle)

    def connection_lost(self, exc: Exception | None) -> None:
        self._leave()
        if self._answering is not None:
            self._answering.cancel()
        if self._stopped is not None:
            self._stopped.set_result(None)

    def data_received(self, data: bytes) -> None:
        if self._answering is not None or self._is_full or self._stopped is not None:
            self._early += data
            self.transport.pause_reading()
        elif (request := plain_request(data)) is not None and not self._shortcut.peer.is_worker():
            self._asked_at = self._loop.time()
            self._answering = self._shortcut.scope.spawn(self._answer(request))
        else:
            self._hand_over(data)

    def pause_writing(self) -> None:
        self._is_full = True

    def resume_writing(self) -> None:
        self._is_full = False
        self._go_on()

    def stop(self) -> asyncio.Future[None]:
        """No further request is begun. The future is done when the connection has ended."""
        self._stopped = self._loop.create_future()
        self._go_on()
        return self._stopped

    async def _answer(self, request: ObjectRequest[dict[str, str]]) -> None:
        audit, principal, may_change = self._shortcut.peer.audit, None, False
        asked = (self._caller.source, request.method, ROOT + request.key)
        try:
            principal = await self._shortcut.gate.authenticate(self._caller, request.headers)
            self._shortcut.gate.count(self._caller, principal)
            check_right(principal, OBJECT_RIGHTS[request.method])
            may_change = request.method != "GET"
            query = (ReadQuery if request.method == "GET" else RevisionQuery).parse(request.query)
            reply = await OBJECT_HANDLERS[request.method](
                self._shortcut.peer, ObjectRequest(request.method, request.key, query, request.headers, request.body)
            )
            message = _message("200 OK", reply.headers, reply.body)
            if may_change:
                record_request(audit, principal, *asked, "done", int(reply.headers[REVISION_HEADER]))
        except asyncio.CancelledError:
            if may_change:
                record_request(audit, principal, *asked, "unknown")
            raise
        except Exception as error:  # noqa: BLE001 - the client is told, and a fault of ours is logged
            told = answer_to(error, request.method, ROOT + request.key)
            record_failure(audit, principal, *asked, told, may_change)
            message = _message(f"{told.status} {told.reason}", told.headers, cast(bytes, told.body))
        self._answering = None
        if not self.transport.is_closing():
            self.transport.write(message)
            self._go_on()

    def _go_on(self) -> None:
        if self._answering is not None or self.transport.is_closing():
            return
        if self._stopped is not None:
            self.transport.close()
        elif self._early:
            early, self._early = self._early, b""
            self.transport.resume_reading()
            self.data_received(early)

    def _hand_over(self, data: bytes) -> None:
        self._leave()
        usual = self._shortcut.usual()
        self.transport.set_protocol(usual)
        usual.connection_made(self.transport)
        usual.data_received(data)

    def _leave(self) -> None:
        self._shortcut.connections.discard(self)
        self._timer.cancel()

    def _end_if_idle(self) -> None:
        """Also one whose client has not taken its answer by then. A timer a request would cost a tenth of a write."""
        left_s = self._asked_at + IDLE_S - self._loop.time()
        if left_s > 0:
            self._timer = self._loop.call_later(left_s, self._end_if_idle)
        else:
            self.transport.abort()


def _message(status: str, headers: Mapping[str, str], body: bytes) -> bytes:
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    head = f"HTTP/1.1 {status}\r\n{lines}Content-Length: {len(body)}\r\nDate: {http_date().decode()}\r\n\r\n"
    return head.encode() + body
