"""A stream multiplexer without I/O: bytes in and events out, method calls in and bytes out.

`Connection` is one endpoint. The socket's owner passes incoming data to `receive`, handles the events, and writes the
output of `take_outgoing_frames`, which is ordered by priority. Keep-alive gets the time from `tick`.

- Either side can open bidirectional streams. Each direction ends separately, normally (`end`) or with an error
  (`fail`); `reset` ends both. These are the states of HTTP/2 (RFC 9113, sections 5.1 and 8.1).
- Flow control per stream and per connection (`stream`; RFC 9000, section 4) bounds the memory that a peer can use, so
  received data never has to be rejected.
- Data is sent in frames of at most 64 KiB. Higher priority goes first, and equal priorities alternate (`sending`; RFC
  9218, section 10).
- Message boundaries are preserved where the sender marks them. A byte stream marks none.
- Unknown frame kinds and features are ignored, so that later releases can add them.
"""

from swarmlet.cluster.transport.mux.connection import Connection
from swarmlet.cluster.transport.mux.frames import ProtocolViolation, ResetReason, StreamPriority
from swarmlet.cluster.transport.mux.stream import (
    DataReceived,
    Event,
    HelloReceived,
    MessageAssembler,
    MessageTooLarge,
    Stream,
    StreamEnded,
    StreamReset,
)
