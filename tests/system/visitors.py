"""Requests through the ingress to a stack whose route has the host name `STACK.test`."""

import http.client
from collections.abc import Iterable
from contextlib import closing

from lab.cluster import Cluster, eventually
from tests.system.databases import WITHIN_S


def fetch_status(lab: Cluster, stack: str, path: str, method: str = "GET") -> int:
    with closing(http.client.HTTPConnection(lab.addresses[0], 80, WITHIN_S)) as connection:
        connection.request(method, path, headers={"Host": f"{stack}.test"})
        response = connection.getresponse()
        response.read()
    return response.status


def browse(lab: Cluster, stack: str, paths: Iterable[str]) -> None:
    """Wait for the home page, and then visit pages that must all work."""
    eventually("the home page is served", lambda: fetch_status(lab, stack, "/") == 200, WITHIN_S, 0.2)
    for path in paths:
        assert fetch_status(lab, stack, path) == 200, path
