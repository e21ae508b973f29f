"""The API client, built on `http.client` for fast startup. Each request uses its own connection."""

import http.client
import io
import math
import os
import re
import socket
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from swarmlet.api.endpoint import TIMEOUT_S, BodyT, Endpoint, QueryT, ReplyT
from swarmlet.api.queries import LossQuery
from swarmlet.api.schema import JSON_LINES, USER_HEADER
from swarmlet.client.calls import ApiRequest, build_request, parse_reply, parse_response, split_lines
from swarmlet.client.errors import NotAnAgentError
from swarmlet.client.failover import (
    ApiAddress,
    BaseApiClient,
    FailoverAttempts,
    enable_tcp_keepalive,
    interrupted_response_error,
)
from swarmlet.client.ssh import SshDestination

if TYPE_CHECKING:
    from swarmlet.api.schema.stacks import PlanView

CHUNK_BYTES = 256 * 1024
SLOW_RESPONSE_S_MAX = 600.0
"""The longest wait for a response from an agent that still passes health checks.

The agent's own timeouts are shorter, so this limit only ends a request that hangs.
"""
_DEADLINE: ContextVar[float] = ContextVar("deadline", default=math.inf)


@contextmanager
def limit_slow_responses(timeout_s: float | None) -> Iterator[None]:
    """Stop waiting for a slow response in this block after a time, even if its agent is alive. None sets no limit."""
    token = _DEADLINE.set(math.inf if timeout_s is None else time.monotonic() + timeout_s)
    try:
        yield
    finally:
        _DEADLINE.reset(token)


class ApiClient(BaseApiClient):
    """The API client. Its methods take an endpoint, then the values of the endpoint's path parameters."""

    def call(
        self,
        endpoint: Endpoint[BodyT, QueryT, ReplyT],
        *path: str,
        body: BodyT | bytes | None = None,
        query: QueryT | None = None,
        dry_run: bool = False,
        consent: LossQuery | None = None,
    ) -> ReplyT:
        """Send a request and return its reply. `dry_run` is for endpoints with `DryRun.REPLY`; others have `plan`.

        Raises `ApiError`, `NoAgentError`, `ConnectionLostError`, `OutcomeUnknown` or `NotAnAgentError`.
        """
        address, content = self.send(build_request(endpoint, path, body, query, dry_run=dry_run, consent=consent))
        return parse_reply(endpoint, content, address)

    def plan(
        self,
        endpoint: Endpoint[BodyT, QueryT, Any],
        *path: str,
        body: BodyT | bytes | None = None,
        query: QueryT | None = None,
        consent: LossQuery | None = None,
    ) -> "PlanView":
        """Return the effects that `call` would have, without changing anything."""
        from swarmlet.api.schema.stacks import PlanView

        address, content = self.send(build_request(endpoint, path, body, query, dry_run=True, consent=consent))
        return parse_response(PlanView, content, address)

    def stream(
        self, endpoint: Endpoint[None, QueryT, ReplyT], *path: str, query: QueryT | None = None, may_idle: bool = False
    ) -> Generator[ReplyT, None, None]:
        """Yield the items of a stream of JSON lines, or the chunks of a reply of bytes.

        With `may_idle`, silence is no error for as long as the agent's host is reachable.
        """
        request = build_request(endpoint, path, query=query)
        if may_idle:
            request = request._replace(silence_s=None)
        if JSON_LINES in endpoint.produces:
            with self.open_lines(request, JSON_LINES) as (address, lines):
                # Empty lines are keep-alives.
                yield from (parse_reply(endpoint, line, address) for line in lines if line)
        else:
            with self.open(request) as (address, response):
                yield from (parse_reply(endpoint, chunk, address) for chunk in read_chunks(request, address, response))

    def send(self, request: ApiRequest) -> tuple[str, bytes]:
        """Send a request, and return the address of the node that responded and the response's body."""
        with self.open(request) as (address, response):
            return address, b"".join(read_chunks(request, address, response))

    @contextmanager
    def open_lines(self, request: ApiRequest, media_type: str) -> Iterator[tuple[str, Iterator[bytes]]]:
        """Send a request; yield the address of the node that responded, and the lines of its response."""
        with self.open(request) as (address, response):
            if (received_type := response.headers.get_content_type()) != media_type:
                raise NotAnAgentError(f"unexpected content type {received_type}", address)
            yield address, split_lines(read_chunks(request, address, response), address)

    @contextmanager
    def upgrade(self, request: ApiRequest) -> Iterator[tuple[str, socket.socket]]:
        """Perform an HTTP upgrade; yield the node's address and the upgraded socket."""
        with self.open(request) as (address, response):
            if response.status != HTTPStatus.SWITCHING_PROTOCOLS or not isinstance(response, _SlowTolerantResponse):
                raise NotAnAgentError("it did not open a session", address)
            yield address, response.connected

    @contextmanager
    def open(self, request: ApiRequest) -> Iterator[tuple[str, http.client.HTTPResponse]]:
        """Try each address in order; yield the one that responds and its response.

        Raises `ApiError`, `NoAgentError` or `OutcomeUnknown`.
        """
        request = self._prepare_request(request)
        attempts = FailoverAttempts(request, self._discovery_failures, self._failed_at)
        for address in attempts.sort_by_last_failure(self.addresses):
            is_connected = False
            is_socket = address.socket_path is not None or address.ssh is not None
            headers = {**_claim_user_name(), **request.headers} if is_socket else request.headers
            with ExitStack() as opened:
                try:
                    connection = opened.enter_context(closing(self._connection(address)))
                    # ssh may prompt on the terminal, so no waiting message is shown while it connects.
                    with nullcontext() if address.ssh else self._while_waiting(f"connecting to {address.text}"):
                        connection.connect()
                    is_connected = True
                    connection.sock.settimeout(request.silence_s)
                    if request.silence_s is None:
                        enable_tcp_keepalive(connection.sock)

                    # Send the request. While the response is delayed, the response class checks that the agent is
                    # alive.
                    with self._while_waiting(f"{address.text} has not responded yet"):
                        connection.request(request.method, request.target, request.content, headers)
                        connection.response_class = partial(  # type: ignore[assignment]
                            _SlowTolerantResponse, request, partial(self._is_alive, address)
                        )
                        response = opened.enter_context(connection.getresponse())
                except (OSError, http.client.HTTPException) as error:
                    # This raises if the node may have applied a request that is unsafe to repeat.
                    attempts.record_no_response(address, error, is_connected)
                    continue

                # Yield a success. For an error status, `attempts` raises unless another node may succeed.
                if response.status < HTTPStatus.MULTIPLE_CHOICES:
                    yield address.text, response
                    return
                body = b"".join(read_chunks(request, address.text, response))
                attempts.record_error_response(address.text, response.status, response.reason, body)
        raise attempts.final_error()

    def _is_alive(self, address: ApiAddress, timeout_s: float) -> bool:
        """Return whether an agent responds to a trivial request on another connection."""
        with suppress(OSError, http.client.HTTPException), closing(self._connection(address)) as connection:
            connection.timeout = timeout_s
            connection.connect()
            connection.sock.settimeout(timeout_s)
            connection.request("GET", "/healthz")
            with connection.getresponse() as response:
                return response.status == HTTPStatus.OK
        return False

    def _connection(self, address: ApiAddress) -> http.client.HTTPConnection:
        """Create an HTTP connection object without connecting it."""
        if address.socket_path is not None:
            return _UnixConnection(address.socket_path)
        if address.ssh is not None:
            return _SshConnection(address.ssh)
        if not self._uses_tls(address):
            return http.client.HTTPConnection(address.host, address.port, timeout=TIMEOUT_S)
        context = self._tls.context(address.host, address.port, TIMEOUT_S)
        return http.client.HTTPSConnection(address.host, address.port, timeout=TIMEOUT_S, context=context)


