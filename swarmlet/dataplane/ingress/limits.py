"""Size limits and timeouts for ingress clients, shared by all HTTP versions."""

HEAD_BYTES_MAX = 64 << 10
FIELDS_MAX = 200
TARGET_BYTES_MAX = 16 << 10
STREAMS_MAX = 128
"""Concurrent requests per HTTP/2 connection. Clients assume 100 until they have read our settings."""
HEADS_BYTES_MAX = 2 << 20
"""The decompressed headers of all open streams of a connection: 16 kB each for `STREAMS_MAX` streams."""
WINDOW_BYTES = 512 << 10
"""Flow control window of an HTTP/2 stream, which allows 10 MB/s at a round-trip time of 50 ms."""
UNSENT_BYTES_MAX = 4 << 20
"""HTTP/2 write buffer limit. Streams pause far earlier, so only a peer that ignores control replies reaches it."""

HANDSHAKE_TIMEOUT_S = 15.0
TLS_SHUTDOWN_TIMEOUT_S = 30.0
HEAD_TIMEOUT_S = 30.0
IDLE_TIMEOUT_S = 75.0
"""Keep-alive timeout between two requests."""
STALL_TIMEOUT_S = 60.0
"""How long a client may stall while sending its body or reading its response."""
LINGER_S = 2.0
"""How long a closing connection is still read, because a reset makes the client lose unread data."""
LINGER_S_MAX = 30.0
"""The same for a client that keeps sending. Many read no response until their upload is complete."""
