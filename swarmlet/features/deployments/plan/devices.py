"""Refuse a deploy whose service needs a host device that no eligible node has.

Only a certain absence refuses. A node that is down or has not reported, or a server that a pool would create, may have
the device. The service's tasks then wait for it, like any task that the scheduler cannot place.
"""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.model.host_devices import list_missing_devices, list_required_devices
from swarmlet.model.ids import StackName
from swarmlet.model.objects import NodeStatus, Service
from swarmlet.model.observed import Liveness
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.refusals import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.controllers.census import list_services


def require_devices(snapshot: ClusterSnapshot, after: ClusterState, stack: StackName) -> None:
    """Raise `AdmissionError` if the new tasks of a deploy would find their devices on no node."""
    if snapshot.state.node_pools:
        return
    refusals = []
    for service in list_services(after, stack):
        if _needs_new_tasks(snapshot.state, service) and (refusal := _find_refusal(snapshot, service)):
            refusals.append(refusal)
    if refusals:
        raise AdmissionError(*refusals)


def _needs_new_tasks(before: ClusterState, service: Service) -> bool:
    """Return whether a deploy starts or replaces a service. An unplugged device must not block the others."""
    spec = service.spec
    if service.is_stopped or (spec.mode is ServiceMode.REPLICATED and spec.replicas == 0):
        return False
    stored = before.services.get(service.id)
    return stored is None or stored.value.revision != service.revision or stored.value.spec.placement != spec.placement


def _find_refusal(snapshot: ClusterSnapshot, service: Service) -> AdmissionRefusal | None:
    """Return the refusal if each eligible node is known to lack one of a service's devices."""
    keys_by_path = list_required_devices(service.spec.template)
    if not keys_by_path:
        return None
    missing_by_node = {}
    for node_id, stored in snapshot.state.nodes.items():
        if stored.value.status is NodeStatus.LEFT or snapshot.eligibility.ineligibility_reason(service.spec, node_id):
            continue
        observed = snapshot.observed.nodes.get(node_id)
        if observed is None or observed.liveness is not Liveness.ALIVE:
            return None  # it may be down to get the device
        missing_paths = list_missing_devices(keys_by_path, observed.host_paths)
        if not missing_paths:
            return None
        missing_by_node[stored.value.name] = set(missing_paths)
    if not missing_by_node:
        return None  # the constraints match no node, which the plan reports

    node_names = format_name_list(sorted(missing_by_node))
    if paths := sorted(set.intersection(*missing_by_node.values())):
        cause = f"{format_name_list(paths)}, which no eligible node has ({node_names})"
    else:
        paths = sorted(set.union(*missing_by_node.values()))
        cause = f"{format_name_list(paths)}, which no eligible node has together ({node_names})"
    key = keys_by_path[paths[0]]
    remedy = f"Attach the device or load its driver, or remove it from '{key.partition('.')[0]}'."
    message = f"'{service.id}' needs {cause}. {remedy}"
    return AdmissionRefusal("missing-device", service.key, message, RefusalKind.CONFLICT, key)
