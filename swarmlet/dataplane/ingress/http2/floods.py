"""Protection against floods of HTTP/2 frames that carry no message. No I/O.

Every frame costs credit, which messages and time earn. This stops floods of PING, SETTINGS, PRIORITY and empty frames
(CVE-2019-9512 to 9518), of CONTINUATION frames (CVE-2024-28182) and of resets (CVE-2023-44487, CVE-2025-8671).

libnghttp2 limits some of these too, but which ones depends on its version and the distribution's patches. It does not
report the frames that it ignores, so they are counted here, from their length fields.
"""

from collections.abc import Iterable

from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.http2.events import DataReceived, Event, HeadersReceived, StreamClosed

INITIAL_CREDIT = 2_000
CREDIT_MAX = 20_000
CREDIT_PER_SECOND = 400
STREAM_RESET_COST = 7
"""In addition to the frame's cost. A browser that leaves a page resets a hundred streams at once."""
CREDIT_PER_SENT_FRAME = 3
"""A peer may respond to a frame with two WINDOW_UPDATE frames and a PING."""
CLIENT_PREFACE_BYTES = 24
FRAME_HEADER_BYTES = 9
FRAME_BYTES_MAX = 16 << 10


class FloodGuard:
    """A credit balance that detects when a peer sends too many frames that carry no request or response."""

    def __init__(self, *, is_client: bool) -> None:
        self._credit = INITIAL_CREDIT
        # `is_client` is our own role. As the server, we receive the client's preface before its first frame.
        self._next_frame_at = 0 if is_client else CLIENT_PREFACE_BYTES
        """The offset at which the next frame starts in the data that is received next."""
        self._partial_header = b""

    def admit(self, data: bytes, events: Iterable[Event]) -> bool:
        """Account for received bytes and the events that they caused, and return whether credit is left."""
        # Each frame costs 1. A header block earns that back unless it has too many fields, and body data earns more.
        credit = -self._count_frames(data)
        for event in events:
            if isinstance(event, HeadersReceived):
                credit += 1 - max(0, len(event.block) - limits.FIELDS_MAX)
            elif isinstance(event, DataReceived):
                credit += 2
            elif isinstance(event, StreamClosed):
                credit -= STREAM_RESET_COST
        self.add_credit(credit)
        return self._credit >= 0

    def add_credit(self, credit: int) -> None:
        """Add to the credit, or subtract if `credit` is negative."""
        self._credit = min(self._credit + credit, CREDIT_MAX)

    def _count_frames(self, data: bytes) -> int:
        """Count the frames that start in the received bytes, by the length in the first three bytes of each header."""
        data = self._partial_header + data
        position = self._next_frame_at
        count = 0
        while position + FRAME_HEADER_BYTES <= len(data):
            position += FRAME_HEADER_BYTES + int.from_bytes(data[position : position + 3])
            count += 1
        self._partial_header = data[position:]
        self._next_frame_at = max(0, position - len(data))
        return count
