"""Dry-run plans: simulates a write and describes its effects without applying it."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.stacks import ImagePlanView, PlanView, RelativeMountView, ServicePlanView, TaskPlanView
from swarmlet.api.service_views import change_view, format_service_mode, job_progress, port_views
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.stacks.deploy.distance_warnings import distance_warnings
from swarmlet.features.stacks.deploy.volume_changes import describe_volume_changes
from swarmlet.features.volumes.core.forecast import forecast_operations
from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId, find_governing_stack
from swarmlet.model.objects import SERVICES, DesiredTaskState, Service, Task
from swarmlet.model.observed import Phase
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import ServiceMode
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.admission.volume_warnings import volume_warnings
from swarmlet.workloads.controllers.stacks.commands import services_of_stack
from swarmlet.workloads.controllers.stacks.diff import ServiceChange, diff_services
from swarmlet.workloads.controllers.stacks.dry_run import DryRun, simulate_deploy
from swarmlet.workloads.controllers.view.task import SlotKey, slot_key
from swarmlet.workloads.encryption.templates import decrypt_spec

if TYPE_CHECKING:
    from swarmlet.compose import ParsedStack
    from swarmlet.compose.parse_context import RelativeMount

HAS_ITS_IMAGE = frozenset(Phase) - {Phase.PENDING, Phase.PULLING}


def plan_change(
    snapshot: ClusterSnapshot,
    vault: Vault,
    transaction: Transaction,
    parsed: "ParsedStack | None",
    reveals: bool = False,
) -> PlanView:
    """Simulate a transaction and describe its effects. This can take seconds, so call it in a thread.

    `parsed` is the stack, if the change is a deploy. `reveals` is that field of `DeployRequest`.
    """
    state, keys = snapshot.state, [operation.key for operation in transaction.operations]
    written = {ServiceId(key.removeprefix(SERVICES)) for key in keys if key.startswith(SERVICES)}
    stacks = {parsed.spec.name} if parsed else {service.partition(".")[0] for service in written}
    stack = StackName(min(stacks) if len(stacks) == 1 else "")  # a rotated secret may affect several stacks
    own = written | services_of_stack(state, stack).keys()
    settings = (snapshot.now, snapshot.voters, forecast_operations)
    simulation = simulate_deploy(state, snapshot.observed, transaction, own, *settings)
    is_wider = bool(simulation.problems) or any(task.service not in own for task in simulation.changed_tasks.values())
    baseline = simulate_deploy(state, snapshot.observed, None, (), *settings) if is_wider else None
    settled = simulation.settled
    if not stack:
        own = written | _affected_services(simulation, baseline)
        settled = settled and not own & simulation.problems.keys()
    before, after = (
        {id_: _decrypt_service(version, vault, id_) for id_ in own & version.services.keys()}
        for version in (state, simulation.after)
    )
    return PlanView(
        stack=stack,
        revision=state.revision,
        changes=bool(keys),
        summary=transaction.reason,
        settled=settled,
        truncated=simulation.truncated,
        services=[_service(simulation, change, reveals) for change in diff_services(before, after)],
        tasks=_tasks(snapshot, simulation, own),
        other_stacks=_changes_in_other_stacks(snapshot, simulation, baseline, own),
        volumes=describe_volume_changes(snapshot, simulation.after, transaction, own),
        images=_images(snapshot, [task for task in simulation.surviving_tasks.values() if task.service in own]),
        relative_mounts=[_relative_mount(stack, mount) for mount in parsed.relative_mounts] if parsed else [],
        warnings=[
            *volume_warnings(state, stack, transaction),
            *distance_warnings(snapshot, simulation.after, stack),
            *map(str, parsed.warnings if parsed else ()),
        ],
    )


def _relative_mount(stack: StackName, mount: "RelativeMount") -> RelativeMountView:
    return RelativeMountView.from_sources(mount, service=f"{stack}.{mount.service}")


def _decrypt_service(state: ClusterState, vault: Vault, id_: ServiceId) -> Versioned[Service]:
    stored = state.services[id_]
    spec = decrypt_spec(state, vault, id_, stored.value.spec)
    return Versioned(stored.value.model_copy(update={"spec": spec}), stored.revision, stored.created)


def _affected_services(simulation: DryRun, baseline: DryRun | None) -> set[ServiceId]:
    """Return the services whose tasks start or stop, or that gain a problem, because of the change alone."""
    usual, existing_problems = (baseline.changed_tasks, baseline.problems) if baseline else ({}, {})
    moved = {task.service for id_, task in simulation.changed_tasks.items() if id_ not in usual}
    return moved | (simulation.problems.keys() - existing_problems.keys())


def _service(simulation: DryRun, change: ServiceChange, reveals: bool) -> ServicePlanView:
    shown = change.after or change.before
    assert shown is not None, "a change is about a service that was or will be"
    problem = simulation.problems.get(change.service)
    before, _ = _task_counts(simulation.before, change.before)
    after, desired = _task_counts(simulation.after, change.after)
    # Any field may hold a stored value. A rehearsal has its parent's, and a new clone gets its own with the change.
    owner = find_governing_stack(shown.stack)
    has_variables = any(
        owner in state.tables[STACK_VARIABLES].objects for state in (simulation.before, simulation.after)
    )
    shows_values = reveals or not has_variables
    return ServicePlanView.from_sources(
        change,
        shown.spec,
        problem,
        id=change.service,
        fields=[change_view(field, shows_values) for field in change.fields],
        image=shown.spec.template.image,
        mode=format_service_mode(shown.spec),
        tasks_before=before,
        tasks_after=after,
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
    has_count = service.spec.mode is ServiceMode.REPLICATED and not service.is_stopped
    return running, state.desired_replicas_of(service) if has_count else running


def _tasks(snapshot: ClusterSnapshot, simulation: DryRun, own: Collection[ServiceId]) -> list[TaskPlanView]:
    """List the tasks that stop or that start and remain, pairing each replacement with the task it replaces."""
    stopped = [task for task in simulation.stopped.values() if task.service in own]
    leaving = {(task.service, _slot(simulation, task)): task for task in stopped}
    views: list[TaskPlanView] = []
    paired: set[TaskId] = set()
    for task in simulation.surviving_tasks.values():
        if task.service in own:
            outdated = leaving.get((task.service, _slot(simulation, task)))
            paired |= {outdated.id} if outdated else set()
            views.append(_starting(snapshot, task, outdated))
    views += [_stopping(snapshot, task) for task in stopped if task.id not in paired]
    return sorted(views, key=lambda view: (view.service, view.slot, view.node, view.action))


def _slot(simulation: DryRun, task: Task) -> SlotKey:
    service: Service | None = next(
        (
            state.services[task.service].value
            for state in (simulation.after, simulation.before)
            if task.service in state.services
        ),
        None,
    )
    return slot_key(task, service.spec.mode if service else ServiceMode.REPLICATED)


def _starting(snapshot: ClusterSnapshot, task: Task, outdated: Task | None) -> TaskPlanView:
    if outdated is None:
        return _task_plan(snapshot, task, action="create")
    return _task_plan(snapshot, task, action="replace", replaces=outdated.id, reason=outdated.stop_reason)


def _stopping(snapshot: ClusterSnapshot, task: Task) -> TaskPlanView:
    return _task_plan(snapshot, task, action="stop", task=task.id, reason=task.stop_reason)


def _task_plan(
    snapshot: ClusterSnapshot, moved: Task, action: str, *, replaces: str = "", task: str = "", reason: str = ""
) -> TaskPlanView:
    node, image = snapshot.node_name(moved.node), moved.template.image
    return TaskPlanView.from_sources(
        moved, node=node, image=image, action=action, replaces=replaces, task=task, reason=reason
    )


def _changes_in_other_stacks(
    snapshot: ClusterSnapshot, simulation: DryRun, baseline: DryRun | None, own: Collection[ServiceId]
) -> list[TaskPlanView]:
    """List task changes in other stacks, excluding those that would happen without the deploy."""
    usual = baseline.changed_tasks if baseline else {}
    stopping = [task for id_, task in simulation.stopped.items() if task.service not in own and id_ not in usual]
    starting = [
        task for id_, task in simulation.surviving_tasks.items() if task.service not in own and id_ not in usual
    ]
    return [_stopping(snapshot, task) for task in stopping] + [_starting(snapshot, task, None) for task in starting]


def _images(snapshot: ClusterSnapshot, tasks: Iterable[Task]) -> list[ImagePlanView]:
    present = _known_images(snapshot)
    desired: dict[tuple[str, PullPolicy], set[NodeId]] = defaultdict(set)
    for task in tasks:
        image, policy = task.template.image, task.template.pull_policy
        if policy is PullPolicy.ALWAYS or image not in present.get(task.node, ()):
            desired[image, policy].add(task.node)
    return [
        ImagePlanView(
            image=image,
            nodes=sorted(snapshot.node_name(node) for node in nodes),
            pull_policy=policy,
        )
        for (image, policy), nodes in sorted(desired.items())
    ]


def _known_images(snapshot: ClusterSnapshot) -> Mapping[NodeId, set[str]]:
    """Return the images presumed present on each node, because it runs or ran a task with them."""
    images: dict[NodeId, set[str]] = defaultdict(set)
    for versioned in snapshot.state.tasks.values():
        status = snapshot.task_status(versioned.value)
        if status is not None and status.phase in HAS_ITS_IMAGE:
            images[versioned.value.node].add(versioned.value.template.image)
    return images
