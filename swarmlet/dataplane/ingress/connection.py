"""Base classes for ingress connections, independent of the HTTP version."""

import asyncio
from abc import ABC, abstractmethod
from typing import Protocol

from swarmlet._util.connection_budget import DescriptorReservation
from swarmlet._util.memory_budget import MemoryAccount
from swarmlet.cluster.transport.sized_reads import SizedReader, size_reads
from swarmlet.cluster.transport.sockets import has_unread_input, read_last_input
from swarmlet.dataplane.ingress.exchange import Downstream, Upstream
from swarmlet.dataplane.ingress.rules import TaskTls
from swarmlet.dataplane.proxy.balancer import EndpointLoad
from swarmlet.dataplane.proxy.pipe import WatchedConnection


class HttpConnection(WatchedConnection):
    """Base class for HTTP connections to clients and tasks."""

    def close(self) -> None:
        """Close the connection after buffered data has been sent."""
        # asyncio's TLS transport breaks if it is closed twice
        if self.transport is not None and not self.transport.is_closing():
            self.transport.close()


class ConnectionPool(Protocol):
    """The pool to which a connection to a task reports. `service` is the display name."""

    service: str

    def release_connection(self, upstream: "TaskConnection") -> None:
        """Take back a connection whose request is complete."""

    def remove_connection(self, upstream: "TaskConnection") -> None:
        """Forget a closed connection."""

    def report_failure(self, upstream: "TaskConnection") -> None:
        """Record that a task closed a new connection without responding."""

    def report_unannounced_close(self, upstream: "TaskConnection") -> None:
        """Record that a task closed a connection that its last response had kept alive."""

    def report_invalid_response(self, upstream: "TaskConnection", problem: str) -> None:
        """Record that a task's response could not be parsed."""


class TaskConnection(HttpConnection, ABC):
    """A connection to a task that carries one request at a time and is pooled between requests."""

    def __init__(
        self, pool: ConnectionPool, load: EndpointLoad, reservation: DescriptorReservation, proxy_header: bytes
    ) -> None:
        """Create a connection that first sends `proxy_header`, a PROXY protocol header for a single client."""
        super().__init__()
        self.load = load
        self.idle_since = 0.0
        self._pool = pool
        self._proxy_header = proxy_header
        self._reservation: DescriptorReservation | None = reservation
        self.is_authenticated = False
        """True once the connection has carried NTLM or Negotiate credentials, which tie it to that one client."""
        # Set later: it is the state of this connection, and changes with its requests.
        self.owner: Downstream | None = None
        """The client connection that may reuse an authenticated connection."""
        self.tls: TaskTls | None = None
        """The TLS settings of this connection.

        Only requests with the same server name and verification may reuse it.
        """
        self._reader: SizedReader | None = None

    async def handshake(self, timeout_s: float) -> None:
        """Prepare a new connection for its first request. Raises `OSError` and `UnverifiedBackend`."""

    @abstractmethod
    def upstream(self) -> Upstream:
        """Return the connection or stream that sends the next request."""

    @property
    def is_single_client(self) -> bool:
        """True if the connection is tied to one client and must not be shared."""
        return self.is_authenticated or bool(self._proxy_header)

    @property
    def is_open(self) -> bool:
        """True if the connection is established and not closing."""
        return self.transport is not None and not self.transport.is_closing()

    @property
    def has_unread_input(self) -> bool:
        """True if the socket has unread input, such as an EOF that the event loop has not seen yet."""
        return self.transport is not None and has_unread_input(self.transport.get_extra_info("socket"))

    def release_descriptor(self) -> None:
        """Release the file descriptor reservation of a closed or failed connection."""
        reservation, self._reservation = self._reservation, None
        if reservation is not None:
            reservation.release()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Make the size of reads adjustable, and send the PROXY protocol header, if there is one."""
        super().connection_made(transport)
        assert self.transport is not None
        self._reader = size_reads(self.transport, budget=None)  # `size_reads_for` sets it for each request
        if self._proxy_header:
            self.transport.write(self._proxy_header)

    def size_reads_for(self, account: MemoryAccount) -> None:
        """Make the next response be read in small pieces whenever its client's memory account is short of memory."""
        if self._reader is not None:
            self._reader.budget = account

    def connection_lost(self, exc: Exception | None) -> None:
        """Handle the task's last bytes, release the descriptor reservation, and leave the pool."""
        # A task that responds and closes without reading the whole request causes a reset, which a write may see first.
        if exc is not None and (data := read_last_input(self.transport)):
            self.data_received(data)
        self.transport = None
        self._reader = None
        self.release_descriptor()
        self._pool.remove_connection(self)
        super().connection_lost(exc)
