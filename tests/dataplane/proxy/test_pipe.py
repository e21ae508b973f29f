"""Tests for the moment at which two connections are joined."""

import asyncio
import socket

from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.dataplane.proxy.pipe import WRITE_BUFFER_BYTES, Pipe, join_pipes
from tests.network.network_builders import until


async def test_early_bytes_that_fill_the_buffer_pause_the_sender() -> None:
    (sending, sender), (reading, reader) = socket.socketpair(), socket.socketpair()
    reading.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    lost: list[Pipe] = []
    source, sink = (Pipe(lost.append, MemoryBudget()) for _ in range(2))
    with sender, reader:
        transport, _ = await asyncio.get_running_loop().connect_accepted_socket(lambda: source, sending)
        await asyncio.get_running_loop().connect_accepted_socket(lambda: sink, reading)
        source.data_received(bytes(8 * WRITE_BUFFER_BYTES))

        join_pipes(source, sink)

        is_read = transport.is_reading()
        transport.abort()
    await until(lambda: len(lost) == 2)
    assert not is_read
