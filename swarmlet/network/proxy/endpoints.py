"""The tasks behind a route: which of them gets a connection, and what becomes of those that take none.

Rules:
- Endpoints are tried one after the other, each at most `ATTEMPT_TIMEOUT_S`. When none is left, or there are none, a
  change of the table is waited for, until `CONNECT_TIMEOUT_S` are over in all; and not where nobody will ever listen.
- An attempt that fails since this host lacks something (descriptors, ports) says nothing about the endpoint.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection

from swarmlet.cluster.transport.sockets import lacks_resources
from swarmlet.network.protocol.table import Route
from swarmlet.network.proxy.balancer import Balancer, EndpointLoad
from swarmlet.network.proxy.call_notes import Reason
from swarmlet.network.proxy.to_tasks import ToTasks

CONNECT_TIMEOUT_S = 10.0
"""As long as clients' own patience: on a host that is busy for a moment, a late connection is better than none."""
ATTEMPT_TIMEOUT_S = 3.0
"""A task that is gone refuses at once; one that is slow is only slowed further by giving up and trying again."""
DOUBTFUL_TIMEOUT_S = 1.0
"""Where nobody vouches for an endpoint, a better one may appear in the table meanwhile."""
RETRY_INTERVAL_S = 0.2
"""After every endpoint failed: before they are tried again, unless the table changes first."""
WAKE_TIMEOUT_S = 60.0
"""Where a service sleeps: its node may have to fetch the image first."""
READY_WITHIN_S = 2.0
"""So long a client waits for a task that is ready, before it is taken to one that has just started: most restarts are
over by then, and members of a cluster, none of which is ready without the others, are more patient."""

Attempt = Callable[[EndpointLoad, float], Awaitable[Exception | None]]
"""Connects to it within so many seconds, or says why not."""


class Endpoints:
    def __init__(self, route: Route, first_turn: int, tasks: ToTasks, port: int = 0) -> None:
        """`port`: that clients have called, where refusals are to be noted."""
        self._tasks, self._port = tasks, port
        self._loop = asyncio.get_running_loop()  # asking for it each time costs a system call
        self.balancer = Balancer(first_turn)
        self._changed = asyncio.Event()
        self.update(route)

    def update(self, route: Route) -> None:
        self.route = route
        self.balancer.update(route.endpoints, self._loop.time(), route.choice)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def connect(
        self,
        client: str,
        attempt: Attempt,
        is_wanted: Callable[[], bool],
        *,
        passed_over: Collection[EndpointLoad] = (),
        first: EndpointLoad | None = None,
    ) -> bool:
        """`client`: its address. `first`: who is asked first, if any. False: the time is up, or nobody will ever
        listen."""
        met_at = self._loop.time() + READY_WITHIN_S
        until = self._loop.time() + (WAKE_TIMEOUT_S if self.route.sleeps else CONNECT_TIMEOUT_S)
        tried = set(passed_over)
        noted: Reason | None = None
        while is_wanted():
            now = self._loop.time()
            if now >= until:
                return False
            chosen = first or self.balancer.choose(now, tried, client, has_waited=now >= met_at)
            first = None
            if self.route.sleeps:
                self._tasks.on_use(self.route.service)
            if chosen is None:
                if noted is None and not self.route.sleeps:
                    noted = "unreachable" if tried else "no_tasks"
                    self.note_refusal(client, noted)
                if not self.route.unheard and self.balancer.is_nobodys(now, time.time()):
                    return False
                await self._wait_for_change()
                tried.clear()
                continue
            begun = time.perf_counter()  # the loop counts in milliseconds
            limit_s = DOUBTFUL_TIMEOUT_S if chosen.endpoint.is_doubtful else ATTEMPT_TIMEOUT_S
            error = await attempt(chosen, min(until - now, limit_s))
            if error is None:
                self.balancer.succeeded(chosen, time.perf_counter() - begun)
                if noted is not None:
                    self.note_refusal(client, noted, -1)
                return True
            tried.add(chosen)
            if not lacks_resources(error):
                is_refused = isinstance(error, ConnectionRefusedError)
                self.balancer.penalize(chosen, self._loop.time(), is_refused=is_refused)
        return True  # it has gone itself

    def note_refusal(self, client: str, reason: Reason, change: int = 1) -> None:
        """Of this node's tasks only: strangers at a published port must not displace their notes."""
        if self._port and self._tasks.caller_at(client):
            self._tasks.on_refused(client, self.route.service, self._port, reason, change)

    async def _wait_for_change(self) -> None:
        try:
            async with asyncio.timeout(RETRY_INTERVAL_S):
                await self._changed.wait()
        except TimeoutError:
            return
