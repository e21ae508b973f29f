"""Bidirectional forwarding between two TCP connections.

- Data goes directly from `data_received` to the other side's `write`, without a task or queue.
- Backpressure applies in both directions: while one side's write buffer is over its limit, the other side is not read.
- A FIN is forwarded as a half-close. Once both directions have ended, both sides close after flushing. A reset of one
  side resets the other.
- A side is not read until it is joined, so early client data waits in the kernel.
- Each side has an account in the memory budget, for the data that it has yet to send.
"""

import asyncio
from collections.abc import Callable
from typing import cast

from swarmlet._util.memory_budget import ALLOWANCE_BYTES, MemoryAccount, MemoryBudget
from swarmlet.cluster.transport.sized_reads import size_reads
from swarmlet.cluster.transport.sockets import (
    HasDescriptor,
    is_connection_lost,
    measure_silence_s,
    read_last_input,
    reset_on_close,
)
from swarmlet.cluster.transport.tls_transport import TLS_BYTES
from swarmlet.dataplane.proxy.sockets import enable_keepalive

WRITE_BUFFER_BYTES = 32 << 10
"""The high-water mark of a write buffer, which one read may exceed. The kernel's buffer keeps the network busy."""
CONNECTION_BYTES = 4 << 10
"""The estimated memory of the Python objects of an idle connection."""
WRITE_OVERHEAD_BYTES = 768
"""The memory that uvloop uses for each write that the kernel has not accepted yet, however small the write is."""


