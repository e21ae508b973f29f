"""Parse `x-swarmlet: allow_from`, the network policy that lists a service's allowed callers."""

import re
from ipaddress import ip_network

from swarmlet.compose.keys import ConvertibleMapping, key, list_reader
from swarmlet.compose.parse_context import ParseContext, compose_error_at
from swarmlet.compose.scalars import port_number, string
from swarmlet.compose.service.network import full_network_name
from swarmlet.compose.service.placement import qualify_service, read_service_reference
from swarmlet.compose.yaml_nodes import Node
from swarmlet.errors import quote_for_message
from swarmlet.model.service.callers import AllowedSource

_ADDRESSES = re.compile(r"[0-9]+\.[0-9.]+(/[0-9]+)?|[0-9a-fA-F.]*:[0-9a-fA-F:.]*(/[0-9]+)?")
"""Matches what looks like an IPv4 or IPv6 address or range, to tell it from a service's name. It does not validate."""


def read_cidr(node: Node) -> str:
    """Parse an IP address or CIDR range into canonical CIDR notation."""
    value = string(node)
    try:
        return str(ip_network(value))
    except ValueError:
        try:
            remedy = f"write {ip_network(value, strict=False)}"
        except ValueError:
            remedy = "write one like 10.0.0.0/8 or 192.0.2.7"
        raise compose_error_at(node, f"{quote_for_message(value)} is not a valid address or range, {remedy}") from None


def _read_service_id(node: Node, context: ParseContext) -> str:
    """Parse `NAME` or `STACK.NAME` into the latter form, defaulting to the stack being parsed."""
    return qualify_service(read_service_reference(node), context)


def read_allowed_caller(node: Node, context: ParseContext) -> AllowedSource:
    """Parse the short syntax of an `allow_from` item: `SERVICE`, `STACK.SERVICE`, or an IP address or range."""
    if _ADDRESSES.fullmatch(string(node)):
        return AllowedSource(addresses=read_cidr(node))
    return AllowedSource(service=_read_service_id(node, context))


class CallerFields(ConvertibleMapping[AllowedSource]):
    """The long syntax of an `allow_from` item, which can also restrict ports."""

    service = key(_read_service_id, "")
    """Allow the tasks of this service."""
    network = key(lambda node, context: full_network_name(node, string(node), context), "")
    """Allow all tasks in this network."""
    addresses = key(read_cidr, "")
    """Allow clients with these addresses."""
    ports = key(list_reader(port_number), ())
    """Limit the entry to these container ports. Default: all."""

    def to_value(self) -> AllowedSource:
        """Build the allowed caller, which must name exactly one service, network or address range."""
        if sum(map(self.has_key, ("service", "network", "addresses"))) != 1:
            raise self.missing_key_error(
                "must name one of three, write 'service: NAME', 'network: NAME' or 'addresses: 10.0.0.0/8'"
            )
        return self.build_model(AllowedSource)
