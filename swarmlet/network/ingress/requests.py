"""Validation of request heads (RFC 9112, 3 and 6; RFC 9110, 7.6.1 and 7.8). No I/O."""

from swarmlet.network.ingress import limits
from swarmlet.network.ingress.heads import UNKNOWN, Apart, Fields, RequestHead, without_named
from swarmlet.network.ingress.replies import OwnReply
from swarmlet.network.ingress.targets import host_of, read_target

OLD, CURRENT = "1.0", "1.1"


def read_head(method: bytes, version: str, target: bytes, fields: Fields, apart: Apart) -> RequestHead:
    """Validate a parsed request and build its head. Raises `OwnReply`."""
    if version not in (OLD, CURRENT):
        raise OwnReply(505, "this version of HTTP is not spoken here")
    if method == b"CONNECT":
        raise OwnReply(501, "this is the way to services alone")
    if len(target) > limits.TARGET_BYTES_MAX:
        raise OwnReply(414, f"at most {limits.TARGET_BYTES_MAX} bytes are read of it")
    if len(fields) > limits.FIELDS_MAX:
        raise OwnReply(431, f"at most {limits.FIELDS_MAX} fields are read")
    host = apart.pop(b"host", None)
    if host is None and version != OLD:
        raise OwnReply(400, "no host is named")
    authority, path, query = read_target(method, target, host or b"")
    head = RequestHead(method, host_of(authority) if authority else b"", authority, path, query, fields, apart)
    if apart:
        _read_apart(head, version, apart)
    return head


def is_last(version: str, apart: Apart) -> bool:
    """Return whether the connection must close after the response (RFC 9112, 9.3)."""
    options = apart.get(b"connection", b"").lower()
    return b"close" in options or (version == OLD and b"keep-alive" not in options)


def _read_apart(head: RequestHead, version: str, apart: Apart) -> None:
    coding = apart.get(b"transfer-encoding")
    if coding is not None:
        if version == OLD:
            raise OwnReply(400, "HTTP/1.0 has no Transfer-Encoding")
        if coding.lower() != b"chunked":
            raise OwnReply(501, "no Transfer-Encoding but chunked is understood")
        head.body_bytes = UNKNOWN
    elif b"content-length" in apart:
        head.body_bytes = int(apart[b"content-length"])
    if b"expect" in apart:
        head.expects_continue = apart[b"expect"].lower() == b"100-continue"
        if not head.expects_continue:
            raise OwnReply(417, "nothing but 100-continue can be expected")
    head.takes_trailers = b"trailers" in apart.get(b"te", b"").lower()
    connection = apart.get(b"connection", b"")
    if connection:
        head.fields = without_named(head.fields, connection)
        if b"upgrade" in connection.lower() and version != OLD and not head.body_bytes:
            head.upgrade = _upgrade(apart.get(b"upgrade", b""))


def _upgrade(protocols: bytes) -> bytes:
    """Remove HTTP and TLS from the requested upgrades, since a client could use them to bypass the rules."""
    requested = (offered.strip() for offered in protocols.split(b","))
    return b", ".join([protocol for protocol in requested if not protocol.lower().startswith((b"h2", b"http", b"tls"))])