class WatchedConnection(asyncio.Protocol):
    """A connection to a client or task that is monitored for a silently vanished peer."""

    __slots__ = ("_has_keepalive", "_queued_bytes", "transport")

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self._has_keepalive = False
        self._queued_bytes = 0
        """The memory of all writes since the write buffer was last empty. A partly sent write still counts in full."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport of the new connection, and limit its write buffer."""
        # uvloop's transports have the methods but do not inherit from the class.
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES, low=0)

    def write_to_transport(self, data: bytes | bytearray) -> None:
        """Write data, unless the connection is closing, and keep track of the memory that it takes."""
        transport = self.transport
        if transport is None or transport.is_closing():
            return
        if not transport.get_write_buffer_size():
            self._queued_bytes = 0
        self._queued_bytes += len(data) + WRITE_OVERHEAD_BYTES
        transport.write(data)

    @property
    def has_unsent_data(self) -> bool:
        """True if the kernel has not taken all data that was written."""
        return self.transport is not None and self.transport.get_write_buffer_size() > 0

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the connection holds."""
        if self.transport is None:
            return CONNECTION_BYTES
        tls_bytes: int = self.transport.get_extra_info(TLS_BYTES, 0)
        unsent_bytes = self._queued_bytes if self.has_unsent_data else 0
        return CONNECTION_BYTES + tls_bytes + unsent_bytes

    def measure_silence_s(self) -> float:
        """Return how long the connection has carried no data."""
        return 0.0 if self.transport is None else measure_silence_s(self.transport.get_extra_info("socket"))

    def reset(self) -> None:
        """Abort the connection with a TCP reset, if it is open."""
        if self.transport is not None:
            reset_transport(self.transport)

    def abort_if_peer_gone(self) -> None:
        """Reset the connection if its peer is dead, or else enable keepalive. Call periodically."""
        if self.transport is None:
            return
        connected = self.transport.get_extra_info("socket")
        if is_connection_lost(connected):
            reset_transport(self.transport)
        elif not self._has_keepalive and connected is not None and connected.fileno() >= 0:
            self._has_keepalive = True  # enabled late, since most connections have ended by now
            enable_keepalive(connected)


class Pipe(WatchedConnection):
    """One side of a proxied connection. `on_lost` is called once when its connection ends."""

    __slots__ = (
        "__weakref__",
        "_account",
        "_early_data",
        "_has_received_eof",
        "_has_sized_reads",
        "_memory",
        "_on_lost",
        "_other",
        "_proxy_header",
        "_waits_for",
        "was_reset",
    )

    def __init__(
        self,
        on_lost: Callable[["Pipe"], None],
        memory: MemoryBudget,
        waits_for: "Pipe | None" = None,
        proxy_header: bytes = b"",
    ) -> None:
        """Create one side. With `waits_for`, it joins that side as soon as it is connected.

        `proxy_header` is written before any other data.
        """
        super().__init__()
        self._on_lost = on_lost
        self._waits_for = waits_for
        self._proxy_header = proxy_header
        self._other: Pipe | None = None
        self._early_data: list[bytes] = []
        """Data that arrived before the other side was connected. Reading pauses then, so there is little of it."""
        self._has_received_eof = False
        self.was_reset = False
        """True if the connection ended with an error before its peer had sent a FIN."""
        self._memory = memory
        self._account: MemoryAccount | None = None
        """This side's account in the memory budget. It is open while this side is connected."""
        self._has_sized_reads = False
        """Whether the memory budget limits how much this side reads at once."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Pause reading, send the PROXY header if any, and join the side that is waiting."""
        super().connection_made(transport)
        assert self.transport is not None
        self._account = self._memory.open_account(self, ALLOWANCE_BYTES // 2)  # a client has two sides
        self._size_reads_if_tight()
        self.transport.pause_reading()
        if self._proxy_header:
            self.transport.write(self._proxy_header)
        waits_for, self._waits_for = self._waits_for, None
        if waits_for is not None:
            join_pipes(waits_for, self)
        self._account.charge(CONNECTION_BYTES)

    def data_received(self, data: bytes) -> None:
        """Forward data to the other side of the proxied connection, or buffer it until that side is connected."""
        other = self._other
        if other is not None:
            other.write_to_transport(data)
        else:
            self._early_data.append(data)
            if self.transport is not None:
                self.transport.pause_reading()
        if self._memory.is_tight:
            self._size_reads_if_tight()
        # The data is charged to the side in whose buffer it now waits.
        account = (other or self)._account
        if account is not None:
            account.charge(len(data) + WRITE_OVERHEAD_BYTES)

    def eof_received(self) -> bool:
        """Forward a half-close to the other side, and return whether this side stays open for writing."""
        self._has_received_eof = True
        return self._other is None or self._forward_eof(self._other)

    def pause_writing(self) -> None:
        """Pause reading from the other side."""
        if self._other is not None and self._other.transport is not None:
            self._other.transport.pause_reading()

    def resume_writing(self) -> None:
        """Resume reading from the other side."""
        other = self._other_transport()
        if other is not None:
            other.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """Close or reset the other side, and notify the owner."""
        other = self._other_transport()
        # A server that refuses an upload responds and then resets. Its response must be passed on before the reset.
        if exc is not None and other is not None and (data := read_last_input(self.transport)):
            self.data_received(data)
        self._other = None
        self.transport = None
        if self._account is not None:
            self._account.close()
        if other is not None:
            if exc is not None:
                self.was_reset = not self._has_received_eof  # after a FIN, a reset only rejects late data
                reset_transport(other)
            else:
                other.close()
        waits_for, self._waits_for = self._waits_for, None
        if waits_for is not None:
            # This side was abandoned before it connected, so reset the side that was waiting for it.
            waits_for.reset()
        self._on_lost(self)

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that this side holds."""
        return super().measure_memory() + sum(map(len, self._early_data))

    def measure_stall_s(self) -> float:
        """Return how long this side's peer has not read the data that waits for it."""
        return self.measure_silence_s() if self.has_unsent_data else 0.0

    def shed(self) -> None:
        """Reset both sides to free memory. After a normal close, a peer might think that the transfer was complete."""
        self._early_data = []
        if self._other is not None:
            self._other.reset()
        self.reset()

    def _other_transport(self) -> asyncio.Transport | None:
        """Return the other side's transport, or None if it is not joined or is closing."""
        transport = None if self._other is None else self._other.transport
        return None if transport is None or transport.is_closing() else transport

    def _size_reads_if_tight(self) -> None:
        """Let the memory budget limit the size of reads once memory is short, and no sooner, as it slows reads."""
        if self._memory.is_tight and not self._has_sized_reads and self.transport is not None:
            self._has_sized_reads = True
            size_reads(self.transport, self._memory)

    def _forward_early_data(self, other: "Pipe") -> None:
        """Write the data that arrived before the two sides were joined to the other side."""
        early_data, self._early_data = self._early_data, []
        for data in early_data:
            other.write_to_transport(data)
            if other._account is not None:
                other._account.charge_later(len(data))

    def _forward_eof(self, other: "Pipe") -> bool:
        """Forward EOF. Returns False if both directions have ended and this side must close too."""
        transport = self._other_transport()
        if transport is not None and other._has_received_eof:
            transport.close()  # flushes buffered data first
        elif transport is not None:
            transport.write_eof()
        return not other._has_received_eof


def join_pipes(first: Pipe, second: Pipe) -> None:
    """Start forwarding between two sides. If either is already closed, reset the other."""
    if first.transport is None or second.transport is None:
        first.reset()
        second.reset()
        return
    first._other = second
    second._other = first
    for transport in (first.transport, second.transport):
        if not transport.is_closing():
            transport.resume_reading()
    # Do this after resuming: early data may fill a buffer, and its sender must then stay paused.
    first._forward_early_data(second)
    second._forward_early_data(first)
    # A FIN that arrived before the join could not be forwarded then.
    for side, other in ((first, second), (second, first)):
        if side._has_received_eof:
            side._forward_eof(other)


def reset_transport(transport: asyncio.Transport) -> None:
    """Abort a transport with a TCP reset, so that the peer sees an abnormal close."""
    connected = cast(HasDescriptor | None, transport.get_extra_info("socket"))
    if connected is not None and connected.fileno() >= 0:
        reset_on_close(connected)
    transport.abort()
