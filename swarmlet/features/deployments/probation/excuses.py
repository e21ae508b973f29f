"""Find the troubles of the cluster that explain a stack's failures, so that its release is not blamed for them.

Each has an alert of its own.
"""

from swarmlet.features.volumes.core.health import UNAVAILABLE_KINDS, FaultKind, find_faults
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.objects import DesiredTaskState, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.controllers.census import is_ready, list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput

AFTERMATH_S = 300.0
"""How long tasks may take to move, restart and reconnect after a disturbance."""


def is_disturbed(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether something else keeps a healthy deployment from working, or has just done so."""
    stack = deployment.stack
    services = list_services(inputs.state, stack)
    return (
        _has_any_node_changed(inputs, since=max(deployment.ended_at, inputs.now - AFTERMATH_S))
        or _is_data_disturbed(inputs, stack)
        or any(_is_service_disturbed(inputs, service) for service in services)
        or _is_neighbour_down(inputs, stack, services)
    )


def is_down(inputs: ReconcileInput, service: Service) -> bool:
    """Return whether a service has tasks that should serve, and none of them is ready."""
    tasks = [task for task in _list_wanted_tasks(inputs, service) if task.final_exit_code is None and not task.run]
    return bool(tasks) and not any(is_ready(inputs.observed, task) for task in tasks)


def _has_any_node_changed(inputs: ReconcileInput, since: float) -> bool:
    """Return whether a node is failing, or has come or gone since a time. Any node may relay a stack's connections."""
    for stored in inputs.state.nodes.values():
        node = stored.value
        is_failing = node.status is NodeStatus.UP and inputs.observed.liveness(node.id) is not Liveness.ALIVE
        if is_failing or node.status_since > since:
            return True
    return False


def _is_data_disturbed(inputs: ReconcileInput, stack: StackName) -> bool:
    for stored in inputs.state.volume_operations.values():
        operation = stored.value
        is_recent = not operation.is_finished or inputs.now - operation.step_since < AFTERMATH_S
        if operation.stack == stack and is_recent and operation.kind in (OperationKind.MOVE, OperationKind.FAILOVER):
            return True
    mounted_names = set[str]()
    for service in list_services(inputs.state, stack):
        for task in _list_wanted_tasks(inputs, service):
            mounted_names.update(ref.name for ref in task.volumes.values())
    for name in mounted_names & inputs.state.volumes.keys():
        faults = find_faults(inputs, inputs.state.volumes[name].value)
        if any(fault.kind in (*UNAVAILABLE_KINDS, FaultKind.DISK_FULL) for fault in faults):
            return True
    return False


def _is_service_disturbed(inputs: ReconcileInput, service: Service) -> bool:
    if service.hold:
        return True
    if service.spec.job is not None:
        return False
    if service.is_stopped:
        return True
    node_ids = {task.node for task in _list_wanted_tasks(inputs, service)}
    if any(_is_node_impaired(inputs, node_id) for node_id in node_ids):
        return True
    # A node that stays away excuses nothing for as long as other replicas serve.
    is_any_away = any(inputs.observed.liveness(node_id) is not Liveness.ALIVE for node_id in node_ids)
    return is_any_away and is_down(inputs, service)


def _is_node_impaired(inputs: ReconcileInput, node_id: NodeId) -> bool:
    node = inputs.observed.nodes.get(node_id)
    if node is None or node.liveness is not Liveness.ALIVE:
        return False
    problems = node.node_problems
    disk = problems.readings.disk
    return problems.disk_failed or bool(problems.engine) or (disk is not None and not disk.full_in_s)


def _is_neighbour_down(inputs: ReconcileInput, stack: StackName, services: list[Service]) -> bool:
    """Return whether a service of another stack that shares a network, such as a common database, is down."""
    networks = set[str]()
    for service in services:
        networks.update(service.networks)
    for stored in inputs.state.services.values():
        other = stored.value
        if other.stack != stack and not networks.isdisjoint(other.networks) and is_down(inputs, other):
            return True
    return False


def _list_wanted_tasks(inputs: ReconcileInput, service: Service) -> list[Task]:
    tasks = (stored.value for stored in inputs.state.tasks_of(service.id))
    return [task for task in tasks if task.desired is DesiredTaskState.RUN]
