"""Dry-run plans: simulate a write to the cluster state, and describe its effects without applying it."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import FieldChangeView
from swarmlet.api.schema.stacks import ImagePlanView, PlanView, RelativeMountView, ServicePlanView, TaskPlanView
from swarmlet.api.service_views import format_service_mode, port_views
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.plan.distance_warnings import distance_warnings
from swarmlet.features.deployments.plan.volume_changes import describe_volume_changes
from swarmlet.features.volumes.core.forecast import forecast_operations
from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.objects import SERVICES, DesiredTaskState, Service, Task
from swarmlet.model.observed import Phase
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.written_values import ALL_VALUES
from swarmlet.workloads.admission.volume_warnings import volume_warnings
from swarmlet.workloads.controllers.census import job_progress
from swarmlet.workloads.controllers.stacks.commands import services_of_stack
from swarmlet.workloads.controllers.stacks.diff import ServiceChange, diff_services
from swarmlet.workloads.controllers.stacks.dry_run import DryRun, simulate_deploy
from swarmlet.workloads.controllers.view.task import SlotKey, slot_key
from swarmlet.workloads.encryption.sources import load_written_values
from swarmlet.workloads.encryption.templates import decrypt_spec

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.compose.parse_context import RelativeMount

PHASES_WITH_IMAGE = frozenset(Phase) - {Phase.PENDING, Phase.PULLING}
"""The phases in which a task's node has already pulled the task's image."""


def plan_change(
    snapshot: ClusterSnapshot,
    vault: Vault,
    transaction: Transaction,
    parsed: "ParsedStack | None",
    reveals: bool = False,
) -> PlanView:
    """Simulate a transaction and describe its effects. This can take seconds, so call it in a thread.

    Args:
        parsed: The parsed Compose file, if the change is a deploy.
        reveals: Also show the changed values that came from variables or env files.
    """
    state = snapshot.state
    keys = [operation.key for operation in transaction.operations]
    written_services = {ServiceId(key.removeprefix(SERVICES)) for key in keys if key.startswith(SERVICES)}

    # The plan has no stack if the change writes the services of none, or of several as a rotated secret may.
    stacks = {parsed.spec.name} if parsed else {service.partition(".")[0] for service in written_services}
    stack = StackName(min(stacks) if len(stacks) == 1 else "")
    planned_services = written_services | services_of_stack(state, stack).keys()
    simulation = _simulate(snapshot, transaction, planned_services)

    # Problems, and task changes in other services, may have another cause. A simulation without the change shows that.
    changed_tasks = simulation.changed_tasks.values()
    changes_other_services = any(task.service not in planned_services for task in changed_tasks)
    baseline = None
    if simulation.problems or changes_other_services:
        baseline = _simulate(snapshot, transaction=None, watched_services=())

    # A plan without a stack, as for a drain, covers every service that the change affects.
    settled = simulation.settled
    if not stack:
        planned_services = written_services | _affected_services(simulation, baseline)
        settled = settled and planned_services.isdisjoint(simulation.problems)

    before = _decrypt_services(state, vault, planned_services)
    after = _decrypt_services(simulation.after, vault, planned_services)
    new_files = parsed.compose_texts if parsed else ()
    written = load_written_values(state, vault, state.list_activated_deployments(stack), new_files)
    changes = diff_services(before, after, ALL_VALUES if reveals else written)
    starting_tasks = [task for task in simulation.surviving_tasks.values() if task.service in planned_services]
    return PlanView(
        stack=stack,
        revision=state.revision,
        changes=bool(keys),
        summary=transaction.reason,
        settled=settled,
        truncated=simulation.truncated,
        services=[_describe_service_change(simulation, change) for change in changes],
        tasks=_describe_task_changes(snapshot, simulation, planned_services),
        other_stacks=_changes_in_other_stacks(snapshot, simulation, baseline, planned_services),
        volumes=describe_volume_changes(snapshot, simulation.after, transaction, planned_services),
        images=_describe_image_pulls(snapshot, starting_tasks),
        relative_mounts=[_relative_mount_view(stack, mount) for mount in parsed.relative_mounts] if parsed else [],
        warnings=[
            *volume_warnings(state, stack, transaction),
            *distance_warnings(snapshot, simulation.after, stack),
            *(warning.describe() for warning in (parsed.warnings if parsed else ())),
        ],
    )


def _simulate(
    snapshot: ClusterSnapshot, transaction: Transaction | None, watched_services: Collection[ServiceId]
) -> DryRun:
    """Run the controllers on a copy of the state, with the transaction applied, until the watched services converge."""
    return simulate_deploy(
        snapshot.state,
        snapshot.observed,
        transaction,
        watched_services,
        snapshot.now,
        snapshot.voters,
        forecast_operations,
    )


def _relative_mount_view(stack: StackName, mount: "RelativeMount") -> RelativeMountView:
    return RelativeMountView.from_sources(mount, service=f"{stack}.{mount.service}")


def _decrypt_services(state: ClusterState, vault: Vault, ids: set[ServiceId]) -> dict[ServiceId, Versioned[Service]]:
    """Return the given services that exist in a state, with their specs decrypted so that they can be compared."""
    services = {}
    for id_ in ids & state.services.keys():
        stored = state.services[id_]
        spec = decrypt_spec(state, vault, id_, stored.value.spec)
        services[id_] = Versioned(stored.value.model_copy(update={"spec": spec}), stored.revision, stored.created)
    return services


def _affected_services(simulation: DryRun, baseline: DryRun | None) -> set[ServiceId]:
    """Return the services whose tasks start or stop, or that gain a problem, because of the change alone.

    `baseline` is the simulation without the change, whose effects are left out.
    """
    baseline_tasks = baseline.changed_tasks if baseline else {}
    existing_problems = baseline.problems if baseline else {}
    with_task_changes = {task.service for id_, task in simulation.changed_tasks.items() if id_ not in baseline_tasks}
    return with_task_changes | (simulation.problems.keys() - existing_problems.keys())


def _describe_service_change(simulation: DryRun, change: ServiceChange) -> ServicePlanView:
    """Describe how a service is created, updated or removed, with its task counts before and after."""
    service = change.after or change.before
    assert service is not None, "a change is about a service that was or will be"
    problem = simulation.problems.get(change.service)
    tasks_before, _ = _task_counts(simulation.before, change.before)
    tasks_after, desired = _task_counts(simulation.after, change.after)
    return ServicePlanView.from_sources(
        change,
        service.spec,
        problem,
        id=change.service,
        fields=[FieldChangeView.from_sources(field) for field in change.fields],
        image=service.spec.template.image,
        mode=format_service_mode(service.spec),
        tasks_before=tasks_before,
        tasks_after=tasks_after,
        desired=desired,
        ports=port_views(change.after.spec.template) if change.after else [],
        problem=problem.message if problem else "",
    )


def _task_counts(state: ClusterState, service: Service | None) -> tuple[int, int]:
    """Return a service's current and desired task count, or for a job its completion counts."""
    if service is None:
        return 0, 0
    if service.spec.job is not None:
        progress = job_progress(state, service)
        return progress.ready, progress.desired
    running = sum(task.value.desired is DesiredTaskState.RUN for task in state.tasks_of(service.id))
    has_replica_count = service.spec.mode is ServiceMode.REPLICATED and not service.is_stopped
    return running, state.desired_replicas_of(service) if has_replica_count else running


