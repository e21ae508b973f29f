"""Plan one service: decide which tasks must stop and which slots (replicas) need a new task.

The steps, in order:

1. Handle the tasks on lost nodes (`silence`).
2. Stop the tasks that must release a volume (`volumes.writers`).
3. Keep one task of the current revision per slot, stop the unready tasks of a revision that is rolled back, and remove
   the slots above the desired replica count.
4. Check the rollout for failure and advance it (`rollout_progress`, `rollout`, `stop_first`).
5. Stop evicted tasks (`eviction`).
6. List the slots that need a new task (`vacancies`). `placement` then chooses their nodes.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from swarmlet.model.exclusive import LEASE_S
from swarmlet.model.ids import NO_NODE, NodeId, TaskId
from swarmlet.model.objects import NodeStatus, Service, StopCode
from swarmlet.model.revisions import NO_REVISION, RolloutState
from swarmlet.model.spec import ServiceMode, TaskTemplate
from swarmlet.model.transaction import Versioned
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.controllers.convergence import describe_task_failure
from swarmlet.workloads.controllers.dependencies import (
    DependencyWait,
    has_dependents_shutting_down,
    is_shutting_down,
    unmet_dependencies,
)
from swarmlet.workloads.controllers.services import eviction, kept_containers, rollout, silence
from swarmlet.workloads.controllers.services.plan import MissingTask, ServicePlan, replica_index
from swarmlet.workloads.controllers.services.rollout import RolloutContext, is_stuck_since_creation
from swarmlet.workloads.controllers.services.rollout_progress import RolloutProgress
from swarmlet.workloads.controllers.services.stop_first import stop_next_batch
from swarmlet.workloads.controllers.services.vacancies import VacancyFinder
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import (
    ReplicaSlot,
    SlotKey,
    TaskReadiness,
    TaskRecord,
    group_into_slots,
    slot_key,
)
from swarmlet.workloads.controllers.volumes import waits
from swarmlet.workloads.controllers.volumes.provisioning import find_failures, list_pending_conversions
from swarmlet.workloads.controllers.volumes.writers import volume_stop_reason


def plan_service(view: ClusterView, versioned: Versioned[Service]) -> ServicePlan:
    """Decide which of the service's tasks to stop, and which of its slots (the places of replicas) get a new task."""
    plan = _start_plan(view, versioned)

    # A volume's move or restore cannot wait until the service has finished shutting down, so this step comes first.
    _stop_tasks_blocking_volumes(view, plan)
    if plan.service.is_stopped or is_shutting_down(view, plan.service):
        _apply_stop_or_restart(view, plan)
        return plan

    # Remove the surplus tasks and slots, so that the rollout considers only those that remain.
    _stop_duplicate_tasks(plan)
    _stop_undone_tasks(view, plan)
    if plan.is_global:
        _stop_exited_tasks_without_slot(plan)
    else:
        _scale_down(view, plan)
    _plan_rollout_and_evictions(view, plan)
    return plan


def _apply_stop_or_restart(view: ClusterView, plan: ServicePlan) -> None:
    """Stop the tasks that date from before the service was stopped or restarted, which are called retired.

    Until they are gone no new task starts, and a rollout neither advances nor fails.
    """
    retired_tasks = [record for record in plan.tasks_in_slots() if record.is_retired(plan.service)]
    # Services stop in the reverse of their start order, so wait until the services that depend on this one are down.
    if not retired_tasks or has_dependents_shutting_down(view, plan.service):
        return
    reason = "service stopped" if plan.service.is_stopped else "service restarted"
    for record in retired_tasks:
        plan.stop_task(record, reason, plan.service_guard)
    plan.remove_stopping_tasks()


