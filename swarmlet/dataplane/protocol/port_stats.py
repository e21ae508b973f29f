"""Proxy statistics per port and endpoint, for display to users."""

from collections.abc import Iterable
from typing import Any, NamedTuple


class EndpointStats(NamedTuple):
    """Connection statistics for one endpoint of a proxied port."""

    task: str
    node: str
    target_port: int
    active: int
    connected: int
    failed: int
    connect_ms: float
    state: str
    """Why the load balancer avoids this endpoint, or empty."""


class PortFailures(NamedTuple):
    """The latest failed connections of a port, and how many connections it has had since."""

    unserved: int = 0
    """Clients that no task accepted, or that exceeded the service's connection limit."""
    reset: int = 0
    """Connections that the task reset."""
    connections: int = 0
    """All connections from the first of these failures on."""
    connections_since: int = 0
    """The connections after the last failure."""
    last_failed_at: float = 0.0

    def add(self, other: "PortFailures") -> "PortFailures":
        """Combine the failures of two processes."""
        totals = PortFailures._make(map(sum, zip(self, other, strict=True)))
        return totals._replace(last_failed_at=max(self.last_failed_at, other.last_failed_at))


class PortStats(NamedTuple):
    """Connection statistics for one proxied port."""

    host: str
    port: int
    protocol: str
    service: str
    active: int
    """The number of current clients."""
    endpoints: tuple[EndpointStats, ...]
    failures: PortFailures = PortFailures()


def decode_port_stats(packed: Iterable[tuple[Any, ...]]) -> list[PortStats]:
    """Decode port statistics received from another process."""
    ports = (PortStats(*fields) for fields in packed)
    return [
        port._replace(endpoints=tuple(map(EndpointStats._make, port.endpoints)), failures=PortFailures(*port.failures))
        for port in ports
    ]


def merge_port_stats(processes: Iterable[Iterable[PortStats]]) -> list[PortStats]:
    """Sum the port statistics of all data plane processes on a node."""
    totals: dict[tuple[str, int, str], PortStats] = {}
    for port in (port for ports in processes for port in ports):
        previous = totals.get(port[:3])
        if previous is None:
            totals[port[:3]] = port
            continue
        endpoints = {endpoint[:3]: endpoint for endpoint in previous.endpoints}
        for endpoint in port.endpoints:
            other = endpoints.get(endpoint[:3])
            endpoints[endpoint[:3]] = endpoint if other is None else _sum(other, endpoint)
        totals[port[:3]] = previous._replace(
            active=previous.active + port.active,
            endpoints=tuple(endpoints.values()),
            failures=previous.failures.add(port.failures),
        )
    return [port for _, port in sorted(totals.items())]


def _sum(first: EndpointStats, second: EndpointStats) -> EndpointStats:
    return first._replace(
        active=first.active + second.active,
        connected=first.connected + second.connected,
        failed=first.failed + second.failed,
        connect_ms=max(first, second, key=lambda endpoint: endpoint.connected).connect_ms,
        state=first.state or second.state,
    )
