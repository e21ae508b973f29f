"""Confines a Python child program to the agent's `guard`. It patches the process, so the agent never uses it."""

import os
import socket
import sys
from typing import Any
from urllib.parse import SplitResult, urlsplit

import urllib3.util.connection

DNS_PORT = 53


def confine_to_guard(guard_url: str, *, allows_dns: bool = False) -> None:
    """Send this process's HTTP and SMTP connections through the guard, and make all other connections fail.

    The guard is a SOCKS proxy in the agent that checks each destination. `allows_dns` also permits direct connections
    to port 53 of any address.
    """
    guard = urlsplit(guard_url)

    def refuse_other_connections(event: str, arguments: tuple[Any, ...]) -> None:
        # The arguments of these audit events are the socket and the destination address.
        is_sending = event in ("socket.connect", "socket.sendto", "socket.sendmsg")
        if not is_sending:
            return
        destination = arguments[1]
        is_dns_server = isinstance(destination, tuple) and destination[1] == DNS_PORT
        if destination != (guard.hostname, guard.port) and not (allows_dns and is_dns_server):
            raise PermissionError("only the guard may be called")

    def create_connection(address: tuple[str, int], *_arguments: Any, **_options: Any) -> socket.socket:
        return _connect_through(guard, *address)

    sys.addaudithook(refuse_other_connections)
    # Patch the function that `requests` connects with. Its own SOCKS support would need another package.
    urllib3.util.connection.create_connection = create_connection
    socket.create_connection = create_connection  # type: ignore[assignment]  # for smtplib
    os.environ["no_proxy"] = "*"  # ignore the environment's HTTP proxies, since the guard is the only way out


def _connect_through(guard: SplitResult, host: str, port: int) -> socket.socket:
    """Connect with SOCKS 5 and a password (RFC 1928 and 1929). The agent enforces the deadline."""
    connection = socket.socket()
    connection.connect((guard.hostname, guard.port))
    # Version 5, one authentication method: user name and password.
    greeting = b"\x05\x01\x02"
    # Version 1 of the login, the user name and the password.
    login = b"\x01" + _prefix_length(guard.username or "") + _prefix_length(guard.password or "")
    # Version 5, CONNECT, a reserved byte, and a destination given as a domain name.
    request = b"\x05\x01\x00\x03" + _prefix_length(host) + port.to_bytes(2)
    connection.sendall(greeting + login + request)
    # The three replies have 2, 2 and 10 bytes: method accepted, login succeeded, connection established.
    replies = connection.recv(2 + 2 + 10, socket.MSG_WAITALL)
    if not replies.startswith(b"\x05\x02" + b"\x01\x00" + b"\x05\x00"):
        connection.close()
        raise ConnectionRefusedError
    return connection


def _prefix_length(text: str) -> bytes:
    content = text.encode()
    return bytes([len(content)]) + content
