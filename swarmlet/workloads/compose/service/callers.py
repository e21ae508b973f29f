"""`x-swarmlet: allow_from`: who may call a service, each as a word or as a mapping that also names ports."""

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
    written = string(node)
    try:
        return str(ip_network(written))
    except ValueError:
        try:
            remedy = f"write {ip_network(written, strict=False)}"
        except ValueError:
            remedy = "write some like 10.0.0.0/8 or 192.0.2.7"
        raise refused(node, f"{shown(written)} is no address or range, {remedy}") from None


def _service(node: Node, reading: StackReading) -> str:
    written = service_name(node)
    return written if "." in written else f"{reading.stack}.{written}"


def caller(node: Node, reading: StackReading) -> Caller:
    """`SERVICE`, `STACK.SERVICE`, or addresses."""
    if _ADDRESSES.fullmatch(string(node)):
        return Caller(addresses=addresses(node))
    return Caller(service=_service(node, reading))


class CallerFields(Section[Caller]):
    service = key(_service, "")
    network = key(lambda node, reading: full_network_name(node, string(node), reading), "")
    addresses = key(addresses, "")
    ports = key(each(port_number), ())

    def meaning(self) -> Caller:
        if sum(map(self.has, ("service", "network", "addresses"))) != 1:
            raise self.lack("must name one of three, write 'service: NAME', 'network: NAME' or 'addresses: 10.0.0.0/8'")
        return self.built(Caller)
