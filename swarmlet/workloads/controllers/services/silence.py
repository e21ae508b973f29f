"""Decide when the tasks of an unresponsive node ("lost" tasks) are replaced, and when they are told to stop.

A silent node is usually not a dead one, so the reactions come in the order of their cost:

1. The node is down: its tasks count as lost and get no traffic, but they keep their slots.
2. The service's `replace_after` has passed: a lost task vacates its slot, so that a replacement is placed if any node
   can run one. A stateless service with no ready task left vacates one slot at once.
3. The replacement is ready: the lost task is told to stop.

Before the third step a returning node finds its tasks still assigned. A slot then has two tasks, and keeps the better
one. A task that cannot be replaced never gets to that step.

A task that needs a lease cannot overlap with a replacement. It keeps its slot until the lease has expired, and is then
given up at once, because it has already stopped itself.
"""

from collections import defaultdict
from collections.abc import Sequence

from msgspec import Struct, field

from swarmlet.model.objects import Service
from swarmlet.model.revisions import NO_REVISION
from swarmlet.model.spec import ServiceMode
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.pods import pod_key_of
from swarmlet.workloads.controllers.view.task import SlotKey, TaskReadiness, TaskRecord, slot_key
from swarmlet.workloads.controllers.volumes.writers import volume_stop_reason


class LostTasks(Struct, frozen=True):
    """A service's tasks on silent or removed nodes, by what happens to them."""

    keeping_slot: list[TaskRecord] = field(default_factory=list)
    """Tasks that keep their slot (their place as a replica) and are not replaced yet, since their node may return."""
    vacating_slot: list[TaskRecord] = field(default_factory=list)
    """Tasks that give up their slot to a replacement, but are not told to stop until that is ready."""
    to_stop: list[TaskRecord] = field(default_factory=list)
    """Tasks that give up their slot and are told to stop."""


def classify_lost_tasks(view: ClusterView, service: Service, running_tasks: Sequence[TaskRecord]) -> LostTasks:
    """Decide what happens to each lost task among the tasks of a service that should run."""
    classified = LostTasks()
    lost_tasks = [record for record in running_tasks if _is_lost(record, service)]
    if not lost_tasks:
        return classified

    # Find the slots (replicas) that have a serving task. A lost task in such a slot has already been replaced.
    mode = service.spec.mode
    tasks_by_slot: dict[SlotKey, list[TaskRecord]] = defaultdict(list)
    serving_slots: set[SlotKey] = set()
    for record in running_tasks:
        key = slot_key(record.task, mode)
        tasks_by_slot[key].append(record)
        if _is_serving(view, record):
            serving_slots.add(key)
    has_all_replicas = mode is ServiceMode.REPLICATED and len(serving_slots) >= view.state.desired_replicas_of(service)

    # If the service is completely down, the task with the lowest replica index is replaced at once instead of waiting
    # for its node. That is ruled out if the service or its pod has volumes, or needs a lease: a time-limited permission
    # to run, for tasks that must never run twice.
    urgent_task = None
    is_completely_down = not serving_slots
    uses_volumes = view.volumes.concerns(service.id)
    uses_leases = _is_in_leased_pod(view, service) or _needs_any_lease(lost_tasks)
    if is_completely_down and not uses_volumes and not uses_leases:
        urgent_task = min(lost_tasks, key=lambda record: record.task.slot)

    # A lost task first keeps its slot, then gives it up, and is told to stop only once its replacement is serving.
    # Until then, a node that returns can carry on running it.
    for record in lost_tasks:
        if _must_stop_anyway(view, service, record):
            classified.to_stop.append(record)
            continue
        key = slot_key(record.task, mode)
        gives_up_slot = record is urgent_task or _must_give_up_slot(view, service, record, tasks_by_slot[key])
        is_replaced = key in serving_slots or has_all_replicas
        if not gives_up_slot:
            classified.keeping_slot.append(record)
        elif is_replaced and _is_replacement_pod_up(view, record):
            classified.to_stop.append(record)
        else:
            classified.vacating_slot.append(record)
    return classified


def describe_awaited_tasks(view: ClusterView, service: Service, lost_tasks: Sequence[TaskRecord]) -> str:
    """Tell the user how long the service waits for the unresponsive nodes of tasks that are not replaced yet."""
    node_names = {view.node_name(record.task.node) for record in lost_tasks}
    nodes = ", ".join(sorted(node_names))
    if _is_in_leased_pod(view, service) or _needs_any_lease(lost_tasks):
        return f"waits for {nodes} to respond, until its lease has expired"
    return f"waits for {nodes} to respond, for up to {view.replace_after_s(service):g} s"


