"""Parse a network's `ipam` and the static addresses of its services (`ipv4_address`).

A static address is an additional service IP, known to the tasks on that network. It must lie in one of the network's
subnets, if any are declared, and must be unique within the network.
"""

from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network, ip_address, ip_network

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.keys import ComposeMapping, ignored_key, key, list_key
from swarmlet.compose.normalization import short_or_long_syntax_getter
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.scalars import parse_ip_address, string
from swarmlet.compose.yaml_nodes import Node
from swarmlet.errors import quote_for_message
from swarmlet.model.warnings import WarningKind

_NO_EFFECT_REASON = "no effect, each node assigns task addresses from its own subnet"
_EXAMPLE = "172.20.0.2"


def _subnet(node: Node, context: ParseContext) -> IPv4Network | None:
    subnet_text = string(node)
    try:
        network = ip_network(subnet_text, strict=False)
    except ValueError:
        raise compose_error_at(
            node, f"{quote_for_message(subnet_text)} is not a valid subnet, write one like 172.20.0.0/24"
        ) from None
    if not isinstance(network, IPv4Network):
        context.warn(WarningKind.IPV6_SUBNET, node, "has no effect, tasks communicate over IPv4")
        return None
    remedy = "a program that trusts callers by this subnet has to trust proxy.task_addresses (10.210.0.0/16)"
    context.warn(
        WarningKind.STATIC_SUBNET,
        node,
        f"services are reached at their static IPs in this subnet, but connect from other addresses: {remedy}",
    )
    return network


class IpamPool(ComposeMapping):
    """One address pool in a Compose network's `ipam.config` (IP address management)."""

    subnet = key(_subnet, None, empty=EmptyRule.ABSENT)
    """The subnet for static IPs. Task IPs still come from each node's range."""
    ip_range = ignored_key(f"has {_NO_EFFECT_REASON}")
    gateway = ignored_key("has no effect, a task reaches its node by 'host-gateway' in extra_hosts")
    aux_addresses = ignored_key(f"have {_NO_EFFECT_REASON}")


class Ipam(ComposeMapping):
    """The keys of a network's `ipam` (IP address management) section."""

    driver = ignored_key(f"has {_NO_EFFECT_REASON}")
    config = list_key(
        IpamPool, nullable=True, item_identity=short_or_long_syntax_getter("subnet"), empty=EmptyRule.COLLECTION
    )
    """A list of subnets."""
    options = ignored_key(f"have {_NO_EFFECT_REASON}")

    @property
    def subnets(self) -> list[IPv4Network]:
        """The IPv4 subnets of all address pools."""
        return [pool.subnet for pool in self.config if pool.subnet is not None]


def read_static_address(node: Node) -> str:
    """Parse a service's static `ipv4_address`, which must be a usable unicast IPv4 address."""
    ip = ip_address(parse_ip_address(node, string(node), _EXAMPLE))
    if ip.version != 4 or ip.is_loopback or ip.is_multicast or ip.is_unspecified or ip.is_reserved:
        raise compose_error_at(node, f"{ip} is not a valid IPv4 address for a service, write one like {_EXAMPLE}")
    return str(ip)


def subnet_mismatch_message(static_address: str, subnets: Collection[IPv4Network]) -> str:
    """Return an error message if an address is outside all declared subnets, otherwise ""."""
    if not subnets or any(IPv4Address(static_address) in subnet for subnet in subnets):
        return ""
    return f"{static_address} is outside of the network's ipam, write an address of {' or '.join(map(str, subnets))}"
