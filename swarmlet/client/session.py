"""The client's end of an interactive session with a task, such as `exec`. One thread may read while others write.

The socket is non-blocking and every call on it holds a lock, because OpenSSL does not allow concurrent use of a
connection.
"""

import select
import socket
import ssl
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from typing import Self

from swarmlet.api.endpoint import BodyT, Endpoint
from swarmlet.client.blocking import ApiClient
from swarmlet.client.calls import build_request
from swarmlet.errors import escape_unprintable
from swarmlet.node.exec.frames import (
    LENGTH,
    PAYLOAD_BYTES_MAX,
    TERMINAL_SIZE,
    UPGRADE,
    FrameType,
    SessionFailed,
    SessionFrame,
    add_length_prefix,
    parse_frame_length,
)
from swarmlet.node.exec.requests import ACCEPT_TIMEOUT_S

READ_TIMEOUT_S = 30.0
"""The read timeout. A live server pings much more often."""
REASON_BYTES_MAX = 2000
OutputSink = Callable[[bytes], object]


class OpenSession:
    """An open session with a task. Closing it early kills the remote command."""

    def __init__(self, connected: socket.socket, address: str, opened: ExitStack) -> None:
        self._socket = connected
        self._address = address
        self._exit_stack = opened
        self._socket_lock = threading.Lock()
        """Held during each call on the socket."""
        self._send_lock = threading.Lock()
        """Held while one frame is sent, so that the frames of two threads do not interleave."""
        self._failure: BaseException | None = None
        """The exception of the input thread, which the reader raises in place of the connection error that follows."""
        self.exit_code: int | None = None
        connected.setblocking(False)
        opening_frame = self._receive()
        self.task = escape_unprintable(opening_frame.payload.decode(errors="replace"))
        """The id of the session's task."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def write(self, data: bytes) -> bool:
        """Send input to the session. Returns False once the connection is lost; `read` then raises the cause."""
        view = memoryview(data)
        frame_bytes = PAYLOAD_BYTES_MAX
        return all(
            self._send(FrameType.INPUT.frame(view[offset : offset + frame_bytes]))
            for offset in range(0, len(view), frame_bytes)
        )

    def write_eof(self) -> None:
        """Close the session's input. Output continues."""
        self._send(FrameType.EOF.frame())

    def resize(self, rows: int, columns: int) -> None:
        """Resize the remote terminal."""
        self._send(FrameType.RESIZE.frame(TERMINAL_SIZE.pack(rows, columns)))

    def read(self) -> SessionFrame | None:
        """Return the next `OUTPUT`, `ERROR_OUTPUT` or `EOF` frame, or None after exit. Raises `SessionFailed`."""
        while self.exit_code is None:
            frame = self._receive()
            if frame.type is FrameType.EXIT:
                self.exit_code = frame.payload[0]
            elif frame.type in (FrameType.OUTPUT, FrameType.ERROR_OUTPUT, FrameType.EOF):
                return frame
        return None

    def communicate(self, stdin: Iterable[bytes], stdout: OutputSink, stderr: OutputSink | None = None) -> int:
        """Send `stdin`, pass output to the callbacks, and return the exit code.

        A thread sends `stdin` and then EOF; an exception there ends the session and is re-raised here. `stdout`
        receives empty bytes when a forwarded connection reaches EOF.
        """
        threading.Thread(target=self._send_input, args=[stdin], name="session input", daemon=True).start()
        while (frame := self.read()) is not None:
            if frame.type is FrameType.ERROR_OUTPUT and stderr:
                stderr(frame.payload)
            else:
                stdout(frame.payload)
        assert self.exit_code is not None
        return self.exit_code

    def abort(self) -> None:
        """Shut down the connection, waking all readers and writers. Thread-safe."""
        with self._socket_lock, suppress(OSError):  # already disconnected
            # Bypass `SSLSocket.shutdown`, which discards the TLS state that another thread may still need.
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the session and release its socket."""
        self.abort()
        with self._send_lock, self._socket_lock:
            self._exit_stack.close()

    def _send_input(self, stdin: Iterable[bytes]) -> None:
        """Send all input and then EOF. Runs in its own thread, and leaves any exception for the reader to raise."""
        try:
            is_still_connected = all(map(self.write, stdin))  # stops at the first write that fails
            if is_still_connected:
                self.write_eof()
        except Exception as error:  # noqa: BLE001 - the reader raises it
            self._failure = error
            self.abort()

    def _send(self, frame: bytes) -> bool:
        """Send one frame completely. Return False if the connection is lost."""
        unsent = memoryview(add_length_prefix(frame))
        with self._send_lock, suppress(OSError):
            while unsent:
                sent_bytes = self._when_ready(self._socket.send, unsent, select.POLLOUT, timeout_ms=None)
                unsent = unsent[sent_bytes:]
        return not unsent

    def _receive(self) -> SessionFrame:
        """Read the next frame. Raises `SessionFailed` if the connection is lost or the frame reports a failure."""
        try:
            size_bytes = parse_frame_length(self._read_exactly(LENGTH.size))
            frame = SessionFrame.parse(self._read_exactly(size_bytes))
        except OSError:
            why = "that peer is gone, or your credential was revoked or has expired"
            raise self._failure or SessionFailed(
                f"the session through {self._address} was interrupted: {why}"
            ) from None
        if frame.type is FrameType.FAILED:
            raise SessionFailed(escape_unprintable(frame.payload[:REASON_BYTES_MAX].decode(errors="replace")))
        return frame

    def _read_exactly(self, size_bytes: int) -> bytes:
        buffer = memoryview(bytearray(size_bytes))
        unfilled = buffer
        while unfilled:
            received_bytes = self._when_ready(self._socket.recv_into, unfilled, select.POLLIN, READ_TIMEOUT_S * 1000)
            if not received_bytes:
                raise ConnectionResetError
            unfilled = unfilled[received_bytes:]
        return bytes(buffer)

    def _when_ready(
        self, transfer: Callable[[memoryview], int], view: memoryview, event: int, timeout_ms: float | None
    ) -> int:
        """Call `transfer`, the socket's send or receive method, once it would not block. Return the byte count.

        The wait for the poll `event` happens outside the lock, so that another thread can use the socket meanwhile.
        """
        while True:
            with self._socket_lock:
                try:
                    return transfer(view)
                except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
                    poller = select.poll()
                    poller.register(self._socket, event)
            if not poller.poll(timeout_ms):
                raise TimeoutError


def open_session(client: ApiClient, endpoint: Endpoint[BodyT], *path: str, body: BodyT | None = None) -> OpenSession:
    """Open a session with an endpoint. Raises the client's errors, or `SessionFailed`."""
    request = build_request(endpoint, path, body)
    headers = {**request.headers, "Connection": "Upgrade", "Upgrade": UPGRADE}
    request = request._replace(headers=headers, silence_s=ACCEPT_TIMEOUT_S + (endpoint.timeout_s or 0))
    with ExitStack() as opened:
        address, connected = opened.enter_context(client.upgrade(request))
        # If creating the session fails, `opened` closes the connection.
        session_resources = ExitStack()
        session = OpenSession(connected, address, session_resources)
        session_resources.push(opened.pop_all())  # from now on, the session closes the connection instead
    return session
