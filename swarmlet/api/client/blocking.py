"""The blocking API client, built on `http.client` for fast startup. Each request uses its own connection."""

import http.client
import socket
from collections.abc import Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from swarmlet.api.client.calls import TIMEOUT_S, ApiCall, ApiRequest, StreamDecoder, StreamingApiCall, T
from swarmlet.api.client.errors import NotAPeer
from swarmlet.api.client.failover import (
    ApiAddress,
    BaseApiClient,
    FailoverAttempts,
    enable_tcp_keepalive,
    interrupted_response_error,
)
from swarmlet.api.client.resources import ApiResources
from swarmlet.api.client.ssh import SshDestination

if TYPE_CHECKING:
    from swarmlet.api.client.sessions.blocking import SessionsApi

CHUNK_BYTES = 256 * 1024


class ApiClient(BaseApiClient, ApiResources["ApiClient"]):
    """The blocking API client: `client.services.list()`. See `resources` for the available calls."""

    def send(self, wanted: ApiCall[T]) -> T:
        """Send a request and return its parsed response."""
        with self.open(wanted.request) as (address, response):
            return wanted.read(b"".join(read_chunks(wanted.request, address, response)), address)

    def stream(self, wanted: StreamingApiCall[T]) -> Generator[T, None, None]:
        """Send a request and yield the items of its streamed response."""
        with self.open(wanted.request) as (address, response):
            decoder = StreamDecoder(wanted, address, response.headers.get_content_type())
            for part in read_chunks(wanted.request, address, response):
                yield from decoder.feed(part)
            yield from decoder.end()

    @property
    def sessions(self) -> "SessionsApi":
        """Interactive sessions with tasks: exec, attach, debug, copy and port forwarding."""
        from swarmlet.api.client.sessions.blocking import SessionsApi

        return SessionsApi(self)

    @contextmanager
    def upgrade(self, request: ApiRequest) -> Iterator[tuple[str, socket.socket]]:
        """Perform an HTTP upgrade; yield the node's address and the upgraded socket."""
        with self.open(request) as (address, response):
            if response.status != HTTPStatus.SWITCHING_PROTOCOLS or not isinstance(response, _UpgradeResponse):
                raise NotAPeer("it did not open a session", address)
            yield address, response.connected

    @contextmanager
    def open(self, request: ApiRequest) -> Iterator[tuple[str, http.client.HTTPResponse]]:
        """Try each address in order; yield the one that responds and its response.

        Raises `ApiError`, `NoPeer` or `OutcomeUnknown`.
        """
        request, attempts = self._prepare_request(request), FailoverAttempts(request, self._ruled_out, self._failed_at)
        for address in attempts.order(self.addresses):
            is_connected = False
            with ExitStack() as opened:
                try:
                    connection = opened.enter_context(closing(self._connection(address)))
                    if "Upgrade" in request.headers:
                        connection.response_class = _UpgradeResponse
                    connection.connect()
                    is_connected = True
                    connection.sock.settimeout(request.silence_s)
                    if request.silence_s is None:
                        enable_tcp_keepalive(connection.sock)
                    connection.request(request.method, request.target, request.content, request.headers)
                    response = opened.enter_context(connection.getresponse())
                except (OSError, http.client.HTTPException) as error:
                    attempts.record_no_response(address, error, is_connected)
                    continue
                if response.status < HTTPStatus.MULTIPLE_CHOICES:
                    yield address.text, response
                    return
                body = b"".join(read_chunks(request, address.text, response))
                attempts.record_error_response(address.text, response.status, response.reason, body)
        raise attempts.final_error()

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


class _UpgradeResponse(http.client.HTTPResponse):
    """A response that does not read ahead, since the bytes after its headers are not HTTP."""

    def __init__(self, connected: socket.socket, *args: Any, **kwargs: Any) -> None:
        super().__init__(connected, *args, **kwargs)
        self.fp.close()
        self.fp, self.connected = connected.makefile("rb", buffering=1), connected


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
        if response.length:
            raise ConnectionError(f"{response.length} bytes are missing")
    except (OSError, http.client.HTTPException) as error:
        raise interrupted_response_error(request, address, error) from error