def _describe_task_changes(
    snapshot: ClusterSnapshot, simulation: DryRun, planned_services: Collection[ServiceId]
) -> list[TaskPlanView]:
    """Describe the tasks that stop, and the new tasks that are still running at the end of the simulation.

    A new task in the slot of a stopped one is shown as a single replacement.
    """
    stopped = [task for task in simulation.stopped.values() if task.service in planned_services]
    stopped_by_slot = {(task.service, _find_slot_key(simulation, task)): task for task in stopped}
    views: list[TaskPlanView] = []
    replaced_ids: set[TaskId] = set()
    for task in simulation.surviving_tasks.values():
        if task.service in planned_services:
            replaced = stopped_by_slot.get((task.service, _find_slot_key(simulation, task)))
            if replaced:
                replaced_ids.add(replaced.id)
            views.append(_describe_start(snapshot, task, replaced))
    views += [_describe_stop(snapshot, task) for task in stopped if task.id not in replaced_ids]
    return sorted(views, key=lambda view: (view.service, view.slot, view.node, view.action))


def _find_slot_key(simulation: DryRun, task: Task) -> SlotKey:
    """Return the key that a task shares with its replacement, which depends on the mode of its service."""
    for state in (simulation.after, simulation.before):  # a removed service exists only in the earlier state
        if task.service in state.services:
            return slot_key(task, state.services[task.service].value.spec.mode)
    return slot_key(task, ServiceMode.REPLICATED)