def _plan_rollout_and_evictions(view: ClusterView, plan: ServicePlan) -> None:
    """Advance the rollout, stop replaced and evicted tasks, and list the slots that need a new task."""
    progress = plan.progress

    # Check whether the rollout has failed before letting it change any more tasks. A dependency that cannot recover by
    # itself, such as a failed migration, fails it too.
    progress.check_for_failure(plan.slots.values())
    dependency_wait = unmet_dependencies(view, plan.service)
    is_already_rolled_back = progress.rollback_transaction is not None
    if dependency_wait is not None and dependency_wait.is_permanent and not is_already_rolled_back:
        progress.fail_permanently(dependency_wait.description)
    if progress.is_being_undone:
        # Any further decision would be made for the failed revision, whose tasks may look ready again by now.
        progress.report_pause()
        return

    # `context` has the limits that now apply to the rollout. While a dependency is unmet, no replica is updated.
    context = progress.advance(plan.slots.values())
    is_waiting = dependency_wait is not None and not plan.service.stops_on_hold
    if is_waiting or _awaits_conversion(view, plan):
        context = replace(context, is_halted=True)

    # Decide the stops first, because which slots need a new task depends on the tasks that remain.
    for stop in rollout.stop_obsolete_tasks(view, plan.slots.values(), context, plan.service_guard):
        plan.stops[stop.record.id] = stop
    _stop_tasks_without_successor(view, plan, context)
    plan.remove_stopping_tasks()
    stop_next_batch(view, plan, context)  # only if the rollout stops old tasks before it starts new ones
    _stop_evicted_tasks(view, plan, context)

    _plan_vacancies(view, plan, context, dependency_wait)

    progress.mark_done_if_complete(plan.slots.values(), context)
    _report_drains_blocked_by_data(view, plan)
    _report_stuck_rollout(view, plan)


def _plan_vacancies(
    view: ClusterView, plan: ServicePlan, context: RolloutContext, dependency_wait: DependencyWait | None
) -> None:
    """List in `plan.vacancies` the slots (replicas) that get a new task now, and report what the others wait for."""
    # An exclusive service must never run twice, so it gets no new task while an earlier one may still be running.
    exclusive_wait = _describe_exclusive_wait(view, plan.service)
    if not exclusive_wait:
        plan.vacancies = VacancyFinder(view, plan, context).find_vacancies()

    if dependency_wait is not None:
        # No task of any revision starts before the service's first start, or while its data must not change.
        if dependency_wait.is_first_start or plan.service.stops_on_hold:
            plan.vacancies = []
        elif _adds_only_lease(context.last_healthy_service, plan.service):
            # The current revision runs the same code, so it need not wait. A task that was stopped for the conversion
            # of its volume would otherwise restart a second time, only to get its lease.
            refills = [vacancy for vacancy in plan.vacancies if not vacancy.overlaps_old_task]
            plan.vacancies = [replace(vacancy, service=plan.service) for vacancy in refills]
        else:
            # Only the current revision waits for the dependencies, so lost tasks of earlier ones are still replaced.
            plan.vacancies = [vacancy for vacancy in plan.vacancies if _starts_earlier_revision(vacancy, plan)]
        plan.report.add_message(dependency_wait.description)
        plan.report.awaited.update(dependency_wait.dependency_names)
    elif exclusive_wait and len(plan.slots) < plan.desired_replicas:
        plan.report.add_message(exclusive_wait)
    _assign_kept_tasks(view, plan)


def _awaits_conversion(view: ClusterView, plan: ServicePlan) -> bool:
    """Return whether the service's old tasks will stop for a volume's conversion to btrfs, and can be updated then."""
    if not any(slot.outdated for slot in plan.slots.values()):
        return False
    volumes = [view.state.volumes[name].value for name in list_pending_conversions(view.state, [plan.service])]
    return any(
        volume.is_provisioned and not find_failures(view.state, OperationKind.MOVE, volume) for volume in volumes
    )


