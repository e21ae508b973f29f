"""The `Date` of HTTP answers (RFC 9110, 6.6.1), for the API and for the ingress: both send thousands in a second."""

import time
from email.utils import formatdate
from functools import lru_cache


def http_date() -> bytes:
    return _of_second(int(time.time()))


@lru_cache(maxsize=1)
def _of_second(second: int) -> bytes:
    return formatdate(second, usegmt=True).encode()
