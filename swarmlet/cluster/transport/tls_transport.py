"""TLS on top of a TCP transport, for connections whose memory a client must not control.

The event loop's own TLS keeps three buffers per connection, which grow to about a megabyte in one burst and never
shrink. It also reads on while its protocol is paused, and shows nothing of a handshake. This transport instead:

- passes data through OpenSSL in small pieces, so its buffers stay small;
- keeps no plaintext, so flow control and the write buffer are those of the TCP transport;
- charges the bytes that are held back, such as an unfinished record, to the connection's account;
- bounds the size of the handshake, and the number of records without data.

Like the event loop's TLS, it cannot half-close.
"""

import asyncio
import socket
import ssl
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, cast

from swarmlet._util.memory_budget import MemoryAccount
from swarmlet.cluster.transport.sockets import read_last_input

RECORD_BYTES_MAX = 16 << 10
RECORD_HEADER_BYTES = 5
SLICE_BYTES = 32 << 10
"""The most plaintext that is encrypted at once, which bounds the size of OpenSSL's output buffer."""
HANDSHAKE_INPUT_BYTES_MAX = 16 << 10
"""What a peer may send without finishing the handshake. A browser sends about 2 kB."""
HANDSHAKE_EXPANSION = 4
"""OpenSSL keeps the lists of a ClientHello for the whole connection, in up to this many times their size."""
CONTROL_RECORDS_MAX = 64
"""Maximum number of TLS records without data per connection. A 27-byte KeyUpdate costs a key derivation."""
STATE_BYTES = 24 << 10
"""What OpenSSL keeps for an established connection."""
HANDSHAKE_BYTES = 56 << 10
"""What OpenSSL keeps during a handshake, apart from the peer's messages."""
TCP_TRANSPORT = "tcp_transport"
"""The key of `get_extra_info` for the underlying transport."""
TLS_BYTES = "tls_bytes"
"""The key of `get_extra_info` for the result of `measure_memory`."""


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """A TLS layer: the asyncio protocol of a TCP transport, and itself the transport of an application protocol."""

    _tcp: asyncio.Transport

    def __init__(
        self,
        protocol: asyncio.Protocol,
        context: ssl.SSLContext,
        *,
        is_server: bool,
        shutdown_timeout_s: float,
        account: MemoryAccount | None,
    ) -> None:
        """Create the transport. `protocol` gets `connection_made` once the handshake has succeeded.

        `shutdown_timeout_s` is how long `close` waits for the peer to read the rest and to close too.
        """
        super().__init__()
        self._protocol = protocol
        self._context = context
        self._account = account
        self._shutdown_timeout_s = shutdown_timeout_s
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        self._handshake_ended = asyncio.Event()
        self._error: Exception | None = None
        self._is_established = False
        self._is_closing = False
        self._shutdown_timer: asyncio.TimerHandle | None = None
        self._partial_record = b""
        self._handshake_input_bytes = 0
        self._control_records = 0
        self._largest_read_bytes = 0
        self._largest_write_bytes = 0

    async def accept(self, accepted: socket.socket, timeout_s: float) -> None:
        """Perform the handshake on an accepted socket, and abort the connection if that fails. Raises `OSError`."""
        await asyncio.get_running_loop().connect_accepted_socket(lambda: self, accepted)
        await self._wait_for_handshake(timeout_s)

    async def start(self, tcp: asyncio.Transport, timeout_s: float) -> None:
        """Perform the handshake on a TCP transport, and abort the connection if that fails. Raises `OSError`."""
        tcp.set_protocol(self)
        self.connection_made(tcp)
        await self._wait_for_handshake(timeout_s)

    async def _wait_for_handshake(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self._handshake_ended.wait()
        except BaseException:
            self.abort()
            raise
        if not self._is_established:
            raise self._take_error() or ConnectionResetError("the connection ended during the TLS handshake")

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that TLS holds, without the TCP transport's write buffer."""
        state_bytes = STATE_BYTES if self._is_established else HANDSHAKE_BYTES
        # OpenSSL's in-memory buffers (BIOs) never shrink, and allocate 4/3 of the most that they have held.
        # They get at most one record, or one slice of a write, at a time.
        peak_bytes = min(self._largest_read_bytes, RECORD_BYTES_MAX) + min(self._largest_write_bytes, SLICE_BYTES)
        # OpenSSL also keeps the parsed handshake, which is larger than its input, for the whole connection.
        input_bytes = self._handshake_input_bytes * HANDSHAKE_EXPANSION + len(self._partial_record)
        return state_bytes + peak_bytes * 4 // 3 + input_bytes

    # Events of the TCP transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        self._tcp = cast(asyncio.Transport, transport)
        self.data_received(b"")  # makes OpenSSL take its first step, which on a client sends the ClientHello

    def data_received(self, data: bytes) -> None:
        """Continue the handshake, or decrypt the bytes and deliver them."""
        size_bytes = len(data)
        if size_bytes > self._largest_read_bytes:
            self._largest_read_bytes = size_bytes

        chunks: list[bytes] = []
        try:
            if not self._is_established:
                data = self._continue_handshake(data)
            has_peer_closed = self._decrypt(data, chunks)
        except ssl.SSLError as error:
            self._fail(error)
            return

        if self._outgoing.pending:
            self._send_replies()
        if chunks and not self._is_closing:
            self._protocol.data_received(b"".join(chunks))
        if has_peer_closed:
            self._on_close_notify()
        elif not chunks and self._account is not None:
            # Nothing was delivered, so the bytes are buffered here and count against the connection's memory.
            self._account.charge(size_bytes)

    def eof_received(self) -> bool:
        """Close the connection. Without `close_notify` the data may be truncated, so the protocol sees no EOF."""
        self._is_closing = True
        return False

    def pause_writing(self) -> None:
        """Pass backpressure on to the protocol."""
        if self._is_established:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Let the protocol write again."""
        if self._is_established:
            self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """End a pending handshake, or deliver the peer's last bytes and tell the protocol."""
        was_interrupted = exc is not None and self._is_established and not self._is_closing
        if was_interrupted and (data := read_last_input(self._tcp)):
            self.data_received(data)
        self._is_closing = True
        self._error = self._error or exc
        self._handshake_ended.set()
        if self._shutdown_timer is not None:
            self._shutdown_timer.cancel()
        # Break the cycle, or OpenSSL's memory would wait for the garbage collector, which does not know its size.
        protocol, self._protocol = self._protocol, asyncio.Protocol()
        if self._is_established:
            protocol.connection_lost(self._take_error())

    # Calls from the protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send data."""
        if self._is_closing:
            return
        size_bytes = len(data)
        if size_bytes > self._largest_write_bytes:
            self._largest_write_bytes = size_bytes
        try:
            if size_bytes <= SLICE_BYTES:
                self._tls.write(data)
                self._tcp.write(self._outgoing.read())
            else:
                self._tcp.writelines(self._encrypt_slices(memoryview(data)))
        except ssl.SSLError as error:
            self._fail(error)

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        """Encrypt and send several pieces of data."""
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        """Send `close_notify`, and discard input until the peer closes too.

        Closing the socket earlier could cause a TCP reset, and the peer would lose the data that it has not read yet.
        """
        if self.is_closing():
            return
        self._is_closing = True
        with suppress(ssl.SSLError):  # OpenSSL wants to read the peer's reply
            self._tls.unwrap()
        self._tcp.write(self._outgoing.read())
        self._tcp.resume_reading()
        self._shutdown_timer = asyncio.get_running_loop().call_later(self._shutdown_timeout_s, self.abort)

    def abort(self) -> None:
        """Close the connection at once, and discard unsent data."""
        self._is_closing = True
        self._tcp.abort()

    def is_closing(self) -> bool:
        """Return whether the connection is closing or closed."""
        return self._is_closing or self._tcp.is_closing()

    def can_write_eof(self) -> bool:
        """Return False, because many TLS clients take `close_notify` as the end of both directions."""
        return False

    def pause_reading(self) -> None:
        """Stop reading from the socket."""
        if not self.is_closing():
            self._tcp.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading from the socket."""
        if not self.is_closing():
            self._tcp.resume_reading()

    def is_reading(self) -> bool:
        """Return whether the socket is being read."""
        return self._tcp.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the write buffer limits of the TCP transport."""
        self._tcp.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Return the number of encrypted bytes that the kernel has not taken yet."""
        return self._tcp.get_write_buffer_size()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the protocol that receives the plaintext."""
        self._protocol = cast(asyncio.Protocol, protocol)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol that receives the plaintext."""
        return self._protocol

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return `ssl_object`, `sslcontext`, `TCP_TRANSPORT`, `TLS_BYTES`, or information about the TCP transport."""
        if name == "ssl_object":
            return self._tls
        if name == "sslcontext":
            return self._context
        if name == TCP_TRANSPORT:
            return self._tcp
        if name == TLS_BYTES:
            return self.measure_memory()
        return self._tcp.get_extra_info(name, default)

    # Helpers

    def _continue_handshake(self, data: bytes) -> bytes:
        """Feed bytes to the handshake, and return the bytes that follow its end, if any. Raises `ssl.SSLError`."""
        allowed_bytes = HANDSHAKE_INPUT_BYTES_MAX - self._handshake_input_bytes
        self._handshake_input_bytes += self._incoming.write(data[:allowed_bytes])
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            if self._handshake_input_bytes == HANDSHAKE_INPUT_BYTES_MAX:
                raise ssl.SSLError(f"the TLS handshake is larger than {HANDSHAKE_INPUT_BYTES_MAX} bytes") from None
            return b""  # the handshake needs more input

        # The handshake is complete. Take back the input that OpenSSL has not used, which belongs to later records.
        unused = self._incoming.read()
        self._handshake_input_bytes -= len(unused)
        self._on_established()
        return unused + data[allowed_bytes:]

    def _decrypt(self, data: bytes, chunks: list[bytes]) -> bool:
        """Append the plaintext to `chunks`, and return whether the peer has closed. Raises `ssl.SSLError`."""
        # OpenSSL gets one record at a time, because it would work through any number of control records in one call.
        data = self._partial_record + data
        size_bytes = len(data)
        start = 0
        while start + RECORD_HEADER_BYTES <= size_bytes:
            body_bytes = data[start + 3] << 8 | data[start + 4]  # the header ends with the length, big-endian
            end = start + RECORD_HEADER_BYTES + body_bytes
            if end > size_bytes:
                break

            self._incoming.write(data[start:end])
            start = end
            try:
                chunk = self._tls.read(RECORD_BYTES_MAX)
            except ssl.SSLWantReadError:  # the whole record yielded no plaintext
                self._count_control_record()
                continue
            except ssl.SSLZeroReturnError:
                return True
            if not chunk:  # the peer has sent `close_notify`
                return True
            chunks.append(chunk)
        self._partial_record = data[start:]
        return False

    def _count_control_record(self) -> None:
        """Count a TLS record without data, and raise `ssl.SSLError` if the peer has sent too many."""
        self._control_records += 1
        if self._control_records > CONTROL_RECORDS_MAX:
            raise ssl.SSLError(f"the peer sent more than {CONTROL_RECORDS_MAX} TLS records without data")

    def _encrypt_slices(self, data: memoryview) -> list[bytes]:
        """Encrypt large data piece by piece, so that OpenSSL's output buffer stays small."""
        records = []
        for start in range(0, len(data), SLICE_BYTES):
            self._tls.write(data[start : start + SLICE_BYTES])
            records.append(self._outgoing.read())
        return records

    def _on_established(self) -> None:
        self._is_established = True
        self._tcp.write(self._outgoing.read())
        self._protocol.connection_made(self)
        self._handshake_ended.set()

    def _send_replies(self) -> None:
        """Send the messages that OpenSSL has generated itself. Abort if they pile up because the peer doesn't read."""
        if not self._tcp.is_closing() and self._tcp.get_write_buffer_size() == 0:
            self._tcp.write(self._outgoing.read())
        elif self._outgoing.pending > RECORD_BYTES_MAX:
            self.abort()

    def _on_close_notify(self) -> None:
        """Handle the peer's TLS shutdown: report EOF to the protocol, and close the connection."""
        if self._is_established and not self._is_closing:
            self._protocol.eof_received()
            self.close()
        self._tcp.close()

    def _fail(self, error: ssl.SSLError) -> None:
        """Send the alert that explains the error, if the kernel takes it, and close the connection."""
        self._error = error.with_traceback(None)
        self._send_replies()
        self._is_closing = True
        self._tcp.close()
        self._shutdown_timer = asyncio.get_running_loop().call_later(self._shutdown_timeout_s, self.abort)

    def _take_error(self) -> Exception | None:
        """Return the error and forget it, because its traceback would keep this transport alive in a cycle."""
        error, self._error = self._error, None
        return error
