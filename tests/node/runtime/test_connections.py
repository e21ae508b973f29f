"""Tests for telling a connection that is in use from an unused one, on real sockets."""

import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager

from swarmlet.node.runtime.connections import list_unused_connections, query_unused_connections

UNUSED_S = 0.3
"""Longer than the kernel delays an acknowledgement."""


def inode_of(connection: socket.socket) -> int:
    return os.fstat(connection.fileno()).st_ino


@contextmanager
def a_used_connection() -> Iterator[socket.socket]:
    """Yield the client of a connection that has just received the reply to its request."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as client:
        server, _ = listener.accept()
        with server:
            for _ in range(5):
                client.sendall(b"request")
                server.sendall(server.recv(100))
                client.recv(100)
            yield client


def wait_until_unused(connection: socket.socket) -> set[int]:
    deadline = time.monotonic() + 10
    while inode_of(connection) not in (unused := query_unused_connections(UNUSED_S)):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return unused


def test_a_request_that_follows_a_reply_at_once_keeps_a_connection_in_use() -> None:
    with a_used_connection() as waiting:
        waiting.sendall(b"migrate")
        with a_used_connection() as pooled:
            assert inode_of(waiting) not in wait_until_unused(pooled)


def test_a_later_request_puts_an_unused_connection_to_use() -> None:
    with a_used_connection() as waiting:
        wait_until_unused(waiting)
        waiting.sendall(b"migrate")
        with a_used_connection() as pooled:
            assert inode_of(waiting) not in wait_until_unused(pooled)


def test_a_connection_with_recent_data_is_in_use() -> None:
    with a_used_connection() as polling:
        wait_until_unused(polling)

        assert inode_of(polling) not in query_unused_connections(600)


def test_no_connection_is_unused_in_a_namespace_that_cannot_be_entered() -> None:
    assert list_unused_connections(0, 0) == set()
