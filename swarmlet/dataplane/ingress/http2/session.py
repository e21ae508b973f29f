"""One end of an HTTP/2 connection: framing, HPACK, stream states and windows, by libnghttp2. No I/O.

These rules keep the binding memory-safe:

- Only `_call` passes the C session to the library. It does nothing once the session is freed, and frees it after a
  fatal error. A finalizer frees it exactly once.
- Callbacks copy their arguments and record events. They call neither the library nor other parts of the ingress, so
  nothing re-enters or frees a running session (which also avoids CVE-2026-27135). They live as long as the process.
- An exception in a callback fails the connection. It never crosses into C, where ctypes would return garbage.
- Every method serializes its frames before it returns, so the library keeps no pointer to a message.
"""

import ctypes
import struct
import weakref
from collections.abc import Callable
from functools import cache
from typing import Any

import structlog

from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.heads import FIELD_BYTES, Fields
from swarmlet.dataplane.ingress.http2 import events, library
from swarmlet.dataplane.ingress.http2.events import ErrorCode
from swarmlet.errors import SwarmletError

# Frame types (RFC 9113, 6).
DATA = 0
HEADERS = 1
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
# Frame flags.
END_STREAM = 1
ACK = 1
# Identifiers of settings (RFC 9113, 6.5.2).
ENABLE_PUSH = 2
MAX_CONCURRENT_STREAMS = 3
INITIAL_WINDOW_SIZE = 4
MAX_HEADER_LIST_SIZE = 6
GOAWAY_FRAME = struct.Struct("!xHBBIII")
"""Payload length, type, flags, stream ID, the last processed stream ID, and the error code."""
FIELD_OVERHEAD_BYTES = 32
"""What a field adds to the size of its header block (RFC 9113, 6.5.2)."""
RECEIVED_BLOCK_BYTES_MAX = 2 * limits.HEAD_BYTES_MAX
"""A larger block ends the connection. Up to this size, an oversized request can get status 431 and fail alone."""
CONNECTION_WINDOW_BYTES = 1 << 30
"""Large enough that no stalled stream blocks another. The stream windows limit memory."""
SENT_BLOCK_BYTES_MAX = 16 << 20
"""More than any head that the ingress accepts, because the library silently drops a larger block."""
SESSION_BYTES = 32 << 10
"""The library's buffers and HPACK tables."""
FATAL_CODES = {
    library.BAD_CLIENT_MAGIC: ErrorCode.PROTOCOL_ERROR,
    library.FLOODED: ErrorCode.ENHANCE_YOUR_CALM,
    library.TOO_MANY_CONTINUATIONS: ErrorCode.ENHANCE_YOUR_CALM,
}

log = structlog.get_logger()


class _BlockTooLarge(SwarmletError):
    """A header block exceeds the limit once it is decompressed (CVE-2016-6581)."""


