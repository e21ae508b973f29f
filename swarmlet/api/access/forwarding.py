"""A worker passes what it may not do itself to a voter, over their peer connection.

Rules (decision 172):
- The request goes with the caller's bearer token, and the voter serves it like any other. The worker's own identity
  gives it no right, so a stolen worker gains nothing by making requests up.
- A client certificate or a Unix socket proves nothing to the voter. Such a caller is told which nodes to ask (421).
- A request goes to a second voter only when the first certainly did not get it.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from http import HTTPStatus
from typing import Annotated

import msgspec
from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec import Meta, Struct

from swarmlet._util.channel import Channel
from swarmlet.api.access.auditing import IS_RECORDED
from swarmlet.api.access.callers import CALLER, ApiCaller
from swarmlet.api.peer import Peer
from swarmlet.api.problems import problem_response
from swarmlet.api.requests import PEER, streamed
from swarmlet.api.rights import catch_up, requirement_of
from swarmlet.api.schema import Problem
from swarmlet.api.sessions.upgrade import upgraded, wants_session
from swarmlet.cluster.transport import CallFailed, PeerNetwork, RemoteError
from swarmlet.cluster.transport.errors import NoConnection
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness

API_REQUEST, API_SESSION = "api.request", "api.session"
READS = ("GET", "HEAD")
PASSED_HEADERS = ("Authorization", "Content-Type", "If-Match", "If-None-Match", "Last-Event-ID", "Swarmlet-Request")
CHANGE_WITHIN_S = 60.0
"""A read has no deadline, since a log may be silent: it ends with the client's connection or the voter's."""
OPEN_MAX = 256
"""Requests of one worker at one voter."""
NETWORK = web.AppKey("network", PeerNetwork)


class ForwardedRequest(Struct, frozen=True):
    """The patterns keep a worker from hiding a second request in the first."""

    method: Annotated[str, Meta(pattern=r"\A[A-Z]{3,7}\Z")]
    target: Annotated[str, Meta(pattern=r"\A/[!-~]*\Z", max_length=8192)]
    headers: dict[str, Annotated[str, Meta(pattern=r"\A[ -~]*\Z", max_length=8192)]]
    body: bytes
    source: Annotated[str, Meta(pattern=r"\A[!-~]*\Z", max_length=64)]
    """The caller's address, as the worker claims it."""

    def as_http(self) -> bytes:
        fields = "".join(f"{name}: {self.headers[name]}\r\n" for name in PASSED_HEADERS if name in self.headers)
        framing = f"Host: localhost\r\nConnection: close\r\nContent-Length: {len(self.body)}\r\n"
        return f"{self.method} {self.target} HTTP/1.1\r\n{fields}{framing}\r\n".encode() + self.body


class NotForwarded(SwarmletError):
    """The voter does not take the request from this worker."""


@web.middleware
async def forwarding_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    peer = request.app[PEER]
    if not peer.is_worker() or not _is_for_a_voter(request):
        return await handler(request)
    if "Authorization" not in request.headers:
        raise web.HTTPMisdirectedRequest(text=ask_a_voter(peer))
    headers = {name: request.headers[name] for name in PASSED_HEADERS if name in request.headers}
    if not all(each.isascii() and each.isprintable() for each in (request.raw_path, *headers.values())):
        raise web.HTTPBadRequest(text="write the path and the headers in printable ASCII")
    asked = ForwardedRequest(request.method, request.raw_path, headers, await request.read(), request[CALLER].source)
    why = "none is known"
    for voter in _voters(peer):
        try:
            if wants_session(request):
                return await _relay_session(request, voter, asked)
            async with aclosing(
                request.app[NETWORK].stream(voter, API_REQUEST, msgspec.msgpack.encode(asked))
            ) as parts:
                return await _relay(request, parts)
        except (CallFailed, TimeoutError) as error:
            why = str(error) or f"no answer within {CHANGE_WITHIN_S:g} s"
            if not isinstance(error, NoConnection):
                break
    raise web.HTTPServiceUnavailable(text=f"{peer.name} is a worker, and no voter has answered this request: {why}")