def _adds_only_lease(earlier: Service | None, current: Service) -> bool:
    """Return whether a service's revision differs from an earlier one only in needing a lease for its volumes."""

    def remove_lease(template: TaskTemplate) -> TaskTemplate:
        mounts = tuple(mount.model_copy(update={"needs_lease": False}) for mount in template.mounts)
        return template.model_copy(update={"mounts": mounts, "lease_s": LEASE_S, "salt": ""})

    if earlier is None or not current.spec.template.needs_lease:
        return False
    old_template = earlier.spec.template
    new_template = current.spec.template
    return old_template.mounts != new_template.mounts and remove_lease(old_template) == remove_lease(new_template)


def _assign_kept_tasks(view: ClusterView, plan: ServicePlan) -> None:
    """Give each vacancy the stopped task that it can resume, and postpone the vacancies that wait for theirs."""
    vacancies = []
    for vacancy in plan.vacancies:
        stopped_task = kept_containers.select_container(plan.kept_tasks.get(vacancy.key, ()), vacancy.service)
        wait = kept_containers.describe_wait(view, plan.service, stopped_task) if stopped_task else ""
        if wait:
            plan.report.add_message(wait)
        else:
            vacancies.append(replace(vacancy, stopped_task=stopped_task))
    plan.vacancies = vacancies


def _starts_earlier_revision(vacancy: MissingTask, plan: ServicePlan) -> bool:
    """Return whether the vacancy's task gets an earlier revision than the service's current one."""
    return vacancy.service.revision != plan.service.revision


def _describe_exclusive_wait(view: ClusterView, service: Service) -> str:
    """Return why an exclusive service, which must never run twice, cannot start a task yet; empty if it can.

    Its task runs under a lease, a time-limited permission without which its node kills it. Stops that are only planned
    so far are ignored, because such a task may just have renewed its lease.
    """
    if not service.spec.template.exclusive:
        return ""
    for record in view.tasks_of(service.id):
        if record.should_run or not view.is_task_dead(record):
            view.schedule_reconcile(record.lease_end)
            node_name = view.node_name(record.task.node)
            return f"waits until task {record.id} on {node_name} has stopped or its lease has expired"
    return ""


def finalize_plan(plan: ServicePlan) -> None:
    """Fail a rollout that has been blocked past its deadline, and report its status.

    Call this once, after nodes have been chosen for the new tasks, because a lack of nodes can block the rollout too.
    """
    is_already_rolled_back = plan.progress.rollback_transaction is not None
    # If a task had to stop to release a volume, as for a move, the blockage is not the rollout's fault.
    if plan.blocked_reason and not is_already_rolled_back and not plan.is_interrupted_by_volume:
        plan.progress.fail_if_stalled(plan.blocked_reason)
    plan.report.add_message(plan.progress.message)


def _start_plan(view: ClusterView, versioned: Versioned[Service]) -> ServicePlan:
    """Create the initial plan: group the tasks by slot (replica), load the rollout, and handle tasks on lost nodes."""
    service = versioned.value
    mode = service.spec.mode
    all_tasks = view.tasks_of(service.id)
    running_tasks = [record for record in all_tasks if record.should_run]

    # A task is lost if its node has failed. Leave out the lost tasks that are due for replacement, so that their slots
    # look empty and get a new task like any other empty slot.
    lost = silence.classify_lost_tasks(view, service, running_tasks)
    replaced_ids = {record.id for record in lost.vacating_slot + lost.to_stop}
    tasks_in_slots = [record for record in running_tasks if record.id not in replaced_ids]

    # Find each slot's newest task by visiting the tasks oldest first. `generation` is the number of earlier tasks in
    # the slot, which orders them even if the leaders' clocks disagreed.
    newest_by_slot: dict[SlotKey, TaskRecord] = {}
    for record in sorted(all_tasks, key=lambda record: (record.task.generation, record.task.created_at, record.id)):
        newest_by_slot[slot_key(record.task, mode)] = record

    desired_slots = _list_desired_slots(view, service)
    if mode is ServiceMode.GLOBAL:
        excused_count = _count_excused_slots(view, service, desired_slots, newest_by_slot)
    else:
        excused_count = _count_replicas_of_absent_nodes(view, service, len(desired_slots))
    progress = RolloutProgress.load_or_start(view, versioned, len(desired_slots) - excused_count)
    plan = ServicePlan(
        service=service,
        service_guard=versioned.unchanged_precondition,
        slots=group_into_slots(tasks_in_slots, mode, service.revision),
        desired_slots=desired_slots,
        newest_tasks=newest_by_slot,
        progress=progress,
        started_at=progress.rollout.started_at,
    )

    plan.kept_tasks = _select_kept_tasks(view, plan)
    for record in lost.to_stop:
        _stop_lost_task(view, plan, record)
    if lost.keeping_slot:  # these tasks are not replaced yet, because their nodes may still return
        plan.report.add_message(silence.describe_awaited_tasks(view, service, lost.keeping_slot))
    return plan


