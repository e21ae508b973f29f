"""The way from the ingress to one port of a service: its tasks, and the connections that are kept to each of them.

Rules:
- The balancer chooses the task, by the requests under way; a cookie does where the rule wants clients to stay. A task
  to which a connection is kept is asked on it at once.
- A kept connection may be ended by its task in the very moment in which a request is sent. Most servers wait for five
  seconds at least, so it is kept for less; and what may not be repeated is sent only on one that was busy just now, and
  whose end the kernel has not heard of either.
"""

import asyncio
import errno
import os
from collections.abc import Collection
from typing import TYPE_CHECKING

from swarmlet.cluster.transport.proxy_protocol import header
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address
from swarmlet.network.ingress.connection import TaskConnection
from swarmlet.network.ingress.cookies import token
from swarmlet.network.ingress.exchange import REPEATABLE, HttpExchange
from swarmlet.network.ingress.http1.upstream import Http1Upstream
from swarmlet.network.ingress.http2.upstream import Http2Upstream
from swarmlet.network.ingress.replies import NO_CONNECTION, OwnReply
from swarmlet.network.protocol.table import Route
from swarmlet.network.proxy.balancer import EndpointLoad
from swarmlet.network.proxy.endpoints import Endpoints

if TYPE_CHECKING:
    from swarmlet.network.ingress.engine import Ingress

KEPT_MAX = 64
"""A task."""
KEPT_S, KEPT_JUST_NOW_S = 4.0, 1.0


class TaskPool:
    def __init__(self, ingress: "Ingress", service: str, route: Route, first_turn: int) -> None:
        """`service`: as people call it."""
        self._ingress, self.service = ingress, service
        self._endpoints = Endpoints(route, first_turn, ingress.tasks)
        self._kept: dict[tuple[EndpointLoad, type[TaskConnection]], list[TaskConnection]] = {}
        """By task and protocol. Those used last come last."""

    @property
    def route(self) -> Route:
        return self._endpoints.route

    @property
    def is_active(self) -> bool:
        return any(load.active for load in self._endpoints.balancer.loads())

    def update(self, route: Route) -> None:
        self._endpoints.update(route)
        for gone in [(load, kind) for load, kind in self._kept if load not in self._endpoints.balancer]:
            for left in self._kept.pop(gone):
                left.close()

    def tick(self, now: float) -> None:
        """To be called every second or so."""
        for kept in self._kept.values():
            while kept and kept[0].kept_at + KEPT_S < now:
                kept.pop(0).close()

    def named(self, tokens: Collection[bytes]) -> EndpointLoad | None:
        """The task that a cookie names, if it can be asked."""
        usable = self._endpoints.balancer.usable(asyncio.get_running_loop().time())
        return next((load for load in usable if token(load.endpoint.task) in tokens), None)

    def serve(self, exchange: HttpExchange, tried: Collection[EndpointLoad], load: EndpointLoad | None = None) -> None:
        """Sends it to a task, at once or as soon as one is connected; or has it answered by the ingress.

        `tried`: those that are passed over. `load`: who is asked first."""
        now = asyncio.get_running_loop().time()
        if load is None:
            choose, client = self._endpoints.balancer.choose, exchange.asker.address
            load = choose(now, tried, client, has_waited=False) or choose(now, (), client, has_waited=False)
        kept = self._take_kept(load, exchange, now) if load is not None else None
        if kept is None:
            self._ingress.work(exchange, self._connect(exchange, tried, load))
            return
        if self.route.sleeps:
            self._ingress.tasks.on_use(self.route.service)
        exchange.send(kept.upstream(), self.service)

    def _take_kept(self, load: EndpointLoad, exchange: HttpExchange, now: float) -> TaskConnection | None:
        is_repeatable = exchange.request.method in REPEATABLE
        limit_s = KEPT_S if is_repeatable else KEPT_JUST_NOW_S
        kept = self._kept.get((load, _protocol(exchange)))
        while kept and kept[-1].kept_at + limit_s >= now:
            found = kept.pop()
            if found.is_open and (is_repeatable or not found.is_told_more):
                return found
            found.close()
        return None

    async def _connect(
        self, exchange: HttpExchange, tried: Collection[EndpointLoad], first: EndpointLoad | None
    ) -> None:
        made: list[TaskConnection] = []

        async def attempt(load: EndpointLoad, timeout_s: float) -> Exception | None:
            found = await self._connected(load, exchange, timeout_s)
            if isinstance(found, Exception):
                return found
            made.append(found)
            return None

        is_served = await self._endpoints.connect(
            exchange.asker.address, attempt, lambda: not exchange.is_over, passed_over=tried, first=first
        )
        if exchange.is_over:
            for each in made:
                self.keep(each)
        elif made:
            exchange.send(made[0].upstream(), self.service)
        elif not is_served:
            has_tasks = bool(self.route.endpoints)
            reason = NO_CONNECTION.format(service=self.service) if has_tasks else f"no healthy task of {self.service}"
            raise OwnReply(502 if has_tasks else 503, reason)

    async def _connected(
        self, load: EndpointLoad, exchange: HttpExchange, timeout_s: float
    ) -> TaskConnection | Exception:
        grant = self._ingress.account.take(1, asyncio.get_running_loop().time())
        if grant is None:
            return OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        upstream = _protocol(exchange)(self, load, grant, _greeting(load, exchange))
        load.active += 1  # from the attempt on: many at once must not all choose the same
        try:
            await self._ingress.tasks.connect(load.endpoint, upstream, "", timeout_s)
        except BaseException as error:
            upstream.pay_no_more()
            if isinstance(error, OSError | SwarmletError):
                return error
            raise
        finally:
            load.active -= 1
        if upstream.transport is None:
            return ConnectionResetError("it ended the connection at once")
        self._ingress.upstreams.add(upstream)
        return upstream

    # What connections say

    def keep(self, upstream: TaskConnection) -> None:
        """For the next request."""
        kept = self._kept.setdefault((upstream.load, type(upstream)), [])
        if upstream.is_for_one or len(kept) >= KEPT_MAX or upstream.load not in self._endpoints.balancer:
            upstream.close()
            return
        upstream.kept_at = asyncio.get_running_loop().time()
        kept.append(upstream)

    def lost(self, upstream: TaskConnection) -> None:
        self._ingress.upstreams.discard(upstream)
        kept = self._kept.get((upstream.load, type(upstream)), [])
        if upstream in kept:
            kept.remove(upstream)

    def failed(self, upstream: TaskConnection) -> None:
        """It took a new connection, and ended it without a word: to fail quickly is not to have time for more."""
        self._endpoints.balancer.penalize(upstream.load, asyncio.get_running_loop().time())


def _protocol(exchange: HttpExchange) -> type[TaskConnection]:
    return Http2Upstream if exchange.wants_http2 else Http1Upstream


def _greeting(load: EndpointLoad, exchange: HttpExchange) -> bytes:
    """What a task hears first that wants to know who the client is."""
    if load.endpoint.target_port not in load.endpoint.header_ports:
        return b""
    asker = exchange.asker
    family = "::" if ":" in asker.address else "0.0.0.0"
    return header(Address(asker.address, 0), Address(family, asker.port))
