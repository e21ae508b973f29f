"""What a client may take of the ingress. Every version of HTTP, and both engines, keep to these numbers."""

HEAD_BYTES_MAX = 64 << 10
FIELDS_MAX = 200
TARGET_BYTES_MAX = 16 << 10
STREAMS_MAX = 128
"""Requests under way on one connection of HTTP/2. Clients assume 100 until they have read our settings."""
WINDOW_BYTES = 512 << 10
"""What a stream of HTTP/2 may send ahead: 10 MB/s at a round trip of 50 ms."""

HANDSHAKE_WITHIN_S = 15.0
HEAD_WITHIN_S = 30.0
IDLE_MAX_S = 75.0
"""Between two requests."""
STILL_MAX_S = 60.0
"""A client may send nothing of its body, or take nothing of its response, for so long."""
LINGER_S = 2.0
"""A connection that ends is still read for so long: a client that is reset loses what it has not read."""