def _count_excused_slots(
    view: ClusterView, service: Service, desired_slots: Sequence[SlotKey], newest_tasks: Mapping[SlotKey, TaskRecord]
) -> int:
    """Count the nodes on which a global service's last working revision was due too, but got no task.

    Such a node lacks room whatever the release. The rollout neither waits for it nor counts it as unavailable. It
    still gets a task as soon as it has room.
    """
    empty_node_ids = []
    for slot in desired_slots:
        last_task = newest_tasks.get(slot)
        if last_task is None or last_task.task.stop_code is StopCode.PREEMPTED:
            _, node_id = slot
            empty_node_ids.append(node_id)
    if len(empty_node_ids) in (0, len(desired_slots)):
        return 0  # a release must run somewhere to prove itself

    # The current revision counts too, since a rollback returns to it.
    earlier = view.state.last_healthy_revision(service.id, NO_REVISION)
    if earlier is None or earlier.spec.mode is not ServiceMode.GLOBAL:
        return 0
    return sum(view.eligibility.allows_service(view.nodes[node_id].node, earlier.spec) for node_id in empty_node_ids)


def _count_replicas_of_absent_nodes(view: ClusterView, service: Service, replicas: int) -> int:
    """Count the replicas that a limit per node keeps from running until the nodes that are down have returned.

    The rollout treats them like those of a global service. Replicas with data of their own are never excused, since
    they may form a quorum.
    """
    spec = service.spec
    per_node_max = 1 if spec.template.host_ports else spec.placement.per_node_max
    if not per_node_max or _has_fixed_indexes(view, service):
        return 0
    eligible_nodes = [record for record in view.nodes.values() if view.eligibility.allows_service(record.node, spec)]
    present_room = per_node_max * sum(record.is_up for record in eligible_nodes)
    if not present_room or replicas > per_node_max * len(eligible_nodes):
        return 0  # the release itself asks for too much
    return max(0, replicas - present_room)


def _stop_tasks_without_successor(view: ClusterView, plan: ServicePlan, context: RolloutContext) -> None:
    """Stop the last old tasks once the new revision has all the replicas that the present nodes have room for."""
    lacks_room = not plan.is_global and context.desired_replicas < plan.desired_replicas
    if not lacks_room or context.is_halted or context.canary_slots_max is not None:
        return
    if len(rollout.available_new_tasks(view, plan.slots.values(), context.policy)) < context.desired_replicas:
        return
    for record in plan.tasks_in_slots():
        slot = plan.slots[slot_key(record.task, plan.service.spec.mode)]
        if record.task.revision != context.revision and not slot.updated:
            plan.stop_task(record, "replaced by a new revision", plan.service_guard, if_others_stay=True)


