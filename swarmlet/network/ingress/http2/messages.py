"""Conversion between HTTP/2 header blocks and request or response heads (RFC 9113, 8). No I/O.

A header block can contain any byte, but the other side may use HTTP/1, where line feeds and spaces are delimiters.
Every name and value must therefore be valid in HTTP/1 (8.2.1).
"""

import re
from collections.abc import Collection, Iterable

from swarmlet.errors import SwarmletError
from swarmlet.network.ingress.heads import (
    OF_CONNECTION,
    REQUEST_APART,
    RESPONSE_APART,
    UNKNOWN,
    Apart,
    Fields,
    RequestHead,
    ResponseHead,
)
from swarmlet.network.ingress.requests import CURRENT, read_head

Block = Iterable[tuple[bytes, bytes]]

NAME = re.compile(rb":?[a-z0-9!#$%&'*+.^_`|~-]+")
METHOD = re.compile(rb"[A-Z_-]{1,32}")
STATUS = re.compile(rb"(?!101)[1-9][0-9][0-9]")
LENGTH = re.compile(rb"[0-9]{1,18}")
CONTROL = re.compile(rb"[\0-\x08\n-\x1f\x7f]")
OF_REQUESTS = frozenset({b":method", b":scheme", b":authority", b":path"})


class MalformedMessage(SwarmletError):
    """An invalid HTTP/2 message, which resets its stream (RFC 9113, 8.1.1)."""


def read_request(block: Block, *, has_ended: bool) -> RequestHead:
    """Parse a request header block. `has_ended` means that no body follows.

    Raises `MalformedMessage` and `OwnReply`.
    """
    pseudo, fields, apart = _split(block, OF_REQUESTS, REQUEST_APART)
    method, target = pseudo.get(b":method", b""), pseudo.get(b":path", b"")
    is_whole = pseudo.get(b":scheme") in (b"http", b"https") and (target[:1] == b"/" or target == b"*")
    if not METHOD.fullmatch(method) or not (is_whole or method == b"CONNECT"):
        raise MalformedMessage("a request needs a method, a scheme and a path")
    if (authority := pseudo.get(b":authority")) is not None and apart.setdefault(b"host", authority) != authority:
        raise MalformedMessage("a request names two hosts")
    head = read_head(method, CURRENT, target, fields, apart)
    if b"content-length" not in apart and not has_ended:
        head.body_bytes = UNKNOWN
    return head


def read_response(block: Block) -> ResponseHead:
    """Parse a response header block. Raises `MalformedMessage`."""
    pseudo, fields, apart = _split(block, (b":status",), RESPONSE_APART)
    if not STATUS.fullmatch(status := pseudo.get(b":status", b"")):
        raise MalformedMessage("a response needs a status")
    return ResponseHead(int(status), fields, int(apart.get(b"content-length", UNKNOWN)), date=apart.get(b"date", b""))


def read_trailers(block: Block) -> Fields:
    """Parse a trailer block. Raises `MalformedMessage`."""
    return _split(block, (), REQUEST_APART)[1]


def request_block(head: RequestHead) -> Fields:
    """Convert a request head to an HTTP/2 header block."""
    target = head.path + head.query
    block = [(b":method", head.method), (b":scheme", b"http"), (b":authority", head.authority), (b":path", target)]
    if head.body_bytes > 0:
        block.append((b"content-length", b"%d" % head.body_bytes))
    if head.expects_continue:
        block.append((b"expect", b"100-continue"))
    if head.takes_trailers:
        block.append((b"te", b"trailers"))
    return block + head.fields


def response_block(head: ResponseHead) -> Fields:
    """Convert a response head to an HTTP/2 header block."""
    block = [(b":status", b"%d" % head.status), *head.fields]
    if head.is_final:
        block.append((b"date", head.date))
        if head.body_bytes != UNKNOWN and head.status != 204:
            block.append((b"content-length", b"%d" % head.body_bytes))
    return block


def _split(
    block: Block, pseudo_names: Collection[bytes], control_names: Collection[bytes]
) -> tuple[Apart, Fields, Apart]:
    """Split a block into pseudo-headers, end-to-end headers and control headers. Raises `MalformedMessage`."""
    pseudo: Apart = {}
    fields: Fields = []
    control: Apart = {}
    for name, value in block:
        if not NAME.fullmatch(name) or CONTROL.search(value):
            raise MalformedMessage("a field has a character that HTTP does not allow")
        if name[:1] == b":":
            if name not in pseudo_names or name in pseudo or fields or control:
                raise MalformedMessage("a pseudo-header field is unknown, repeated or late")
            pseudo[name] = value
        elif name in OF_CONNECTION and (name, value.lower()) != (b"te", b"trailers"):
            raise MalformedMessage("a field belongs to a connection of HTTP/1")
        elif name in control_names:
            control[name] = control[name] + b", " + value if name in control else value
        else:
            fields.append((name, value))
    if not LENGTH.fullmatch(control.get(b"content-length", b"0")):
        raise MalformedMessage("a length is no number")
    return pseudo, fields, control
