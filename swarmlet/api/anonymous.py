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
"""The objects of a connection and of one small request."""
COPIES = 2
"""aiohttp keeps each header as bytes and as text."""
WRITE_BUFFER_BYTES = 16 << 10
"""The high-water mark at which a response is charged."""
WRITE_AHEAD_BYTES = 80 << 10
"""What aiohttp may still write after it was told to pause."""
LINE_BYTES = 256
"""The objects of one header or chunk, however short it is."""
LINES_MAX = 8_192
"""aiohttp pauses before it holds more headers and chunks, so further lines are those of a body."""
PROMPT_BYTES_MAX = 16 << 10
"""While memory is tight, a read that costs more waits for its turn."""


class AnonymousClients:
    """The unauthenticated connections of one API port."""

    def __init__(self, memory: MemoryBudget, owners: ConnectionLimiter, scope: TaskScope) -> None:
        self.memory = memory
        self.owners = owners
        self.scope = scope
        self.turn = asyncio.Lock()
        """Held for one iteration of the event loop by a connection that passes a large read to the server."""

    async def serve(self, accepted: socket.socket, server: asyncio.Protocol, tls: ssl.SSLContext | None = None) -> None:
        """Connect an accepted socket to the HTTP server's protocol. Raises `OSError`."""
        connection = _MeteredConnection(self, accepted, server)
        try:
            await connection.attach(tls)
        except BaseException:
            connection.account.close()
            raise


class _MeteredConnection(asyncio.Protocol):
    """An adapter between a transport and aiohttp, which charges the connection's account (`MemoryHolder`)."""

    def __init__(self, clients: AnonymousClients, accepted: socket.socket, server: asyncio.Protocol) -> None:
        self._clients = clients
        self._accepted = accepted
        self._server = server
        self.account = clients.memory.open_account(self)
        self._tls: TlsTransport | None = None
        self._transport: asyncio.Transport | None = None
        self._reader: SizedReader | None = None
        self._received_bytes = self._lines = 0
        self._waiting_data = b""

    async def attach(self, context: ssl.SSLContext | None) -> None:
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
    def _is_anonymous(self) -> bool:
        return self._clients.owners.is_unauthenticated(self._accepted.fileno())

    # Events of the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        self._reader = size_reads(self._transport, self._clients.memory)
        self._server.connection_made(transport)

    def data_received(self, data: bytes) -> None:
        if self._waiting_data:
            self._waiting_data += data
            self.account.charge(len(data))
        elif not self._is_anonymous:
            if self._reader is not None:
                self._reader.budget = None
            self._server.data_received(data)
        elif self._clients.memory.is_tight and _estimate_bytes(len(data), data.count(b"\n")) > PROMPT_BYTES_MAX:
            assert self._transport is not None
            self._waiting_data = data
            self._transport.pause_reading()
            self._clients.scope.spawn(self._deliver_in_turn(self._transport))
            self.account.charge(len(data))
        else:
            self._deliver(data)

    def eof_received(self) -> bool | None:
        return self._server.eof_received()

    def pause_writing(self) -> None:
        self._server.pause_writing()
        if self._transport is not None and self._is_anonymous:
            self.account.charge(self._transport.get_write_buffer_size() + WRITE_AHEAD_BYTES)

    def resume_writing(self) -> None:
        self._server.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.account.close()
        self._transport = self._tls = self._reader = None
        self._waiting_data = b""
        # A delivery that still waits for its turn keeps this adapter alive, and must not keep the parsed requests.
        server, self._server = self._server, asyncio.Protocol()
        server.connection_lost(exc)

    async def _deliver_in_turn(self, transport: asyncio.Transport) -> None:
        """Deliver the waiting data in an iteration of its own.

        aiohttp frees a shed connection only in later iterations, and a thousand reads could come before that.
        """
        async with self._clients.turn:
            data, self._waiting_data = self._waiting_data, b""
            if data and not transport.is_closing():
                transport.resume_reading()  # first, because the server may pause again
                self._deliver(data)
                await asyncio.sleep(0)

    def _deliver(self, data: bytes) -> None:
        lines = data.count(b"\n")
        self._received_bytes += len(data)
        self._lines += lines
        self._server.data_received(data)
        self.account.charge(_estimate_bytes(len(data), lines))

    # Calls from the memory budget

    def measure_memory(self) -> int:
        if not self._is_anonymous:
            return 0
        size_bytes = CONNECTION_BYTES + len(self._waiting_data) + _estimate_bytes(self._received_bytes, self._lines)
        if self._tls is not None:
            size_bytes += self._tls.measure_memory()
        unsent_bytes = 0 if self._transport is None else self._transport.get_write_buffer_size()
        if unsent_bytes:
            size_bytes += unsent_bytes + WRITE_AHEAD_BYTES
        return size_bytes

    def measure_stall_s(self) -> float:
        return measure_silence_s(self._accepted)

    def shed(self) -> None:
        self._waiting_data = b""
        if self._transport is not None:
            self._transport.abort()
            return
        with suppress(OSError):  # already disconnected
            self._accepted.shutdown(socket.SHUT_RDWR)  # the handshake sees EOF and cleans up


def _estimate_bytes(received_bytes: int, lines: int) -> int:
    return COPIES * received_bytes + LINE_BYTES * min(lines, LINES_MAX)
