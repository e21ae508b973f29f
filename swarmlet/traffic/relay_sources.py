"""From which nodes a service that names its callers (`allow_from`) takes relays. Pure; the agent derives it.

Rules:
- Only the log and the sender's certificate count. A stolen node can write any caller into a header, or none.
- Voters may, and workers that have a task of a caller. A node that passes a relay on checks its sender likewise.
- Every node may call what it has to serve: published ports and those of the ingress.
- Nobody can check a client's address. So ports that `allow_from` opens to addresses are open to every node.

Decision record 0204.
"""

from swarmlet.model.identity import NodeRole
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.traffic.relay import GuardedTasks


class RelaySources:
    def __init__(self) -> None:
        self._revision = -1
        self._guarded: tuple[GuardedTasks, ...] = ()

    def of(self, state: ClusterState) -> tuple[GuardedTasks, ...]:
        if state.revision != self._revision:
            has_workers = any(each.value.role is NodeRole.NODE for each in state.identities.values())
            found = (_guarded(state, each.value) for each in state.services.values() if has_workers)
            self._revision, self._guarded = state.revision, tuple(filter(None, found))
        return self._guarded


def _guarded(state: ClusterState, service: Service) -> GuardedTasks | None:
    callers = service.spec.allow_from
    if callers is None or any(each.addresses and not each.ports for each in callers):
        return None
    tasks = [each.value for each in state.tasks_of(service.id)]
    open_ports = {port for each in callers if each.addresses for port in each.ports}
    for template in (service.spec.template, *(each.template for each in tasks)):
        open_ports |= {*template.ingress_ports, *(each.target for each in template.ports)}
    nodes = {node for node in state.identities if state.role_of(node) is NodeRole.VOTER}
    for id_, other in state.services.items():
        if any(each.service == id_ or each.network in other.value.networks for each in callers):
            nodes |= {each.value.node for each in state.tasks_of(id_)}
    return GuardedTasks(tuple(each.id for each in tasks), tuple(sorted(open_ports)), tuple(sorted(nodes)))
