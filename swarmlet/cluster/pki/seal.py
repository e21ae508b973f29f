"""Limits, results and the replay window of encrypted datagrams (`gossip.pair_seal`)."""

from enum import StrEnum

from msgspec import Struct

from swarmlet.model.ids import Address, NodeId

NONCE_SIZE_BYTES = 12
TAG_SIZE_BYTES = 16
COUNTER_MAX = (1 << 32) - 1
SESSION_S = 86_400.0
"""A session's milliseconds fit four bytes with much to spare."""
LATE_S = 10.0
"""A lost datagram that somebody recorded may still be brought for so long, and no longer."""
REPEATED_MAX = 4
"""Payloads to one address: a probe and the news that followed it at once."""
REPEATABLE_S = 1.0
"""A payload is repeated only for so long: whoever waited for an answer has done something else by then."""
WINDOW_SIZE = 1024
"""How far datagrams may overtake each other."""
FULL = (1 << WINDOW_SIZE) - 1


class DropReason(StrEnum):
    """Why a datagram was not taken."""

    MALFORMED = "malformed"
    """Shorter than any, of an unknown kind, or with a body that its kind doesn't have."""
    FOREIGN_VERSION = "foreign_version"
    FOREIGN = "foreign"
    """It fails authentication: it is from another cluster, or damaged."""
    REPLAYED = "replayed"
    UNPROVEN = "unproven"
    """Its sender has not yet shown that it lives; it was asked to."""
    REMOVED = "removed"
    THROTTLED = "throttled"


class ReplayWindow:
    """Which datagrams of one session were taken already, and which are too old to be told from those.

    One above the highest counter is new; one among the `WINDOW_SIZE` below it is taken once; anything older is refused,
    seen or not. It begins full: what was sent before it is not taken. Source: IPsec (RFC 4303, section 3.4.3).
    """

    __slots__ = ("_highest", "_seen")

    def __init__(self, highest: int) -> None:
        self._highest = highest
        self._seen = FULL
        """Bit i: whether `highest - i` was taken."""

    def admits(self, counter: int) -> bool:
        """Whether it is new; from then on it is not."""
        ahead = counter - self._highest
        if ahead > 0:
            self._seen = ((self._seen << ahead) | 1) & FULL if ahead < WINDOW_SIZE else 1
            self._highest = counter
            return True
        if -ahead >= WINDOW_SIZE or (self._seen >> -ahead) & 1:
            return False
        self._seen |= 1 << -ahead
        return True


class Opened(Struct, frozen=True):
    """`payload` is what to act on; `answers` go back to where the datagram came from, each a sealed datagram."""

    payload: bytes | None = None
    refusal: DropReason | None = None
    answers: tuple[bytes, ...] = ()
    answers_to: Address | None = None
    """Where they go instead."""
    sender: NodeId | None = None
    """Of the payload."""
