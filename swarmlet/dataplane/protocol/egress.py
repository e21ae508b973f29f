"""The egress policy for one node's tasks, as the agent sends it to the data plane. No I/O.

- Tasks cannot reach node ports, except public ports and those opened to their service.
- A public port is closed on a node where another program listens on it.
- Cloud metadata addresses are closed, except for DNS, unless they are opened to the service.
- `ANY_PORT` excludes the agents' ports, which must be opened by number.
- A static IP is an alias for a service IP, visible only to tasks in its network.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from swarmlet.model.ids import ServiceId

DNS_PORT = 53
ANY_NODE = ""
OWN_NODE = "own"


class AllowedNodePort(NamedTuple):
    """A node port that the egress policy allows tasks to reach."""

    host: str
    """An IP address, `ANY_NODE` or `OWN_NODE`."""
    port: int
    """A port number or `ANY_PORT`."""
    protocol: str = ""
    """Empty means both TCP and UDP."""


class ServiceEgress(NamedTuple):
    """One service's egress settings: allowed node ports, static IPs and DNS servers."""

    open_ports: tuple[AllowedNodePort, ...] = ()
    fixed: Mapping[str, str] = {}
    """Service IPs by the static IPs that represent them in the service's networks."""
    name_servers: tuple[str, ...] = ()
    """Compose's `dns`, used instead of the node's servers for external names."""


DEFAULT_EGRESS = ServiceEgress()


class EgressPolicy(NamedTuple):
    """The policy that limits which node ports the local tasks can reach."""

    nodes: tuple[str, ...] = ()
    """The addresses of all nodes, including floating IPs."""
    agent_ports: tuple[int, ...] = ()
    public: tuple[AllowedNodePort, ...] = ()
    """Published ports and ingress ports."""
    services: Mapping[ServiceId, ServiceEgress] = {}
    """Settings of the services that have tasks on this node."""
    taken: tuple[AllowedNodePort, ...] = ()
    """The public ports that stay closed on this node, because another program listens on them."""

    @classmethod
    def unpack(cls, plain: tuple[Any, ...]) -> "EgressPolicy":
        """Decode a policy from its wire format."""
        nodes, agent_ports, public, services, *rest = plain
        by_service = {}
        for id_, (ports, fixed, name_servers, *_) in services.items():
            open_ports = tuple(AllowedNodePort(*fields) for fields in ports)
            by_service[id_] = ServiceEgress(open_ports, fixed, name_servers)
        packed_taken = rest[0] if rest else ()  # a sender may omit this last field
        taken = tuple(AllowedNodePort(*fields) for fields in packed_taken)
        return cls(nodes, agent_ports, tuple(AllowedNodePort(*fields) for fields in public), by_service, taken)

    def for_service(self, service: ServiceId) -> ServiceEgress:
        """Return a service's egress settings, or the defaults."""
        return self.services.get(service, DEFAULT_EGRESS)