class Http2Session:
    """An HTTP/2 state machine. Frames for a closed stream or session are dropped."""

    def __init__(self, *, is_client: bool) -> None:
        """Create the session and queue its preface. Raises `LibraryUnavailable`."""
        self._library = library.load_library()
        self._is_client = is_client
        self.last_stream_id = 0
        """The newest stream that the client has opened."""
        self.output = bytearray()
        """Serialized frames, which the caller sends and removes."""
        self._events: list[events.Event] = []
        self._block: Fields = []
        self._block_bytes = 0
        """The size of the header block that is being received."""
        self._interim_bytes = 0
        """The size of all interim (1xx) responses in the current call of `receive`."""
        self._header_bytes = 0
        """The memory of the header blocks completed since the last call of `take_header_bytes`."""
        self._unframed_bytes = 0
        """Bytes received since the last complete frame, which the library may hold as an unfinished header."""
        # The stream and data of the running `send_data` call, from which the library reads through `_read_body`.
        self._sending_stream_id = 0
        self._unsent_body = memoryview(b"")
        self._callback_error: BaseException | None = None
        self._frame_address = ctypes.c_void_p()
        self._pointer = ctypes.c_void_p()
        """The C session (`nghttp2_session`)."""

        create = self._library.nghttp2_session_client_new2 if is_client else self._library.nghttp2_session_server_new2
        callbacks, options = _configure_library()
        # The library keeps a pointer to `self` without a reference.
        # That is safe because it calls back only while a method of `self` runs.
        _check_allocation(create(self._pointer, callbacks, self, options))
        self._free = weakref.finalize(self, self._library.nghttp2_session_del, self._pointer)
        self._free.atexit = False  # the process's exit frees the memory anyway
        self._is_freed = False
        self._send_preface()

    def _send_preface(self) -> None:
        """Queue the initial SETTINGS frame, and enlarge the connection's receive window."""
        settings = (
            library.Setting(ENABLE_PUSH, 0),
            library.Setting(MAX_CONCURRENT_STREAMS, limits.STREAMS_MAX),
            library.Setting(INITIAL_WINDOW_SIZE, limits.WINDOW_BYTES),
            library.Setting(MAX_HEADER_LIST_SIZE, limits.HEAD_BYTES_MAX),
        )
        entries = (library.Setting * len(settings))(*settings)
        self._submit(self._library.nghttp2_submit_settings, 0, entries, len(entries))
        # The zeros are the flags and the stream ID. Stream 0 is the connection itself.
        self._submit(self._library.nghttp2_session_set_local_window_size, 0, 0, CONNECTION_WINDOW_BYTES)

    @property
    def is_finished(self) -> bool:
        """True if the connection has failed, or has no streams left after the peer's GOAWAY."""
        return self._call(self._library.nghttp2_session_want_read) <= 0

    @property
    def next_stream_id(self) -> int:
        """The ID with which a client's `send_headers` opens a stream. Clients use odd IDs."""
        return self.last_stream_id + 2 if self.last_stream_id else 1

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the session holds, including an unfinished header block."""
        unparsed_bytes = 2 * self._unframed_bytes  # HPACK's Huffman coding makes headers grow when decoded
        return SESSION_BYTES + len(self.output) + self._measure_block() + unparsed_bytes

    def _measure_block(self) -> int:
        """Return the memory of the header block that is being received."""
        return self._block_bytes + FIELD_BYTES * len(self._block) if self._block else 0

    def take_header_bytes(self) -> int:
        """Return the memory of the header blocks received since the last call, including an unfinished one."""
        size_bytes, self._header_bytes = self._header_bytes, 0
        return size_bytes + self._measure_block()

    def receive(self, data: bytes) -> list[events.Event]:
        """Parse received bytes into events. After a protocol error, `is_finished` is true and `output` has a GOAWAY."""
        self._events = []
        self._interim_bytes = 0
        self._unframed_bytes += len(data)
        self._submit(self._library.nghttp2_session_mem_recv, data, len(data))
        received, self._events = self._events, []
        return received

    def send_headers(self, stream_id: int, block: Fields, *, is_last: bool) -> None:
        """Send a header block. Names are lowercased, and values are trimmed (RFC 9113, 8.2.1)."""
        if self._is_client and stream_id > self.last_stream_id:
            self.last_stream_id = stream_id
            stream_id = -1  # asks the library to open a new stream
        fields = (library.HeaderField * len(block))()
        for index, (name, padded_value) in enumerate(block):
            value = padded_value.strip()
            fields[index] = library.HeaderField(name, value, len(name), len(value))
        flags = END_STREAM if is_last else 0
        self._submit(self._library.nghttp2_submit_headers, flags, stream_id, None, fields, len(fields), None)

    def send_data(self, stream_id: int, data: memoryview, *, is_last: bool) -> int | None:
        """Send as much of `data` as the windows allow, and return that size, or None if a window is closed."""
        window_bytes = min(
            self._call(self._library.nghttp2_session_get_stream_remote_window_size, stream_id),
            self._call(self._library.nghttp2_session_get_remote_window_size),
        )
        if window_bytes <= 0:  # the library would hold back even an empty frame
            return None
        self._sending_stream_id = stream_id
        self._unsent_body = data[:window_bytes]
        flags = END_STREAM if is_last and len(data) <= window_bytes else 0
        self._submit(self._library.nghttp2_submit_data, flags, stream_id, _BODY_PROVIDER)
        self._sending_stream_id = 0
        self._unsent_body = memoryview(b"")
        return min(window_bytes, len(data))

    def acknowledge_data(self, stream_id: int, size_bytes: int) -> None:
        """Extend the windows by the size of data that has been passed on."""
        self._submit(self._library.nghttp2_session_consume, stream_id, size_bytes)

    def reset_stream(self, stream_id: int, code: ErrorCode) -> None:
        """Reset a stream, unless it is closed."""
        stream_exists = self._call(self._library.nghttp2_session_get_stream_remote_close, stream_id) >= 0
        if stream_exists:
            self._submit(self._library.nghttp2_submit_rst_stream, 0, stream_id, code)

    def send_ping(self) -> None:
        """Send a ping, to which the peer responds with `PingAcknowledged`."""
        self._submit(self._library.nghttp2_submit_ping, 0, None)

    def send_goaway(self, code: ErrorCode = ErrorCode.NO_ERROR) -> None:
        """Tell the peer to open no more streams."""
        # The frame is built by hand. After its own GOAWAY, the library would stop reading when the last stream ends,
        # and miss the reply to the final ping.
        if not self._is_freed:
            last_stream_id = 0 if self._is_client else self.last_stream_id
            # The frame has 8 bytes of payload and no flags, and belongs to stream 0, the connection.
            self.output += GOAWAY_FRAME.pack(8, GOAWAY, 0, 0, last_stream_id, code)

    def fail(self, code: ErrorCode) -> None:
        """End the connection with an error."""
        self.send_goaway(code)
        self.close()

    def close(self) -> None:
        """Free the session. Its methods do nothing afterwards."""
        self._is_freed = True
        self._block = []
        self._free()

    def _submit(self, function: Callable[..., int], *arguments: object) -> None:
        """Call the library, and serialize the frames that result."""
        self._call(function, *arguments)
        while (size_bytes := self._call(self._library.nghttp2_session_mem_send, self._frame_address)) > 0:
            self.output += ctypes.string_at(self._frame_address, size_bytes)

    def _call(self, function: Callable[..., int], *arguments: object) -> int:
        """Call the library with the session, and return its result, which is negative for an error."""
        if self._is_freed:
            return library.FATAL_RESULT
        result = function(self._pointer, *arguments)
        # The library's fatal errors are the codes below `FATAL_RESULT`. After any other error the session continues.
        if result < library.FATAL_RESULT or self._callback_error is not None:
            error, self._callback_error = self._callback_error, None
            if isinstance(error, _BlockTooLarge):
                self.fail(ErrorCode.ENHANCE_YOUR_CALM)
            else:
                self.fail(FATAL_CODES.get(result, ErrorCode.INTERNAL_ERROR))
                if error is not None:
                    log.error("ingress_failed", exc_info=error)
            return library.FATAL_RESULT
        return result

    # Callbacks from the library, which takes a result of 0 as success

    def _on_begin_headers(self, _frame: Any) -> int:
        # The previous block is unfinished if its stream was reset meanwhile.
        self._block = []
        self._block_bytes = 0
        return 0

    def _on_header(self, _frame: int, name: bytes, name_bytes: int, value: bytes, value_bytes: int, _flags: int) -> int:
        """Add a decompressed field to the current header block, or fail if the block grows too large."""
        self._block_bytes += name_bytes + value_bytes + FIELD_OVERHEAD_BYTES
        if self._block_bytes > RECEIVED_BLOCK_BYTES_MAX:
            raise _BlockTooLarge
        # ctypes has cut both strings at their first NUL. Padding them with NULs to their real length ensures that
        # validation still rejects such a field.
        self._block.append((name.ljust(name_bytes, b"\0"), value.ljust(value_bytes, b"\0")))
        return 0

    def _on_data(self, _flags: int, stream_id: int, address: int, size_bytes: int) -> int:
        if size_bytes:
            self._events.append(events.DataReceived(stream_id, ctypes.string_at(address, size_bytes)))
        return 0

    def _on_frame(self, frame: Any) -> int:
        """Record the events for a completely received frame."""
        header = frame.contents
        self._unframed_bytes = 0
        kind = header.type
        stream_id = header.stream_id
        flags = header.flags
        if kind == HEADERS:
            # One read can hold thousands of compressed interim (1xx) responses, so their total size is limited. Other
            # header blocks are already limited by the number of streams.
            first_name, first_value = self._block[0] if self._block else (b"", b"")
            is_interim = first_name == b":status" and first_value.startswith(b"1")
            if is_interim:
                self._interim_bytes += self._block_bytes
            if self._interim_bytes > RECEIVED_BLOCK_BYTES_MAX:
                raise _BlockTooLarge
            self.last_stream_id = max(self.last_stream_id, stream_id)
            self._header_bytes += self._measure_block()
            has_ended = bool(flags & END_STREAM)
            self._events.append(events.HeadersReceived(stream_id, self._block, has_ended, self._block_bytes))
            self._block = []
        if kind in (HEADERS, DATA) and flags & END_STREAM:
            self._events.append(events.StreamEnded(stream_id))
        elif kind in (SETTINGS, WINDOW_UPDATE):
            self._events.append(events.WindowChanged(stream_id=0))
        elif kind == PING and flags & ACK:
            self._events.append(events.PingAcknowledged(stream_id=0))
        return 0

    def _on_stream_close(self, stream_id: int, code: int) -> int:
        self._events.append(events.StreamClosed(stream_id, code))
        return 0

    def _read_body(self, stream_id: int, address: int, capacity_bytes: int, flags: Any, _source: int) -> int:
        """Copy the next part of the body into the library's buffer at `address`, and return its size."""
        if stream_id != self._sending_stream_id:
            return library.CALLBACK_FAILURE  # a frame that the library has delayed must not get another stream's data
        chunk = bytes(self._unsent_body[:capacity_bytes])
        self._unsent_body = self._unsent_body[capacity_bytes:]
        ctypes.memmove(address, chunk, len(chunk))
        if not self._unsent_body:
            flags[0] = library.DATA_FLAG_EOF
        return len(chunk)


