"""Decide whether returning to a failed deployment's snapshot would lose nothing, so that the cluster may do it unasked.

That needs two facts. The stack was *quiescent* at the snapshot: no task ran but database servers that only this stack
can reach, and those change nothing without a client. And no task has served since. Whatever is unknown counts against.

A stop-first service stops its old task anyway. Doing that before the snapshot's last step, rather than after it, is
what makes a typical stack quiescent: otherwise the old task would acknowledge writes that the snapshot lacks.
"""

from collections.abc import Iterator

from swarmlet.features.volumes.core.cluster import is_available, live_report
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import service_id, stack_of
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Phase
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_written_volumes, tasks_using
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import list_services


def select_early_stops(inputs: ReconcileInput, deployment: Deployment) -> list[Service]:
    """Return the services whose old tasks stop before the snapshot, or none if that leaves another client running."""
    services = {}
    for task in _list_possible_clients(inputs, deployment):
        stored = inputs.state.services.get(task.service)
        if stored is None or task.run or not _is_replaced_at_once(inputs.state, deployment, stored.value):
            return []
        services[task.service] = stored.value
    return list(services.values())


def is_pulling(inputs: ReconcileInput, service: Service) -> bool:
    """Return whether the node of a service's old task is still pulling the new image, before which it does not stop."""
    template = service.spec.template
    for stored in inputs.state.tasks_of(service.id):
        task = stored.value
        if not task.needs_prepull(template) or not is_available(inputs, task.node):
            continue
        facts = inputs.observed.nodes[task.node].facts
        # A pull that has ended has an entry, whether or not it has succeeded.
        if facts is not None and facts.prepulls is not None and image_name_hash(template.image) not in facts.prepulls:
            return True
    return False


