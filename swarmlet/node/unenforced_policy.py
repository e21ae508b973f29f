"""Handle `networks` and `allow_from` on a node that cannot enforce network policy. No I/O.

This applies to nodes without root or without service IPs. To avoid exposing tasks silently, such a node:

- creates no containers for a service whose networks are all internal (existing ones keep running);
- reports every service whose tasks are more reachable than its Compose file specifies.
"""

from swarmlet.model.ids import NodeId
from swarmlet.model.objects import DesiredTaskState, Service
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.state import ClusterState
from swarmlet.node.runtime.interface import ContainerFailed

SERVICES_SHOWN_MAX = 5
CAUSE = "this node can't enforce network policy, since it runs rootless or without proxy.service_addresses"


def reject_isolated_service(service: Service) -> None:
    """Raise `ContainerFailed` if the service needs network isolation, which this node cannot enforce."""
    if service.spec.isolated and _is_bridged(service):
        raise ContainerFailed(
            f"its networks are internal, and {CAUSE}: keep it off this node with a placement constraint"
        )


def unenforced_policy_problems(state: ClusterState, node: NodeId) -> list[str]:
    """Return a problem message naming the local services whose network policy is not enforced, if any."""
    running_ids = {task.service for task in state.tasks_on(node) if task.desired is DesiredTaskState.RUN}
    services = [state.services[id_].value for id_ in sorted(running_ids & state.services.keys())]
    bridged_services = [service for service in services if _is_bridged(service)]
    network_sets = {frozenset(service.networks) for service in bridged_services}

    # A service is exposed if it restricts its callers, or if some other local service shares no network with it.
    exposed_ids = []
    for service in bridged_services:
        restricts_callers = service.spec.isolated or service.spec.allow_from is not None
        if restricts_callers or any(networks.isdisjoint(service.networks) for networks in network_sets):
            exposed_ids.append(service.id)
    if not exposed_ids:
        return []

    names = ", ".join(exposed_ids[:SERVICES_SHOWN_MAX])
    if len(exposed_ids) > SERVICES_SHOWN_MAX:
        names += " and others"
    return [f"'networks' and 'allow_from' don't isolate {names} from other tasks: {CAUSE}"]


def _is_bridged(service: Service) -> bool:
    return service.spec.template.options.network is NetworkMode.BRIDGE
