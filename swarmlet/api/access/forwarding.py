"""Forwarding of API requests from a worker to a voter over their peer connection.

- The request carries the caller's bearer token, and the voter serves it like any other. The worker's own identity
  grants no permission, so a compromised worker gains nothing by forging requests.
- A client certificate or Unix socket proves nothing to the voter. Such callers get a 421 that lists the voters.
- The registry's requests and responses are streamed in both directions (`API_TRANSFER`).
- A request is retried on a second voter only if the first certainly did not receive it.
- A read whose response has values that only voters can decrypt is repeated on a voter, if the caller has a token.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Annotated

from aiohttp import web
from aiohttp.typedefs import Handler
from msgspec import Meta, Struct

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.api.access.auditing import ALREADY_AUDITED
from swarmlet.api.access.authentication import AUTHENTICATOR
from swarmlet.api.access.callers import CALLER, ApiCaller
from swarmlet.api.access.response_head import decode_head
from swarmlet.api.agent_context import AGENT, AgentContext
from swarmlet.api.authorization import catch_up_with_leader, get_requirement
from swarmlet.api.call import DESCRIBES_THIS_NODE
from swarmlet.api.problems import problem_response
from swarmlet.api.responses import stream_response
from swarmlet.api.schema import JSON_LINES, REGISTRY_ROOT, Problem
from swarmlet.api.session_upgrade import is_session_upgrade, run_upgraded_session
from swarmlet.cluster.transport import CallFailed, DuplexRpc, PeerNetwork, RemoteError, StreamRpc, TrustLevel
from swarmlet.cluster.transport.errors import NoConnection
from swarmlet.errors import SwarmletError
from swarmlet.model.access import Permission
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.stored_texts import UNREADABLE_TEXT

if TYPE_CHECKING:
    from swarmlet.api.access.memory_connection import MemoryConnection

READ_METHODS = ("GET", "HEAD")
FORWARDED_HEADERS = ("Authorization", "Content-Range", "Content-Type", "Last-Event-ID", "Range")
TRANSFER_CHUNK_BYTES = 256 * 1024
WRITE_TIMEOUT_S = 60.0
"""The timeout for writes, until they end or begin a stream. Reads have none, since a log may be idle for long."""
REPEATED_READ_TIMEOUT_S = 3.0
"""The timeout for repeating a read on a voter, if the worker's own response has values that it cannot decrypt."""
CONCURRENT_REQUESTS_MAX = 256
"""The limit on concurrent requests from one worker to one voter."""
NETWORK = web.AppKey("network", PeerNetwork)


class ForwardedRequest(Struct, frozen=True):
    """An HTTP request that a worker forwards to a voter. The patterns prevent request smuggling."""

    method: Annotated[str, Meta(pattern=r"\A[A-Z]{3,7}\Z")]
    target: Annotated[str, Meta(pattern=r"\A/[!-~]*\Z", max_length=8192)]
    headers: dict[str, Annotated[str, Meta(pattern=r"\A[ -~]*\Z", max_length=8192)]]
    body: bytes
    source: Annotated[str, Meta(pattern=r"\A[!-~]*\Z", max_length=64)]
    """The caller's address, as claimed by the worker."""

    @classmethod
    def of(cls, request: web.Request, body: bytes) -> "ForwardedRequest":
        """Copy a client's request. Raises an HTTP error if it has no token, or cannot be forwarded verbatim."""
        if (authorization := request.app[AUTHENTICATOR].find_authorization(request.headers)) is None:
            raise web.HTTPMisdirectedRequest(text=format_voter_hint(request.app[AGENT]))
        headers = {name: request.headers[name] for name in FORWARDED_HEADERS if name in request.headers}
        headers["Authorization"] = authorization
        if not all(text.isascii() and text.isprintable() for text in (request.raw_path, *headers.values())):
            raise web.HTTPBadRequest(text="the path and the headers must be printable ASCII")
        return cls(request.method, request.raw_path, headers, body, request[CALLER].source)

    def as_http(self, *, is_streamed: bool = False) -> bytes:
        """Serialize the request as HTTP/1.1. A streamed request ends after its head, and chunks follow."""
        fields = "".join(f"{name}: {self.headers[name]}\r\n" for name in FORWARDED_HEADERS if name in self.headers)
        head = f"{self.method} {self.target} HTTP/1.1\r\n{fields}Host: localhost\r\nConnection: close\r\n"
        if is_streamed:
            return f"{head}Transfer-Encoding: chunked\r\n\r\n".encode()
        return f"{head}Content-Length: {len(self.body)}\r\n\r\n".encode() + self.body


