"""Matching of clients against a service's `allow_from` list. No I/O.

The node itself is always allowed, because its agent runs health checks. A node knows only the IPs of its own tasks.
Remote tasks are identified by their own node when they call a service by name.
"""

from functools import lru_cache
from hashlib import blake2b
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.table import AllowedCaller
from swarmlet.model.task_addresses import TASK_IPV6_PREFIX, TASK_IPV6_RANGE

PSEUDO_IPV4_RANGE = IPv4Network("248.0.0.0/6")
"""Reserved (RFC 1112, section 4), so it is neither a real client nor one of the private ranges that programs trust."""


def is_caller_allowed(callers: tuple[AllowedCaller, ...] | None, host: str, client: ServiceEntry | None) -> bool:
    """Return whether `allow_from` admits a client at the IP `host`. `client` is its service, if known."""
    if callers is None:  # the service has no `allow_from`
        return True
    ip = parse_client_ip(host)
    # A loopback client is the node itself, which is always allowed.
    return ip.is_loopback or any(matches_caller(caller, ip, client) for caller in callers)


def matches_caller(caller: AllowedCaller, ip: IPv4Address | IPv6Address, client: ServiceEntry | None) -> bool:
    """Return whether a client matches one `allow_from` entry."""
    if caller.addresses:
        return ip in _parse_network(caller.addresses)
    if client is None:
        return False
    if caller.network:
        return caller.network in client.networks
    return caller.service != "" and client.id == caller.service


def unmap_ipv4(host: str) -> str:
    """Return the IPv4 address that is embedded in an IPv6 address, or else `host` unchanged.

    Dual-stack sockets report IPv4 clients as `::ffff:A.B.C.D`. A task's IPv6 address ends in its IPv4 address.
    """
    if host.startswith(TASK_IPV6_PREFIX) and (address := IPv6Address(host)) in TASK_IPV6_RANGE:
        task = IPv4Address(address.packed[-4:])
        return host if task.is_loopback else str(task)  # loopback would give the client the rights of the node
    return host.removeprefix("::ffff:") if "." in host else host


def parse_client_ip(host: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, ignoring a zone ID and an IPv4-mapped prefix."""
    return ip_address(unmap_ipv4(host.partition("%")[0]))


def pseudo_ipv4(client: str) -> str:
    """Return the IPv4 address that represents an IPv6 client to a task that is reached over IPv4.

    One client controls a whole /64, so all of it maps to the same address on all nodes. Bans and rate limits by IP
    address therefore keep working.
    """
    digest = blake2b(IPv6Address(client).packed[:8], digest_size=4).digest()
    return str(PSEUDO_IPV4_RANGE[int.from_bytes(digest) % PSEUDO_IPV4_RANGE.num_addresses])


@lru_cache(maxsize=1_000)
def _parse_network(written: str) -> IPv4Network | IPv6Network:
    return ip_network(written)
