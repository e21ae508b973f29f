"""Connection attempts to a route's endpoints, with retries and timeouts.

- Endpoints are tried in sequence, each with its own timeout. When none is left, the client waits for a
  routing table change, up to `CONNECT_TIMEOUT_S` in total, unless the port is known to be closed.
- An attempt that fails for lack of local resources (descriptors, ports) does not count against the endpoint.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection

from swarmlet.cluster.transport.sockets import is_resource_exhaustion
from swarmlet.dataplane.protocol.table import Route, RoutedEndpoint
from swarmlet.dataplane.proxy.balancer import Balancer, EndpointLoad
from swarmlet.dataplane.proxy.call_log import Reason
from swarmlet.dataplane.proxy.task_connector import TaskConnector

CONNECT_TIMEOUT_S = 10.0
"""Matches typical client timeouts. On a briefly overloaded host, a late connection is better than none."""
ATTEMPT_TIMEOUT_S = 3.0
"""The timeout for one endpoint. It can be long: a stopped task refuses at once, so only a busy task is waited for."""
UNCONFIRMED_TIMEOUT_S = 1.0
"""Shorter timeout for endpoints whose agent is unreachable, since a better one may appear meanwhile."""
RETRY_INTERVAL_S = 0.2
"""Delay before retrying after all endpoints have failed, unless the routing table changes first."""
WAKE_TIMEOUT_S = 60.0
"""Timeout for a service that is scaled to zero or being replaced. Its node may have to pull the image first."""
READY_WAIT_S = 2.0
"""How long a client waits for a ready task before it is sent to an unready one.

Most restarts finish within this time. The wait must end, because some tasks become ready only by calling each other.
"""
RELAY_ROUND_TRIPS = 5
"""Opening a relay takes three round trips (TCP, TLS and the request), and a lost packet about two more."""

ConnectAttempt = Callable[[EndpointLoad, float], Awaitable[Exception | None]]
"""Connects to an endpoint within a timeout in seconds, and returns the error if that fails."""


def estimate_relay_delay_s(endpoint: RoutedEndpoint) -> float:
    """Return how much longer a connection to an endpoint may take because of its distance."""
    return RELAY_ROUND_TRIPS * endpoint.distance_ms / 1000


def compute_attempt_timeout_s(endpoint: RoutedEndpoint) -> float:
    """Return the timeout of one attempt to connect to an endpoint."""
    return (UNCONFIRMED_TIMEOUT_S if endpoint.is_unconfirmed else ATTEMPT_TIMEOUT_S) + estimate_relay_delay_s(endpoint)


class EndpointConnector:
    """Connects clients to a route's endpoints, with load balancing and retries."""

    def __init__(self, route: Route, rotation_offset: int, tasks: TaskConnector, port: int = 0) -> None:
        """Create a connector. If `port` is set, refusals are recorded as calls to that port."""
        self._tasks = tasks
        self._port = port
        self._loop = asyncio.get_running_loop()  # cached, because each lookup costs a system call
        self.balancer = Balancer(rotation_offset)
        self._changed = asyncio.Event()
        self.update(route)

    def update(self, route: Route) -> None:
        """Apply a new route and wake the clients that are waiting for an endpoint."""
        self.route = route
        self.balancer.update(route.endpoints, route.choice)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def connect(
        self,
        client: str,
        attempt: ConnectAttempt,
        is_needed: Callable[[], bool],
        *,
        passed_over: Collection[EndpointLoad] = (),
        first: EndpointLoad | None = None,
    ) -> bool:
        """Try endpoints, starting with `first`, until one connects or the client disconnects.

        `client` is the client's address, and `is_needed` returns whether it is still connected. Endpoints in
        `passed_over` are skipped in the first round. Returns False on timeout, or if the port is known to be closed.
        """
        began_at = self._loop.time()
        ready_deadline = began_at + READY_WAIT_S
        deadline = began_at + CONNECT_TIMEOUT_S
        tried = set(passed_over)
        recorded_reason: Reason | None = None
        while is_needed():
            now = self._loop.time()
            # The old tasks may leave the route before this node learns that new ones follow.
            if self.route.scales_to_zero or self.route.is_being_replaced:
                deadline = began_at + WAKE_TIMEOUT_S
            if now >= deadline:
                return False
            chosen = first or self.balancer.select_endpoint(now, tried, client, has_waited=now >= ready_deadline)
            first = None
            if self.route.scales_to_zero:
                self._tasks.on_use(self.route.service)  # wakes the service, or keeps it awake

            if chosen is None:
                # The refusal is recorded now, because the client may crash before the proxy gives up. Waiting for a
                # service that scales to zero is normal, and no refusal.
                if recorded_reason is None and not self.route.scales_to_zero:
                    recorded_reason = "unreachable" if tried else "no_tasks"
                    self.record_refusal(client, recorded_reason)
                # Give up early on a closed port, unless a task whose node has not reported yet might listen there.
                has_unreported_tasks = bool(self.route.unheard)
                if not has_unreported_tasks and self.balancer.is_port_closed(now, wall_time=time.time()):
                    return False
                await self._wait_for_change()
                tried.clear()  # the next round tries all endpoints again
                continue

            started_at = time.perf_counter()  # the event loop's clock has only millisecond resolution
            error = await attempt(chosen, min(deadline - now, compute_attempt_timeout_s(chosen.endpoint)))
            if error is None:
                self.balancer.record_success(chosen, time.perf_counter() - started_at)
                if recorded_reason is not None:
                    self.record_refusal(client, recorded_reason, change=-1)  # the client was served after all
                return True

            tried.add(chosen)
            if not is_resource_exhaustion(error):  # a lack of local descriptors or ports is not the endpoint's fault
                is_refused = isinstance(error, ConnectionRefusedError)
                self.balancer.penalize(chosen, self._loop.time(), is_refused=is_refused)
        return True  # the client has disconnected, so there is no failure to report to it

    def record_refusal(self, client: str, reason: Reason, change: int = 1) -> None:
        """Record a refused connection, but only for a local task, so that external clients cannot fill the log."""
        records_refusals = self._port != 0  # a connector without a port records nothing
        if records_refusals and self._tasks.caller_at(client):
            self._tasks.on_refused(client, self.route.service, self._port, reason, change)

    async def _wait_for_change(self) -> None:
        try:
            async with asyncio.timeout(RETRY_INTERVAL_S):
                await self._changed.wait()
        except TimeoutError:
            return