# A member's request has only the permissions of its token.
API_REQUEST = StreamRpc("api.request", ForwardedRequest, bytes, TrustLevel.MEMBER, stall_timeout_s=None)
API_SESSION = DuplexRpc("api.session", ForwardedRequest, TrustLevel.MEMBER)
API_TRANSFER = DuplexRpc("api.transfer", ForwardedRequest, TrustLevel.MEMBER)


class ForwardRejected(SwarmletError):
    """The voter rejected a request forwarded by a worker."""


@web.middleware
async def forwarding_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Forward a worker's writes and voter-only reads to a voter, and an upload's requests to the voter that has it."""
    agent = request.app[AGENT]

    # An image upload in progress exists only on the voter that started it, whose id is part of the upload's URL.
    upload_node = NodeId(request.match_info.get("upload_node", agent.node_id))
    is_upload_on_other_voter = upload_node != agent.node_id and upload_node in _list_other_voters(agent)
    must_forward = is_upload_on_other_voter or (agent.is_worker() and _requires_voter(request))
    if not must_forward:
        response = await handler(request)
        # A worker shows placeholders for the values that it cannot decrypt, so it tries to get a voter's response.
        if agent.is_worker() and _has_undecrypted_values(request, response):
            complete_response = await _read_from_voter(request)
            return response if complete_response is None else complete_response
        return response

    # Image layers are too large to buffer, so the body of a registry request is streamed separately.
    is_registry_request = request.path.startswith(REGISTRY_ROOT)
    forwarded = ForwardedRequest.of(request, b"" if is_registry_request else await request.read())
    reason = "none is known"  # ends the error message below if there is no voter to try
    candidates = [upload_node] if is_upload_on_other_voter else _list_other_voters(agent)
    for voter in candidates:
        try:
            if is_registry_request:
                return await _relay_transfer(request, voter, forwarded)
            if is_session_upgrade(request):
                return await _relay_session(request, voter, forwarded)
            async with aclosing(request.app[NETWORK].stream(voter, API_REQUEST, forwarded)) as parts:
                return await _relay_response(request, parts)
        except (CallFailed, TimeoutError) as error:
            reason = str(error) or f"no response within {WRITE_TIMEOUT_S:g} s"
            # Only a request that certainly did not arrive may be sent to a second voter.
            if not isinstance(error, NoConnection):
                break

    if is_upload_on_other_voter:
        raise web.HTTPServiceUnavailable(text=f"the node that has this upload did not respond ({reason}): push again")
    raise web.HTTPServiceUnavailable(text=f"{agent.name} is a worker, and no voter responded to this request: {reason}")


def _has_undecrypted_values(request: web.Request, response: web.StreamResponse) -> bool:
    """Return whether a worker's response has placeholders for encrypted values, which a voter could fill in."""
    if request.method != "GET" or request.get(DESCRIBES_THIS_NODE) or not isinstance(response, web.Response):
        return False
    return isinstance(response.body, bytes) and UNREADABLE_TEXT.encode() in response.body


async def _read_from_voter(request: web.Request) -> web.Response | None:
    """Repeat a read on a voter. Return None if that fails, so that the caller can use its local response."""
    voters = _list_other_voters(request.app[AGENT])
    if not voters:
        return None
    with suppress(CallFailed, TimeoutError, web.HTTPException):
        forwarded = ForwardedRequest.of(request, b"")
        parts = request.app[NETWORK].stream(voters[0], API_REQUEST, forwarded)
        async with asyncio.timeout(REPEATED_READ_TIMEOUT_S), aclosing(parts):
            status, headers = decode_head(await anext(parts))
            if status == HTTPStatus.OK:
                return web.Response(headers=headers, body=b"".join([part async for part in parts]))
    return None


