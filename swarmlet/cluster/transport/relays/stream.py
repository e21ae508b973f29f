"""One relayed connection as the protocol at its end sees it: raw bytes, and an end of each direction.

TLS as asyncio has it can't close one direction only, and a relay must: many protocols say "that was all" by a
half-close. So a relay is a stream of the multiplexer, alone on its connection: a slow reader holds the sender back by
TCP, as if nothing were between them. A connection whose relay has ended is as good as new and serves the next one; that
saves a handshake, which costs more than most requests.
"""

import asyncio
from typing import Any

from swarmlet.cluster.transport.mux import Agreed, Ended, Event, Received, Reset, Stream
from swarmlet.cluster.transport.mux.frames import Buffer
from swarmlet.cluster.transport.protocol import MuxProtocol

ALL_BYTES = 1 << 62


class RelayStream(asyncio.Transport):
    """What the relay's protocol sees as its transport."""

    def __init__(self, carrier: "RelayCarrier", stream: Stream, protocol: asyncio.Protocol) -> None:
        assert carrier.wire is not None, "there is a connection"
        super().__init__()
        self._carrier = carrier
        self._stream = stream
        self._wire = carrier.wire
        self._protocol = protocol
        self._closing = False

    # What the protocol above calls.

    def write(self, data: Any) -> None:
        if self._closing or not len(data):
            return
        self._carrier.mux.send(self._stream, bytes(data) if isinstance(data, bytearray) else data)
        self._carrier.write_out()

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._closing:
            self._carrier.mux.end(self._stream)
            self._carrier.write_out()

    def close(self) -> None:
        if self._closing:
            return
        if self._stream.has_ended_there and not self._stream.has_ended_here:
            self.write_eof()  # nothing is missing: this is a regular end
        self._closing = True
        if self._stream.has_ended_here and self._stream.has_ended_there:
            self._wire.resume_reading()
            self._carrier.finished()
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)
        else:
            self._wire.close()

    def abort(self) -> None:
        self._closing = True
        self._wire.abort()

    def is_closing(self) -> bool:
        return self._closing or self._wire.is_closing()

    def pause_reading(self) -> None:
        # A finished relay has no say any more: its connection may serve the next one already.
        if not self._closing:
            self._wire.pause_reading()

    def resume_reading(self) -> None:
        if not self._closing:
            self._wire.resume_reading()

    def is_reading(self) -> bool:
        return self._wire.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._wire.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._wire.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._wire.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    # What the connection below calls.

    def received(self, data: Buffer) -> None:
        if not self._closing:
            # Large data comes as a view of what was read: whoever only passes it on need not copy it.
            self._protocol.data_received(data)  # type: ignore[arg-type]

    def ended(self) -> None:
        """The peer sends no more."""
        if not self._closing and not self._protocol.eof_received():
            self.close()

    def lost(self, error: Exception | None) -> None:
        """The connection below is gone. Before both ends were seen that is a reset, however politely it came."""
        closed_by_us, self._closing = self._closing, True
        if error is None and not closed_by_us:
            error = ConnectionResetError("the relay's connection ended before the relayed one")
        self._protocol.connection_lost(error)


class RelayCarrier(MuxProtocol):
    """A connection that carries one relay at a time. Each side's hello leaves with the first that it has to say."""

    is_for_calls = False
    _relay: RelayStream | None = None

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.lost(exc)

    def pause_writing(self) -> None:
        if self._relay is not None:
            self._relay.get_protocol().pause_writing()

    def resume_writing(self) -> None:
        if self._relay is not None:
            self._relay.get_protocol().resume_writing()

    def write_out(self) -> None:
        """Whatever waits, at once: the transport below has the only buffer, and tells when it is full."""
        if (leaving := self.mux.take(ALL_BYTES)) and self.wire is not None:
            self.wire.write(b"".join(leaving))

    def on_event(self, event: Event) -> None:
        match event:
            case Received(stream, data, _, cost_bytes):
                self.mux.consumed(stream, cost_bytes)
                if self._relay is not None:
                    self._relay.received(data)
                else:
                    self.on_message(event)
            case Ended(stream, failure):
                if self._relay is not None:
                    self._relay.ended()
                else:
                    self.on_end(stream, failure)
            case Reset():
                self.abort()
            case Agreed():
                self.on_hello()

    def carry(self, stream: Stream, protocol: asyncio.Protocol) -> RelayStream:
        """The relay was accepted: its bytes may follow at once."""
        self._relay = RelayStream(self, stream, protocol)
        protocol.connection_made(self._relay)
        return self._relay

    def finished(self) -> None:
        """Both directions of the relay have ended: the connection may serve the next one."""
        self._relay = None

    # What the peer says while there is no relay.

    def on_hello(self) -> None: ...

    def on_message(self, received: Received) -> None:
        raise NotImplementedError

    def on_end(self, stream: Stream, failure: bytes | None) -> None:
        raise NotImplementedError
