"""`h2`'s state machine, with what a proxy misses in it. Pure.

- GOAWAY lets streams under way finish (RFC 9113, 6.8). `h2` refuses every frame after it.
- Frames that carry no message cost credit, which messages and time earn. That ends floods of PING, SETTINGS, PRIORITY
  and empty frames (CVE-2019-9512 to 9518), and of streams that either end resets (CVE-2023-44487, CVE-2025-8671).
- A frame or a header block that never ends is refused early. `h2` would collect 16 MB of it.
- One stream too many, or a body of the wrong length, costs that stream alone. `h2` ends the connection for them.
"""

from typing import Any

from h2.config import H2Configuration
from h2.connection import AllowedStreamIDs, H2Connection
from h2.events import ConnectionTerminated, Event, StreamReset
from h2.exceptions import DenialOfServiceError
from h2.settings import SettingCodes, Settings
from h2.stream import H2Stream
from hpack import Encoder
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame

from swarmlet.network.ingress import limits

CREDIT_AT_FIRST, CREDIT_MAX, CREDIT_A_SECOND = 2_000, 20_000, 400
RESET_COSTS = 8
"""A browser that leaves a page resets a hundred streams at once."""
FRAME_EARNS = 3
"""A peer may answer each frame of ours with two WINDOW_UPDATE and a PING."""
CONNECTION_WINDOW_BYTES = 1 << 30
"""The streams' own windows limit memory. With this one no stream that waits holds up another."""
TABLE_BYTES_MAX = 4_096


class _FrugalEncoder(Encoder):
    """Huffman codes take seconds for one long value, and a peer may offer a table of 4 GB."""

    def encode(self, headers: Any, huffman: bool = False) -> bytes:
        if self.table_size_changes:
            sizes = min(*self.table_size_changes, TABLE_BYTES_MAX), min(self.header_table_size, TABLE_BYTES_MAX)
            self.header_table.maxsize, self.header_table.resized = sizes[1], True
            self.table_size_changes = sorted(set(sizes))
        return super().encode(headers, huffman)


class Framing(H2Connection):
    MAX_CLOSED_STREAMS = 1_024

    def __init__(self, *, is_client: bool) -> None:
        # `messages` checks fields: a bad one then costs its stream, and not the connection.
        super().__init__(H2Configuration(is_client, validate_inbound_headers=False, validate_outbound_headers=False))
        self.local_settings = Settings(
            is_client,
            {
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.MAX_CONCURRENT_STREAMS: limits.STREAMS_MAX,
                SettingCodes.MAX_HEADER_LIST_SIZE: limits.HEAD_BYTES_MAX,
                SettingCodes.INITIAL_WINDOW_SIZE: limits.WINDOW_BYTES,
            },
        )
        self.encoder = _FrugalEncoder()
        self._credit, self._unframed_bytes = CREDIT_AT_FIRST, 0
        self.initiate_connection()
        self.increment_flow_control_window(CONNECTION_WINDOW_BYTES)

    def receive(self, data: bytes) -> list[Event]:
        """Raises `h2.exceptions.ProtocolError`; `data_to_send` then has the GOAWAY."""
        self._unframed_bytes += len(data)
        events = self.receive_data(data)
        if self._unframed_bytes > 2 * limits.HEAD_BYTES_MAX:
            self.close_connection(DenialOfServiceError.error_code)
            raise DenialOfServiceError("a frame does not end")
        return events

    def earn(self, credit: int) -> None:
        self._credit = min(self._credit + credit, CREDIT_MAX)

    def go_away(self) -> None:
        """Tells the peer to open no further stream."""
        self._prepare_for_sending([GoAwayFrame(last_stream_id=self.highest_inbound_stream_id)])

    @property
    def open_inbound_streams(self) -> int:
        return min(super().open_inbound_streams, limits.STREAMS_MAX - 1)  # `downstream` refuses the others

    def _begin_new_stream(self, stream_id: int, allowed_ids: AllowedStreamIDs) -> H2Stream:
        stream = super()._begin_new_stream(stream_id, allowed_ids)
        vars(stream)["_track_content_length"] = lambda *_: None  # `streams` does that
        return stream

    def _receive_frame(self, frame: Frame) -> list[Event]:
        self._unframed_bytes = 0
        events: list[Event] = [_going_away(frame)] if isinstance(frame, GoAwayFrame) else super()._receive_frame(frame)
        if events and isinstance(events[0], StreamReset):
            self._credit -= RESET_COSTS
        elif isinstance(frame, DataFrame) and frame.data and events:
            self.earn(1)
        elif isinstance(frame, HeadersFrame) and events:
            self._credit -= max(0, len(getattr(events[0], "headers", ())) - limits.FIELDS_MAX)
        else:
            self._credit -= 1
        if self._credit < 0:
            raise DenialOfServiceError("too many frames carry no message")
        return events


def _going_away(frame: GoAwayFrame) -> ConnectionTerminated:
    event = ConnectionTerminated()
    event.last_stream_id = frame.last_stream_id
    return event
