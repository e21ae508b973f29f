"""Matching of clients against a service's `allow_from` list. No I/O.

The node itself is always allowed, because its agent runs health checks. A node knows only the IPs of its own tasks.
Remote tasks are identified by their own node when they call a service by name.
"""

from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from swarmlet.network.protocol.directory import ServiceEntry
from swarmlet.network.protocol.table import AllowedCaller


def is_caller_allowed(callers: tuple[AllowedCaller, ...] | None, host: str, client: ServiceEntry | None) -> bool:
    """Return whether `allow_from` admits a client at the IP `host`. `client` is its service, if known."""
    if callers is None:
        return True
    ip = parse_client_ip(host)
    return ip.is_loopback or any(matches_caller(caller, ip, client) for caller in callers)


def matches_caller(caller: AllowedCaller, ip: IPv4Address | IPv6Address, client: ServiceEntry | None) -> bool:
    """Return whether a client matches one `allow_from` entry."""
    if caller.addresses:
        return ip in _parse_network(caller.addresses)
    if client is None:
        return False
    return caller.network in client.networks if caller.network else client.id == caller.service != ""


def unmap_ipv4(host: str) -> str:
    """Strip the IPv4-mapped prefix with which dual-stack sockets report IPv4 clients."""
    return host.removeprefix("::ffff:")


def parse_client_ip(host: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, ignoring a zone ID and an IPv4-mapped prefix."""
    return ip_address(unmap_ipv4(host.partition("%")[0]))


@lru_cache(maxsize=1_000)
def _parse_network(written: str) -> IPv4Network | IPv6Network:
    return ip_network(written)
