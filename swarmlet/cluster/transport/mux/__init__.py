"""Many streams over one connection, without any I/O: bytes in and events out, calls in and bytes out.

`Connection` is one end. Whoever holds the socket gives it what arrives (`receive`), acts on the events, and writes what
`take` gives, which is in order of urgency. It knows no clock: keep-alive gets the time from `tick`.

How it works, and where each rule is from:
- Either side opens streams; bytes flow both ways; each direction ends on its own, with or without a failure (`end`,
  `fail`), and `reset` ends both at once. RFC 9113 (HTTP/2), sections 5.1 and 8.1, has the same states.
- A sender never has more under way than its reader has room for, a stream and a connection (`stream`; RFC 9000,
  section 4). So nothing that arrives has to be refused, and nothing a peer does costs more memory than is stated.
- Large data leaves in frames of 64 KiB at most. Between two of them whatever is more urgent goes first; equals take
  turns (`sending`; RFC 9218, section 10).
- Messages keep their boundaries where the sender marks them; a stream of bytes is one that marks none.
- Frames of unknown kinds are skipped and unknown features ignored, so that a later release can add some.
"""

from swarmlet.cluster.transport.mux.connection import Connection
from swarmlet.cluster.transport.mux.frames import ProtocolViolation, Reason, Urgency
from swarmlet.cluster.transport.mux.stream import (
    Agreed,
    Ended,
    Event,
    Messages,
    MessageTooLarge,
    Received,
    Reset,
    Stream,
)
