"""Counts of a route's responses by method and path shape, from which the leader judges releases. No I/O.

- A *shape* is a path in which `#` stands for each segment that is not made of words. It may be shown in an alert, so it
  must not have ids or tokens.
- A *refusal* is a client error in response to a write, from an address that has written successfully before. A scanner
  has never done that.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

from msgspec import Struct

LATENCY_BOUNDS_S = (0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 16.0)
"""The upper bounds of all buckets but the last. Each is twice the one before."""
SHAPES_MAX = 256
"""How many shapes a route counts between two collections. Further ones share `OTHER_SHAPE`."""
CACHED_PATHS_MAX = 1024
PATH_BYTES_MAX = 200
WRITERS_MAX = 1024
TIMED_BODY_BYTES_MAX = 64 << 10
"""The time of a larger upload depends on its client."""
OTHER_SHAPE = b"/..."
WRITE_METHODS = frozenset({b"POST", b"PUT", b"PATCH", b"DELETE"})
COUNTED_METHODS = WRITE_METHODS | {b"GET"}
REFUSAL_STATUSES = frozenset({400, 401, 403, 413, 415, 419, 422})
"""Without 404 and 405, since a page that stays open may call an endpoint that a release has rightly dropped."""
GATEWAY_STATUSES = frozenset({502, 503, 504})
CLIENT_CLOSED = 499
ABANDONED_AFTER_S = 4.0
"""A client that leaves after this long has met a slow response."""
_OPAQUE_SEGMENT = re.compile(rb"/(?!(?:v\d{1,2}|(?:[A-Z]?[a-z]{2,20}+(?![a-z])|[_.-]){0,7}+)(?:/|$))[^/]*+")


class ShapeOutcomes(NamedTuple):
    """The responses to the requests of one shape, since the last collection."""

    stack: str
    service: str
    """Without its stack."""
    request: str
    """The method and the shape, such as `POST /orders/#`."""
    latencies: tuple[int, ...]
    """The number of successful responses in each bucket of `LATENCY_BOUNDS_S`."""
    errors: int = 0
    gateway_errors: int = 0
    """Those of `errors` that say that the service could not be reached."""
    refusals: int = 0

    def plus(self, other: "ShapeOutcomes") -> "ShapeOutcomes":
        """Return the sum of two counts of the same shape."""
        return self._replace(
            latencies=tuple(map(int.__add__, self.latencies, other.latencies)),
            errors=self.errors + other.errors,
            gateway_errors=self.gateway_errors + other.gateway_errors,
            refusals=self.refusals + other.refusals,
        )


class _Tally(Struct, gc=False):
    latencies: list[int]
    errors: int = 0
    gateway_errors: int = 0
    refusals: int = 0


class OutcomeCounter:
    """The counts of one route in one process."""

    def __init__(self, fixed_shape: bytes = b"") -> None:
        """Start without counts. `fixed_shape` stands for all paths of a route whose own path is a credential."""
        self._fixed_shape = fixed_shape
        self._tallies: dict[tuple[bytes, bytes], _Tally] = {}
        self._tally_by_path: dict[tuple[bytes, bytes], _Tally] = {}
        self._writers: set[str] = set()

    def count(self, method: bytes, path: bytes, status: int, took_s: float, client: str) -> None:
        """Count a response."""
        if status >= 400 and not self._is_telling(method, status, took_s, client):
            return
        tally = self._tally_by_path.get((method, path)) or self._find_tally(method, path)
        if tally is None:
            return
        if status < 400 or status == CLIENT_CLOSED:
            tally.latencies[bisect_left(LATENCY_BOUNDS_S, took_s)] += 1
            if method != b"GET":
                self._remember_writer(client)
        elif status >= 500:
            tally.errors += 1
            tally.gateway_errors += status in GATEWAY_STATUSES
        else:
            tally.refusals += 1

    def collect(self, service_id: str) -> Iterator[ShapeOutcomes]:
        """Yield the counts, and begin again."""
        tallies, self._tallies = self._tallies, {}
        self._tally_by_path.clear()
        stack, _, service = service_id.partition(".")
        for (method, shape), tally in tallies.items():
            request = f"{method.decode()} {shape.decode()}"
            failures = tally.errors, tally.gateway_errors, tally.refusals
            yield ShapeOutcomes(stack, service, request, tuple(tally.latencies), *failures)

    def find_shape(self, path: bytes) -> bytes:
        """Return a path with `#` in place of each segment that may be an id or a token. The result is ASCII."""
        if len(path) > PATH_BYTES_MAX or not path.startswith(b"/"):
            return OTHER_SHAPE
        return self._fixed_shape or _OPAQUE_SEGMENT.sub(b"/#", path)

    def _is_telling(self, method: bytes, status: int, took_s: float, client: str) -> bool:
        """Return whether an unsuccessful response says something about the service."""
        if status == CLIENT_CLOSED:
            return took_s > ABANDONED_AFTER_S
        is_refusal = status in REFUSAL_STATUSES and method in WRITE_METHODS and client in self._writers
        return status >= 500 or is_refusal

    def _find_tally(self, method: bytes, path: bytes) -> _Tally | None:
        if method not in COUNTED_METHODS:
            return None
        shape = self.find_shape(path)
        if len(self._tallies) >= SHAPES_MAX and (method, shape) not in self._tallies:
            shape = OTHER_SHAPE
        tally = self._tallies.get((method, shape))
        if tally is None:
            tally = self._tallies[method, shape] = _Tally([0] * (len(LATENCY_BOUNDS_S) + 1))
        if len(path) <= PATH_BYTES_MAX and len(self._tally_by_path) < CACHED_PATHS_MAX:
            self._tally_by_path[method, path] = tally
        return tally

    def _remember_writer(self, client: str) -> None:
        if client not in self._writers and len(self._writers) >= WRITERS_MAX:
            self._writers.pop()
        self._writers.add(client)
