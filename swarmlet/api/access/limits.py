"""Per-client limits on API request rate and connections.

- A client is a principal, or an address before it authenticates. Cluster admins and the Unix socket are exempt, so that
  they keep access under overload.
- Failed attempts count against their address, but never lock out a valid credential from that address.
- TLS handshakes that are not followed by authentication also count against their address. This limit applies to
  everyone, since it is checked before any credential.
- At the connection limit, an unauthenticated connection is evicted, from the address that has the most.
"""

import socket
from collections import Counter
from contextlib import suppress

from aiohttp import web

BURST_S = 10.0
"""The burst size, in seconds' worth of requests."""
CLIENTS_MAX = 4_096


class RateLimiter:
    """A token bucket per client, stored as the time at which it is full again (GCRA)."""

    def __init__(self, requests_per_s: float) -> None:
        """Create the limiter. A rate of 0 means unlimited."""
        self._interval_s = 1 / requests_per_s if requests_per_s else 0.0
        self._full_at: dict[str, float] = {}

    def is_within_limit(self, client: str, now: float) -> bool:
        """Return True if the client is within its rate limit."""
        # Each request adds its interval to the time that the bucket needs to refill. An empty bucket needs `BURST_S`.
        refill_s = self._full_at.get(client, now) - now
        return refill_s < BURST_S

    def try_acquire(self, client: str, now: float) -> bool:
        """Consume a token, or return False if the client has none left."""
        if not self.is_within_limit(client, now):
            return False
        # Removing and reinserting the client keeps the dict ordered by last use, so the least recent client is evicted.
        self._full_at[client] = max(self._full_at.pop(client, now), now) + self._interval_s
        if len(self._full_at) > CLIENTS_MAX:
            del self._full_at[next(iter(self._full_at))]
        return True

    def refund(self, client: str) -> None:
        """Return a consumed token to the client's bucket."""
        if client in self._full_at:
            self._full_at[client] -= self._interval_s


class ConnectionLimiter:
    """The owner of each connection to one port, by file descriptor. Closed connections are pruned lazily."""

    def __init__(self) -> None:
        self.limit = 0
        self._unauthenticated: dict[int, tuple[socket.socket, str]] = {}
        """Unauthenticated connections with their addresses, oldest first."""
        self._authenticated: dict[int, tuple[socket.socket, str]] = {}
        """Authenticated connections with their principals' names."""

    def admit(self, accepted: socket.socket, address: str) -> bool:
        """Register a new connection, evicting an unauthenticated one if necessary.

        Returns False if authenticated clients hold all connections.
        """
        if self._is_full():
            self._drop_closed()
        if self._is_full():
            if not self._unauthenticated:
                return False
            # Evict the oldest unauthenticated connection of the address that has the most of them.
            [(busiest_address, _)] = Counter(source for _, source in self._unauthenticated.values()).most_common(1)
            oldest = next(
                connection for connection, source in self._unauthenticated.values() if source == busiest_address
            )
            self.close_if_unauthenticated(oldest)

        # The kernel reuses descriptor numbers, so remove any entry of a closed connection with this number.
        self._authenticated.pop(accepted.fileno(), None)
        self._unauthenticated.pop(accepted.fileno(), None)
        self._unauthenticated[accepted.fileno()] = accepted, address
        return True

    def is_unauthenticated(self, descriptor: int) -> bool:
        """Return True if the connection has not authenticated yet."""
        return descriptor in self._unauthenticated

    def assign_principal(self, descriptor: int, name: str, *, is_limited: bool) -> None:
        """Assign a connection to a principal. Raises `HTTPTooManyRequests` if it already holds half of the limit."""
        if descriptor not in self._unauthenticated:
            return
        per_principal_max = max(self.limit // 2, 1)
        if is_limited and self._count_open_connections(name) >= per_principal_max:
            raise web.HTTPTooManyRequests(
                text=f"{name} has {per_principal_max} connections to this peer already: close some"
            )
        connection, _ = self._unauthenticated.pop(descriptor)
        self._authenticated[descriptor] = connection, name

    def close_if_unauthenticated(self, accepted: socket.socket) -> None:
        """Shut down a connection unless it has authenticated. Its reader then sees EOF and closes it."""
        if self._unauthenticated.pop(accepted.fileno(), None) is not None:
            with suppress(OSError):  # already disconnected
                accepted.shutdown(socket.SHUT_RDWR)

    def _count_open_connections(self, name: str) -> int:
        """Count a principal's connections, except closed ones, whose descriptor is -1."""
        return sum(owner == name and connection.fileno() >= 0 for connection, owner in self._authenticated.values())

    def _is_full(self) -> bool:
        return len(self._unauthenticated) + len(self._authenticated) >= self.limit

    def _drop_closed(self) -> None:
        """Forget the connections whose sockets have been closed, which have the descriptor -1."""
        for table in (self._unauthenticated, self._authenticated):
            closed = [descriptor for descriptor, (connection, _) in table.items() if connection.fileno() < 0]
            for descriptor in closed:
                del table[descriptor]
