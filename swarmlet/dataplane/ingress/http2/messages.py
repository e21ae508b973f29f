"""Conversion between HTTP/2 header blocks and request or response heads (RFC 9113, 8). No I/O.

A header block can contain any byte, but the other side may use HTTP/1, where line feeds and spaces are delimiters.
Every name and value must therefore be valid in HTTP/1 (8.2.1).
"""

import re
from collections.abc import Collection, Iterable

from swarmlet.dataplane.ingress.heads import (
    HOP_BY_HOP_HEADERS,
    REQUEST_CONTROL_HEADERS,
    RESPONSE_CONTROL_HEADERS,
    UNKNOWN_LENGTH,
    ControlHeaders,
    Fields,
    RequestHead,
    ResponseHead,
)
from swarmlet.dataplane.ingress.requests import HTTP_1_1, METHOD, build_request_head
from swarmlet.errors import SwarmletError

HeaderBlock = Iterable[tuple[bytes, bytes]]

NAME = re.compile(rb":?[a-z0-9!#$%&'*+.^_`|~-]+")
STATUS = re.compile(rb"(?!101)[1-9][0-9][0-9]")  # HTTP/2 has no 101 Switching Protocols
LENGTH = re.compile(rb"[0-9]{1,18}")
CONTROL_CHARACTER = re.compile(rb"[\0-\x08\n-\x1f\x7f]")
REQUEST_PSEUDO_HEADERS = frozenset({b":method", b":scheme", b":authority", b":path"})


class MalformedMessage(SwarmletError):
    """An invalid HTTP/2 message, which resets its stream (RFC 9113, 8.1.1)."""


def parse_request_block(block: HeaderBlock, *, has_ended: bool) -> RequestHead:
    """Parse a request header block. `has_ended` means that no body follows.

    Raises `MalformedMessage` and `IngressGeneratedResponse`.
    """
    pseudo, fields, control_headers = _split_header_block(block, REQUEST_PSEUDO_HEADERS, REQUEST_CONTROL_HEADERS)
    method = pseudo.get(b":method", b"")
    target = pseudo.get(b":path", b"")
    has_scheme_and_path = pseudo.get(b":scheme") in (b"http", b"https") and (target[:1] == b"/" or target == b"*")
    if not METHOD.fullmatch(method) or not (has_scheme_and_path or method == b"CONNECT"):
        raise MalformedMessage("a request needs a method, a scheme and a path")
    authority = pseudo.get(b":authority")
    if authority is not None and control_headers.setdefault(b"host", authority) != authority:
        raise MalformedMessage("a request specifies two different hosts")
    head = build_request_head(method, HTTP_1_1, target, fields, control_headers)
    if b"content-length" not in control_headers and not has_ended:
        head.body_bytes = UNKNOWN_LENGTH
    return head


def parse_response_block(block: HeaderBlock) -> ResponseHead:
    """Parse a response header block. Raises `MalformedMessage`."""
    pseudo, fields, control_headers = _split_header_block(block, (b":status",), RESPONSE_CONTROL_HEADERS)
    status = pseudo.get(b":status", b"")
    if not STATUS.fullmatch(status):
        raise MalformedMessage("a response needs a status")
    return ResponseHead(
        int(status),
        fields,
        int(control_headers.get(b"content-length", UNKNOWN_LENGTH)),
        date=control_headers.get(b"date", b""),
    )


def parse_trailers(block: HeaderBlock) -> Fields:
    """Parse a trailer block. Raises `MalformedMessage`."""
    _, fields, _ = _split_header_block(block, (), REQUEST_CONTROL_HEADERS)
    return fields


def build_request_block(head: RequestHead) -> Fields:
    """Convert a request header section to an HTTP/2 header block."""
    target = head.path + head.query
    block = [(b":method", head.method), (b":scheme", b"http"), (b":authority", head.authority), (b":path", target)]
    if head.body_bytes > 0 or b"content-length" in head.control_headers:
        block.append((b"content-length", b"%d" % head.body_bytes))
    if head.expects_continue:
        block.append((b"expect", b"100-continue"))
    if head.accepts_trailers:
        block.append((b"te", b"trailers"))
    return block + head.fields


def build_response_block(head: ResponseHead) -> Fields:
    """Convert a response header section to an HTTP/2 header block."""
    block = [(b":status", b"%d" % head.status), *head.fields]
    if head.is_final:
        block.append((b"date", head.date))
        if head.body_bytes != UNKNOWN_LENGTH and head.status != 204:  # "No Content" must not state a length
            block.append((b"content-length", b"%d" % head.body_bytes))
    return block


def _split_header_block(
    block: HeaderBlock, pseudo_names: Collection[bytes], control_names: Collection[bytes]
) -> tuple[ControlHeaders, Fields, ControlHeaders]:
    """Split a block into pseudo-headers, end-to-end headers and control headers. Raises `MalformedMessage`."""
    pseudo: ControlHeaders = {}
    fields: Fields = []
    control: ControlHeaders = {}
    cookies: list[bytes] = []
    for name, value in block:
        if not NAME.fullmatch(name) or CONTROL_CHARACTER.search(value):
            raise MalformedMessage("a header contains an invalid character")
        if name[:1] == b":":
            follows_regular_header = fields or control or cookies
            if name not in pseudo_names or name in pseudo or follows_regular_header:
                raise MalformedMessage("a pseudo-header is unknown, repeated or out of order")
            pseudo[name] = value
        elif name in HOP_BY_HOP_HEADERS and (name, value.lower()) != (b"te", b"trailers"):
            raise MalformedMessage("connection-specific headers are not allowed in HTTP/2")
        elif name in control_names:
            control[name] = control[name] + b", " + value if name in control else value
        elif name == b"cookie":
            cookies.append(value)
        else:
            fields.append((name, value))
    if cookies:  # browsers send one field per cookie, but HTTP/1 allows only one Cookie header (RFC 9113, 8.2.3)
        fields.append((b"cookie", b"; ".join(cookies)))
    if not LENGTH.fullmatch(control.get(b"content-length", b"0")):
        raise MalformedMessage("Content-Length is not a number")
    return pseudo, fields, control
