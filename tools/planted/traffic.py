"""Requests from outside the cluster, through the ingress or a published port, for as long as a case runs."""

import http.client
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from itertools import cycle
from threading import Event, Thread
from urllib.parse import urlsplit

from lab.cluster import NotYet

NO_RESPONSE = 0
"""The status of a request that was refused, reset or not answered in time."""
PAUSE_S = 0.5
TIMEOUT_S = 15.0
ROUNDS_KEPT = 100


class Visitor:
    """Requests some paths in rounds. Each round goes to the next host."""

    def __init__(self, url: str, addresses: Sequence[str]) -> None:
        self._url = urlsplit(url)
        self._addresses = addresses
        self._paths: list[str] = []
        self._rounds: deque[dict[str, int]] = deque(maxlen=ROUNDS_KEPT)
        self._has_left = Event()
        self._thread = Thread(target=self._run)

    def visit(self, paths: Sequence[str]) -> None:
        """Request these paths from now on."""
        self._paths = list(paths)
        self._rounds.clear()
        if not self._thread.is_alive():
            self._thread.start()

    def has_seen(self, statuses: dict[str, int], round_count: int) -> bool:
        """Return True if each of the latest rounds got these statuses, and raise `NotYet` otherwise."""
        latest_rounds = list(self._rounds)[-round_count:]
        if latest_rounds != [statuses] * round_count:
            raise NotYet(latest_rounds)
        return True

    def close(self) -> None:
        self._has_left.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        addresses = cycle(self._addresses)
        while not self._has_left.wait(PAUSE_S):
            address = next(addresses)
            self._rounds.append({path: self._request(address, path) for path in self._paths})

    def _request(self, address: str, path: str) -> int:
        with closing(http.client.HTTPConnection(address, self._url.port, timeout=TIMEOUT_S)) as connection:
            try:
                connection.request("GET", path, headers={"Host": self._url.netloc})
                response = connection.getresponse()
                response.read()
            except (OSError, http.client.HTTPException):
                return NO_RESPONSE
        return response.status
