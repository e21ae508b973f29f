"""From which nodes a service that names its callers (`allow_from`) takes relays. Pure; the agent derives it.

Rules:
- Only the log and the sender's certificate count. A stolen node can write any caller into a header, or none.
- Voters may, and workers that have a task of a caller. A node that passes a relay on checks its sender likewise.
- Every node may call what it has to serve: published ports and those of the ingress.
- Nobody can check a client's address. So ports that `allow_from` opens to addresses are open to every node.

Decision record 0204.
"""

from functools import cached_property

from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.network.proxy.relay import GuardedTasks


class RelaySources:
    def __init__(self) -> None:
        self._revision = -1
        self._guarded: tuple[GuardedTasks, ...] = ()

    def of(self, state: ClusterState) -> tuple[GuardedTasks, ...]:
        if state.revision != self._revision:
            has_workers = any(each.value.role is NodeRole.NODE for each in state.identities.values())
            nodes = _CallerNodes(state)
            found = (_guarded(state, each.value, nodes) for each in state.services.values() if has_workers)
            self._revision, self._guarded = state.revision, tuple(filter(None, found))
        return self._guarded


class _CallerNodes:
    """Of one state. Each answer is derived once: the agent's loop waits for this at every change."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._of_networks: dict[str, set[NodeId]] = {}
        self._of_services: dict[ServiceId, set[NodeId]] = {}

    @cached_property
    def voters(self) -> set[NodeId]:
        return {node for node in self._state.identities if self._state.role_of(node) is NodeRole.VOTER}

    def of_service(self, id_: ServiceId) -> set[NodeId]:
        if id_ not in self._of_services:
            tasks = self._state.all_tasks_of(id_) if id_ in self._state.services else ()
            self._of_services[id_] = {each.value.node for each in tasks}
        return self._of_services[id_]

    def of_network(self, name: str) -> set[NodeId]:
        if name not in self._of_networks:
            self._of_networks[name] = {node for id_ in self._members.get(name, ()) for node in self.of_service(id_)}
        return self._of_networks[name]

    @cached_property
    def _members(self) -> dict[str, list[ServiceId]]:
        members: dict[str, list[ServiceId]] = {}
        for id_, each in self._state.services.items():
            for name in each.value.networks:
                members.setdefault(name, []).append(id_)
        return members


def _guarded(state: ClusterState, service: Service, known: _CallerNodes) -> GuardedTasks | None:
    callers = service.spec.allow_from
    if callers is None or any(each.addresses and not each.ports for each in callers):
        return None
    tasks = [each.value for each in state.all_tasks_of(service.id)]
    open_ports = {port for each in callers if each.addresses for port in each.ports}
    for template in (service.spec.template, *(each.template for each in tasks)):
        open_ports |= {*template.ingress_ports, *(each.target for each in template.ports)}
    nodes = set(known.voters)
    for each in callers:
        nodes |= known.of_network(each.network) if each.network else known.of_service(ServiceId(each.service))
    return GuardedTasks(tuple(each.id for each in tasks), tuple(sorted(open_ports)), tuple(sorted(nodes)))
