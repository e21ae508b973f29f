"""The memory budget for API connections that have not authenticated yet, which includes the image registry's.

aiohttp does not tell how much it holds, and allows 32 pipelined requests of 2 MB each. A connection is therefore
charged for everything that it has sent so far, as if nothing had been freed. That is fair enough, because it has only
seconds to authenticate, and is exempt afterwards.

While memory is tight, a connection reads one small piece per iteration of the event loop. An honest upload has then
authenticated before it holds more than the connections of an attacker, and is not the first to be shed.
"""

import asyncio
import socket
import ssl
from contextlib import suppress
from typing import cast

from swarmlet._util.memory_budget import MemoryBudget
from swarmlet._util.task_scope import TaskScope
from swarmlet.api.access.limits import ConnectionLimiter
from swarmlet.cluster.transport.sized_reads import SizedReader, size_reads
from swarmlet.cluster.transport.sockets import measure_silence_s
from swarmlet.cluster.transport.tls_transport import HANDSHAKE_BYTES, TlsTransport

HANDSHAKE_TIMEOUT_S = 10.0
SHUTDOWN_TIMEOUT_S = 30.0
CONNECTION_BYTES = 12 << 10
"""The estimated memory of the Python objects for a connection and one small request."""
COPIES_PER_RECEIVED_BYTE = 2
"""aiohttp keeps each header as bytes and as text."""
WRITE_BUFFER_BYTES = 16 << 10
"""The size of unsent response data at which writing pauses and the data is charged to the memory budget."""
WRITE_AHEAD_BYTES = 80 << 10
"""The amount of response data that aiohttp may still write after it was told to pause."""
LINE_BYTES = 256
"""The estimated memory of the Python objects for one header or body chunk, however short it is."""
LINES_MAX = 8_192
"""The most lines that are charged. aiohttp never holds more headers and chunks, so any further lines are body data."""
IMMEDIATE_DELIVERY_BYTES_MAX = 16 << 10
"""While memory is short, received data with a higher estimated cost is queued instead of parsed at once."""


class AnonymousClients:
    """The unauthenticated connections of one API port."""

    def __init__(self, memory: MemoryBudget, limiter: ConnectionLimiter, scope: TaskScope) -> None:
        self.memory = memory
        self.limiter = limiter
        self.scope = scope
        self.delivery_lock = asyncio.Lock()
        """Lets only one connection per event loop iteration pass its deferred data to the HTTP server."""

    async def serve(self, accepted: socket.socket, server: asyncio.Protocol, tls: ssl.SSLContext | None = None) -> None:
        """Connect an accepted socket to the HTTP server's protocol. Raises `OSError`."""
        connection = _MeteredConnection(self, accepted, server)
        try:
            await connection.attach(tls)
        except BaseException:
            connection.account.close()
            raise


