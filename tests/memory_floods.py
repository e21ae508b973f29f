"""Hostile clients, and the measurement of what they cost a real process."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import cast

from swarmlet._util.interpreter import raise_descriptor_limit
from swarmlet.model.ids import Address
from tests.network.network_builders import DEADLINE_S

GROWTH_BYTES_MAX = 100 * 1000 * 1000
CONNECT_BATCH = 20
IDLE_CHECK_S = 0.25


class ProcessMemory:
    """The growth of a process's resident memory, at its peak."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._start_bytes = self._read_bytes("VmRSS")

    @property
    def growth_bytes(self) -> int:
        return self._read_bytes("VmHWM") - self._start_bytes

    def check(self) -> None:
        assert self.growth_bytes <= GROWTH_BYTES_MAX, f"the process has grown by {self.growth_bytes >> 20} MiB"

    async def check_until_idle(self) -> None:
        """Check the growth until the process has worked off its input, so that a failure ends the flood early."""
        previous_ticks = -2
        async with asyncio.timeout(4 * DEADLINE_S):
            while True:
                self.check()
                state, ticks = self._read_cpu_use()
                if state == "S" and ticks - previous_ticks <= 1:
                    return
                previous_ticks = ticks
                await asyncio.sleep(IDLE_CHECK_S)

    def _read_cpu_use(self) -> tuple[str, int]:
        """Return the scheduler's state of the process, and its CPU time in ticks (proc(5))."""
        state, *fields = Path(f"/proc/{self._pid}/stat").read_text().rpartition(")")[2].split()
        return state, int(fields[10]) + int(fields[11])

    def _read_bytes(self, name: str) -> int:
        status = Path(f"/proc/{self._pid}/status").read_text()
        return int(status.partition(f"{name}:")[2].split()[0]) << 10


class Flood:
    """Connections that never read."""

    def __init__(self) -> None:
        self.transports: list[asyncio.Transport] = []

    async def connect(self, address: Address, count: int, tls: ssl.SSLContext | None, server_name: str) -> None:
        for start in range(0, count, CONNECT_BATCH):
            batch = range(min(CONNECT_BATCH, count - start))
            await asyncio.gather(*(self._connect(address, tls, server_name) for _ in batch))

    async def _connect(self, address: Address, tls: ssl.SSLContext | None, server_name: str) -> None:
        loop = asyncio.get_running_loop()
        client = socket.socket()
        client.setblocking(False)
        # With loopback's defaults, the kernel would take megabytes before the process has to hold anything.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        await loop.sock_connect(client, address)
        with suppress(ConnectionError):  # it was shed during its handshake
            hostname = server_name if tls else None
            transport, _ = await loop.create_connection(_Deaf, sock=client, ssl=tls, server_hostname=hostname)
            self.transports.append(transport)

    def send(self, data: bytes) -> None:
        """Send the same bytes on all open connections at once."""
        for transport in self.transports:
            if not transport.is_closing():
                transport.write(data)


class _Deaf(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        set_read_buffer_limits: Callable[[int], None] | None = getattr(transport, "set_read_buffer_limits", None)
        if set_read_buffer_limits is not None:  # TLS would read on
            set_read_buffer_limits(4096)

    def data_received(self, data: bytes) -> None:
        self._transport.pause_reading()


@asynccontextmanager
async def a_flood(
    address: Address, count: int, tls: ssl.SSLContext | None = None, server_name: str = ""
) -> AsyncIterator[Flood]:
    raise_descriptor_limit()
    flood = Flood()
    try:
        await flood.connect(address, count, tls, server_name)
        yield flood
    finally:
        for transport in flood.transports:
            transport.abort()
        await asyncio.sleep(0)
