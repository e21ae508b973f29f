"""Holds what the data plane process reports to the agent, and passes its events on to subscribers."""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from swarmlet._util.waiting import AwaitableCounter, ChangeSignal
from swarmlet.dataplane.ingress.canary_counter import CountsByTask
from swarmlet.dataplane.ingress.outcome_counter import ShapeOutcomes
from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.dataplane.protocol.messages import (
    RULES_RESTORED_EVENT,
    ControlKind,
    log_forwarded_event,
    write_message,
)
from swarmlet.dataplane.protocol.queries import PendingQueries
from swarmlet.dataplane.protocol.table import PortProblem, PublishedAddress
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import ServiceId
from swarmlet.network.routing.recent_requests import RecentRequests

PORTS_REQUEST_TIMEOUT_S = 2.0
OUTCOMES_MAX = 5_000
RawPortStats = tuple[tuple[Any, ...], ...]
"""The ports, endpoints and counters in a `ControlKind.PORT_STATS` message, not yet decoded."""


class DataPlaneUnavailable(SwarmletError):
    """The data plane process is not running or does not respond."""


class DataPlaneReports:
    """The latest counters, problems and metrics received from the data plane process."""

    def __init__(
        self,
        writer: Callable[[], asyncio.StreamWriter | None],
        on_use: Callable[[ServiceId], None],
        on_canary_counts: Callable[[CountsByTask], None],
    ) -> None:
        """Start without any report.

        Args:
            writer: Returns the current connection to the process.
            on_use: Called every second while a service that can scale to zero is in use.
            on_canary_counts: Called with each response to `DataPlaneController.poll_canaries`.
        """
        self.counters: dict[str, int] = {}
        self.problems: tuple[str, ...] = ()
        self.firewall_problems: tuple[str, ...] = ()
        self.port_problems: tuple[PortProblem, ...] = ()
        self.ingress_metrics: tuple[RouteMetrics, ...] = ()
        self.ingress_metrics_at: float | None = None
        """The monotonic time at which `ingress_metrics` were last current. None while disconnected."""
        self.recent_requests = RecentRequests()
        self.outcomes: deque[ShapeOutcomes] = deque(maxlen=OUTCOMES_MAX)
        """The outcomes of requests that have not been passed on to the leader."""
        self.outcomes_arrived = ChangeSignal()
        self.rules_installed = asyncio.Event()
        """Set once the kernel has the firewall rules for this node's containers."""
        self.passed_barrier = AwaitableCounter()
        """The number of the last `ControlKind.BARRIER` that the process has passed."""
        self._get_writer = writer
        self._queries = PendingQueries()
        self.rules_repaired = ChangeSignal()
        """Signalled when the data plane has restored firewall rules that another program had removed."""
        self._on_use = on_use
        self._on_canary_counts = on_canary_counts
        self._port_requests: list[asyncio.Future[RawPortStats]] = []

    async def request_ports(self, writer: asyncio.StreamWriter) -> RawPortStats:
        """Ask the process for its ports and endpoints. Raises `DataPlaneUnavailable`."""
        write_message(writer, ControlKind.PORT_STATS_REQUEST)
        response: asyncio.Future[RawPortStats] = asyncio.get_running_loop().create_future()
        self._port_requests.append(response)
        try:
            async with asyncio.timeout(PORTS_REQUEST_TIMEOUT_S):
                return await response
        except TimeoutError:
            raise DataPlaneUnavailable("the data plane is not responding") from None

    async def query(self, kind: ControlKind, *fields: object) -> Any:
        """Return the process's result for a query, or None without a process. The caller sets the timeout."""
        writer = self._get_writer()
        return None if writer is None else await self._queries.ask(writer, kind, *fields)

    def receive(self, kind: str, fields: tuple[Any, ...]) -> None:
        """Store a message from the data plane, or pass it to its subscriber."""
        # Metrics are sent only when they change, so a heartbeat confirms that the last ones are still current.
        if kind in (ControlKind.INGRESS_METRICS, ControlKind.HEARTBEAT):
            self.ingress_metrics_at = time.monotonic()
        match kind:
            case ControlKind.FIREWALL_INSTALLED:
                self.rules_installed.set()
            case ControlKind.BARRIER_PASSED:
                self.passed_barrier.advance(*fields)
            case ControlKind.REPORT:
                self.counters, ports, self.problems, self.firewall_problems = fields
                self.port_problems = tuple(PortProblem(PublishedAddress(*port), reason) for port, reason in ports)
            case ControlKind.INGRESS_METRICS:
                self.ingress_metrics = tuple(RouteMetrics(*route) for route in fields[0])
                self.recent_requests.record(self.ingress_metrics, time.monotonic())
            case ControlKind.REQUEST_OUTCOMES:
                self.outcomes.extend(ShapeOutcomes(*row) for row in fields[0])
                self.outcomes_arrived.notify()
            case ControlKind.SERVICE_USED:
                self._on_use(*fields)
            case ControlKind.CANARY_COUNTS:
                self._on_canary_counts(*fields)
            case ControlKind.PORT_STATS:
                self._on_ports(fields[0])
            case ControlKind.QUERY_RESULT:
                self._queries.on_result(*fields)
            case ControlKind.LOG:
                self._on_log(*fields)

    def _on_log(self, level: str, event: str, fields: dict[str, str]) -> None:
        """Write an event of the data plane to the agent's log."""
        log_forwarded_event(level, event, fields)
        if event == RULES_RESTORED_EVENT:
            self.rules_repaired.notify()

    def _on_ports(self, ports: RawPortStats) -> None:
        """Answer all waiting `request_ports` calls with the received statistics."""
        requests, self._port_requests = self._port_requests, []
        for request in requests:
            if not request.done():
                request.set_result(ports)
