"""A model of the egress rules in the kernel. `test_egress` checks that the two agree."""

from swarmlet.dataplane.protocol.egress import ANY_NODE, OWN_NODE, EgressPolicy
from swarmlet.dataplane.protocol.table import ANY_PORT
from swarmlet.model.ids import Address, ServiceId, is_metadata_address


def is_port_open(policy: EgressPolicy, service: ServiceId, to: Address, protocol: str, *, is_own_node: bool) -> bool:
    """Return whether a service may reach a port of a node or of a metadata address."""
    hosts = {to.host}
    if is_own_node or to.host in policy.nodes or not is_metadata_address(to.host):
        hosts.add(ANY_NODE)
    if is_own_node:
        hosts.add(OWN_NODE)
    ports = {to.port} if to.port in policy.agent_ports else {to.port, ANY_PORT}
    entries = policy.for_service(service).open_ports
    is_taken = any(entry.host in hosts and entry.port == to.port for entry in policy.taken)
    if not is_taken:
        entries += policy.public
    return any(entry.host in hosts and entry.port in ports and entry.protocol in ("", protocol) for entry in entries)
