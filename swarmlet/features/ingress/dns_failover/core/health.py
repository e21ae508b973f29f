"""Damps the health of the nodes' addresses, so that DNS records do not flap.

An address leaves after a short time and returns after a longer one, which doubles with each recent outage. The timers
are in memory. A new leader starts them again, which delays a change and never causes one.
"""

from collections.abc import Mapping

from msgspec import Struct

from swarmlet._util.backoff import Backoff

LEAVE_AFTER_S = 10.0
"""It outlasts an agent's restart, and the requests that a former leader had under way."""
RETURN_AFTER = Backoff(initial_s=30.0, max_s=900.0)
OUTAGES_REMEMBERED_S = 3600.0


class Addresses(Struct, frozen=True):
    """The verdicts on the cluster's addresses at one time."""

    own: frozenset[str]
    """The addresses of all ingress nodes, healthy or not."""
    floating: frozenset[str]
    healthy: frozenset[str]
    stable: frozenset[str]
    """The addresses that have been healthy long enough to return."""
    recently_healthy: frozenset[str] | None
    """The addresses that must not leave yet. None while that is unknown, so that none may."""


class _History(Struct):
    is_healthy: bool
    since: float
    outages: tuple[float, ...] = ()
    """The times at which the latest outages ended."""


class AddressHealth:
    """One leader's memory of the addresses. All times are monotonic."""

    def __init__(self, now: float) -> None:
        self._informed_since = now
        self._histories: dict[str, _History] = {}

    def observe(self, health: Mapping[str, bool], floating: frozenset[str], is_complete: bool, now: float) -> Addresses:
        """Record whether each address is healthy. `is_complete` is false while a live node's addresses are unknown."""
        if not is_complete:
            self._informed_since = now
        for address in health.keys() | self._histories.keys():
            self._update(address, health.get(address, False), now)

        stable = set()
        recently_healthy = set()
        for address, history in self._histories.items():
            lasted_s = now - history.since
            if history.is_healthy and lasted_s >= RETURN_AFTER.delay_s(max(len(history.outages), 1)):
                stable.add(address)
            if history.is_healthy or lasted_s < LEAVE_AFTER_S:
                recently_healthy.add(address)
        is_informed = now - self._informed_since >= LEAVE_AFTER_S
        return Addresses(
            own=frozenset(health),
            floating=floating,
            healthy=frozenset(address for address, is_healthy in health.items() if is_healthy),
            stable=frozenset(stable),
            recently_healthy=frozenset(recently_healthy) if is_informed else None,
        )

    def _update(self, address: str, is_healthy: bool, now: float) -> None:
        history = self._histories.get(address)
        if history is None:
            if is_healthy:
                self._histories[address] = _History(is_healthy, now)
        elif history.is_healthy != is_healthy:
            if is_healthy and now - history.since >= LEAVE_AFTER_S:
                history.outages = (*(at for at in history.outages if now - at < OUTAGES_REMEMBERED_S), now)
            history.is_healthy = is_healthy
            history.since = now
        elif not is_healthy and now - history.since > OUTAGES_REMEMBERED_S:
            del self._histories[address]
