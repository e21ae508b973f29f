"""A proxy on loopback that applies the outbound rules to each connection of a child program.

- It exists only while its program runs, and requires a random password.
- It speaks SOCKS and not HTTP, so that it need not parse plain HTTP. git's curl and Go both pass it the host's name.
- A program learns only that a connection has failed. The caller takes the reason from `Guard.failure`.
- The caller limits the program's time and memory.

Sources: RFC 1928 (SOCKS 5) and RFC 1929 (its password authentication).
"""

import asyncio
import hmac
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from ipaddress import ip_address

from yarl import URL

from swarmlet._util.task_scope import TaskScope
from swarmlet.model.ids import Address
from swarmlet.outbound.errors import ConnectionFailed
from swarmlet.outbound.rules import OutboundRules
from swarmlet.outbound.sockets import BUFFER_BYTES, Streams, open_tunnel

CONNECTIONS_MAX = 64
HANDSHAKE_TIMEOUT_S = 10.0
USER = "swarmlet"
# Field values of SOCKS 5 (RFC 1928) and its password authentication (RFC 1929).
SOCKS_VERSION = 5
PASSWORD_METHOD = 2
PASSWORD_VERSION = 1
CONNECT_COMMAND = 1
ADDRESS_TYPE_IPV4 = 1
ADDRESS_TYPE_NAME = 3
ADDRESS_TYPE_IPV6 = 4
SUCCEEDED = 0
FAILED = 1
_HOST = re.compile(r"[\w.:-]+", re.ASCII)


class Guard:
    """The proxy of one program. Create it with `open_guard`."""

    def __init__(self, rules: OutboundRules, scheme: str) -> None:
        self._rules = rules
        self._scheme = scheme
        """The scheme of the program's own connections, such as `https`. It selects the host's proxy, if any."""
        self._password = secrets.token_hex(16)
        self._connections = TaskScope("outbound guard")
        self._last_failure: tuple[Address, ConnectionFailed] | None = None
        self._listener: asyncio.Server | None = None

    @property
    def failure(self) -> ConnectionFailed | None:
        """The error of the last failed connection, or None if the program has reached that server since."""
        if self._last_failure is None:
            return None
        _server, error = self._last_failure
        return error

    def format_url(self, scheme: str) -> str:
        """Return the proxy's URL with its password. The scheme is `socks5h` for curl, and `socks5` for Go."""
        assert self._listener is not None
        port = self._listener.sockets[0].getsockname()[1]
        return f"{scheme}://{USER}:{self._password}@127.0.0.1:{port}"

    async def start(self) -> None:
        """Listen on a free port."""
        self._listener = await asyncio.start_server(self._accept, "127.0.0.1", 0, limit=BUFFER_BYTES)

    async def close(self) -> None:
        """Stop listening, and end all connections."""
        if self._listener is not None:
            self._listener.close()
        await self._connections.close()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            writer.close()
            return
        serving = self._connections.spawn(self._serve(reader, writer))
        # A task that is cancelled before it starts runs no cleanup of its own.
        serving.add_done_callback(lambda _: writer.close())

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one SOCKS connection: authenticate the client, connect to the requested server, and relay the data."""
        with suppress(OSError, EOFError, ValueError):  # the client has disconnected or failed the handshake
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await self._authenticate(reader, writer)
                server = await _read_request(reader)
            try:
                server_reader, server_writer = await self._connect(server)
            except ConnectionFailed:
                _send(writer, _format_reply(FAILED))
                return
            with closing(server_writer):
                _send(writer, _format_reply(SUCCEEDED))
                await _relay((reader, writer), (server_reader, server_writer))

    async def _authenticate(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Negotiate password authentication and check the password. Raises `ValueError` if either fails."""
        (version,) = await reader.readexactly(1)
        if version != SOCKS_VERSION or PASSWORD_METHOD not in await _read_length_prefixed(reader):
            raise ValueError("the client offers no password")
        _send(writer, bytes([SOCKS_VERSION, PASSWORD_METHOD]))

        await reader.readexactly(1)  # skips the version of the password exchange
        await _read_length_prefixed(reader)  # skips the user name
        if not hmac.compare_digest(await _read_length_prefixed(reader), self._password.encode()):
            raise ValueError("the password is wrong")
        _send(writer, bytes([PASSWORD_VERSION, SUCCEEDED]))

    async def _connect(self, server: Address) -> Streams:
        """Connect to a server under the outbound rules, and remember a failure for the `failure` property."""
        url = URL.build(scheme=self._scheme, host=server.host, port=server.port)
        try:
            streams = await open_tunnel(self._rules, url)
        except ConnectionFailed as error:
            self._last_failure = (server, error)
            raise
        last_failed_server = self._last_failure[0] if self._last_failure else None
        if last_failed_server == server:
            self._last_failure = None
        return streams


