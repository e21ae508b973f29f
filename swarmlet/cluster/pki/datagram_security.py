"""Limits, result types and replay protection for encrypted gossip datagrams (`gossip.encryption`)."""

from enum import StrEnum

from msgspec import Struct

from swarmlet.model.ids import NodeId

NONCE_SIZE_BYTES = 12
TAG_SIZE_BYTES = 16
COUNTER_MAX = (1 << 32) - 1
SESSION_S = 86_400.0
"""The lifetime of a session's keys. A session's age in milliseconds therefore fits easily in four bytes."""
DATAGRAM_AGE_MAX_S = 10.0
"""Maximum age of an accepted datagram. It limits how long an attacker can hold back a datagram and deliver it later."""
RESEND_PAYLOADS_MAX = 4
"""Maximum payloads kept for resending to one address: a probe and the updates right after it."""
RESEND_WINDOW_S = 1.0
"""Payloads older than this are not resent, because the sender has stopped waiting for a response."""
WINDOW_SIZE = 1024
"""Maximum reordering distance, in datagrams."""
WINDOW_MASK = (1 << WINDOW_SIZE) - 1


class DropReason(StrEnum):
    """The reason why an incoming gossip datagram was dropped."""

    MALFORMED = "malformed"
    """Too short, of an unknown kind, or with a body that is invalid for its kind."""
    FOREIGN_VERSION = "foreign_version"
    FOREIGN = "foreign"
    """Authentication failed: it is from another cluster or corrupt."""
    REPLAYED = "replayed"
    UNPROVEN = "unproven"
    """The session is unknown or the datagram is too old. The sender is told to get new keys."""
    REMOVED = "removed"


class ReplayWindow:
    """A sliding anti-replay window for one session, as in IPsec (RFC 4303, section 3.4.3).

    A counter above the highest is accepted, one within `WINDOW_SIZE` below it is accepted once, and older ones are
    rejected. The window starts full, so datagrams sent before it was created are rejected.
    """

    __slots__ = ("_highest", "_seen")

    def __init__(self, highest: int) -> None:
        self._highest = highest
        self._seen = WINDOW_MASK
        """Bit i is set if `highest - i` was accepted."""

    def accept_if_new(self, counter: int) -> bool:
        """Return whether a counter is new, and mark it as seen."""
        ahead = counter - self._highest
        if ahead > 0:
            # The counter is the newest so far. Slide the window forward and set bit 0 for it.
            still_in_window = (self._seen << ahead) & WINDOW_MASK if ahead < WINDOW_SIZE else 0
            self._seen = still_in_window | 1
            self._highest = counter
            return True
        # Reject a counter that is older than the window, or whose bit is already set.
        behind = -ahead
        if behind >= WINDOW_SIZE or (self._seen >> behind) & 1:
            return False
        self._seen |= 1 << behind
        return True


class DatagramDecryptResult(Struct, frozen=True):
    """The result of decrypting a datagram: a payload or a drop reason, and a reply to send."""

    payload: bytes | None = None
    refusal: DropReason | None = None
    reply: bytes | None = None
    sender: NodeId | None = None
    """The node that sent the payload."""
