"""Who may begin to show that it is a peer, when many want to at once. Pure: time is handed in.

Rules:
- Each address of a member has room of its own, and all strangers together have one: nobody takes another's.
- In each room only so many are under way at once. One more takes the place of the one that has been silent longest: a
  peer speaks at once, so those who connect and say nothing keep nobody out.
- Users and containers of a member's host dial from its address as well. An agent never has as many under way as its
  room takes; so when all there have spoken, the one that began first gives way: a member was done long ago.
- A handshake that has taken longer than `PATIENCE_S` gives way as a silent one does.
- Where no descriptor is left for one more, the longest silent one of the fullest room gives way.
- Each network (`_network`) of strangers may begin `RATE_PER_S` handshakes a second: they cost processor time.
"""

import ipaddress
from collections.abc import Iterable

from msgspec import Struct

MEMBER_HANDSHAKES_MAX = 512
"""Of one member's address. Some of a thousand would no longer be done in time."""
PATIENCE_S = 2.0
RATE_PER_S = 32.0
BURST = 64.0
STRANGERS = ""
"""The name of their room; each other one is named by a member's address."""
NETWORKS_MAX = 1_024
"""Networks whose rate is remembered; the one that was heard of least recently is forgotten first."""


class Handshake(Struct, eq=False):
    host: str
    is_member: bool
    began_at: float
    has_spoken: bool = False

    @property
    def room(self) -> str:
        return self.host if self.is_member else STRANGERS


class HandshakeVerdict(Struct, frozen=True):
    begun: Handshake | None
    """None: it is refused."""
    ousted: Handshake | None = None
    """Whose connection has to be closed for it."""


class Handshakes:
    def __init__(self, strangers_max: int) -> None:
        self._strangers_max = strangers_max
        self._rooms: dict[str, dict[Handshake, None]] = {}
        """In the order in which they came."""
        self._rates: dict[str, tuple[float, float]] = {}
        """What each network may still begin, and when that was reckoned; least recently heard of first."""

    def begin(self, host: str, is_member: bool, now: float, *, has_descriptor: bool = True) -> HandshakeVerdict:
        """The shell calls `spoke` and `end` for what has begun.

        `has_descriptor`: whether there is one left for members, or for strangers, whichever this one is.
        """
        if not is_member and not self._has_rate(_network(host), now):
            return HandshakeVerdict(None)
        begun = Handshake(host, is_member, now)
        own, ousted = self._rooms.get(begun.room, {}), None
        is_full = len(own) >= (MEMBER_HANDSHAKES_MAX if is_member else self._strangers_max)
        if is_full or not has_descriptor:
            room = own if is_full else self._fullest_room(is_member)
            ousted = next((each for each in room if not each.has_spoken or now - each.began_at > PATIENCE_S), None)
            if ousted is None and is_full and is_member:
                ousted = next(iter(own))
            if ousted is None:
                return HandshakeVerdict(None)
            self.end(ousted)
        self._rooms.setdefault(begun.room, {})[begun] = None
        return HandshakeVerdict(begun, ousted)

    def spoke(self, handshake: Handshake) -> None:
        handshake.has_spoken = True

    def end(self, handshake: Handshake) -> None:
        """However it ended. One that was ousted may end again."""
        under_way = self._rooms.get(handshake.room, {})
        under_way.pop(handshake, None)
        if not under_way:
            self._rooms.pop(handshake.room, None)

    def _fullest_room(self, of_members: bool) -> Iterable[Handshake]:
        alike = [room for name, room in self._rooms.items() if (name != STRANGERS) == of_members]
        return max(alike, key=len, default=())

    def _has_rate(self, network: str, now: float) -> bool:
        left, reckoned_at = self._rates.pop(network, (BURST, now))
        left = min(BURST, left + (now - reckoned_at) * RATE_PER_S)
        if len(self._rates) >= NETWORKS_MAX:
            del self._rates[next(iter(self._rates))]
        self._rates[network] = max(left - 1, 0.0), now
        return left >= 1


def _network(host: str) -> str:
    """What one stranger can easily have all addresses of: a /24 of IPv4, a /48 of IPv6."""
    address = ipaddress.ip_address(host.partition("%")[0])
    return str(ipaddress.ip_network((address, 24 if address.version == 4 else 48), strict=False))
