"""The rules by which a published port and another program can share a port number on different addresses.

The kernel refuses a wildcard address while any address that it covers is taken. If other programs have a port only on
loopback addresses, such as systemd-resolved's 127.0.0.53:53, a node therefore listens on each of its other addresses.
It does not work around a taken outside address, because clients would then reach the wrong program without a sign.

An address of "" stands for all addresses, as in `PublishedPort.host_address`.
"""

from collections.abc import Collection, Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address

from swarmlet.model.spec import WILDCARD_ADDRESSES

LOCALHOST = ("127.0.0.1", "::1")


def is_wildcard(address: str) -> bool:
    """Return whether an address stands for all addresses, or for all of one IP version."""
    return not address or address in WILDCARD_ADDRESSES


def is_loopback(address: str) -> bool:
    """Return whether only the host itself can reach an address."""
    return bool(address) and _parse(address).is_loopback


def overlaps(wanted: str, taken: str) -> bool:
    """Return whether another program's socket on `taken` prevents one on `wanted`."""
    # Our own `::` is for IPv6 only, but another program's usually takes IPv4 too.
    if not wanted or taken == "::":
        return True
    wanted_ip = _parse(wanted)
    taken_ip = _parse(taken)
    if wanted_ip.version != taken_ip.version:
        return False
    return wanted_ip == taken_ip or wanted_ip.is_unspecified or taken_ip.is_unspecified


def list_obstacles(wanted: str, taken_addresses: Iterable[str]) -> list[str]:
    """Return the taken addresses that keep a service's port from being published on `wanted`."""
    overlapping = [taken for taken in taken_addresses if overlaps(wanted, taken)]
    if is_wildcard(wanted):
        return [taken for taken in overlapping if not is_loopback(taken)]
    return overlapping


def list_free_addresses(wildcard: str, own_addresses: Iterable[str], taken_addresses: Collection[str]) -> list[str]:
    """Return the host's addresses on which to listen in place of a wildcard."""
    excluded = {str(_parse(taken)) for taken in taken_addresses}
    # A client of `localhost` may use either address, and must not reach two different programs.
    if excluded.intersection(LOCALHOST):
        excluded.update(LOCALHOST)
    return sorted(address for address in set(own_addresses) - excluded if overlaps(wildcard, address))


def _parse(address: str) -> IPv4Address | IPv6Address:
    """Parse an address. A dual-stack socket, such as Java's, has an IPv4 address in the form `::ffff:127.0.0.1`."""
    ip = ip_address(address)
    return (ip.ipv4_mapped or ip) if isinstance(ip, IPv6Address) else ip
