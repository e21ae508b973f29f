"""What a node does about `networks` and `allow_from` where it can't write the kernel's rules for its containers. Pure.

That is a node without root, or without virtual addresses. Nothing is to be open without anybody being told:
- It makes no container of a service whose networks are all internal. One that is there already runs on.
- It reports each service whose tasks are open to more than its file says.
"""

from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Desired, Service
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import ContainerFailed

NAMED_MAX = 5
CAUSE = "this node has no firewall rules for tasks, since it runs without root or without proxy.virtual_addresses"


def check_not_isolated(service: Service) -> None:
    """Raises `ContainerFailed`."""
    if service.spec.isolated and _is_bridged(service):
        raise ContainerFailed(f"its networks are internal, and {CAUSE}: keep it off this node by a constraint")


def unfenced_services(state: ClusterState, node: NodeId) -> list[str]:
    """As a problem of the node."""
    ids = {task.service for task in state.tasks_on(node) if task.desired is Desired.RUN} & state.services.keys()
    here = [*filter(_is_bridged, (state.services[id_].value for id_ in sorted(ids)))]
    memberships = {frozenset(each.networks) for each in here}
    found = [
        each.id
        for each in here
        if each.spec.isolated
        or each.spec.allow_from is not None
        or any(other.isdisjoint(each.networks) for other in memberships)
    ]
    names = ", ".join(found[:NAMED_MAX]) + (" and others" if len(found) > NAMED_MAX else "")
    return [f"'networks' and 'allow_from' don't keep other tasks from {names}: {CAUSE}"] if found else []


def _is_bridged(service: Service) -> bool:
    return service.spec.template.options.network is NetworkMode.BRIDGE
