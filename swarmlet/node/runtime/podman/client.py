"""A podman-py client for the local Podman socket. It blocks, and must be used by one thread at a time.

podman-py ignores proxy environment variables on Unix sockets.
"""

import socket
from urllib.parse import quote, unquote, urlsplit

from podman import PodmanClient
from podman.api.client import APIClient
from podman.api.uds import UDSAdapter, UDSConnection, UDSConnectionPool
from podman.errors import APIError

API_VERSION = "4.0.0"
"""The oldest version of Podman's API that has everything we use."""


class LocalPodmanClient(PodmanClient):
    """A client that reads no configuration files and leaks no socket when Podman is down."""

    def __init__(self, socket_path: str, timeout_s: float) -> None:
        """`timeout_s` applies to each socket operation, not to a whole request."""
        # The base constructor only chooses a URL. It parses the user's containers.conf even when a URL is given,
        # and raises if that file is unreadable.
        url = f"http+unix://{quote(socket_path, safe='')}"
        self.api = APIClient(base_url=url, version=API_VERSION, timeout=timeout_s)
        adapter = UDSAdapter(url)
        assert adapter.poolmanager is not None
        adapter.poolmanager.pool_classes_by_scheme = {"http": _ConnectionPool}
        self.api.mount("http://", adapter)


def socket_path_of(socket_url: str) -> str:
    """Return the file path in a `unix://` URL."""
    return socket_url.removeprefix("http+").removeprefix("unix://")


def socket_error_of(error: APIError) -> BaseException:
    """Return the socket error that podman-py, requests and urllib3 have wrapped, or else the direct cause."""
    cause = error.__cause__
    while cause is not None:
        if isinstance(cause, TimeoutError | ConnectionError) or (isinstance(cause, OSError) and cause.errno):
            return cause
        cause = cause.__cause__ or cause.__context__
    return error.__cause__ or error


class _Connection(UDSConnection):
    def connect(self) -> None:
        """Connect, and close the socket on failure, which podman-py 5.8 does not."""
        connection = socket.socket(socket.AF_UNIX)
        try:
            connection.settimeout(self.timeout)
            connection.connect(unquote(urlsplit(self.uds).netloc))
        except BaseException:
            connection.close()
            raise
        self.sock = connection


class _ConnectionPool(UDSConnectionPool):
    ConnectionCls = _Connection