def _select_kept_tasks(view: ClusterView, plan: ServicePlan) -> dict[SlotKey, list[TaskRecord]]:
    """Return the stopped tasks to keep, for the replicas that the service will have when it runs again."""
    service = plan.service
    last_stopped = kept_containers.find_last_stopped(view, service)
    if plan.is_global:
        return last_stopped

    # Index 0 is a slot left over from when the service was global.
    indexes = [index for index, _ in last_stopped if index > 0]
    if _has_fixed_indexes(view, service):
        indexes = [index for index in indexes if index <= service.spec.replicas]
    missing_count = max(0, service.spec.replicas - len(plan.slots))
    return {(index, NO_NODE): last_stopped[index, NO_NODE] for index in indexes[:missing_count]}


def _has_fixed_indexes(view: ClusterView, service: Service) -> bool:
    """Return whether a pod or volumes tie the service's replicas to the lowest indexes (see `_scale_down`)."""
    return bool(service.spec.template.pod) or service.id in view.volumes.pinned or service.id in view.volumes.writers


def _stop_lost_task(view: ClusterView, plan: ServicePlan, record: TaskRecord) -> None:
    """Plan to stop a task whose node has failed or left, provided that the node has not returned by commit time."""
    has_node_left = record.node is not None and record.node.node.status is NodeStatus.LEFT
    reason = "node left" if has_node_left else "node lost"
    plan.stop_task(record, reason, plan.service_guard, record.node_unchanged_precondition)

    # A global service has no replica on a lost node, so its task is deleted (`drop`) unless it can be resumed when the
    # node returns. A task with a lease (a time-limited permission to run) stays, as a successor awaits its expiry.
    may_resume = record.node is not None and kept_containers.can_resume_tasks(view.state)
    plan.stops[record.id].drop = plan.is_global and not may_resume and not record.task.template.needs_lease


def _list_desired_slots(view: ClusterView, service: Service) -> list[SlotKey]:
    """Return the slots that the service should have: one per eligible node if it is global, else one per replica."""
    # A slot's key is (0, node) for a global service, and (replica index, no node) for a replicated one.
    if service.spec.mode is ServiceMode.GLOBAL:
        return [(0, record.node.id) for record in view.global_service_nodes(service)]
    # A stopped service needs no tasks. It still keeps its slots, because the last task of a desired slot is never
    # deleted, so that its logs stay available.
    replicas = service.spec.replicas if service.is_stopped else view.state.desired_replicas_of(service)
    return [(index, NO_NODE) for index in range(1, replicas + 1)]


def _stop_exited_tasks_without_slot(plan: ServicePlan) -> None:
    """Stop a global service's exited tasks of old revisions on nodes where the service no longer belongs.

    Nothing else would remove them: those nodes get no new task, and exited tasks are never evicted.
    """
    undesired_slots = plan.slots.keys() - set(plan.desired_slots)
    for key in sorted(undesired_slots):
        for record in plan.slots[key].outdated:
            if record.readiness is TaskReadiness.ENDED:
                plan.stop_task(record, "superseded by a newer revision", plan.service_guard)
    plan.remove_stopping_tasks()


def _stop_tasks_blocking_volumes(view: ClusterView, plan: ServicePlan) -> None:
    """Stop the tasks that must release a volume, for example so that it can move. No disruption budget applies."""
    for record in plan.tasks_in_slots():
        if reason := volume_stop_reason(view, plan.service, record):
            plan.stop_task(record, reason, plan.service_guard, code=StopCode.VOLUME)
    plan.remove_stopping_tasks()


def _stop_duplicate_tasks(plan: ServicePlan) -> None:
    """Keep only one task of the current revision in each slot (replica): the readiest, and among those the oldest.

    A slot has two such tasks if a lost node returns after its task was replaced.
    """
    for slot in plan.slots.values():
        best_task = slot.new_task
        if best_task is None:
            continue
        for record in slot.updated:  # the tasks of the current revision
            if record is not best_task:
                reason = f"duplicate of task {best_task.id}"
                plan.stop_task(record, reason, plan.service_guard, best_task.unchanged_precondition)
    plan.remove_stopping_tasks()