def ask_a_voter(peer: Peer) -> str:
    names = ", ".join(sorted(map(peer.moment().node_name, _voters(peer)))) or "none is known"
    return f"{peer.name} is a worker: ask a voter ({names}), or give a token (SWARMLET_TOKEN), which it can pass on"


class ForwardedCalls:
    """The voter's side. It answers with the status and headers, and then with the parts of the body."""

    def __init__(self, peer: Peer, server: Callable[[], asyncio.Protocol]) -> None:
        self._peer, self._server = peer, server
        self._open = Counter[NodeId]()

    async def session(self, worker: NodeId, message: bytes, channel: Channel) -> None:
        """The route's handler serves the channel. Its refusal is raised, with the HTTP status as the code."""
        async with aclosing(self(worker, message, channel)) as parts:
            status, _ = msgspec.msgpack.decode(await anext(parts))
            if status >= HTTPStatus.BAD_REQUEST:
                told = b"".join([part async for part in parts])
                try:
                    raise RemoteError(str(status), Problem.model_validate_json(told).detail)
                except ValueError:
                    raise NotForwarded("the request is malformed") from None

    async def __call__(
        self, worker: NodeId, message: bytes, channel: Channel | None = None
    ) -> AsyncGenerator[bytes, None]:
        # A cluster without workers does without the parser.
        from swarmlet.api.access.memory_connection import MemoryConnection

        if self._peer.is_worker():
            raise NotForwarded(f"{self._peer.name} is a worker itself")
        if self._open[worker] >= OPEN_MAX:
            raise NotForwarded(f"{OPEN_MAX} requests of this worker are open already")
        try:
            asked = msgspec.msgpack.decode(message, type=ForwardedRequest)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise NotForwarded("the request is malformed") from error
        caller = ApiCaller(f"{asked.source} via {self._peer.moment().node_name(worker)}", worker=worker)
        connection = MemoryConnection(self._server(), caller, channel)
        self._open[worker] += 1
        try:
            async with aclosing(connection.exchange(asked.as_http())) as parts:
                async for part in parts:
                    yield part
        finally:
            self._open -= Counter([worker])


def _is_for_a_voter(request: web.Request) -> bool:
    needed = requirement_of(request.match_info.handler)
    if needed is None or needed.right is None:
        return False
    return request.method not in READS or (needed.by_voter(request) if callable(needed.by_voter) else needed.by_voter)


def _voters(peer: Peer) -> list[NodeId]:
    """Those that live come first, and of those the leader."""
    moment = peer.moment()
    others = moment.voters - {peer.node_id}
    return sorted(
        others, key=lambda each: (moment.observed.liveness(each) is not Liveness.ALIVE, each != moment.leader)
    )


async def _relay_session(request: web.Request, voter: NodeId, asked: ForwardedRequest) -> web.Response:
    message = msgspec.msgpack.encode(asked)

    async def converse(client: Channel) -> None:
        request[IS_RECORDED] = True  # by the voter, which knows how the session ends
        await request.app[NETWORK].duplex(voter, API_SESSION, message, client)

    try:
        return await upgraded(request, converse)
    except RemoteError as error:
        if not error.code.isdecimal():
            raise
        status = HTTPStatus(int(error.code))
        return problem_response(Problem(title=status.phrase, status=status, detail=str(error)))


async def _relay(request: web.Request, parts: AsyncGenerator[bytes, None]) -> web.StreamResponse:
    is_read = request.method in READS
    async with asyncio.timeout(None if is_read else CHANGE_WITHIN_S):
        status, headers = msgspec.msgpack.decode(await anext(parts), type=tuple[int, dict[str, str]])
        if not is_read or status != web.HTTPOk.status_code:
            whole = web.Response(status=status, headers=headers, body=b"".join([part async for part in parts]))
            if status == web.HTTPOk.status_code:
                await catch_up(request.app[PEER])  # the caller's next read here shows the change
            return whole
    async with streamed(request, headers) as response:
        async for part in parts:
            await response.write(part)
    return response
