"""What one client may use of the API: requests a second, and a share of the connections.

Rules:
- A client is a principal; before it has authenticated, an address. Admins of the cluster and the Unix socket have no
  limit: they must get in when all others are too many.
- Failed attempts count against their address, and never lock out a valid credential from the same address.
- So do TLS handshakes after which nobody authenticates. That limit comes before any credential, so it holds for all.
- A connection that has not authenticated gives way to a new one. The address that has most of them gives first.
"""

import socket
from collections import Counter
from contextlib import suppress

from aiohttp import web

BURST_S = 10.0
"""A client that was quiet may make the requests of so long at once."""
CLIENTS_MAX = 4_096


class RequestRates:
    """A token bucket for each client, kept as the moment at which it is full again (GCRA)."""

    def __init__(self, requests_per_s: float) -> None:
        """0: no limit."""
        self._interval_s = 1 / requests_per_s if requests_per_s else 0.0
        self._full_at: dict[str, float] = {}

    def has_room(self, client: str, now: float) -> bool:
        return self._full_at.get(client, now) - now < BURST_S

    def take(self, client: str, now: float) -> bool:
        if not self.has_room(client, now):
            return False
        self._full_at[client] = max(self._full_at.pop(client, now), now) + self._interval_s
        if len(self._full_at) > CLIENTS_MAX:
            del self._full_at[next(iter(self._full_at))]
        return True

    def give_back(self, client: str) -> None:
        if client in self._full_at:
            self._full_at[client] -= self._interval_s


class ConnectionOwners:
    """Whose the connections of one port are, by descriptor. Closed ones are dropped when their number matters."""

    def __init__(self) -> None:
        self.limit = 0
        self._strangers: dict[int, tuple[socket.socket, str]] = {}
        """With their addresses; the oldest comes first."""
        self._known: dict[int, tuple[socket.socket, str]] = {}
        """With their principals' names."""

    def admit(self, accepted: socket.socket, address: str) -> bool:
        """False where authenticated clients have all connections."""
        if self._is_full():
            self._drop_closed()
        if self._is_full():
            if not self._strangers:
                return False
            [(busiest, _)] = Counter(source for _, source in self._strangers.values()).most_common(1)
            self.end_if_stranger(next(each for each, source in self._strangers.values() if source == busiest))
        self._known.pop(accepted.fileno(), None)
        self._strangers.pop(accepted.fileno(), None)
        self._strangers[accepted.fileno()] = accepted, address
        return True

    def is_stranger(self, descriptor: int) -> bool:
        return descriptor in self._strangers

    def claim(self, descriptor: int, name: str, *, is_limited: bool) -> None:
        """Raises `HTTPTooManyRequests` where the principal has half of all connections."""
        if descriptor not in self._strangers:
            return
        share = max(self.limit // 2, 1)
        if is_limited and sum(owner == name and each.fileno() >= 0 for each, owner in self._known.values()) >= share:
            raise web.HTTPTooManyRequests(text=f"{name} has {share} connections to this peer already: close some")
        self._known[descriptor] = self._strangers.pop(descriptor)[0], name

    def end_if_stranger(self, accepted: socket.socket) -> None:
        """Its reader finds the connection at its end, and closes it."""
        if self._strangers.pop(accepted.fileno(), None) is not None:
            with suppress(OSError):  # it has gone itself
                accepted.shutdown(socket.SHUT_RDWR)

    def _is_full(self) -> bool:
        return len(self._strangers) + len(self._known) >= self.limit

    def _drop_closed(self) -> None:
        for table in (self._strangers, self._known):
            for descriptor in [descriptor for descriptor, (each, _) in table.items() if each.fileno() < 0]:
                del table[descriptor]
