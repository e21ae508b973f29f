"""The egress policy of one node's tasks, as its agent tells it to the traffic process. Pure.

Rules:
- The ports of all nodes are closed to a task, but for the public ones and those that are open to its service.
- `ANY_PORT` leaves the agents' ports closed: these are opened by their numbers alone.
- A fixed address stands for a virtual address, to the tasks of its network alone.

Decision records 0159 and 0161.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from swarmlet.model.ids import Address, ServiceId
from swarmlet.network.protocol.table import ANY_PORT

DNS_PORT = 53
ANY_NODE, OWN_NODE = "", "own"


class OpenPort(NamedTuple):
    host: str
    """An IPv4 address, `ANY_NODE` or `OWN_NODE`."""
    port: int
    """Or `ANY_PORT`."""
    reason: str = ""
    """For people."""
    protocol: str = ""
    """Empty: TCP and UDP."""


class ServiceEgress(NamedTuple):
    open_ports: tuple[OpenPort, ...] = ()
    fixed: Mapping[str, str] = {}
    """Virtual addresses, by the fixed addresses that stand for them in the service's networks."""
    name_servers: tuple[str, ...] = ()
    """Compose's `dns`: asked instead of the node's, for names that are not the cluster's."""


NOTHING_ASKED = ServiceEgress()


class EgressPolicy(NamedTuple):
    nodes: tuple[str, ...] = ()
    """Their IPv4 addresses, floating ones included."""
    agent_ports: tuple[int, ...] = ()
    public: tuple[OpenPort, ...] = ()
    """Published ports, and those of the ingress."""
    services: Mapping[ServiceId, ServiceEgress] = {}
    """Those with tasks on this node."""

    @classmethod
    def unpack(cls, plain: tuple[Any, ...]) -> "EgressPolicy":
        nodes, agent_ports, public, services, *_ = plain
        found = {
            id_: ServiceEgress(tuple(OpenPort(*each) for each in ports), fixed, name_servers)
            for id_, (ports, fixed, name_servers, *_) in services.items()
        }
        return cls(nodes, agent_ports, tuple(OpenPort(*each) for each in public), found)

    def of(self, service: ServiceId) -> ServiceEgress:
        return self.services.get(service, NOTHING_ASKED)

    def opening(self, service: ServiceId, to: Address, protocol: str, *, is_own_node: bool) -> OpenPort | None:
        """What lets a task of the service through to a node's port; None where the port is closed to it."""
        hosts = {ANY_NODE, to.host, *([OWN_NODE] if is_own_node else [])}
        ports = {to.port} if to.port in self.agent_ports else {to.port, ANY_PORT}
        for each in (*self.public, *self.of(service).open_ports):
            if each.host in hosts and each.port in ports and each.protocol in ("", protocol):
                return each
        return None
