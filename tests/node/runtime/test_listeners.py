"""Tests for listing the host's listening sockets."""

import os
import socket
from contextlib import ExitStack
from ipaddress import ip_address

from swarmlet.node.runtime.listeners import listening_sockets

LOOPBACK = ip_address("127.0.0.1")


def test_all_listeners_are_found_and_no_connection() -> None:
    with ExitStack() as opened:
        # enough to span several reads
        servers = [opened.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(400)]
        client = opened.enter_context(socket.create_connection(servers[0].getsockname()))

        found = set(listening_sockets())

        assert found >= {
            (server.getsockname()[1], os.fstat(server.fileno()).st_ino, LOOPBACK, os.geteuid()) for server in servers
        }
        assert os.fstat(client.fileno()).st_ino not in {listener.inode for listener in found}
