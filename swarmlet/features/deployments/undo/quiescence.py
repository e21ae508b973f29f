"""Decide whether returning to a failed deployment's snapshot would lose nothing, so that the cluster may do it unasked.

That needs three facts, and whatever is unknown counts against:

1. The stack was *quiescent* at the snapshot: no task ran but its private database servers.
2. Since then only the deployment's new tasks have started, none of them has settled down to work, and none has any
   other way out of the stack than the network. The cluster's state shows that. `_is_only_way_back` has an exception.
3. Nothing outside the stack has exchanged data with any task, and the servers keep all that they have on disk and
   write only for their clients. The nodes measure that during a `TrafficWatch`, and `traffic` judges their answers.

A name only selects the servers to examine, so it can rule a restore out, but never allow one.

A stop-first service stops its old task anyway. Doing that before the snapshot's last step, rather than after it, is
what makes a typical stack quiescent: otherwise the old task would acknowledge writes that the snapshot lacks.
"""

from collections.abc import Iterator

from swarmlet.features.volumes.core.operations import find_origins
from swarmlet.model.deployments import Deployment, DeploymentStatus, TrafficWatch, WatchStep
from swarmlet.model.ids import service_id, stack_of
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Phase
from swarmlet.model.probation import Probation
from swarmlet.model.rehearsals import DataChange
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.model.spec import MountKind, ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.volume_claims import list_written_volumes, tasks_using, writes_to
from swarmlet.model.volumes import OperationKind, VolumeClass
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, live_report, node_name

WATCH_LEVEL = 2
"""The feature level from which all nodes record traffic, and `Deployment.watch` is stored."""

STOP_WAIT_S = 600.0
"""How long a deployment waits for tasks to stop."""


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


def list_running_servers(inputs: ReconcileInput, deployment: Deployment) -> list[Task]:
    """Return the tasks that may run although the stack is quiescent, and that must therefore be examined."""
    tasks = _list_related_tasks(inputs.state, deployment)
    running_tasks = [task for task in tasks if not _has_ended(inputs, task)]
    return [task for task in running_tasks if _is_private_database(inputs.state, deployment, task)]


