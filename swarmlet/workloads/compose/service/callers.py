"""Parse `x-swarmlet: allow_from`, the network policy that lists a service's allowed callers."""

import re
from ipaddress import ip_network

from swarmlet.errors import shown
from swarmlet.model.service.callers import Caller
from swarmlet.workloads.compose.keys import Section, each, key
from swarmlet.workloads.compose.marks import Node
from swarmlet.workloads.compose.reading import StackReading, refused
from swarmlet.workloads.compose.scalars import port_number, string
from swarmlet.workloads.compose.service.network import full_network_name
from swarmlet.workloads.compose.service.placement import service_name

_ADDRESSES = re.compile(r"[0-9]+\.[0-9.]+(/[0-9]+)?|[0-9a-fA-F.]*:[0-9a-fA-F:.]*(/[0-9]+)?")


def addresses(node: Node) -> str:
    """Parse an IP address or CIDR range into canonical CIDR notation."""
    value = string(node)
    try:
        return str(ip_network(value))
    except ValueError:
        try:
            remedy = f"write {ip_network(value, strict=False)}"
        except ValueError:
            remedy = "write some like 10.0.0.0/8 or 192.0.2.7"
        raise refused(node, f"{shown(value)} is no address or range, {remedy}") from None


def _service(node: Node, reading: StackReading) -> str:
    name = service_name(node)
    return name if "." in name else f"{reading.stack}.{name}"


def caller(node: Node, reading: StackReading) -> Caller:
    """Parse the short syntax of an `allow_from` item: `SERVICE`, `STACK.SERVICE`, or an IP address or range."""
    if _ADDRESSES.fullmatch(string(node)):
        return Caller(addresses=addresses(node))
    return Caller(service=_service(node, reading))


class CallerFields(Section[Caller]):
    """The long syntax of an `allow_from` item, which can also restrict ports."""

    service = key(_service, "")
    network = key(lambda node, reading: full_network_name(node, string(node), reading), "")
    addresses = key(addresses, "")
    ports = key(each(port_number), ())

    def meaning(self) -> Caller:
        """Build the allowed caller, which must name exactly one service, network or address range."""
        if sum(map(self.has, ("service", "network", "addresses"))) != 1:
            raise self.lack("must name one of three, write 'service: NAME', 'network: NAME' or 'addresses: 10.0.0.0/8'")
        return self.built(Caller)
