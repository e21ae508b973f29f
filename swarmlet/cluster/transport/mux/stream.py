"""One stream as both directions of it stand, and how far a sender may run ahead of its reader.

Rules:
- A window belongs to a stream, or to the whole connection; what is sent counts against both. A frame costs its payload
  and `FRAME_COST_BYTES`, so that empty messages are bounded as well.
- Windows begin with a size that the version of the protocol fixes; nobody has to announce one.
- A reader gives back what it has consumed in pieces of a quarter of the window. What it holds back is less than that,
  so a sender whose data was all read can always go on.
- Streams that nobody reads may hold part of the connection's window. The rest is left for what is more urgent
  (`RESERVED_BYTES`), so that slow readers of logs never keep a call or a heartbeat waiting.
"""

from collections import deque

from msgspec import Struct, field

from swarmlet.cluster.transport.mux.frames import Buffer, Reason, Urgency
from swarmlet.errors import SwarmletError


class ReadWindow:
    """The reader's side: what may still arrive, and what is held here."""

    __slots__ = ("_credit_bytes", "_left_bytes", "_owed_bytes", "unread_bytes")

    def __init__(self, size_bytes: int) -> None:
        self._left_bytes = size_bytes
        self._credit_bytes = size_bytes // 4
        self._owed_bytes = 0
        """Consumed, and not yet given back."""
        self.unread_bytes = 0

    def arrived(self, cost_bytes: int) -> bool:
        """False: the sender had no room for it."""
        self._left_bytes -= cost_bytes
        self.unread_bytes += cost_bytes
        return self._left_bytes >= 0

    def consumed(self, cost_bytes: int) -> int:
        """The credit to give back now; 0 for none yet."""
        self.unread_bytes -= cost_bytes
        assert self.unread_bytes >= 0, "consumed more than had arrived"
        self._owed_bytes += cost_bytes
        if self._owed_bytes < self._credit_bytes:
            return 0
        credit_bytes, self._owed_bytes = self._owed_bytes, 0
        self._left_bytes += credit_bytes
        return credit_bytes


class Stream(Struct, eq=False):
    """Its connection changes it; others only hold it, and read it."""

    urgency: Urgency
    send_window_bytes: int
    arrived: ReadWindow
    is_ours: bool
    """Opened by this side."""
    number: int = 0
    """On the wire; 0 until its first frame leaves."""
    has_ended_here: bool = False
    """Nothing more may be sent; what was may still wait in `queue`."""
    has_ended_there: bool = False
    is_over: bool = False
    """Ended both ways with all read, or reset."""

    queue: deque[tuple[Buffer, int]] = field(default_factory=deque)
    """What waits to leave, and the flags of its last frame."""
    queued_bytes: int = 0
    has_turn: bool = False
    """It stands in the line of those that can send."""


# What `Connection.receive` tells.


class Agreed(Struct, frozen=True):
    """The peer's hello has come."""

    version: int
    features: frozenset[str] = frozenset()
    """That the peer has."""


class Received(Struct, frozen=True):
    stream: Stream
    data: Buffer
    ends_message: bool
    cost_bytes: int
    """To be given back by `Connection.consumed` once the data is no longer held here."""


class Ended(Struct, frozen=True):
    """The peer sends no more on this stream."""

    stream: Stream
    failure: bytes | None
    """Why, if that was no regular end: the peer's words."""


class Reset(Struct, frozen=True):
    """The stream is over in both directions. Nothing more is told of it, and what is sent on it goes nowhere."""

    stream: Stream
    reason: Reason


Event = Agreed | Received | Ended | Reset


class MessageTooLarge(SwarmletError):
    """The peer sends a longer message than it may on this stream."""

    def __init__(self, limit_bytes: int) -> None:
        super().__init__(f"a message is over the limit of {limit_bytes} bytes")


class Messages:
    """Whole messages out of what arrives of one stream, in order, and when their room is given back to the sender.

    - A message that is here keeps its room until somebody takes it: whoever doesn't read is sent a window's worth at
      most.
    - A message that is still arriving gets more room only when it is the next to be taken. So one may be larger than a
      window, and nobody piles up several.
    """

    __slots__ = ("_limit_bytes", "_parts", "_parts_cost_bytes", "_whole", "arriving_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._whole: deque[tuple[bytes, int]] = deque()
        self._parts: list[Buffer] = []
        self._parts_cost_bytes = 0
        self.arriving_bytes = 0
        """Of the message that is not whole yet."""

    def __len__(self) -> int:
        """How many are whole."""
        return len(self._whole)

    def add(self, received: Received) -> int:
        """What to tell `Connection.consumed` now. Raises `MessageTooLarge`."""
        data = received.data
        self.arriving_bytes += len(data)
        self._parts_cost_bytes += received.cost_bytes
        if self.arriving_bytes > self._limit_bytes:
            raise MessageTooLarge(self._limit_bytes)
        if not received.ends_message:
            self._parts.append(data)
            return 0 if self._whole else self._room_for_more()
        if self._parts:
            self._parts.append(data)
            data, self._parts = b"".join(self._parts), []
        self._whole.append((bytes(data), self._parts_cost_bytes))
        self.arriving_bytes = self._parts_cost_bytes = 0
        return 0

    def take(self) -> tuple[bytes, int]:
        """The first one, and what to tell `Connection.consumed` when it is no longer held."""
        message, cost_bytes = self._whole.popleft()
        return message, cost_bytes if self._whole else cost_bytes + self._room_for_more()

    def _room_for_more(self) -> int:
        cost_bytes, self._parts_cost_bytes = self._parts_cost_bytes, 0
        return cost_bytes
