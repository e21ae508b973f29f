"""The ingress access log, sampled and rate-limited so that its reader can keep up.

Query strings are omitted because they often contain passwords and keys.
"""

import random
import time

import structlog

from swarmlet.dataplane.ingress.exchange import HttpExchange

ENTRIES_PER_SECOND_MAX = 200
"""Rate limit for log entries, which the agent has to write in addition to its other work."""
PATH_BYTES_MAX = 2_048
"""Longer paths are cut, or their entries would pile up by megabytes per second while the agent is busy."""

log = structlog.get_logger()


class AccessLog:
    """Sampler and rate limiter for access log entries."""

    def __init__(self, sample_rate: float) -> None:
        self._sample_rate = sample_rate
        self._current_second = 0
        # The entries that were logged and skipped in the current second.
        self._logged = 0
        self._skipped = 0

    def should_log(self) -> bool:
        """Decide whether to log the next request."""
        if random.random() >= self._sample_rate:  # nosec B311 # a sample
            return False
        if (now := int(time.monotonic())) != self._current_second:
            if self._skipped:
                log.warning("requests_not_logged", count=self._skipped)
            self._current_second = now
            self._logged = 0
            self._skipped = 0
        if self._logged >= ENTRIES_PER_SECOND_MAX:
            self._skipped += 1
            return False
        self._logged += 1
        return True


def log_request(exchange: HttpExchange) -> None:
    """Write the access log entry for a finished request."""
    log.info(
        "request",
        id=exchange.request_id,
        client=exchange.client.address,
        method=exchange.request.method.decode("latin-1"),
        host=exchange.request.host.decode("latin-1"),
        path=exchange.path[:PATH_BYTES_MAX].decode("latin-1"),
        status=exchange.status,
        took_ms=round(exchange.took_s * 1000, 1),
        sent_bytes=exchange.sent_bytes,
        service=exchange.service,
        reason=exchange.reply.reason if exchange.reply is not None else "",
    )
