"""UDP sockets over loopback."""

import asyncio
import socket

import pytest

from swarmlet.dataplane.proxy.udp.sockets import DatagramOrigin, UdpListenSocket, bind_udp_socket
from swarmlet.model.ids import Address
from tests.network.network_builders import DEADLINE_S


@pytest.mark.parametrize("listen", ["0.0.0.0", "::"])
async def test_ipv4_destination_is_known_also_on_a_dual_stack_socket(listen: str) -> None:
    opened, origins = bind_udp_socket(Address(listen, 0)), asyncio.Queue[DatagramOrigin]()
    listener = UdpListenSocket(opened, lambda _data, origin: origins.put_nowait(origin), lambda: None)
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(b"hello", ("127.0.0.2", opened.getsockname()[1]))

        assert (await asyncio.wait_for(origins.get(), DEADLINE_S)).destination_host == "127.0.0.2"
    finally:
        listener.close()
