"""Derives which nodes may relay (proxy) connections to the tasks of a service with a network policy. No I/O.

- Only committed state and the sender's certificate count. A compromised node can claim any caller in a header, or none.
- Voters are allowed, and so are workers that run a task of an allowed caller. A node that forwards a relay checks its
  sender in the same way.
- Every node may connect to the ports that it must serve: published ports and ingress backends.
- A client's address cannot be verified, so ports that `allow_from` opens to addresses are open to every node.
"""

from functools import cached_property

from swarmlet.dataplane.proxy.relay import RelayRestriction
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState


class AllowedRelaySources:
    """The nodes that may relay connections to each service with a network policy, cached per state revision."""

    def __init__(self) -> None:
        self._revision = -1
        self._restrictions: tuple[RelayRestriction, ...] = ()

    def derive_relay_restrictions(self, state: ClusterState) -> tuple[RelayRestriction, ...]:
        """Return the tasks, open ports and allowed nodes of each service with a network policy."""
        if state.revision != self._revision:
            has_workers = any(identity.value.role is NodeRole.NODE for identity in state.identities.values())
            restrictions = []
            if has_workers:  # only workers are restricted, so a cluster of voters needs no rules
                caller_nodes = _CallerNodes(state)
                for stored in state.services.values():
                    restriction = _build_restriction(state, stored.value, caller_nodes)
                    if restriction is not None:
                        restrictions.append(restriction)
            self._restrictions = tuple(restrictions)
            self._revision = state.revision
        return self._restrictions


class _CallerNodes:
    """The nodes that run each service's or network's tasks in one state, cached to keep the event loop fast."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._nodes_by_network: dict[str, set[NodeId]] = {}
        self._nodes_by_service: dict[ServiceId, set[NodeId]] = {}

    @cached_property
    def voters(self) -> set[NodeId]:
        """The ids of all Raft voters."""
        return {node for node in self._state.identities if self._state.role_of(node) is NodeRole.VOTER}

    def of_service(self, id_: ServiceId) -> set[NodeId]:
        """Return the nodes that run a task of the service."""
        if id_ not in self._nodes_by_service:
            tasks = self._state.all_tasks_of(id_) if id_ in self._state.services else ()
            self._nodes_by_service[id_] = {stored.value.node for stored in tasks}
        return self._nodes_by_service[id_]

    def of_network(self, name: str) -> set[NodeId]:
        """Return the nodes that run a task in the network."""
        if name not in self._nodes_by_network:
            nodes: set[NodeId] = set()
            for service in self._services_by_network.get(name, ()):
                nodes |= self.of_service(service)
            self._nodes_by_network[name] = nodes
        return self._nodes_by_network[name]

    @cached_property
    def _services_by_network(self) -> dict[str, list[ServiceId]]:
        members: dict[str, list[ServiceId]] = {}
        for id_, stored in self._state.services.items():
            for name in stored.value.networks:
                members.setdefault(name, []).append(id_)
        return members


def _build_restriction(state: ClusterState, service: Service, caller_nodes: _CallerNodes) -> RelayRestriction | None:
    """Return which nodes may connect to a service's tasks on which ports, or None if all nodes may use all ports."""
    callers = service.spec.allow_from
    # A rule that allows client addresses on every port cannot be enforced here, since any node could claim such a
    # client.
    if callers is None or any(caller.addresses and not caller.ports for caller in callers):
        return None
    tasks = [stored.value for stored in state.all_tasks_of(service.id)]

    # These ports are open to every node: those allowed for client addresses, which a node could forge, and published
    # and ingress ports, for which every node forwards traffic.
    open_ports: set[int] = set()
    for caller in callers:
        if caller.addresses:
            open_ports.update(caller.ports)
    for template in (service.spec.template, *(task.template for task in tasks)):
        open_ports.update(template.ingress_ports)
        open_ports.update(port.target for port in template.ports)

    # The other ports are open to voters, and to the nodes that run a task of an allowed caller.
    nodes = set(caller_nodes.voters)
    for caller in callers:
        if caller.network:
            nodes |= caller_nodes.of_network(caller.network)
        else:
            nodes |= caller_nodes.of_service(ServiceId(caller.service))
    return RelayRestriction(tuple(task.id for task in tasks), tuple(sorted(open_ports)), tuple(sorted(nodes)))