def _stop_undone_tasks(view: ClusterView, plan: ServicePlan) -> None:
    """Stop the unready tasks of a failed revision that is being rolled back, without waiting for their replacements.

    They serve nothing, but their nodes keep retrying them. One could come up later, and migrate the data.
    """
    current_rollout = plan.progress.rollout
    is_rolling_back = current_rollout.rollback and current_rollout.state is not RolloutState.DONE
    undone = view.state.history.get(plan.service.id, {}).get(current_rollout.number - 1)
    if not is_rolling_back or undone is None or undone.value.has_worked:
        return
    for record in plan.tasks_in_slots():
        is_undone = record.task.revision == current_rollout.reverts != plan.service.revision
        if is_undone and record.readiness is TaskReadiness.UNREADY:
            plan.stop_task(record, "rolled back", plan.service_guard)
    plan.remove_stopping_tasks()


def _scale_down(view: ClusterView, plan: ServicePlan) -> None:
    """Stop the tasks of a replicated service's surplus slots (replicas)."""
    slots = plan.slots.values()
    replicas = plan.desired_replicas
    if plan.service.spec.template.pod:
        # Tasks with the same replica index form one pod instance, so all services of a pod must keep the same indexes.
        surplus_slots = [slot for slot in slots if replica_index(slot) > replicas]
    elif _has_fixed_indexes(view, plan.service):
        # Each replica index has its own data, so keep exactly the lowest indexes. If replica 3 were kept instead, its
        # eventual replacement would get the free index 1, and with it different data. Index 0 is a slot left over from
        # when the service was global.
        surplus_slots = [slot for slot in slots if not 1 <= replica_index(slot) <= replicas]
    else:
        surplus_slots = _choose_slots_to_remove(slots, count=len(slots) - replicas)

    # A sleeping service keeps its containers.
    code = StopCode.OTHER if view.state.is_scaled_to_zero(plan.service.id) else StopCode.SCALED_DOWN
    # The choice assumes that the remaining tasks keep running. `if_others_stay` checks that again at commit time.
    for slot in surplus_slots:
        for record in slot:
            plan.stop_task(record, "scaled down", plan.service_guard, if_others_stay=True, code=code)
    plan.remove_stopping_tasks()


def _choose_slots_to_remove(slots: Collection[ReplicaSlot], count: int) -> list[ReplicaSlot]:
    """Choose `count` slots (replicas) to remove in a scale-down.

    The order is: the least ready, then those with only an old or evicted task, then those on the most crowded nodes,
    and then those with the highest replica index.
    """
    if count <= 0:
        return []

    def usefulness(slot: ReplicaSlot) -> tuple[TaskReadiness, bool]:
        has_up_to_date_task = bool(slot.updated)
        return slot.best_task.readiness, has_up_to_date_task

    # List each node's slots in the order in which they would be removed.
    slots_by_node: dict[NodeId, list[ReplicaSlot]] = defaultdict(list)
    for slot in sorted(slots, key=lambda slot: (usefulness(slot), -replica_index(slot))):
        slots_by_node[slot.best_task.task.node].append(slot)

    # A slot's crowding is the number of slots that its node would still have just before this slot is removed: 3, 2 and
    # 1 on a node with three. Removing the highest crowding first spreads the remaining tasks evenly over the nodes.
    crowding: dict[SlotKey, int] = {}
    for node_slots in slots_by_node.values():
        for position, slot in enumerate(node_slots):
            crowding[slot.key] = len(node_slots) - position

    removal_order = sorted(
        slots, key=lambda slot: (usefulness(slot), -crowding[slot.key], -replica_index(slot), slot.key)
    )
    return removal_order[:count]


