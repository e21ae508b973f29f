"""Requests as events of the log: a part of them, and never so many that whoever reads them can't keep up.

What a request asks after its path is left out: passwords and keys are there more often than they should.
"""

import random
import time
from typing import TYPE_CHECKING, NamedTuple

import structlog

if TYPE_CHECKING:
    from swarmlet.network.ingress.exchange import HttpExchange

A_SECOND_MAX = 200
"""The agent writes them, which has other things to do."""

log = structlog.get_logger()


class AccessLog:
    def __init__(self, part: float) -> None:
        self._part = part
        self._second = self._told = self._left_out = 0

    def wants(self) -> bool:
        """Whether the next request is told."""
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
        request = exchange.request
        method, host, path = (each.decode("latin-1") for each in (request.method, request.host, exchange.path))
        asked = exchange.request_id, exchange.asker.address, method, host, path
        return cls(*asked, exchange.status, round(exchange.took_s * 1000, 1), exchange.sent_bytes, exchange.service)

    def tell(self) -> None:
        log.info("request", **self._asdict())
