"""gzip compression of responses (RFC 9110, 8.4). Each chunk is flushed, so streamed responses are not delayed."""

import re
import time
import zlib

from swarmlet.dataplane.ingress.cpu_budget import CpuBudget
from swarmlet.dataplane.ingress.heads import UNKNOWN_LENGTH, Fields, RequestHead, ResponseHead, has_body

BODY_BYTES_MIN = 1_024
# Matches text formats, including types such as `image/svg+xml`, but not server-sent events or gRPC.
COMPRESSIBLE_TYPE = re.compile(
    rb"text/(?!event-stream)|application/(x-)?(javascript|json|ndjson|xml|wasm)\b|(?!application/grpc)[^;]*\+(json|xml)"
)
# Matches an Accept-Encoding header that lists gzip, unless it refuses gzip with `q=0`.
ACCEPTS_GZIP = re.compile(rb"(?:^|,) ?gzip(?! ?; ?q=0(?:\.0{0,3})? ?(?:,|$)) ?(?:[,;]|$)")
GZIP_WINDOW_BITS = 16 + 14
"""zlib's `wbits`: 16 selects the gzip format, and 14 a window of 16 kB."""
MEMORY_LEVEL = 6
COMPRESSOR_BYTES = 104 << 10
"""The memory that zlib needs for one response with these settings."""
ETAG_END = b'-ingress-gzip"'
"""The suffix of a compressed response's entity tag. Weakening the tag instead would make every `If-Match` fail."""
PRECONDITION_HEADERS = frozenset({b"if", b"if-match", b"if-none-match"})
"""The request headers from whose entity tags `ETAG_END` is removed. `If` belongs to WebDAV.

`If-Range` is not included, because the service's ranges cannot continue a compressed download.
"""


class Compressor:
    """The gzip encoder of one response body."""

    def __init__(self, budget: CpuBudget) -> None:
        self._budget = budget
        self._encoder = zlib.compressobj(zlib.Z_BEST_SPEED, wbits=GZIP_WINDOW_BITS, memLevel=MEMORY_LEVEL)

    def compress(self, data: bytes) -> bytes:
        """Encode a chunk. The result is not empty unless the chunk is."""
        started_s = time.thread_time()
        encoded = self._encoder.compress(data) + self._encoder.flush(zlib.Z_SYNC_FLUSH)
        self._budget.charge(time.thread_time() - started_s, time.monotonic())
        return encoded

    def finish(self) -> bytes:
        """Return the end of the encoded body."""
        return self._encoder.flush()


def restore_entity_tags(fields: Fields) -> Fields:
    """Return a request's headers with the service's own entity tags in place of those of compressed responses."""
    return [
        (name, value.replace(ETAG_END, b'"') if name.lower() in PRECONDITION_HEADERS else value)
        for name, value in fields
    ]


def start_compression(request: RequestHead, head: ResponseHead, budget: CpuBudget) -> Compressor | None:
    """Adapt a response's headers in place and return its encoder, or return None if it stays as it is."""
    headers = {name.lower(): value.lower() for name, value in head.fields}
    # Leave a response alone if it is small, of an unsuitable type, already encoded, partial or must not be changed.
    if (
        not has_body(request.method, head.status)
        or 0 <= head.body_bytes < BODY_BYTES_MIN  # an unknown length is negative
        or not COMPRESSIBLE_TYPE.match(headers.get(b"content-type", b""))
        or b"content-encoding" in headers
        or b"content-range" in headers
        or b"no-transform" in headers.get(b"cache-control", b"")
    ):
        return None

    # Caches must know that the encoding depends on the client, even if this client gets no compression.
    head.fields.append((b"Vary", b"Accept-Encoding"))
    if not ACCEPTS_GZIP.search(request.get(b"accept-encoding").lower()) or budget.is_exhausted(time.monotonic()):
        return None

    # Byte ranges and strong entity tags refer to the uncompressed bytes, so ranges are no longer offered and the tag
    # gets a suffix.
    fields = []
    for name, value in head.fields:
        lowered = name.lower()
        if lowered == b"etag" and value[:1] == b'"':  # a weak tag starts with `W/`
            fields.append((name, value.rstrip().removesuffix(b'"') + ETAG_END))
        elif lowered != b"accept-ranges":
            fields.append((name, value))
    head.fields = fields
    head.fields.append((b"Content-Encoding", b"gzip"))
    head.body_bytes = UNKNOWN_LENGTH
    return Compressor(budget)
