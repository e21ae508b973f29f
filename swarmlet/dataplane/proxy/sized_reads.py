"""Reads whose size follows the memory budget.

Backpressure acts only after a read, and uvloop reads up to 256 kB at once. Every stalled response would hold that much.
"""

import asyncio
from collections.abc import Callable

from swarmlet.cluster.transport.tls_transport import TCP_TRANSPORT

LARGE_READ_BYTES, SMALL_READ_BYTES = 256_000, 16 << 10
_LARGE_BUFFER = memoryview(bytearray(LARGE_READ_BYTES))
_SMALL_BUFFER = _LARGE_BUFFER[:SMALL_READ_BYTES]
"""All connections share these, because each read is copied before the next one starts."""


class _SizedReader(asyncio.BufferedProtocol):
    """An adapter between a TCP transport and its protocol, which chooses the size of each read."""

    __slots__ = ("_protocol", "is_tight")

    def __init__(self, protocol: asyncio.Protocol, is_tight: Callable[[], bool]) -> None:
        self._protocol = protocol
        self.is_tight = is_tight

    def get_buffer(self, sizehint: int) -> memoryview:
        return _SMALL_BUFFER if self.is_tight() else _LARGE_BUFFER

    def buffer_updated(self, nbytes: int) -> None:
        if nbytes:
            self._protocol.data_received(_LARGE_BUFFER[:nbytes].tobytes())

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)


def size_reads(transport: asyncio.Transport, is_tight: Callable[[], bool]) -> None:
    """Make a transport read in small pieces whenever `is_tight` returns True. This replaces an earlier condition."""
    is_encrypted = transport.get_extra_info("ssl_object") is not None
    tcp: asyncio.Transport | None = transport.get_extra_info(TCP_TRANSPORT) if is_encrypted else transport
    if tcp is None or tcp.is_closing():  # the event loop's own TLS hides its socket
        return
    protocol = tcp.get_protocol()
    if isinstance(protocol, _SizedReader):
        protocol.is_tight = is_tight
        return
    assert isinstance(protocol, asyncio.Protocol), "the data plane has no other buffered protocols"
    tcp.set_protocol(_SizedReader(protocol, is_tight))