def _needs_any_lease(tasks: Sequence[TaskRecord]) -> bool:
    return any(record.task.template.needs_lease for record in tasks)


def _is_lost(record: TaskRecord, service: Service) -> bool:
    """Return whether a task must be treated as lost with its node."""
    if record.readiness is TaskReadiness.LOST:
        return True
    # The readiness of a task that has exited stays ENDED even on a lost node. Such a task counts as lost only in a
    # global service, which has no replica on a lost node.
    if service.spec.mode is not ServiceMode.GLOBAL or not record.on_lost_node:
        return False
    # A task that has succeeded is kept for as long as its node may return, so that the node does not repeat the work.
    is_valid_result = record.succeeded and record.task.revision == service.revision and record.node is not None
    return not is_valid_result


def _must_stop_anyway(view: ClusterView, service: Service, record: TaskRecord) -> bool:
    """Return whether a lost task would not keep running even if its node returned now."""
    if record.node is None:
        return True  # its node was removed from the cluster
    if record.is_retired(service):
        return True  # its service has been stopped or restarted
    if volume_stop_reason(view, service, record):
        return True  # it must release a volume
    was_asked_to_move = bool(record.task.relocate)  # for example by rebalancing
    if record.eviction_reason and not was_asked_to_move:
        return True  # it is evicted by a drain, taint or constraint
    # A task that needs a lease, a time-limited permission to run, is killed by its own node when the lease expires.
    view.schedule_reconcile(record.lease_end)
    return record.task.template.needs_lease and record.lease_end <= view.now


def _must_give_up_slot(
    view: ClusterView, service: Service, record: TaskRecord, slot_tasks: Sequence[TaskRecord]
) -> bool:
    """Return whether a lost task is due for replacement: the wait for its node is over, or would gain nothing.

    `slot_tasks` are all tasks of the same slot (replica), including this one.
    """
    assert record.node is not None
    node = record.node.node
    if service.spec.mode is ServiceMode.GLOBAL:
        return True  # a global service has slots only on nodes that are up
    if record.task.template.needs_lease:
        return False  # a task with a lease must never run at the same time as its replacement
    if view.data_of(service, record.task.slot):
        # The replica has local volumes, without which no replacement can start. Trying to schedule one anyway produces
        # the message that explains this to the user.
        return True

    # Waiting for the node gains nothing once the task has a replacement, or its pod runs on another node.
    lost_at = node.status_since
    has_replacement = any(other.task.created_at >= lost_at for other in slot_tasks if other is not record)
    # `anchors` has an entry for each pod that has a task which is neither lost nor exited.
    is_pod_running_elsewhere = pod_key_of(record.task) in view.pods.anchors
    if has_replacement or is_pod_running_elsewhere:
        return True

    if _is_in_leased_pod(view, service):
        return False  # the pod moves as a whole, and so must wait until its member's lease has expired
    return view.is_overdue(record.node, service)


def _is_in_leased_pod(view: ClusterView, service: Service) -> bool:
    """Return whether a member of the service's pod needs a lease, so that the pod cannot move until it expires."""
    members = view.pods.members.get((service.stack, service.spec.template.pod), ())
    return any(member.spec.template.needs_lease for member in members)


def _is_serving(view: ClusterView, record: TaskRecord) -> bool:
    """Return whether a task is ready or has succeeded, and its revision is not waiting for a blue-green switch."""
    rollout = view.state.rollouts.get(record.task.service)
    # In a blue-green rollout, only the `serving` revision gets traffic. Otherwise it is unset, and all revisions do.
    serving_revision = NO_REVISION if rollout is None else rollout.value.serving
    has_traffic = serving_revision in (NO_REVISION, record.task.revision)
    return has_traffic and (record.readiness is TaskReadiness.READY or record.succeeded)


def _is_replacement_pod_up(view: ClusterView, lost_task: TaskRecord) -> bool:
    """Return whether no service of the lost task's pod still waits for its replacement to start; True without a pod.

    The lost tasks of a pod are stopped together, and only when the whole replacement pod is up.
    """
    pod = pod_key_of(lost_task.task)
    if pod is None:
        return True
    for member in view.pods.members.get((pod.stack, pod.pod), ()):
        is_starting = False
        is_serving = False
        for record in view.tasks_of(member.id):
            if not record.should_run or pod_key_of(record.task) != pod:
                continue
            if record.readiness in (TaskReadiness.UNREADY, TaskReadiness.UNKNOWN):
                is_starting = True
            if _is_serving(view, record):
                is_serving = True
        if is_starting and not is_serving:
            return False
    return True
