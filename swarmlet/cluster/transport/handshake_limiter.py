"""Admission control for incoming TLS handshakes. Pure: the time is passed in.

- Each member address has its own pool of handshake slots, and all unknown hosts share one.
- When a pool is full, a new connection evicts the one that has been silent longest. A real peer sends data at once, so
  idle connections can't lock it out.
- Users and containers on a member's host share its address. An agent never fills its pool, so if no connection there is
  silent, the oldest is evicted: a member would have finished long ago.
- A handshake older than `EVICTABLE_AFTER_S` is evicted like a silent one.
- When file descriptors run out, the longest silent connection of the fullest pool is evicted.
- Each subnet (`_network`) of unknown hosts may start `RATE_PER_S` handshakes per second, since they cost CPU.
"""

import ipaddress
from collections.abc import Iterable

from msgspec import Struct

MEMBER_HANDSHAKES_MAX = 512
"""Maximum number of concurrent handshakes per member address. With a thousand, some would time out."""
EVICTABLE_AFTER_S = 2.0
# The token bucket that limits the handshakes of each subnet of unknown hosts.
RATE_PER_S = 32.0
BURST = 64.0
UNKNOWN_HOSTS_POOL = ""
"""Key of the pool for unknown hosts. The other pools are keyed by a member's address."""
NETWORKS_MAX = 1_024
"""Size of the LRU table of per-subnet rate limits."""


class Handshake(Struct, eq=False):
    """An incoming TLS handshake in progress."""

    host: str
    is_member: bool
    began_at: float
    has_sent_data: bool = False

    @property
    def pool_key(self) -> str:
        """The key of the slot pool that this handshake occupies."""
        return self.host if self.is_member else UNKNOWN_HOSTS_POOL


class HandshakeAdmission(Struct, frozen=True):
    """The admission decision for an incoming connection."""

    admitted: Handshake | None
    """The admitted handshake, or None if the connection is rejected."""
    evicted: Handshake | None = None
    """The evicted handshake, whose connection must be closed."""


class HandshakeLimiter:
    """The limiter of concurrent incoming TLS handshakes."""

    def __init__(self, strangers_max: int) -> None:
        self._unknown_hosts_max = strangers_max
        self._pools: dict[str, dict[Handshake, None]] = {}
        """Handshakes by pool, in order of arrival."""
        self._rates: dict[str, tuple[float, float]] = {}
        """Token bucket per subnet, as (tokens, time of update), least recently used first."""

    def begin(self, host: str, is_member: bool, now: float, *, has_descriptor: bool = True) -> HandshakeAdmission:
        """Decide whether to admit a new connection, possibly evicting another.

        `has_descriptor` says whether the descriptor budget for this kind of host (member or unknown) has capacity. The
        caller must call `mark_data_received` and `end` for an admitted handshake.
        """
        if not is_member and not self._take_token(_network(host), now):
            return HandshakeAdmission(None)

        admitted = Handshake(host, is_member, now)
        own_pool = self._pools.get(admitted.pool_key, {})
        evicted = None
        is_full = len(own_pool) >= (MEMBER_HANDSHAKES_MAX if is_member else self._unknown_hosts_max)

        # Make room by evicting a silent or slow handshake, or else a member's oldest one if its pool is full.
        if is_full or not has_descriptor:
            # A full pool must give up one of its own. For a missing descriptor, a member turns to the fullest pool of
            # any member, and an unknown host to the pool of the unknown hosts.
            pool = own_pool if is_full else self._fullest_pool(is_member)
            for pending in pool:
                if not pending.has_sent_data or now - pending.began_at > EVICTABLE_AFTER_S:
                    evicted = pending
                    break
            if evicted is None and is_full and is_member:
                evicted = next(iter(own_pool))  # a pool is in order of arrival
            if evicted is None:
                return HandshakeAdmission(None)
            self.end(evicted)

        self._pools.setdefault(admitted.pool_key, {})[admitted] = None  # a pool's dictionary serves as an ordered set
        return HandshakeAdmission(admitted, evicted)

    def mark_data_received(self, handshake: Handshake) -> None:
        """Record that the client has sent its first bytes."""
        handshake.has_sent_data = True

    def end(self, handshake: Handshake) -> None:
        """Release a handshake's slot. Safe to call for an evicted handshake."""
        pool = self._pools.get(handshake.pool_key, {})
        pool.pop(handshake, None)
        if not pool:
            self._pools.pop(handshake.pool_key, None)

    def _fullest_pool(self, is_member: bool) -> Iterable[Handshake]:
        """Return the handshakes of the member address that has the most, or else those of all unknown hosts."""
        if not is_member:
            return self._pools.get(UNKNOWN_HOSTS_POOL, ())
        member_pools = [pool for name, pool in self._pools.items() if name != UNKNOWN_HOSTS_POOL]
        return max(member_pools, key=len, default=())

    def _take_token(self, network: str, now: float) -> bool:
        """Take a token from a subnet's bucket, and return whether its rate limit allows another handshake."""
        # Removing and reinserting the entry keeps the least recently used subnet first, for eviction.
        tokens, updated_at = self._rates.pop(network, (BURST, now))
        tokens = min(BURST, tokens + (now - updated_at) * RATE_PER_S)
        if len(self._rates) >= NETWORKS_MAX:
            del self._rates[next(iter(self._rates))]
        self._rates[network] = max(tokens - 1, 0.0), now
        return tokens >= 1


def _network(host: str) -> str:
    """Return the subnet that a single attacker could easily control: the IPv4 /24 or IPv6 /48."""
    address = ipaddress.ip_address(host.partition("%")[0])  # without an IPv6 zone, as in `fe80::1%eth0`
    return str(ipaddress.ip_network((address, 24 if address.version == 4 else 48), strict=False))
