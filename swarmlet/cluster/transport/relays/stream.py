"""A relayed connection as an asyncio transport, with half-close.

asyncio's TLS can't half-close, but many protocols rely on it. So a relay is a multiplexer stream that has its
connection to itself, and TCP provides end-to-end backpressure. After the relay ends, the connection is reused, which
saves a handshake that costs more than most requests.
"""

import asyncio
from typing import Any

from swarmlet.cluster.transport.mux import DataReceived, Event, HelloReceived, Stream, StreamEnded, StreamReset
from swarmlet.cluster.transport.mux.frames import Buffer
from swarmlet.cluster.transport.protocol import MuxProtocol

ALL_BYTES = 1 << 62
"""A size limit so high that it takes all of the multiplexer's pending output."""


class RelayStream(asyncio.Transport):
    """The asyncio transport of one relayed connection."""

    def __init__(self, connection: "RelayConnection", stream: Stream, protocol: asyncio.Protocol) -> None:
        assert connection.wire is not None, "there is a connection"
        super().__init__()
        self._connection = connection
        self._stream = stream
        self._wire = connection.wire
        self._protocol = protocol
        self._closing = False

    # Transport interface

    def write(self, data: Any) -> None:
        """Send data through the relay."""
        if self._closing or not len(data):
            return
        # The multiplexer keeps a reference to the data, so a buffer that the caller may modify is copied.
        self._connection.mux.send(self._stream, bytes(data) if isinstance(data, bytearray) else data)
        self._connection.flush_output()

    def can_write_eof(self) -> bool:
        """Return True, since relays support half-close."""
        return True

    def write_eof(self) -> None:
        """Half-close the relay."""
        if not self._closing:
            self._connection.mux.end(self._stream)
            self._connection.flush_output()

    def close(self) -> None:
        """Close the relay. The underlying connection is reused if both directions ended cleanly."""
        if self._closing:
            return
        if self._stream.has_ended_remotely and not self._stream.has_ended_locally:
            self.write_eof()  # the peer has finished, so this is a clean end
        self._closing = True
        if self._stream.has_ended_locally and self._stream.has_ended_remotely:
            # The connection is reused for the next relay, so it must not stay paused.
            self._wire.resume_reading()
            self._connection.on_relay_finished()
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)
        else:
            self._wire.close()  # the peer may still send data for this relay, so the connection can't be reused

    def abort(self) -> None:
        """Abort the relay and its underlying connection."""
        self._closing = True
        self._wire.abort()

    def is_closing(self) -> bool:
        """Return whether the relay or its connection is closing."""
        return self._closing or self._wire.is_closing()

    def pause_reading(self) -> None:
        """Pause reading from the underlying connection."""
        # A finished relay must not touch the connection, which may already carry the next relay.
        if not self._closing:
            self._wire.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading from the underlying connection."""
        if not self._closing:
            self._wire.resume_reading()

    def is_reading(self) -> bool:
        """Return whether the underlying connection is reading."""
        return self._wire.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the write buffer limits of the underlying connection."""
        self._wire.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Return the write buffer size of the underlying connection."""
        return self._wire.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return transport information of the underlying connection."""
        return self._wire.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol that receives the relay's data."""
        return self._protocol

    # Callbacks from the underlying connection

    def deliver_data(self, data: Buffer) -> None:
        """Deliver received data to the protocol."""
        if not self._closing:
            # Large data arrives as a memoryview, so a protocol that only forwards it needs no copy.
            self._protocol.data_received(data)  # type: ignore[arg-type]

    def deliver_eof(self) -> None:
        """Deliver the peer's EOF to the protocol."""
        if self._closing:
            return
        keeps_sending = self._protocol.eof_received()
        if not keeps_sending:
            self.close()

    def deliver_connection_lost(self, error: Exception | None) -> None:
        """Report the loss of the underlying connection, as a reset unless this side closed the relay."""
        closed_by_us, self._closing = self._closing, True
        if error is None and not closed_by_us:
            error = ConnectionResetError("the relay's connection ended before the relayed one")
        self._protocol.connection_lost(error)


class RelayConnection(MuxProtocol):
    """Base protocol of a connection that carries one relay at a time. Its hello is sent with its first data."""

    is_rpc = False
    _relay: RelayStream | None = None

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the loss of the connection to the active relay."""
        super().connection_lost(exc)
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.deliver_connection_lost(exc)

    def pause_writing(self) -> None:
        """Pass backpressure on to the active relay's protocol."""
        if self._relay is not None:
            self._relay.get_protocol().pause_writing()

    def resume_writing(self) -> None:
        """Let the active relay's protocol write again."""
        if self._relay is not None:
            self._relay.get_protocol().resume_writing()

    def flush_output(self) -> None:
        """Write all pending output at once. The transport has the only buffer and signals backpressure."""
        output = self.mux.take_outgoing_frames(ALL_BYTES)
        if output and self.wire is not None:
            self.wire.write(b"".join(output))

    def on_event(self, event: Event) -> None:
        """Route a multiplexer event to the active relay, or to the request handlers if there is none."""
        match event:
            case DataReceived(stream, data, _, cost_bytes):
                self.mux.mark_consumed(stream, cost_bytes)
                if self._relay is not None:
                    self._relay.deliver_data(data)
                else:
                    self.on_message(event)
            case StreamEnded(stream, failure):
                if self._relay is not None:
                    self._relay.deliver_eof()
                else:
                    self.on_end(stream, failure)
            case StreamReset():
                self.abort()
            case HelloReceived():
                self.on_hello()

    def start_relay(self, stream: Stream, protocol: asyncio.Protocol) -> RelayStream:
        """Attach a protocol to an accepted relay and return its transport."""
        self._relay = RelayStream(self, stream, protocol)
        protocol.connection_made(self._relay)
        return self._relay

    def on_relay_finished(self) -> None:
        """Release the connection for the next relay after both directions have ended."""
        self._relay = None

    # Events while no relay is active

    def on_hello(self) -> None:
        """Handle the peer's hello."""

    def on_message(self, received: DataReceived) -> None:
        """Handle a relay request or acceptance."""
        raise NotImplementedError

    def on_end(self, stream: Stream, failure: bytes | None) -> None:
        """Handle the end of a stream that carries no active relay."""
        raise NotImplementedError