def _describe_start(snapshot: ClusterSnapshot, task: Task, replaced: Task | None) -> TaskPlanView:
    if replaced is None:
        return _task_plan_view(snapshot, task, action="create")
    return _task_plan_view(snapshot, task, action="replace", replaces=replaced.id, reason=replaced.stop_reason)


def _describe_stop(snapshot: ClusterSnapshot, task: Task) -> TaskPlanView:
    return _task_plan_view(snapshot, task, action="stop", task_id=task.id, reason=task.stop_reason)


def _task_plan_view(
    snapshot: ClusterSnapshot, task: Task, action: str, *, replaces: str = "", task_id: str = "", reason: str = ""
) -> TaskPlanView:
    """Build one row of the plan's tasks. `task_id` is given only for an existing task, and not for a simulated one."""
    node = snapshot.node_name(task.node)
    return TaskPlanView.from_sources(
        task, node=node, image=task.template.image, action=action, replaces=replaces, task=task_id, reason=reason
    )


def _changes_in_other_stacks(
    snapshot: ClusterSnapshot, simulation: DryRun, baseline: DryRun | None, planned_services: Collection[ServiceId]
) -> list[TaskPlanView]:
    """List task changes in other stacks, except those in `baseline`, which is the simulation without the change."""
    baseline_tasks = baseline.changed_tasks if baseline else {}
    views = []
    for id_, task in simulation.stopped.items():
        if task.service not in planned_services and id_ not in baseline_tasks:
            views.append(_describe_stop(snapshot, task))
    for id_, task in simulation.surviving_tasks.items():
        if task.service not in planned_services and id_ not in baseline_tasks:
            views.append(_describe_start(snapshot, task, replaced=None))
    return views


def _describe_image_pulls(snapshot: ClusterSnapshot, tasks: Iterable[Task]) -> list[ImagePlanView]:
    """List the images that the new tasks need, each with the nodes that would have to pull it."""
    images_by_node = _known_images(snapshot)
    pulling_nodes: dict[tuple[str, PullPolicy], set[NodeId]] = defaultdict(set)
    for task in tasks:
        image = task.template.image
        policy = task.template.pull_policy
        if policy is PullPolicy.ALWAYS or image not in images_by_node.get(task.node, ()):
            pulling_nodes[image, policy].add(task.node)

    views = []
    for (image, policy), nodes in sorted(pulling_nodes.items()):
        node_names = sorted(snapshot.node_name(node) for node in nodes)
        views.append(ImagePlanView(image=image, nodes=node_names, pull_policy=policy))
    return views


def _known_images(snapshot: ClusterSnapshot) -> Mapping[NodeId, set[str]]:
    """Return the images presumed present on each node, because it runs or ran a task with them."""
    images: dict[NodeId, set[str]] = defaultdict(set)
    for stored_task in snapshot.state.tasks.values():
        status = snapshot.task_status(stored_task.value)
        if status is not None and status.phase in PHASES_WITH_IMAGE:
            images[stored_task.value.node].add(stored_task.value.template.image)
    return images
