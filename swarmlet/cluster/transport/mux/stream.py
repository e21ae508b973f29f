"""Stream state, flow-control windows and the events of the multiplexer.

- Sent data counts against both the stream's and the connection's window. A frame costs its payload plus
  `FRAME_COST_BYTES`, which bounds empty messages too.
- Initial window sizes are fixed by the protocol version. The receiver may enlarge a stream's window by extra credit.
- The receiver returns credit once a quarter of the window is consumed, so a sender whose data was all read can always
  continue.
- Part of the connection window is reserved for higher priorities (`RESERVED_BYTES`), so a slow log reader never blocks
  a call or heartbeat.
"""

from collections import deque

from msgspec import Struct, field

from swarmlet.cluster.transport.mux.frames import Buffer, ResetReason, StreamPriority
from swarmlet.errors import SwarmletError


class ReadWindow:
    """The receiving side of a flow-control window."""

    __slots__ = ("_left_bytes", "_owed_bytes", "size_bytes", "unread_bytes")

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._left_bytes = size_bytes
        """How many more bytes the sender may send before it needs new credit."""
        self._owed_bytes = 0
        """Consumed bytes whose credit has not been returned yet."""
        self.unread_bytes = 0
        """Bytes that have been received but not yet consumed by the reader."""

    def record_received(self, cost_bytes: int) -> bool:
        """Charge received bytes to the window. Return False if the sender exceeded it."""
        self._left_bytes -= cost_bytes
        self.unread_bytes += cost_bytes
        return self._left_bytes >= 0

    def record_consumed(self, cost_bytes: int) -> int:
        """Record consumed bytes and return the credit to grant now, which may be 0."""
        self.unread_bytes -= cost_bytes
        assert self.unread_bytes >= 0, "consumed more than had arrived"
        self._owed_bytes += cost_bytes
        # Grant credit in batches of a quarter window, to avoid a control frame for every read.
        if self._owed_bytes < self.size_bytes // 4:
            return 0
        credit_bytes, self._owed_bytes = self._owed_bytes, 0
        self._left_bytes += credit_bytes
        return credit_bytes

    def grow(self, extra_bytes: int) -> None:
        """Enlarge the window. The caller grants the sender as much credit."""
        self.size_bytes += extra_bytes
        self._left_bytes += extra_bytes


class Stream(Struct, eq=False):
    """The state of one multiplexed stream. Only its connection modifies it."""

    urgency: StreamPriority
    send_window_bytes: int
    read_window: ReadWindow
    is_local: bool
    """Whether this side opened the stream."""
    number: int = 0
    """The stream's number on the wire; 0 until its first frame is sent."""
    has_ended_locally: bool = False
    """Whether this side has half-closed the stream. Data may still wait in `queue`."""
    has_ended_remotely: bool = False
    is_closed: bool = False
    """Whether the stream was reset, or has ended in both directions and been fully read."""

    queue: deque[tuple[Buffer, int]] = field(default_factory=deque)
    """Unsent chunks, each with the flags for its last frame."""
    queued_bytes: int = 0
    is_scheduled: bool = False
    """Whether the stream is in the scheduler's ready queue."""


# Events returned by `Connection.receive`


class HelloReceived(Struct, frozen=True):
    """The arrival of the peer's hello, with the negotiated version."""

    version: int
    features: frozenset[str] = frozenset()
    """The optional features that the peer supports."""


class DataReceived(Struct, frozen=True):
    """Data received on a stream."""

    stream: Stream
    data: Buffer
    ends_message: bool
    cost_bytes: int
    """The amount to pass to `Connection.mark_consumed` once the data is no longer buffered."""


class StreamEnded(Struct, frozen=True):
    """The peer's half-close of a stream."""

    stream: Stream
    failure: bytes | None
    """The peer's error description, or None for a normal end."""


class StreamReset(Struct, frozen=True):
    """The peer's abort of a stream. No more events follow, and data sent on it is discarded."""

    stream: Stream
    reason: ResetReason


Event = HelloReceived | DataReceived | StreamEnded | StreamReset


class MessageTooLarge(SwarmletError):
    """A received message exceeds the stream's size limit."""

    def __init__(self, limit_bytes: int) -> None:
        super().__init__(f"a message is over the limit of {limit_bytes} bytes")


class MessageAssembler:
    """Reassembly of one stream's frames into messages, with flow control.

    Credit is the permission for the peer to send more bytes.

    - The credit for a complete message is returned only when the message is taken, so an idle reader buffers at most
      one flow-control window.
    - The credit for a partial message is returned only while no complete message is waiting. So one message may exceed
      the window, but several can't pile up.
    """

    __slots__ = ("_complete", "_limit_bytes", "_parts", "_parts_cost_bytes", "arriving_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._complete: deque[tuple[bytes, int]] = deque()
        """The complete messages, each with the credit to return when it is taken."""
        self._parts: list[Buffer] = []
        self._parts_cost_bytes = 0
        self.arriving_bytes = 0
        """The size of the incomplete message so far."""

    def __len__(self) -> int:
        """Return the number of complete messages."""
        return len(self._complete)

    def add(self, received: DataReceived) -> int:
        """Add received data and return the credit for `Connection.mark_consumed`. Raises `MessageTooLarge`."""
        data = received.data
        self.arriving_bytes += len(data)
        self._parts_cost_bytes += received.cost_bytes
        if self.arriving_bytes > self._limit_bytes:
            raise MessageTooLarge(self._limit_bytes)
        if not received.ends_message:
            self._parts.append(data)
            # Withhold credit while a complete message is unread, so that messages cannot pile up.
            return 0 if self._complete else self._release_partial_credit()

        # The message is complete. Its remaining credit is returned only when `pop_message` takes it.
        if self._parts:
            self._parts.append(data)
            data = b"".join(self._parts)
            self._parts = []
        self._complete.append((bytes(data), self._parts_cost_bytes))
        self.arriving_bytes = 0
        self._parts_cost_bytes = 0
        return 0

    def pop_message(self) -> tuple[bytes, int]:
        """Remove the oldest complete message and return it with the credit for `Connection.mark_consumed`."""
        message, cost_bytes = self._complete.popleft()
        if not self._complete:
            # The partial message is now next in line, so the peer may send more of it.
            cost_bytes += self._release_partial_credit()
        return message, cost_bytes

    def _release_partial_credit(self) -> int:
        """Return the credit withheld for the incomplete message so far, and reset it to 0."""
        cost_bytes, self._parts_cost_bytes = self._parts_cost_bytes, 0
        return cost_bytes
