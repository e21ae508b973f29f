"""Heads of requests and responses, whatever the version of HTTP that they came by. Pure.

Rules (RFC 9110, 7.6.1):
- `fields` are for the other end alone: what concerns one connection, and how bodies are framed, is taken out before.
- So is what the ingress itself tells a service of its clients (`forwarding`): nobody else's word counts.
"""

from itertools import product

from msgspec import Struct

Fields = list[tuple[bytes, bytes]]
"""Names as they were written, and values."""

OF_CONNECTION = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"te", b"transfer-encoding", b"upgrade", b"http2-settings"}
)
"""`Trailer` is none of them: trailers are passed on."""
OF_FRAMING = frozenset({b"content-length"})
OF_FORWARDING = frozenset(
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


def as_cgi_reads(names: frozenset[bytes]) -> frozenset[bytes]:
    """CGI and its heirs make one variable of `X-Forwarded-For` and `X_Forwarded_For`."""
    written = (product(*([letter] if letter != "-" else ["-", "_"] for letter in name.decode())) for name in names)
    return frozenset("".join(letters).encode() for each in written for letters in each)


FRONT_CLIENT = b"x-swarmlet-client"
"""Envoy names its client in this field (`envoy`): address, scheme and port."""
NO_REQUEST_FIELD = as_cgi_reads(OF_FORWARDING) | {b"proxy", b"proxy-authorization"}
"""`Proxy` would become HTTP_PROXY, by which programs choose their own way out (httpoxy.org)."""
REQUEST_APART = OF_CONNECTION | OF_FRAMING | NO_REQUEST_FIELD | {b"host", b"expect", FRONT_CLIENT}
RESPONSE_APART = OF_CONNECTION | OF_FRAMING | {b"date"}

Apart = dict[bytes, bytes]
"""Fields that are not simply passed on, by their names in lower case; several of one name are joined by commas."""

GRPC = b"application/grpc"
"""Begins the content type of its calls."""

UNKNOWN = -1
"""The length of a body that ends when it ends."""


class RequestHead(Struct, gc=False):
    method: bytes
    host: bytes
    """In lower case, without its port. Empty where HTTP/1.0 names none."""
    authority: bytes
    """As the client wrote it."""
    path: bytes
    """As the client wrote it."""
    query: bytes
    """With its question mark; empty where there is none."""
    fields: Fields
    apart: Apart
    body_bytes: int = 0
    expects_continue: bool = False
    takes_trailers: bool = False
    upgrade: bytes = b""
    """Which protocol is to follow (RFC 9110, 7.8)."""

    @classmethod
    def unread(cls) -> "RequestHead":
        """Stands for a head that is refused."""
        return cls(b"GET", b"", b"", b"/", b"", [], {}, UNKNOWN)

    def get(self, name: bytes) -> bytes:
        """`name`: in lower case. Empty where there is none; several are joined by commas."""
        return b", ".join([value for each, value in self.fields if each.lower() == name])


class ResponseHead(Struct, gc=False):
    status: int
    fields: Fields
    body_bytes: int = UNKNOWN
    """As the field says it, also where no body follows since none may (`has_body`)."""
    upgrade: bytes = b""
    date: bytes = b""
    """When the response was made; empty where the service does not say it."""

    @property
    def is_final(self) -> bool:
        return self.status >= 200 or self.status == 101


def has_body(method: bytes, status: int) -> bool:
    """Whether a response has one, be it an empty one (RFC 9112, 6.3)."""
    return method != b"HEAD" and status >= 200 and status not in (204, 304)


def without_named(fields: Fields, connection: bytes) -> Fields:
    """Without those that `Connection` names."""
    if connection in (b"keep-alive", b"close"):
        return fields
    named = {each.strip() for each in connection.lower().split(b",")} - {b"keep-alive", b"close", b"upgrade", b""}
    return [each for each in fields if each[0].lower() not in named] if named else fields