async def _relay_transfer(request: web.Request, voter: NodeId, forwarded: ForwardedRequest) -> web.StreamResponse:
    """Stream a request's body to a voter, and its response back. Raises `CallFailed` if no response has begun."""
    client = _TransferClient(request)
    try:
        await request.app[NETWORK].duplex(voter, API_TRANSFER, forwarded, client)
    except (CallFailed, TimeoutError):
        if not client.response.prepared:
            raise
        if request.transport is not None:
            request.transport.abort()  # so that the client does not take the partial response as complete
    request[ALREADY_AUDITED] = True  # the voter has written the audit record
    return client.response


class _TransferClient:
    """An adapter that presents a client's HTTP request as the `Channel` of the `API_TRANSFER` RPC.

    The RPC reads the request's body from `receive`, and passes the voter's response to `send`.
    """

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self.response = web.StreamResponse()
        self._chunks = self._read_body()

    async def accept(self) -> None:
        pass

    async def receive(self) -> bytes:
        return await anext(self._chunks)

    async def send(self, message: bytes) -> None:
        """Pass a part of the voter's response to the client. The first part has the status and headers."""
        async with asyncio.timeout(WRITE_TIMEOUT_S):
            if self.response.prepared:
                await self.response.write(message)
                return
            status, headers = decode_head(message)
            self.response = web.StreamResponse(status=status, headers=headers)
            await self.response.prepare(self._request)

    async def _read_body(self) -> AsyncGenerator[bytes, None]:
        """Yield the request's body in chunks, then an empty chunk that marks its end."""
        content = self._request.content
        # A body that was read earlier is no longer in the stream, but `read` returns aiohttp's cached copy.
        buffered = await self._request.read() if content.at_eof() else b""
        for start in range(0, len(buffered), TRANSFER_CHUNK_BYTES):
            yield buffered[start : start + TRANSFER_CHUNK_BYTES]
        async for chunk in content.iter_chunked(TRANSFER_CHUNK_BYTES):  # the voter times out a stalled upload
            yield chunk
        yield b""
        await asyncio.Event().wait()  # cancelled once the response is complete


def format_voter_hint(agent: AgentContext) -> str:
    """Return the error message that directs a worker's client to the voters."""
    names = ", ".join(sorted(map(agent.take_snapshot().node_name, _list_other_voters(agent)))) or "none is known"
    return f"{agent.name} is a worker: use a voter ({names}), or set SWARMLET_TOKEN so that it can forward the request"


