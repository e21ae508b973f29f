"""Request and response heads (start line and headers), independent of the HTTP version. No I/O.

- `fields` holds end-to-end headers only. Hop-by-hop and framing headers are removed first (RFC 9110, 7.6.1).
- Forwarding headers are removed as well, because the ingress sets them itself (see `forwarding`).
"""

import re
from collections.abc import Iterable
from itertools import product

from msgspec import Struct

Fields = list[tuple[bytes, bytes]]
"""Headers as (name, value), with the original case of names."""

HOP_BY_HOP_HEADERS = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"te", b"transfer-encoding", b"upgrade", b"http2-settings"}
)
"""Hop-by-hop headers. `Trailer` is not included because trailers are forwarded."""
FRAMING_HEADERS = frozenset({b"content-length"})
PROXY_ASSERTED_HEADERS = frozenset(
    {
        b"x-forwarded-method",
        b"x-forwarded-server",
        b"x-forwarded-tls-client-cert",
        b"x-forwarded-tls-client-cert-info",
        b"x-forwarded-uri",
    }
)
"""Headers that a service written for the Traefik proxy may trust. Only a trusted proxy's values are passed on."""
FORWARDING_HEADERS = PROXY_ASSERTED_HEADERS | frozenset(
    {
        b"forwarded",
        b"x-forwarded-for",
        b"x-forwarded-host",
        b"x-forwarded-port",
        b"x-forwarded-prefix",
        b"x-forwarded-proto",
        b"x-real-ip",
        b"x-request-id",
    }
)


def _list_spellings(names: frozenset[bytes]) -> frozenset[bytes]:
    """Return every spelling of the header names. CGI treats `-` and `_` as equal, PHP also `.`."""
    spellings: set[bytes] = set()
    for name in names:
        choices = ["-_." if letter == "-" else letter for letter in name.decode()]
        spellings.update("".join(letters).encode() for letters in product(*choices))
    return frozenset(spellings)


_PUNCTUATION_TO_DASH = bytes(byte if bytes([byte]).isalnum() else ord("-") for byte in range(256)).lower()
"""A table for `bytes.translate` that lowercases letters, keeps digits, and turns every other byte into `-`."""


def normalize_header_name(name: bytes) -> bytes:
    """Normalize a header name like CGI-style servers, which treat `X_User` and `X.User` as `X-User`."""
    return name.translate(_PUNCTUATION_TO_DASH)


STRIPPED_REQUEST_HEADERS = _list_spellings(FORWARDING_HEADERS) | {b"proxy", b"proxy-authorization"}
"""Request headers that are never forwarded. `Proxy` would become HTTP_PROXY in CGI (httpoxy.org)."""
REQUEST_CONTROL_HEADERS = HOP_BY_HOP_HEADERS | FRAMING_HEADERS | STRIPPED_REQUEST_HEADERS | {b"host", b"expect"}
RESPONSE_CONTROL_HEADERS = HOP_BY_HOP_HEADERS | FRAMING_HEADERS | {b"date"}

ControlHeaders = dict[bytes, bytes]
"""Headers that the ingress handles itself, by lowercase name. Repeated headers are joined with commas."""

GRPC = b"application/grpc"
"""Content type prefix of gRPC calls."""

CONNECTION_AUTH = re.compile(rb"(?i)\s*(ntlm|negotiate|kerberos)")

FIELD_BYTES = 160
"""The memory of one header's Python objects, without its text. In HTTP/2, a client can send a header in one byte."""

UNKNOWN_LENGTH = -1
"""The length of a body whose size is not known in advance."""


class RequestHead(Struct, gc=False):
    """The method, target and headers of an HTTP request."""

    method: bytes
    host: bytes
    """Lowercase, without the port. Empty if an HTTP/1.0 request has no host."""
    authority: bytes
    """Host and port as sent by the client."""
    path: bytes
    """The path as sent by the client, until a rule edits it."""
    query: bytes
    """The query string with its question mark, or empty."""
    fields: Fields
    control_headers: ControlHeaders
    """The headers that the ingress handles itself and does not forward as they are."""
    body_bytes: int = 0
    expects_continue: bool = False
    accepts_trailers: bool = False
    upgrade: bytes = b""
    """The protocol requested in `Upgrade` (RFC 9110, 7.8)."""

    @classmethod
    def placeholder(cls) -> "RequestHead":
        """Return a dummy HTTP request that stands in for one whose request line or headers were rejected."""
        return cls(b"GET", b"", b"", b"/", b"", [], {}, UNKNOWN_LENGTH)

    def get(self, name: bytes) -> bytes:
        """Return a header by lowercase name, or empty if absent. Repeated headers are joined with commas."""
        return b", ".join([value for field_name, value in self.fields if field_name.lower() == name])

    def measure_memory(self) -> int:
        """Return an estimate of the bytes that the head holds."""
        return (
            len(self.path)
            + len(self.query)
            + measure_fields(self.fields)
            + measure_fields(self.control_headers.items())
        )

    @property
    def authenticates_connection(self) -> bool:
        """True if the request has NTLM or Negotiate credentials, which log in its whole connection (RFC 4559, 6)."""
        for name, value in self.fields:
            # The length of "authorization" is compared first, which avoids lowercasing every name.
            if len(name) == 13 and name.lower() == b"authorization" and CONNECTION_AUTH.match(value):
                return True
        return False


class ResponseHead(Struct, gc=False):
    """The status and headers of an HTTP response."""

    status: int
    fields: Fields
    body_bytes: int = UNKNOWN_LENGTH
    """The Content-Length, even if the response cannot have a body (see `has_body`)."""
    upgrade: bytes = b""
    date: bytes = b""
    """The Date header, or empty if the service sent none."""

    @property
    def is_final(self) -> bool:
        """True unless this is an interim response. 101 counts as final."""
        return self.status >= 200 or self.status == 101


def measure_fields(fields: Iterable[tuple[bytes, bytes]]) -> int:
    """Return an estimate of the bytes that headers hold."""
    size_bytes = 0
    for name, value in fields:
        size_bytes += FIELD_BYTES + len(name) + len(value)
    return size_bytes


def has_body(method: bytes, status: int) -> bool:
    """Return whether a response has a body, possibly an empty one (RFC 9112, 6.3)."""
    return method != b"HEAD" and status >= 200 and status not in (204, 304)


def strip_connection_headers(fields: Fields, connection: bytes) -> Fields:
    """Remove the headers that the `Connection` header lists as hop-by-hop."""
    if connection in (b"keep-alive", b"close"):
        return fields
    options = {option.strip() for option in connection.lower().split(b",")}
    named = options - {b"keep-alive", b"close", b"upgrade", b""}  # the standard options leave nothing to remove here
    return [field for field in fields if field[0].lower() not in named] if named else fields