def _report_drains_blocked_by_data(view: ClusterView, plan: ServicePlan) -> None:
    """Report the tasks that stay on a draining node because their data is there."""
    if not view.eligibility.is_pinned_by_data(plan.service.id):
        return
    for task in plan.tasks_in_slots():
        is_draining = task.node is not None and task.node.node.drain is not None
        # A drain evicts every task that has not exited, so only its data can have kept this one from being evicted.
        is_staying = not task.eviction_reason and task.readiness is not TaskReadiness.ENDED
        if is_draining and is_staying:
            plan.report.add_message(waits.describe_held_drain(view, task))


def _stop_evicted_tasks(view: ClusterView, plan: ServicePlan, context: RolloutContext) -> None:
    """Decide for each evicted task whether it stops now, waits for disruption budget, or waits for its replacement."""
    slots = plan.slots.values()
    # Find the slots (replicas) with an evicted task. Such a task is listed in `slot.outdated`, which is usually empty.
    evicting_slots = [slot for slot in slots if slot.outdated and eviction.evicted_tasks(slot)]
    if not evicting_slots:
        return

    # The disruption budget limits how many replicas may be unavailable. A task that has failed its rollout, or has been
    # stuck since its creation, may never become ready. If it counted, it could block evictions forever.
    exempt_ids: set[TaskId] = set()
    for slot in slots:
        best_task = slot.best_task
        has_failed = best_task.id in context.failed_task_ids
        if has_failed or is_stuck_since_creation(view, best_task, plan.service.spec.rollout):
            exempt_ids.add(best_task.id)
    plan.budget_exempt_task_ids = frozenset(exempt_ids)

    for slot in evicting_slots:
        for task in eviction.evicted_tasks(slot):
            _evict_task(view, plan, context, slot, task)
    plan.remove_stopping_tasks()


def _evict_task(
    view: ClusterView, plan: ServicePlan, context: RolloutContext, slot: ReplicaSlot, task: TaskRecord
) -> None:
    """Decide when a task that must leave its node stops. If no case below applies, it serves until it is replaced.

    `slot` holds the tasks of the same replica. The tasks in `plan.pending_evictions` are stopped later, as far as the
    disruption budget (the limit on unavailable replicas) allows.
    """
    preconditions = (plan.service_guard, task.node_unchanged_precondition)
    if eviction.is_drain_overdue(view, task):
        plan.stop_task(task, f"{task.eviction_reason}, past its deadline", *preconditions)
    elif eviction.is_evicted_with_pod(view, plan.service, slot):
        plan.pending_evictions.append(task)  # it must stop together with the other tasks of its pod
    elif plan.is_global:
        # A global service's task is the last to leave a draining node, because the node's other tasks may need it.
        are_other_tasks_still_leaving = task.task.node in view.unfinished_drains
        if not are_other_tasks_still_leaving:
            plan.stop_task(task, task.eviction_reason, *preconditions)
    elif task.readiness is TaskReadiness.UNREADY:
        # An unready task serves nothing, so it can stop without waiting for a replacement or for disruption budget.
        plan.stop_task(task, task.eviction_reason, *preconditions)
    elif view.requires_stop_first(plan.service) and rollout.find_replacement_task(slot, context) is None:
        plan.pending_evictions.append(task)  # its replacement cannot start until it has stopped


def _report_stuck_rollout(view: ClusterView, plan: ServicePlan) -> None:
    """Report the failing new tasks that keep old ones from being stopped."""
    for slot in plan.slots.values():
        if not slot.outdated:
            continue  # the slot has no old task left to keep
        new_task = slot.new_task
        if new_task is None:
            continue
        if failure := describe_task_failure(new_task.status):
            # The report shows a repeated message only once. The message gives no number of tasks, because that could
            # contradict the number in the rollout's own failure message.
            plan.report.add_message("the rollout waits for new tasks that do not become ready; the old ones are kept")
            plan.report.per_node.setdefault(view.node_name(new_task.task.node), f"task {new_task.id} {failure}")