class ForwardedRequestHandler:
    """The voter's handler for forwarded requests. It yields the status and headers, then body chunks."""

    def __init__(self, agent: AgentContext, server: Callable[[], asyncio.Protocol]) -> None:
        self._agent = agent
        self._server = server
        self._open_requests = Counter[NodeId]()

    async def serve_session(self, worker: NodeId, forwarded: ForwardedRequest, channel: Channel) -> None:
        """Serve a forwarded interactive session on `channel`.

        Raises `RemoteError`, with the HTTP status as its code, if the route rejects the session.
        """
        # The route's handler talks to the client directly on `channel`. Its HTTP response matters only as a rejection.
        async with aclosing(self(worker, forwarded, channel)) as parts:
            status, _ = decode_head(await anext(parts))
            if status >= HTTPStatus.BAD_REQUEST:
                body = b"".join([part async for part in parts])
                try:
                    problem = Problem.model_validate_json(body)
                except ValueError:  # the HTTP parser has refused the request before it reached a route
                    raise ForwardRejected("the request is malformed") from None
                raise RemoteError(str(status), problem.detail)

    async def serve_transfer(self, worker: NodeId, forwarded: ForwardedRequest, channel: Channel) -> None:
        """Serve a forwarded request whose body and response are streamed on `channel`. Raises `ForwardRejected`."""

        async def respond() -> None:
            async with aclosing(connection.exchange(forwarded.as_http(is_streamed=True))) as parts:
                async for part in parts:
                    await channel.send(part)

        with self._connect(worker, forwarded, None) as connection:
            await channel.accept()
            await run_with_background(respond(), connection.feed_body(channel))

    async def __call__(
        self, worker: NodeId, forwarded: ForwardedRequest, channel: Channel | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Serve one forwarded request, yielding its response in parts. Raises `ForwardRejected`."""
        with self._connect(worker, forwarded, channel) as connection:
            async with aclosing(connection.exchange(forwarded.as_http())) as parts:
                async for part in parts:
                    yield part

    @contextmanager
    def _connect(
        self, worker: NodeId, forwarded: ForwardedRequest, channel: Channel | None
    ) -> Iterator["MemoryConnection"]:
        """Open an in-memory connection to this voter's HTTP server, within the worker's limit of open requests."""
        # Imported lazily: a cluster without workers never needs the parser.
        from swarmlet.api.access.memory_connection import MemoryConnection

        if self._agent.is_worker():
            raise ForwardRejected(f"{self._agent.name} is a worker itself")
        if self._open_requests[worker] >= CONCURRENT_REQUESTS_MAX:
            raise ForwardRejected(f"this worker already has {CONCURRENT_REQUESTS_MAX} requests in progress")

        caller = ApiCaller(f"{forwarded.source} via {self._agent.take_snapshot().node_name(worker)}", worker=worker)
        connection = MemoryConnection(self._server(), caller, channel)
        self._open_requests[worker] += 1
        try:
            yield connection
        finally:
            self._open_requests -= Counter([worker])  # also removes the key at zero


def _requires_voter(request: web.Request) -> bool:
    """Return whether a worker must forward the request: it is a write, or a read that its route reserves for voters."""
    requirement = get_requirement(request.match_info.handler)
    if requirement is None or requirement.permission is None:
        return False  # the route needs no credential
    # The method alone does not decide: a POST that any viewer may make, such as for a login link, changes no state.
    is_write = request.method not in READ_METHODS and requirement.permission is not Permission.READ
    if is_write:
        return True
    return requirement.by_voter(request) if callable(requirement.by_voter) else requirement.by_voter


def _list_other_voters(agent: AgentContext) -> list[NodeId]:
    """Return the other voters: live nodes first, and among them the leader."""
    snapshot = agent.take_snapshot()
    others = snapshot.voters - {agent.node_id}
    # False sorts before True, so each part of the key tests for the less preferred case.
    return sorted(
        others, key=lambda voter: (snapshot.observed.liveness(voter) is not Liveness.ALIVE, voter != snapshot.leader)
    )


async def _relay_session(request: web.Request, voter: NodeId, forwarded: ForwardedRequest) -> web.Response:
    """Connect a client's interactive session to a voter, and convert the voter's rejection into an HTTP error."""

    async def handle_session(client: Channel) -> None:
        request[ALREADY_AUDITED] = True  # audited by the voter, which knows the outcome
        await request.app[NETWORK].duplex(voter, API_SESSION, forwarded, client)

    try:
        return await run_upgraded_session(request, handle_session)
    except RemoteError as error:
        # A numeric code is the HTTP status with which the voter's route rejected the session.
        if not error.code.isdecimal():
            raise
        status = HTTPStatus(int(error.code))
        return problem_response(Problem(title=status.phrase, status=status, detail=str(error)))


async def _relay_response(request: web.Request, parts: AsyncGenerator[bytes, None]) -> web.StreamResponse:
    """Pass a voter's response to the client. `parts` yields the status and headers, and then the body's chunks.

    Successful reads and JSON-lines responses are streamed. Errors and the replies to other writes are buffered.
    """
    is_read = request.method in READ_METHODS
    async with asyncio.timeout(None if is_read else WRITE_TIMEOUT_S):
        status, headers = decode_head(await anext(parts))
        is_stream = is_read or headers.get("Content-Type") == JSON_LINES
        if not is_stream or status != web.HTTPOk.status_code:
            buffered_response = web.Response(
                status=status, headers=headers, body=b"".join([part async for part in parts])
            )
            if status == web.HTTPOk.status_code:
                # Only a write succeeds without a stream. Wait until this worker's replica has that write, so that the
                # client's next read here sees it.
                await catch_up_with_leader(request.app[AGENT])
            return buffered_response

    async with stream_response(request, headers) as response:
        async for part in parts:
            await response.write(part)
    return response
