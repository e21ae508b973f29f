"""Who may call a service that names its callers (`allow_from`). Pure.

The node itself always may: its agent asks its tasks how they are. Whose tasks have which addresses a node knows of its
own alone; tasks elsewhere are told from others by the node that they are on, where they call a service by its name.
"""

from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from swarmlet.network.protocol.directory import NamedService
from swarmlet.network.protocol.table import AllowedCaller


def may_call(callers: tuple[AllowedCaller, ...] | None, host: str, client: NamedService | None) -> bool:
    """`host`: where it calls from. `client`: whose task is there, where that is known."""
    if callers is None:
        return True
    at = address_of(host)
    return at.is_loopback or any(is_one(each, at, client) for each in callers)


def is_one(caller: AllowedCaller, at: IPv4Address | IPv6Address, client: NamedService | None) -> bool:
    if caller.addresses:
        return at in _range(caller.addresses)
    if client is None:
        return False
    return caller.network in client.networks if caller.network else client.id == caller.service != ""


def plain(host: str) -> str:
    """IPv4 clients of a socket for both families are shown as IPv6 ones."""
    return host.removeprefix("::ffff:")


def address_of(host: str) -> IPv4Address | IPv6Address:
    return ip_address(plain(host.partition("%")[0]))


@lru_cache(maxsize=1_000)
def _range(written: str) -> IPv4Network | IPv6Network:
    return ip_network(written)
