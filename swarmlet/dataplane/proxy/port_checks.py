"""Decides whether a connection to a service IP or task IP is accepted or refused, by probing the tasks.

- A port is open as soon as one task listens on it. No refusal is cached, so a port is reachable the moment it opens.
- While no task listens, the decision waits for up to `CONNECT_TIMEOUT_S`, so that a restart or rollout loses no
  connection. It waits only `REFUSED_S` if all tasks have long been ready and the port was never seen open.
- After a refusal, clients do not wait again until the port opens or the service's tasks change.
- Every port of a service that scales to zero is open, because the proxy wakes the service for the accepted client.
"""

import time
from collections.abc import Callable
from typing import TypeVar

from swarmlet._util.hedging import find_first_result
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event
from swarmlet.dataplane.protocol.table import PublishedAddress, Route, RoutedEndpoint
from swarmlet.dataplane.proxy.balancer import REFUSED_S, has_finished_starting
from swarmlet.dataplane.proxy.call_log import Reason
from swarmlet.dataplane.proxy.endpoints import (
    CONNECT_TIMEOUT_S,
    RETRY_INTERVAL_S,
    compute_attempt_timeout_s,
    estimate_relay_delay_s,
)
from swarmlet.dataplane.proxy.task_connector import TaskConnector
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import Address

NEXT_PROBE_S = 0.25
"""How long to wait for a task that does not respond before the next task is probed too."""
# How many ports are remembered. A forgotten port only changes how long its next refusal takes.
OPEN_PORTS_MAX = 4_096
REFUSED_PORTS_MAX = 256

ValueT = TypeVar("ValueT")


class PortChecker:
    """The check whether any task listens behind a port of a service IP or task IP."""

    def __init__(self, find_route: Callable[[PublishedAddress], Route | None], tasks: TaskConnector) -> None:
        self._find_route = find_route
        self._tasks = tasks
        self._ports_seen_open: dict[PublishedAddress, None] = {}
        """The ports on which a probe has succeeded, as an ordered set."""
        self._refused_ports: dict[PublishedAddress, Route] = {}
        """The refused ports, each with its route at that time."""
        self._routes_changed = ChangeSignal()

    def on_routes_changed(self) -> None:
        """Forget the refusals of services that have changed, and wake the waiting checks."""
        self._refused_ports = {
            port: route for port, route in self._refused_ports.items() if self._find_route(port) == route
        }
        self._routes_changed.notify()

    async def is_open(self, destination: Address, client: str) -> bool:
        """Return whether to accept a connection from the local task with the IP `client`."""
        port = PublishedAddress(*destination)
        started_at = time.monotonic()
        recorded_reason: Reason | None = None
        with subscribe_to_signals(self._routes_changed) as changed:
            while (route := self._find_route(port)) is not None:
                changed.clear()
                refusing_endpoints: list[RoutedEndpoint] = []
                # A service that scales to zero is always open, because the proxy wakes it for the accepted client.
                if route.scales_to_zero or await self._probe_tasks(route, client, refusing_endpoints):
                    self._refused_ports.pop(port, None)
                    _store_bounded(self._ports_seen_open, port, None, OPEN_PORTS_MAX)
                    if recorded_reason is not None:
                        # A change of -1 reverts the refusal that an earlier round recorded.
                        self._tasks.on_refused(client, route.service, port.port, recorded_reason, -1)
                    return True

                # The refusal is recorded now, because the client may crash before this check gives up.
                if recorded_reason is None:
                    recorded_reason = "unreachable" if route.endpoints else "no_tasks"
                    self._tasks.on_refused(client, route.service, port.port, recorded_reason, 1)
                # Give up once the time limit has passed. The port is then remembered as closed, unless the route has
                # changed during the probe, which makes the result outdated.
                is_route_outdated = changed.is_set() and self._find_route(port) != route
                if is_route_outdated:
                    if time.monotonic() - started_at >= CONNECT_TIMEOUT_S:
                        return False
                elif time.monotonic() - started_at >= self._wait_limit_s(port, route, refusing_endpoints):
                    _store_bounded(self._refused_ports, port, route, REFUSED_PORTS_MAX)
                    return False
                await wait_for_event(changed, RETRY_INTERVAL_S)
        return False

    def _wait_limit_s(self, port: PublishedAddress, route: Route, refusing_endpoints: list[RoutedEndpoint]) -> float:
        """Return how long a client waits for a task to listen on a port before it is refused.

        The wait is short only if every task has long been ready and refuses, and the port was never seen open. In all
        other cases a task may be about to open the port.
        """
        if port in self._refused_ports:
            return 0.0
        do_all_started_tasks_refuse = (
            not route.unheard  # tasks whose nodes have not reported on them yet
            and 0 < len(refusing_endpoints) == len(route.endpoints)
            and all(has_finished_starting(endpoint, time.time()) for endpoint in refusing_endpoints)
        )
        return REFUSED_S if do_all_started_tasks_refuse and port not in self._ports_seen_open else CONNECT_TIMEOUT_S

    async def _probe_tasks(self, route: Route, client: str, refusing_endpoints: list[RoutedEndpoint]) -> bool:
        """Return whether a selectable task listens. Tasks that refuse are added to `refusing_endpoints`."""

        async def probe(endpoint: RoutedEndpoint) -> bool | None:
            try:
                await self._tasks.probe(endpoint, client, compute_attempt_timeout_s(endpoint))
            except (OSError, SwarmletError) as error:
                if isinstance(error, ConnectionRefusedError):
                    refusing_endpoints.append(endpoint)
                return None  # makes `find_first_result` try the next task
            return True

        # Probe the ready tasks, or all if none is ready. Confirmed tasks come first, then local ones, then near ones.
        candidates = [endpoint for endpoint in route.endpoints if not endpoint.is_unready] or [*route.endpoints]
        candidates.sort(key=lambda endpoint: (endpoint.is_unconfirmed, endpoint.local_address is None, endpoint.is_far))
        delay_s = NEXT_PROBE_S + (estimate_relay_delay_s(candidates[0]) if candidates else 0.0)
        return bool(await find_first_result(candidates, probe, delay_s))


def _store_bounded(
    ports: dict[PublishedAddress, ValueT], port: PublishedAddress, value: ValueT, count_max: int
) -> None:
    """Store a port's value as the newest entry, and evict the oldest entry if there are more than `count_max`."""
    ports.pop(port, None)
    ports[port] = value
    if len(ports) > count_max:
        del ports[next(iter(ports))]