def _claim_user_name() -> dict[str, str]:
    """Return the header that names the person behind a shared account such as root, for the history."""
    name = os.environ.get("SUDO_USER") or os.environ.get("USER") or os.environ.get("LOGNAME", "")
    return {USER_HEADER: name} if re.fullmatch(r"[!-~]+", name) else {}


class _SlowTolerantResponse(http.client.HTTPResponse):
    """A response that may take longer to begin than the request's `silence_s`, as long as the agent is alive."""

    def __init__(
        self, request: ApiRequest, is_alive: Callable[[float], bool], connected: socket.socket, **options: Any
    ) -> None:
        super().__init__(connected, **options)
        self.connected = connected
        # After an upgrade's headers come bytes that are not HTTP, so nothing may be read ahead.
        self._buffer_bytes = 1 if "Upgrade" in request.headers else io.DEFAULT_BUFFER_SIZE
        self._request = request
        self._is_alive = is_alive

    def begin(self) -> None:
        """Wait for the first byte of the response, and read its headers.

        After each third of the read timeout (`silence_s`) without data, a health check goes to the agent on another
        connection. If it passes, the wait goes on. The check may take the other two thirds, so a hung agent is still
        detected within one read timeout.
        """
        silence_s = self._request.silence_s
        last_alive_at = time.monotonic()
        deadline = min(_DEADLINE.get(), last_alive_at + SLOW_RESPONSE_S_MAX)
        check_interval_s = None if silence_s is None else silence_s / 3
        while not self._has_data(check_interval_s):
            assert silence_s is not None  # without a timeout, `_has_data` waits until there is data
            if time.monotonic() < deadline and self._is_alive(silence_s * 2 / 3):
                last_alive_at = time.monotonic()
                continue
            # The health check failed, or the deadline has passed. Wait out the rest of the read timeout, then give up.
            give_up_at = min(last_alive_at + silence_s, _DEADLINE.get())
            if self._has_data(max(give_up_at - time.monotonic(), 0.01)):
                break
            raise TimeoutError("timed out")
        self.connected.settimeout(silence_s)
        super().begin()

    def _has_data(self, timeout_s: float | None) -> bool:
        """Wait up to `timeout_s` for the response to begin, without consuming any of it."""
        self.fp.close()  # a socket's file object is unusable after a timeout, so each wait gets a new one
        self.fp = io.BufferedReader(self.connected.makefile("rb", buffering=0), self._buffer_bytes)
        self.connected.settimeout(timeout_s)
        try:
            self.fp.peek(1)
        except TimeoutError:
            return False
        return True


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=TIMEOUT_S)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


class _SshConnection(http.client.HTTPConnection):
    def __init__(self, destination: SshDestination) -> None:
        super().__init__("localhost")
        self._destination = destination

    def connect(self) -> None:
        self.sock = self._destination.connect()


def read_chunks(request: ApiRequest, address: str, response: http.client.HTTPResponse) -> Iterator[bytes]:
    """Yield a response body in chunks, and raise if it is truncated."""
    try:
        while part := response.read1(CHUNK_BYTES):
            yield part
        # `length` counts the announced bytes that have not been received.
        if response.length:
            raise ConnectionError(f"{response.length} bytes are missing")
    except (OSError, http.client.HTTPException) as error:
        raise interrupted_response_error(request, address, error) from error
