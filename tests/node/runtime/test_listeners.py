"""Tests for listing the host's listening sockets."""

import os
import socket
from contextlib import ExitStack
from ipaddress import ip_address

import pytest

from swarmlet.node.runtime import listeners
from swarmlet.node.runtime.listeners import listening_sockets

LOOPBACK = ip_address("127.0.0.1")


@pytest.mark.parametrize("has_sock_diag", [True, False])
def test_all_listeners_are_found_and_no_connection(has_sock_diag: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if has_sock_diag:
        monkeypatch.setattr(listeners, "TABLES", ())
    else:
        monkeypatch.setattr("pyroute2.netlink.diag.SOCK_DIAG_BY_FAMILY", 99)  # the kernel responds with an error
    with ExitStack() as opened:
        # enough to span several netlink messages
        servers = [opened.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(400)]
        client = opened.enter_context(socket.create_connection(servers[0].getsockname()))

        found = set(listening_sockets())

        assert found >= {
            (server.getsockname()[1], os.fstat(server.fileno()).st_ino, LOOPBACK, os.geteuid()) for server in servers
        }
        assert os.fstat(client.fileno()).st_ino not in {listener.inode for listener in found}
