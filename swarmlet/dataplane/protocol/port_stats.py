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
    """The connections since the first of these failures, including the failed ones."""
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
    for ports in processes:
        for port in ports:
            address = port.host, port.port, port.protocol
            previous = totals.get(address)
            totals[address] = port if previous is None else _sum_ports(previous, port)
    return [port for _, port in sorted(totals.items())]


def _sum_ports(first: PortStats, second: PortStats) -> PortStats:
    endpoints = {(endpoint.task, endpoint.node, endpoint.target_port): endpoint for endpoint in first.endpoints}
    for endpoint in second.endpoints:
        key = endpoint.task, endpoint.node, endpoint.target_port
        previous = endpoints.get(key)
        endpoints[key] = endpoint if previous is None else _sum_endpoints(previous, endpoint)
    return first._replace(
        active=first.active + second.active,
        endpoints=tuple(endpoints.values()),
        failures=first.failures.add(second.failures),
    )


def _sum_endpoints(first: EndpointStats, second: EndpointStats) -> EndpointStats:
    return first._replace(
        active=first.active + second.active,
        connected=first.connected + second.connected,
        failed=first.failed + second.failed,
        # The average connect time is taken from the process that has more samples.
        connect_ms=max(first, second, key=lambda endpoint: endpoint.connected).connect_ms,
        state=first.state or second.state,
    )
