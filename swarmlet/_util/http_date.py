"""The HTTP `Date` header (RFC 9110, 6.6.1), cached because the API and ingress send thousands per second."""

import time
from email.utils import formatdate
from functools import lru_cache


def http_date() -> bytes:
    """Return the current time formatted for the HTTP `Date` header."""
    return _format_second(int(time.time()))


@lru_cache(maxsize=1)
def _format_second(second: int) -> bytes:
    return formatdate(second, usegmt=True).encode()
