"""What clients get from the ingress itself, since no service is to answer them. Pure.

A page says which route it is about and why, by the names that people gave, and the request's id, by which the log can
be asked. It names no address: the whole world reads it.
"""

import json
from http import HTTPStatus

from swarmlet.errors import SwarmletError
from swarmlet.network.ingress.heads import Fields, ResponseHead

RETRY_AFTER_S = {HTTPStatus.TOO_MANY_REQUESTS: 1, HTTPStatus.SERVICE_UNAVAILABLE: 5}
NO_CONNECTION = "no task of {service} takes connections"
NO_RESPONSE = "{service} ended the connection without a response"
TOO_LATE = "{service} did not answer within {limit} s"


class OwnReply(SwarmletError):
    """The ingress answers."""

    def __init__(self, status: int, reason: str, *fields: tuple[bytes, bytes], body: bytes = b"") -> None:
        """`body`: for programs, in place of a page."""
        super().__init__(reason)
        self.status, self.reason, self.fields, self.body = HTTPStatus(status), reason, fields, body


def sent_to(place: bytes) -> OwnReply:
    """Another place, by the same method and with the same body."""
    return OwnReply(HTTPStatus.PERMANENT_REDIRECT, "it is elsewhere", (b"Location", place))


def page(reply: OwnReply, route: str, request_id: str, accept: bytes) -> tuple[ResponseHead, bytes]:
    """`route`: host and path of the rule; empty where there is none."""
    status = reply.status
    if reply.body:
        return ResponseHead(status, [(b"Content-Type", b"application/octet-stream")], len(reply.body)), reply.body
    details = {"reason": reply.reason, "route": route, "request": request_id}
    details = {name: detail for name, detail in details.items() if detail}
    if b"json" in accept:
        kind, text = b"application/json", json.dumps({"status": status, "error": status.phrase, **details})
    else:
        kind, text = b"text/plain; charset=utf-8", f"{status.value} {status.phrase}"
        text += "".join(f"\n{name}: {detail}" for name, detail in details.items())
    body = text.encode() + b"\n"
    fields: Fields = [(b"Content-Type", kind), (b"Cache-Control", b"no-store"), *reply.fields]
    if status in RETRY_AFTER_S and b"Retry-After" not in dict(fields):
        fields.append((b"Retry-After", b"%d" % RETRY_AFTER_S[status]))
    return ResponseHead(status, fields, len(body)), body