class _MeteredConnection(asyncio.Protocol):
    """An adapter between a transport and aiohttp that charges the connection's estimated memory to the budget.

    When the budget is exceeded, the budget calls `shed` to close connections. This implements `MemoryHolder`.
    """

    def __init__(self, clients: AnonymousClients, accepted: socket.socket, server: asyncio.Protocol) -> None:
        self._clients = clients
        self._accepted = accepted
        self._server = server
        self.account = clients.memory.open_account(self)
        self._tls: TlsTransport | None = None
        self._transport: asyncio.Transport | None = None
        self._reader: SizedReader | None = None
        self._received_bytes = 0
        self._received_lines = 0
        self._deferred_data = b""
        """Received data that is held back from the HTTP server because memory is short."""

    async def attach(self, context: ssl.SSLContext | None) -> None:
        """Wrap the accepted socket in a transport that reports to this adapter, with TLS if `context` is given."""
        if context is None:
            self.account.charge(CONNECTION_BYTES)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: self, self._accepted)
            return
        self._tls = TlsTransport(
            self, context, is_server=True, shutdown_timeout_s=SHUTDOWN_TIMEOUT_S, account=self.account
        )
        self.account.charge(CONNECTION_BYTES + HANDSHAKE_BYTES)
        await self._tls.accept(self._accepted, HANDSHAKE_TIMEOUT_S)

    @property
    def _is_authenticated(self) -> bool:
        return not self._clients.limiter.is_unauthenticated(self._accepted.fileno())

    # Events of the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self._reader = size_reads(self._transport, self._clients.memory)
        self._server.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        """Pass received data to the HTTP server, or defer it if it is costly, unauthenticated and memory is short."""
        if self._deferred_data:
            # Earlier data is still deferred, and this data must not overtake it.
            self._deferred_data += data
            self.account.charge(len(data))
        elif self._is_authenticated:
            # An authenticated client is exempt from the budget, so its reads are no longer kept small.
            if self._reader is not None:
                self._reader.budget = None
            self._server.data_received(data)
        elif (
            self._clients.memory.is_tight
            and _estimate_bytes(len(data), data.count(b"\n")) > IMMEDIATE_DELIVERY_BYTES_MAX
        ):
            # Memory is short and parsing this data would need much more, so the connection must wait for its turn.
            assert self._transport is not None
            self._deferred_data = data
            self._transport.pause_reading()
            self._clients.scope.spawn(self._deliver_deferred(self._transport))
            self.account.charge(len(data))
        else:
            self._deliver(data)

    def eof_received(self) -> bool | None:
        return self._server.eof_received()

    def pause_writing(self) -> None:
        self._server.pause_writing()
        if self._transport is not None and not self._is_authenticated:
            self.account.charge(self._transport.get_write_buffer_size() + WRITE_AHEAD_BYTES)

    def resume_writing(self) -> None:
        self._server.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.account.close()
        self._transport = None
        self._tls = None
        self._reader = None
        self._deferred_data = b""
        # A queued `_deliver_deferred` keeps this adapter alive. Drop the server's protocol, so that its parsed requests
        # can be freed.
        server, self._server = self._server, asyncio.Protocol()
        server.connection_lost(exc)

    async def _deliver_deferred(self, transport: asyncio.Transport) -> None:
        """Pass the deferred data to the HTTP server, in an event loop iteration that no other connection uses for that.

        aiohttp frees the memory of a closed connection only in later iterations. If all connections delivered in the
        same iteration, memory would grow far beyond the budget first.
        """
        async with self._clients.delivery_lock:
            data, self._deferred_data = self._deferred_data, b""
            if data and not transport.is_closing():
                transport.resume_reading()  # first, because the server may pause again
                self._deliver(data)
                await asyncio.sleep(0)

    def _deliver(self, data: bytes) -> None:
        """Pass an unauthenticated client's data to the HTTP server, and charge its estimated memory to the budget."""
        lines = data.count(b"\n")
        self._received_bytes += len(data)
        self._received_lines += lines
        self._server.data_received(data)
        self.account.charge(_estimate_bytes(len(data), lines))

    # Calls from the memory budget

    def measure_memory(self) -> int:
        """Estimate the bytes that this connection holds. An authenticated connection counts as 0."""
        if self._is_authenticated:
            return 0
        size_bytes = (
            CONNECTION_BYTES + len(self._deferred_data) + _estimate_bytes(self._received_bytes, self._received_lines)
        )
        if self._tls is not None:
            size_bytes += self._tls.measure_memory()
        unsent_bytes = 0 if self._transport is None else self._transport.get_write_buffer_size()
        if unsent_bytes:
            size_bytes += unsent_bytes + WRITE_AHEAD_BYTES  # aiohttp may write that much more before it pauses
        return size_bytes

    def measure_stall_s(self) -> float:
        return measure_silence_s(self._accepted)

    def shed(self) -> None:
        """Close the connection to free its memory."""
        self._deferred_data = b""
        if self._transport is not None:
            self._transport.abort()
            return
        # Without a transport, the connection is still in its TLS handshake.
        with suppress(OSError):  # already disconnected
            self._accepted.shutdown(socket.SHUT_RDWR)  # the handshake sees EOF and cleans up


def _estimate_bytes(received_bytes: int, lines: int) -> int:
    """Estimate the memory that aiohttp needs for received data with this size and number of lines."""
    return COPIES_PER_RECEIVED_BYTE * received_bytes + LINE_BYTES * min(lines, LINES_MAX)
