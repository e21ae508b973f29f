"""Forwarding of a local TCP port to a service or task.

Each connection is a separate session, so the listener outlives tasks and nodes, and each connection reaches a task that
is ready at that time. A failed connection is reset, so that its client does not mistake partial data for complete.
"""

import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Protocol, Self

from swarmlet.client.session import OpenSession
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX

CONNECTIONS_MAX = 128
"""Further connections wait in the listen backlog."""
ACCEPT_RETRY_S = 0.1
RESET_ON_CLOSE = struct.pack("ii", 1, 0)
"""The SO_LINGER value (enabled, zero seconds) that makes closing a socket send a TCP reset."""


class Connector(Protocol):
    """Opens the connections that a forwarder relays."""

    def connect(self, target: str, port: int, prefer: str = "") -> OpenSession:
        """Open one TCP connection to a port of the target."""

    def abort(self) -> None:
        """End all open connections."""


class PortForwarder:
    """Forwards a local TCP port to a service or task in background threads, until closed."""

    def __init__(
        self, sessions: Connector, target: str, port: int, listen: tuple[str, int], notify: Callable[[str], object]
    ) -> None:
        self._sessions = sessions
        self._target = target
        self._port = port
        self._notify = notify
        try:
            self._listener = socket.create_server(
                listen, family=socket.AF_INET6 if ":" in listen[0] else socket.AF_INET
            )
        except OSError as error:
            raise ActionFailed("CannotListen", f"{error.strerror}: choose another local port or address") from None
        self.address: tuple[str, int] = self._listener.getsockname()[:2]
        self.task = ""
        """The task that received the last connection."""
        self._connection_slots = threading.Semaphore(CONNECTIONS_MAX)
        self._closed = threading.Event()
        self._client_sockets: set[socket.socket] = set()
        threading.Thread(target=self._accept_loop, name="port-forward", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop listening and close all forwarded connections."""
        self._closed.set()
        self._sessions.abort()
        for sock in (self._listener, *self._client_sockets):
            with suppress(OSError):  # already closed
                sock.shutdown(socket.SHUT_RDWR)

    def _accept_loop(self) -> None:
        """Accept local connections until the forwarder is closed, and serve each in its own thread."""
        with self._listener:
            # `acquire` blocks at the connection limit, until `_serve` releases a slot. Closing the forwarder makes
            # `accept` fail, which ends the loop.
            while self._connection_slots.acquire():
                try:
                    client_socket, _ = self._listener.accept()
                except OSError as error:
                    self._connection_slots.release()
                    if self._closed.wait(ACCEPT_RETRY_S):
                        return
                    self._notify(f"a connection was not accepted: {error.strerror}")
                else:
                    self._client_sockets.add(client_socket)
                    threading.Thread(target=self._serve, args=[client_socket], name="port-forward", daemon=True).start()

    def _serve(self, client_socket: socket.socket) -> None:
        """Relay one local connection through a new session, preferring the task of the previous connection."""

        def to_client(data: bytes) -> None:
            if data:
                client_socket.sendall(data)
            else:  # empty data marks the end of the task's output
                client_socket.shutdown(socket.SHUT_WR)

        try:
            client_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self._sessions.connect(self._target, self._port, prefer=self.task) as session:
                previous_task, self.task = self.task, session.task
                if previous_task != session.task:
                    self._notify(f"port {self.address[1]} is forwarded to task {session.task}")
                session.communicate(iter(partial(client_socket.recv, PAYLOAD_BYTES_MAX), b""), to_client)
        except (SwarmletError, OSError) as error:
            client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
            # An OSError only means that the local client has disconnected, which is not worth reporting.
            if isinstance(error, SwarmletError) and not self._closed.is_set():
                self._notify(f"a connection to port {self.address[1]} failed: {error}")
        finally:
            with client_socket, suppress(OSError):
                client_socket.shutdown(socket.SHUT_RD)  # wakes the reading thread
            self._client_sockets.discard(client_socket)
            self._connection_slots.release()
