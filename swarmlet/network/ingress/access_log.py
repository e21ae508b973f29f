"""The ingress access log, sampled and rate-limited so that its reader can keep up.

Query strings are omitted because they often contain passwords and keys.
"""

import random
import time
from typing import TYPE_CHECKING, NamedTuple

import structlog

if TYPE_CHECKING:
    from swarmlet.network.ingress.exchange import HttpExchange

A_SECOND_MAX = 200
"""Rate limit for log entries, which the agent has to write in addition to its other work."""

log = structlog.get_logger()


class AccessLog:
    """Sampler and rate limiter for access log entries."""

    def __init__(self, part: float) -> None:
        self._part = part
        self._second = self._told = self._left_out = 0

    def wants(self) -> bool:
        """Decide whether to log the next request."""
        if random.random() >= self._part:  # nosec B311 # a sample
            return False
        if (now := int(time.monotonic())) != self._second:
            if self._left_out:
                log.warning("requests_not_logged", count=self._left_out)
            self._second, self._told, self._left_out = now, 0, 0
        if self._told >= A_SECOND_MAX:
            self._left_out += 1
            return False
        self._told += 1
        return True


class LoggedRequest(NamedTuple):
    """One access log entry."""

    id: str
    client: str
    method: str
    host: str
    path: str
    status: int
    took_ms: float
    sent_bytes: int
    service: str

    @classmethod
    def of(cls, exchange: "HttpExchange") -> "LoggedRequest":
        """Build the log entry for a finished request."""
        request = exchange.request
        method, host, path = (value.decode("latin-1") for value in (request.method, request.host, exchange.path))
        request_fields = exchange.request_id, exchange.asker.address, method, host, path
        return cls(
            *request_fields, exchange.status, round(exchange.took_s * 1000, 1), exchange.sent_bytes, exchange.service
        )

    def tell(self) -> None:
        """Write this entry to the access log."""
        log.info("request", **self._asdict())
