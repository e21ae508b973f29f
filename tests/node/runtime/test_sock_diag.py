"""Tests for decoding the kernel's list of TCP sockets."""

import os
import socket
from ipaddress import ip_address

import pytest

from swarmlet.node.runtime.listeners import TCP_LISTEN
from swarmlet.node.runtime.sock_diag import list_tcp_sockets


@pytest.mark.parametrize(("family", "address"), [(socket.AF_INET, "127.0.0.9"), (socket.AF_INET6, "::")])
def test_a_listener_has_its_port_address_and_owner(family: socket.AddressFamily, address: str) -> None:
    with socket.create_server((address, 0), family=family) as server:
        inode = os.fstat(server.fileno()).st_ino

        (listener,) = (listener for listener in list_tcp_sockets(TCP_LISTEN) if listener.inode == inode)

        assert listener.port == server.getsockname()[1]
        assert listener.address == ip_address(address)
        assert listener.uid == os.geteuid()