def is_any_client_stopping(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether a task that keeps the stack from being quiescent is being stopped by a node that is up."""
    tasks = _list_possible_clients(inputs, deployment)
    return any(task.desired is DesiredTaskState.STOP and is_available(inputs, task.node) for task in tasks)


def is_quiescent(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether no task runs that could change the data of a deployment's snapshot."""
    return not _list_possible_clients(inputs, deployment)


def list_next_generations(state: ClusterState, deployment: Deployment) -> dict[str, int]:
    """Return the value of `Deployment.next_generations` for a deployment whose tasks have not started."""
    generations = dict[str, int]()
    for name in deployment.changed:
        for stored in state.tasks_of(service_id(deployment.stack, name)):
            slot = _name_slot(stored.value)
            generations[slot] = max(generations.get(slot, 0), stored.value.generation + 1)
    return generations


def loses_nothing(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether nobody has been told of a write since the snapshot of a stack's current deployment."""
    if not deployment.is_quiescent or _may_snapshot_lack_writes(inputs, deployment):
        return False
    for task in _list_related_tasks(inputs.state, deployment):
        if _is_private_database(inputs.state, deployment, task):
            continue
        if task.created_at < deployment.activated_at and _has_ended(inputs, task):
            continue  # it had ended before the snapshot, since the stack was quiescent then
        if not _is_new_task(deployment, task) or not _has_never_served(inputs, deployment, task):
            return False
    return True


def has_quiescence_ended(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether a task is known to have served since the snapshot, or another one than a new task has started.

    The caller must commit that, because the evidence does not last. Tasks are deleted, and an agent that starts and
    finds no container reports that the task was never ready.
    """
    if deployment.status is DeploymentStatus.HEALTHY:
        return True
    for task in _list_related_tasks(inputs.state, deployment):
        if task.created_at < deployment.activated_at or _is_private_database(inputs.state, deployment, task):
            continue
        status = inputs.observed.status_of(task)
        may_have_served = status is not None and not status.never_ready
        if may_have_served or not _is_new_task(deployment, task):
            return True
    return False


def _may_snapshot_lack_writes(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether a database that ran during the snapshot may have had acknowledged writes only in its memory."""
    for name, ref in deployment.snapshots.items():
        stored = inputs.state.volumes.get(name)
        report = live_report(inputs, stored.value.node, stored.value) if stored else None
        if report is None or any(info.name == ref.name and info.may_lack_writes for info in report.snapshots):
            return True
    return False


def _is_new_task(deployment: Deployment, task: Task) -> bool:
    name = task.service.removeprefix(f"{deployment.stack}.")
    return deployment.changed.get(name) == task.revision and not task.is_one_off


def _has_never_served(inputs: ReconcileInput, deployment: Deployment, task: Task) -> bool:
    """Return whether a new task's node confirms that no client has reached it, nor an earlier task in its slot."""
    # Clients reach a task on the host's network without the proxy, which would wait until it is ready.
    if task.template.options.network is NetworkMode.HOST:
        return False
    # Only the first new task of a slot can vouch for it, because a replaced task is soon deleted.
    if task.generation > deployment.next_generations.get(_name_slot(task), 0):
        return False
    status = inputs.observed.status_of(task)
    return status is not None and status.never_ready and is_available(inputs, task.node)


def _name_slot(task: Task) -> str:
    return f"{task.service}.{task.slot}"


def _is_replaced_at_once(state: ClusterState, deployment: Deployment, service: Service) -> bool:
    """Return whether a service's rollout begins by stopping its only task, so that the stop adds no downtime."""
    spec = service.spec
    is_single = spec.mode is ServiceMode.REPLICATED and spec.replicas == 1 and spec.job is None
    declares_stop_first = spec.rollout.update.order is UpdateOrder.STOP_FIRST and not spec.rollout.blue_green
    is_stop_first = declares_stop_first or bool(list_written_volumes(state, service))
    # While a dependency such as a migration is deployed, the old task goes on serving.
    awaits_dependency = not spec.depends_on.keys().isdisjoint(deployment.changed)
    return bool(service.hold) and is_single and is_stop_first and not awaits_dependency


def _list_possible_clients(inputs: ReconcileInput, deployment: Deployment) -> list[Task]:
    """Return the tasks that may be running, and that may write to the stack's data or ask a database to."""
    tasks = []
    for task in _list_related_tasks(inputs.state, deployment):
        if not _has_ended(inputs, task) and not _is_private_database(inputs.state, deployment, task):
            tasks.append(task)
    return tasks


def _list_related_tasks(state: ClusterState, deployment: Deployment) -> Iterator[Task]:
    """Yield the stack's stored tasks, and those of other stacks that mount its volumes."""
    for stored in state.tasks.values():
        if stack_of(stored.value.service) == deployment.stack:
            yield stored.value
    for task in tasks_using(state, deployment.snapshots):
        if stack_of(task.service) != deployment.stack:
            yield task


def _is_private_database(state: ClusterState, deployment: Deployment, task: Task) -> bool:
    """Return whether a task is an unchanged database server to which only its stack's own tasks can connect."""
    unchanged_names = set(deployment.database_servers).difference(deployment.changed)
    is_server = any(task.service == service_id(deployment.stack, name) for name in unchanged_names)
    if not is_server or task.run or task.service not in state.services:
        return False

    service = state.services[task.service].value
    # A restore restarts every service, which a server without a volume survives with none of its data.
    if not list_written_volumes(state, service):
        return False
    template = task.template
    if template.ports or service.spec.ingress or template.options.network is NetworkMode.HOST:
        return False
    own_ids = {member.id for member in list_services(state, deployment.stack)}
    for id_, stored in state.services.items():
        if id_ not in own_ids and not service.networks.keys().isdisjoint(stored.value.networks):
            return False
    return True


def _has_ended(inputs: ReconcileInput, task: Task) -> bool:
    """Return whether a task is known to have ended for good. One on a silent node may still be running."""
    if task.final_exit_code is not None:
        return True
    status = inputs.observed.status_of(task)
    return status is not None and status.phase in (Phase.STOPPED, Phase.EXITED)
