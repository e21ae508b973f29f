"""Reads whose size follows the memory budget.

Backpressure acts only after a read, and uvloop reads up to 256 kB at once. Every stalled response would hold that much.
"""

import asyncio

from swarmlet._util.memory_budget import MemoryAccount, MemoryBudget
from swarmlet.cluster.transport.tls_transport import TCP_TRANSPORT

LARGE_READ_BYTES = 256_000
SMALL_READ_BYTES = 16 << 10
_LARGE_BUFFER = memoryview(bytearray(LARGE_READ_BYTES))
_SMALL_BUFFER = _LARGE_BUFFER[:SMALL_READ_BYTES]
"""All connections share these two buffers, because each read is copied before the next one starts."""


class SizedReader(asyncio.BufferedProtocol):
    """An adapter between a TCP transport and its protocol, which chooses the size of each read."""

    __slots__ = ("_protocol", "budget")

    def __init__(self, protocol: asyncio.Protocol, budget: MemoryAccount | MemoryBudget | None) -> None:
        self._protocol = protocol
        self.budget = budget
        """The memory budget, or one connection's account in it. Reads are small while it is short of memory."""

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for the next read."""
        return _SMALL_BUFFER if self.budget is not None and self.budget.is_tight else _LARGE_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        """Pass a copy of the received bytes on."""
        if nbytes:
            # The small buffer is a view of the large buffer's start, so this finds the data of either.
            self._protocol.data_received(_LARGE_BUFFER[:nbytes].tobytes())

    def eof_received(self) -> bool | None:
        """Pass EOF on."""
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        """Pass backpressure on."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Pass the end of backpressure on."""
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass the end of the connection on."""
        self._protocol.connection_lost(exc)


def size_reads(transport: asyncio.Transport, budget: MemoryAccount | MemoryBudget | None) -> SizedReader | None:
    """Make a transport read in small pieces whenever `budget` is short of memory.

    Return the adapter that does so, or None if the TCP transport is closing or not accessible.
    """
    is_encrypted = transport.get_extra_info("ssl_object") is not None
    tcp: asyncio.Transport | None = transport.get_extra_info(TCP_TRANSPORT) if is_encrypted else transport
    if tcp is None or tcp.is_closing():  # the event loop's own TLS hides its socket
        return None
    protocol = tcp.get_protocol()
    if isinstance(protocol, SizedReader):  # the connection was used before, by an earlier relay
        protocol.budget = budget
        return protocol
    assert isinstance(protocol, asyncio.Protocol), "no other protocol is buffered"
    reader = SizedReader(protocol, budget)
    tcp.set_protocol(reader)
    return reader
