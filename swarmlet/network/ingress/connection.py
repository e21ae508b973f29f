"""What connections of the ingress have in common, whichever version of HTTP they speak."""

import asyncio
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, cast

from swarmlet._util.connection_budget import Grant
from swarmlet.cluster.transport.sockets import is_told_more
from swarmlet.errors import SwarmletError
from swarmlet.network.proxy.balancer import EndpointLoad
from swarmlet.network.proxy.pipe import WatchedConnection

if TYPE_CHECKING:
    from swarmlet.network.ingress.exchange import Upstream
    from swarmlet.network.ingress.pools import TaskPool


class NotUnderstood(SwarmletError):
    """A task says what no request has asked for, or what HTTP has no meaning for."""


class HttpConnection(WatchedConnection):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have the methods but not the class.
        self.transport = cast(asyncio.Transport, transport)

    def close(self) -> None:
        if self.transport is not None and not self.transport.is_closing():  # asyncio's TLS loses itself the second time
            self.transport.close()


class TaskConnection(HttpConnection, ABC):
    """A connection to a task. It carries one request at a time, and its pool keeps it between two of them."""

    def __init__(self, pool: "TaskPool", load: EndpointLoad, grant: Grant, greeting: bytes) -> None:
        """`greeting`: what the task hears before all else, of one client alone."""
        super().__init__()
        self.load, self.kept_at = load, 0.0
        self._pool, self._greeting = pool, greeting
        self._grant: Grant | None = grant

    @abstractmethod
    def upstream(self) -> "Upstream":
        """The side that takes the next request."""

    @property
    def is_for_one(self) -> bool:
        """No other client may use it."""
        return bool(self._greeting)

    @property
    def is_open(self) -> bool:
        return self.transport is not None and not self.transport.is_closing()

    @property
    def is_told_more(self) -> bool:
        """The task has ended it, say, and that is not heard here yet."""
        return self.transport is not None and is_told_more(self.transport.get_extra_info("socket"))

    def pay_no_more(self) -> None:
        """It is gone, or was never made."""
        grant, self._grant = self._grant, None
        if grant is not None:
            grant.let_go()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if self._greeting and self.transport is not None:
            self.transport.write(self._greeting)

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self.pay_no_more()
        self._pool.lost(self)
        super().connection_lost(exc)
