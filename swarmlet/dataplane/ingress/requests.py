"""Validation of request heads (RFC 9112, 3 and 6; RFC 9110, 7.6.1 and 7.8). No I/O."""

import re

from swarmlet.dataplane.ingress import limits
from swarmlet.dataplane.ingress.heads import (
    UNKNOWN_LENGTH,
    ControlHeaders,
    Fields,
    RequestHead,
    strip_connection_headers,
)
from swarmlet.dataplane.ingress.replies import IngressGeneratedResponse
from swarmlet.dataplane.ingress.targets import parse_host, parse_request_target

HTTP_1_0 = "1.0"
HTTP_1_1 = "1.1"
METHOD = re.compile(rb"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,32}")
STANDARD_METHODS = frozenset({b"GET", b"HEAD", b"POST", b"PUT", b"PATCH", b"DELETE", b"OPTIONS", b"TRACE", b"CONNECT"})


def build_request_head(
    method: bytes, version: str, target: bytes, fields: Fields, control_headers: ControlHeaders
) -> RequestHead:
    """Validate a parsed request and build its head. Raises `IngressGeneratedResponse`."""
    if version not in (HTTP_1_0, HTTP_1_1):
        raise IngressGeneratedResponse(505, "unsupported HTTP version")
    if method == b"CONNECT":
        raise IngressGeneratedResponse(501, "CONNECT is not supported")
    # Some services ignore case. They would treat `head` or `connect` in a way that the ingress does not expect.
    if method not in STANDARD_METHODS and method.upper() in STANDARD_METHODS:
        raise IngressGeneratedResponse(501, "a standard method must be in upper case")
    if len(target) > limits.TARGET_BYTES_MAX:
        raise IngressGeneratedResponse(414, f"the request target exceeds {limits.TARGET_BYTES_MAX} bytes")
    if len(fields) > limits.FIELDS_MAX:
        raise IngressGeneratedResponse(431, f"at most {limits.FIELDS_MAX} headers are allowed")

    host = control_headers.pop(b"host", None)
    if host is None and version != HTTP_1_0:
        raise IngressGeneratedResponse(400, "missing Host header")
    authority, path, query = parse_request_target(method, target, host or b"")
    head = RequestHead(
        method, parse_host(authority) if authority else b"", authority, path, query, fields, control_headers
    )
    if control_headers:
        _apply_control_headers(head, version, control_headers)
    return head


def closes_connection(version: str, control_headers: ControlHeaders) -> bool:
    """Return whether the connection must close after the response (RFC 9112, 9.3)."""
    options = control_headers.get(b"connection", b"").lower()
    return b"close" in options or (version == HTTP_1_0 and b"keep-alive" not in options)


def _apply_control_headers(head: RequestHead, version: str, control_headers: ControlHeaders) -> None:
    """Set a request's body length, expectation and upgrade from its headers. Raises `IngressGeneratedResponse`."""
    transfer_encoding = control_headers.get(b"transfer-encoding")
    if transfer_encoding is not None:
        if version == HTTP_1_0:
            raise IngressGeneratedResponse(400, "HTTP/1.0 has no Transfer-Encoding")
        if transfer_encoding.lower() != b"chunked":
            raise IngressGeneratedResponse(501, "only chunked Transfer-Encoding is supported")
        head.body_bytes = UNKNOWN_LENGTH
    elif b"content-length" in control_headers:
        head.body_bytes = int(control_headers[b"content-length"])

    if b"expect" in control_headers:
        head.expects_continue = control_headers[b"expect"].lower() == b"100-continue"
        if not head.expects_continue:
            raise IngressGeneratedResponse(417, "only Expect: 100-continue is supported")

    head.accepts_trailers = b"trailers" in control_headers.get(b"te", b"").lower()
    connection = control_headers.get(b"connection", b"")
    if connection:
        head.fields = strip_connection_headers(head.fields, connection)
        if version != HTTP_1_0 and b"upgrade" in connection.lower():
            head.upgrade = _filter_upgrades(control_headers.get(b"upgrade", b""))


def _filter_upgrades(protocols: bytes) -> bytes:
    """Remove HTTP and TLS from the requested upgrades, since a client could use them to bypass the rules."""
    requested = (offered.strip() for offered in protocols.split(b","))
    return b", ".join([protocol for protocol in requested if not protocol.lower().startswith((b"h2", b"http", b"tls"))])