@asynccontextmanager
async def open_guard(rules: OutboundRules, scheme: str) -> AsyncIterator[Guard]:
    """Run a guard for the duration of the block.

    Args:
        scheme: `https` if the program uses only TLS, otherwise `http`. It selects whether connections
            go through the host's HTTPS_PROXY or HTTP_PROXY. With `smtp`, for mail, they use no proxy.
    """
    guard = Guard(rules, scheme)
    try:
        await guard.start()
        yield guard
    finally:
        await guard.close()


async def _read_length_prefixed(reader: asyncio.StreamReader) -> bytes:
    (size_bytes,) = await reader.readexactly(1)
    return await reader.readexactly(size_bytes)


async def _read_request(reader: asyncio.StreamReader) -> Address:
    """Read a SOCKS CONNECT request, and return the address of the server that it asks for."""
    _version, command, _reserved, address_type = await reader.readexactly(4)
    if command != CONNECT_COMMAND or address_type not in (ADDRESS_TYPE_IPV4, ADDRESS_TYPE_NAME, ADDRESS_TYPE_IPV6):
        raise ValueError("the request is not supported")
    if address_type == ADDRESS_TYPE_NAME:
        host = (await _read_length_prefixed(reader)).decode().strip("[]")
    else:
        host = str(ip_address(await reader.readexactly(4 if address_type == ADDRESS_TYPE_IPV4 else 16)))
    port = int.from_bytes(await reader.readexactly(2))
    # The name may be copied into an HTTP request to the host's proxy, so it must not be able to inject headers.
    if not _HOST.fullmatch(host):
        raise ValueError("the name is malformed")
    return Address(host, port)


def _format_reply(status: int) -> bytes:
    """Return a SOCKS reply. Its last six bytes, the bound IPv4 address and port, are zero since no client uses them."""
    return bytes([SOCKS_VERSION, status, 0, ADDRESS_TYPE_IPV4]) + bytes(6)


def _send(writer: asyncio.StreamWriter, content: bytes) -> None:
    if writer.is_closing():  # uvloop would raise `RuntimeError`
        raise ConnectionResetError
    writer.write(content)


async def _relay(client: Streams, server: Streams) -> None:
    """Copy in both directions until the server has no more to send."""
    client_reader, client_writer = client
    server_reader, server_writer = server

    async def upload() -> None:
        await _copy(client_reader, server_writer)
        # HTTP clients do not half-close, so the end of the upload means that the client has left.
        server_writer.transport.abort()

    async with asyncio.TaskGroup() as group:
        uploading = group.create_task(upload())
        await _copy(server_reader, client_writer)
        uploading.cancel()
    server_writer.transport.abort()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy until either connection ends."""
    # A fast sender cannot starve other tasks: `read` soon empties its small buffer, and then has to wait.
    with suppress(OSError):
        while chunk := await reader.read(BUFFER_BYTES):
            _send(writer, chunk)
            await writer.drain()