def needs_watch(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether a deployment whose snapshot is about to be captured could later be undone with its data."""
    state = inputs.state
    if deployment.watch is not None or state.active_feature_level < WATCH_LEVEL:
        return False
    if state.last_healthy_deployment(deployment) is None:
        return False
    clients = _list_possible_clients(inputs, deployment)
    if deployment.avoids_overlap:
        changed_ids = {service_id(deployment.stack, name) for name in deployment.changed}
        return all(task.service in changed_ids for task in clients)
    return not clients or bool(select_early_stops(inputs, deployment))


def build_watch_step(stored: Versioned[Deployment], step: WatchStep, now: float) -> Transaction:
    """Return the transaction that makes the leader ask the nodes."""
    deployment = stored.value
    watch = TrafficWatch(step=step, since=now, nodes=deployment.watch.nodes if deployment.watch else ())
    return stored.build_update(f"deployment {deployment.number} of {deployment.stack}: {step}", watch=watch)


def build_watch_end(stored: Versioned[Deployment], finding: str, now: float) -> Transaction:
    """Return the transaction that rules the automatic restore out for good. It also ends one that has begun."""
    watch = TrafficWatch(step=WatchStep.ENDED, since=now, finding=finding[:REASON_CHARS_MAX])
    reason = f"deployment {stored.value.number} of {stored.value.stack}: its data may be in use"
    return stored.build_update(reason, is_quiescent=False, watch=watch)


def is_watch_at(deployment: Deployment, *steps: WatchStep) -> bool:
    """Return whether a deployment has a watch, and that is at one of these steps."""
    return deployment.watch is not None and deployment.watch.step in steps


def find_end_of_quiescence(inputs: ReconcileInput, deployment: Deployment) -> str:
    """Return a clause that says why a stack's current deployment is no longer quiescent; empty if it still is.

    The caller must commit that, because the evidence does not last: tasks are deleted, and agents forget.
    """
    if deployment.watch is None:
        return "its traffic was not recorded"
    is_only_way_back = _is_only_way_back(deployment)
    is_on_probation = deployment.status is DeploymentStatus.HEALTHY and _is_undecided(deployment.probation)
    if deployment.status.is_outcome and not (is_only_way_back and is_on_probation):
        return "it has been running"
    for task in _list_related_tasks(inputs.state, deployment):
        if task.created_at < deployment.activated_at and _has_ended(inputs, task):
            continue  # it had ended before the snapshot, or it is a server
        if task.node not in deployment.watch.nodes:
            return f"the traffic on {node_name(inputs.state, task.node)} was not recorded"
        if channel := _find_other_channel(inputs.state, deployment, task):
            return f"{task.service} can reach beyond the stack through {channel}"
        if _is_private_database(inputs.state, deployment, task):
            continue
        if not _is_new_task(deployment, task):
            return f"another task of {task.service} has run meanwhile"
        if _is_at_work(inputs, deployment, task) and not is_only_way_back:
            return f"{task.service} has been at work"
    return ""


def _is_only_way_back(deployment: Deployment) -> bool:
    """Return whether a deployment is an update that a rollback must not undo.

    Without a restore, a harmful one would stay until a person comes. That outweighs the work that its tasks have done
    with no input from outside, which the earlier release can do again.
    """
    return bool(deployment.updates) and deployment.data_change in (DataChange.EXTENDED, DataChange.REWRITTEN)


def _is_undecided(probation: Probation | None) -> bool:
    if probation is None or probation.settled_at:
        return False
    return probation.regression is None or not probation.regression.command


def find_snapshot_flaw(inputs: ReconcileInput, deployment: Deployment) -> str:
    """Return a clause that says why a snapshot lacks more than the new tasks' writes; empty if it does not."""
    if _may_snapshot_lack_writes(inputs, deployment):
        return "the snapshot may lack writes that a database had not saved"
    origins = find_origins(inputs.state)
    for name, ref in deployment.snapshots.items():
        origin = origins.get(ref.volume)
        is_later = origin is not None and origin.step_since >= deployment.activated_at
        if origin and is_later and origin.kind is OperationKind.RESTORE and not origin.converts_database:
            return f"the content of {name} was replaced meanwhile"
    return ""


def _may_snapshot_lack_writes(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether a database that ran during the snapshot may have had acknowledged writes only in its memory."""
    for name, ref in deployment.snapshots.items():
        stored = inputs.state.volumes.get(name)
        report = live_report(inputs, stored.value.node, stored.value) if stored else None
        if report is None or any(info.name == ref.name and info.may_lack_writes for info in report.snapshots):
            return True
    return False


def _is_new_task(deployment: Deployment, task: Task) -> bool:
    """Return whether the deployment itself has started a task, rather than a user or a schedule."""
    name = task.service.removeprefix(f"{deployment.stack}.")
    if deployment.changed.get(name) != task.revision or task.is_one_off:
        return False
    job = deployment.services[name].job
    return job is None or not job.schedule


def _is_at_work(inputs: ReconcileInput, deployment: Deployment, task: Task) -> bool:
    """Return whether a new task has come up. What it then writes is its work, even if no client has asked for it."""
    spec = deployment.services[task.service.removeprefix(f"{deployment.stack}.")]
    status = inputs.observed.status_of(task)
    # A migration counts as ready as soon as it has run for a moment.
    if spec.job is not None or is_init_service(spec) or status is None or not status.ready:
        return False
    has_outlived_the_failure = deployment.status is DeploymentStatus.ROLLING_BACK and not status.early_crashes
    return not status.in_observation or has_outlived_the_failure


def _find_other_channel(state: ClusterState, deployment: Deployment, task: Task) -> str:
    """Name a way in or out of a task that neither its recorded traffic nor the snapshot covers; empty if it has none.

    A task could take files from there, and keep them only in a volume. Its node examines the read-only host paths.
    """
    options = task.template.options
    if options.network is NetworkMode.HOST:
        return "the host's network"
    if options.privileged or options.host_namespaces or options.devices or task.devices:
        return "the host's devices or namespaces"
    for mount in task.template.mounts:
        is_managed = mount.volume_class is VolumeClass.LOCAL
        if mount.is_shared or (mount.volume_class and not is_managed and not mount.read_only):
            return mount.source
        if mount.kind is MountKind.BIND and not mount.read_only:
            return mount.source
    for ref in task.volumes.values():
        stored = state.volumes.get(ref.name)
        # A volume that the deployment has added is detached by the restore, and keeps its data.
        is_added = stored is not None and stored.value.created_at >= deployment.activated_at
        if ref.name not in deployment.snapshots and not is_added and writes_to(task, ref.id):
            return f"the volume {ref.name}, which has no snapshot"
    return ""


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
    """Return whether a task is unchanged, is named like a database server, and is exposed only to its own stack."""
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