def _as_callback(method: Callable[..., int]) -> Callable[..., int]:
    """Adapt a method of the session to the parameters of a C callback, and keep exceptions out of the library."""

    def callback(*arguments: Any) -> int:
        # The library passes the C session first and the Python session last, around the method's own arguments.
        session: Http2Session = arguments[-1]
        try:
            return method(session, *arguments[1:-1])
        except BaseException as error:  # noqa: BLE001 - `_call` handles it
            session._callback_error = error
            return library.CALLBACK_FAILURE

    return callback


_CALLBACKS = {
    "on_begin_headers": library.FrameCallback(_as_callback(Http2Session._on_begin_headers)),
    "on_header": library.HeaderCallback(_as_callback(Http2Session._on_header)),
    "on_data_chunk_recv": library.DataCallback(_as_callback(Http2Session._on_data)),
    "on_frame_recv": library.FrameCallback(_as_callback(Http2Session._on_frame)),
    "on_stream_close": library.CloseCallback(_as_callback(Http2Session._on_stream_close)),
}
_BODY_PROVIDER = library.DataProvider(None, library.ReadCallback(_as_callback(Http2Session._read_body)))


@cache
def _configure_library() -> tuple[ctypes.c_void_p, ctypes.c_void_p]:
    """Create the callback table and the options that all sessions share."""
    nghttp2 = library.load_library()
    callbacks = ctypes.c_void_p()
    options = ctypes.c_void_p()
    _check_allocation(nghttp2.nghttp2_session_callbacks_new(callbacks))
    for name, callback in _CALLBACKS.items():
        getattr(nghttp2, f"nghttp2_session_callbacks_set_{name}_callback")(callbacks, callback)
    _check_allocation(nghttp2.nghttp2_option_new(options))
    nghttp2.nghttp2_option_set_no_auto_window_update(options, 1)
    nghttp2.nghttp2_option_set_no_closed_streams(options, 1)
    # The library's HTTP validation is off, because some of its versions drop invalid fields and others end the
    # connection. The modules `messages` and `streams` validate instead.
    nghttp2.nghttp2_option_set_no_http_messaging(options, 1)
    nghttp2.nghttp2_option_set_max_send_header_block_length(options, SENT_BLOCK_BYTES_MAX)
    return callbacks, options


def _check_allocation(result: int) -> None:
    if result != 0:
        raise MemoryError("libnghttp2 is out of memory")
