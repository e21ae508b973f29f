"""What a proxy carries, as people are shown it."""

from collections.abc import Iterable
from typing import Any, NamedTuple


class ShownEndpoint(NamedTuple):
    task: str
    node: str
    target_port: int
    active: int
    connected: int
    failed: int
    connect_ms: float
    state: str
    """Why it is not asked like the others, or empty."""


class ShownPort(NamedTuple):
    host: str
    port: int
    protocol: str
    service: str
    active: int
    """Clients, at present."""
    endpoints: tuple[ShownEndpoint, ...]


def shown_ports(told: Iterable[tuple[Any, ...]]) -> list[ShownPort]:
    """As another process tells them."""
    found = (ShownPort(*each) for each in told)
    return [each._replace(endpoints=tuple(ShownEndpoint(*endpoint) for endpoint in each.endpoints)) for each in found]


def together(processes: Iterable[Iterable[ShownPort]]) -> list[ShownPort]:
    """What all processes of a host carry."""
    found: dict[tuple[str, int, str], ShownPort] = {}
    for port in (port for ports in processes for port in ports):
        known = found.get(port[:3])
        if known is None:
            found[port[:3]] = port
            continue
        endpoints = {each[:3]: each for each in known.endpoints}
        for each in port.endpoints:
            other = endpoints.get(each[:3])
            endpoints[each[:3]] = each if other is None else _sum(other, each)
        found[port[:3]] = known._replace(active=known.active + port.active, endpoints=tuple(endpoints.values()))
    return [port for _, port in sorted(found.items())]


def _sum(one: ShownEndpoint, other: ShownEndpoint) -> ShownEndpoint:
    return one._replace(
        active=one.active + other.active,
        connected=one.connected + other.connected,
        failed=one.failed + other.failed,
        connect_ms=max(one, other, key=lambda each: each.connected).connect_ms,
        state=one.state or other.state,
    )
