"""Copies of a stack's requests, which the leader sends to the clones of a trial. No I/O.

- A copy has credentials and a body. It exists only in memory, and is dropped if nobody collects it.
- Requests are copied only while the leader keeps asking for them, and only as long as there is room. So a client never
  waits for the mirror, and a busy site pays for a small sample.
"""

from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.dataplane.ingress.heads import Fields, RequestHead, ResponseHead
from swarmlet.dataplane.ingress.outcome_counter import WRITE_METHODS

LEASE_S = 30.0
"""How long requests are copied after a collection."""
BODY_BYTES_MAX = 512 << 10
COLLECTION_BYTES_MAX = 1 << 20
READS_MAX = 60
WRITES_MAX = 30
"""The limits for one collection. All reads of one page view fit, so that the leader can choose among them."""


class MirroredRequest(NamedTuple):
    """A request as its task has received it."""

    service: str
    """Without its stack."""
    port: int
    age_s: float
    """How long before the collection it has arrived."""
    label: str
    """The method and the shape of the path. Nothing else of a request may be shown."""
    method: bytes
    authority: bytes
    target: bytes
    fields: tuple[tuple[bytes, bytes], ...]
    body: bytes
    set_cookies: tuple[bytes, ...]
    """The `Set-Cookie` headers of production's response."""
    was_accepted: bool
    """Whether that response was a success or a redirect."""

    def __repr__(self) -> str:
        return f"MirroredRequest({self.label})"

    @property
    def size_bytes(self) -> int:
        """An estimate of its encoded size."""
        header_bytes = sum(len(name) + len(value) for name, value in self.fields)
        return len(self.target) + header_bytes + len(self.body) + sum(map(len, self.set_cookies))


class RequestCopy(Struct):
    """The copy of a request that is still in progress."""

    mirror: "Mirror"
    fields: Fields
    body: bytearray = field(default_factory=bytearray)
    set_cookies: tuple[bytes, ...] = ()

    def add_body(self, data: bytes) -> None:
        """Append a part of the body, unless that is already too large to be mirrored."""
        if len(self.body) <= BODY_BYTES_MAX:
            self.body += data

    def note_response(self, head: ResponseHead) -> None:
        """Keep the cookies that production has set, since a clone sets others in their place."""
        self.set_cookies = tuple(value for name, value in head.fields if name.lower() == b"set-cookie")


class Mirror:
    """The copies of one stack's requests in one process."""

    def __init__(self) -> None:
        self.expires_at = 0.0
        self._requests: list[tuple[float, MirroredRequest]] = []
        self._size_bytes = 0
        self._free_reads = READS_MAX
        self._free_writes = WRITES_MAX

    def begin_copy(self, request: RequestHead, body: bytearray) -> RequestCopy | None:
        """Return a copy of a request with the beginning of its body, or None if it is not mirrored."""
        if request.upgrade or request.body_bytes > BODY_BYTES_MAX:
            return None
        if request.method == b"GET" and self._free_reads:
            self._free_reads -= 1
        elif request.method in WRITE_METHODS and self._free_writes:
            self._free_writes -= 1
        else:
            return None
        return RequestCopy(self, list(request.fields), bytearray(body))

    def add(self, request: MirroredRequest, arrived_at: float) -> None:
        """Keep a complete request for the next collection, if it fits."""
        size_bytes = self._size_bytes + request.size_bytes
        if len(request.body) <= BODY_BYTES_MAX and size_bytes <= COLLECTION_BYTES_MAX:
            self._size_bytes = size_bytes
            self._requests.append((arrived_at, request))

    def collect(self, now: float) -> list[MirroredRequest]:
        """Return and forget the copies, and go on copying for `LEASE_S`."""
        requests = [request._replace(age_s=now - arrived_at) for arrived_at, request in self._requests]
        self.expires_at = now + LEASE_S
        self._requests = []
        self._size_bytes = 0
        self._free_reads = READS_MAX
        self._free_writes = WRITES_MAX
        return requests


def merge_mirrored(collections: Iterable[Iterable[MirroredRequest]]) -> list[MirroredRequest]:
    """Return the requests of several collections in the order of their arrival, up to the size of one collection."""
    arrived = [MirroredRequest(*fields) for fields in chain.from_iterable(collections)]
    arrived.sort(key=lambda request: -request.age_s)
    merged = []
    size_bytes = 0
    for request in arrived:
        if size_bytes + request.size_bytes <= COLLECTION_BYTES_MAX:
            size_bytes += request.size_bytes
            merged.append(request)
    return merged
