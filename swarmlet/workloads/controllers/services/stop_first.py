"""Stop-first rollouts: stop the next batch of old tasks, but only where a new task could then start.

The emptied slots (replicas) get their new tasks once the old ones are gone (see `vacancies`).
"""

from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.objects import Service, StopCode
from swarmlet.model.spec import ServiceMode
from swarmlet.model.volume_claims import Replica
from swarmlet.workloads.controllers.services import eviction, rollout
from swarmlet.workloads.controllers.services.eviction import DisruptionBudget
from swarmlet.workloads.controllers.services.plan import ServicePlan, replica_index
from swarmlet.workloads.controllers.services.rollout import RolloutContext
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import ReplicaSlot, TaskReadiness, TaskRecord
from swarmlet.workloads.controllers.volumes import waits
from swarmlet.workloads.scheduler.filters import ENGINE_DAMAGED


def stop_next_batch(view: ClusterView, plan: ServicePlan, context: RolloutContext) -> None:
    """Advance a stop-first rollout: stop the old tasks of the slots (replicas) that are updated next.

    The slots get their new tasks in a later reconcile pass, once the old tasks are gone.
    """
    if context.is_halted or not context.is_stop_first:
        return
    slots = plan.slots.values()
    has_volumes = plan.service.id in view.volumes.users

    # Stop nothing unless some node would accept the new tasks. This check is skipped where there is no choice of node:
    # for a global service, and for replicas with local data, whose nodes the loop below checks one by one.
    slots_to_update = [slot for slot in slots if not slot.updated and not eviction.evicted_tasks(slot)]
    has_local_data = has_volumes and any(view.data_of(plan.service, replica_index(slot)) for slot in slots)
    has_choice_of_node = not plan.is_global and not has_local_data
    if slots_to_update and has_choice_of_node:
        colocated_services = _services_on_same_node(view, plan)
        if not eviction.has_eligible_node(view, colocated_services):
            plan.report_no_eligible_node(view, len(slots_to_update))
            return

    # Choose the tasks to stop, within the disruption budget: at most `max_unavailable` replicas may be down at a time.
    budget = DisruptionBudget.from_slots(plan.service.spec.max_unavailable, slots, context.desired_replicas)
    candidate_slots = [slot for slot in slots if _may_rollout_stop(view, plan.service, slot)]
    tasks_to_stop: list[TaskRecord] = []
    for slot in rollout.next_slots_to_update(view, slots, context, candidate_slots):
        # Skip a slot whose new task could not start now, since stopping its old task would only cause downtime.
        if has_volumes and _is_replacement_blocked_by_volumes(view, plan, slot):
            continue
        if _is_waiting_for_image_pull(view, plan, slot.best_task):
            continue
        if not budget.try_consume(slot.best_task):
            break
        tasks_to_stop += slot.outdated

    # The budget assumes that the other tasks keep running. `if_others_stay` checks that again at commit time.
    for record in tasks_to_stop:
        reason = record.eviction_reason or "stopped for a new revision"
        code = StopCode.OTHER if record.eviction_reason else StopCode.STOP_FIRST
        plan.stop_task(record, reason, plan.service_guard, if_others_stay=True, code=code)

    # If the rollout is waiting and nothing else explains why, report the disruption budget as the reason.
    is_waiting = not tasks_to_stop and any(slot.outdated for slot in candidate_slots)
    is_in_canary_step = context.canary_slots_max is not None
    has_other_reason = bool(plan.blocked_reason) or is_in_canary_step
    if is_waiting and not has_other_reason:
        plan.blocked_reason = str(budget)
    plan.remove_stopping_tasks()


def _may_rollout_stop(view: ClusterView, service: Service, slot: ReplicaSlot) -> bool:
    """Return whether the rollout may stop the tasks of a slot (replica). Only an eviction can prevent that."""
    if eviction.is_evicted_with_pod(view, service, slot):
        return False  # `plans.stop_evicted_groups` stops all tasks of the pod together
    return all(eviction.may_stop_first(view, task, [service]) for task in eviction.evicted_tasks(slot))


def _is_waiting_for_image_pull(view: ClusterView, plan: ServicePlan, old_task: TaskRecord) -> bool:
    """Return whether the old task must keep running until its node has pulled the new image.

    The node pulls the image in advance (a "prepull") to shorten the downtime. This function also reports the wait, and
    fails the rollout if the pull keeps failing.
    """
    spec = plan.service.spec
    progress = plan.progress
    node_report = old_task.node.observed.facts if old_task.node and old_task.node.observed else None
    # Do not wait if the node reports no advance pulls, or the new image needs none.
    if node_report is None or node_report.prepulls is None or not old_task.task.needs_prepull(spec.template):
        return False
    # Waiting for the pull is pointless if the old task is not serving anyway, or must leave its node.
    if old_task.readiness is not TaskReadiness.READY or old_task.eviction_reason:
        return False

    # The result is None while the node is pulling, an empty string after success, and otherwise the error message.
    pull_error = node_report.prepulls.get(image_name_hash(spec.template.image))
    has_pulled = pull_error == ""
    if has_pulled:
        return False
    if view.eligibility.misplacement_reason(plan.service.id, spec, old_task.task.node):
        return False  # this node does not suit the new spec, so the new task will run on another one

    is_node_damaged = old_task.node is not None and old_task.node.is_damaged_for(spec.template)
    if is_node_damaged and _can_leave_node(view, plan):
        return False  # the scheduler will put the new task on another node

    node_name = view.node_name(old_task.task.node)
    if is_node_damaged:
        plan.blocked_reason = f"{node_name} {ENGINE_DAMAGED}"
    elif pull_error:
        plan.blocked_reason = f"{node_name} can't pull the new image: {pull_error}"
    else:
        plan.blocked_reason = f"{node_name} pulls the new image"
    plan.report.add_message(f"the old task keeps running while {plan.blocked_reason}")

    # A failing pull fails the rollout after the same grace period as a failing task. That counts from the rollout's
    # start, or from `failures_count_from` if it has been resumed since.
    is_already_rolled_back = progress.rollback_transaction is not None
    if pull_error and not is_node_damaged and not is_already_rolled_back:
        counted_from = max(progress.rollout.started_at, progress.rollout.failures_count_from)
        grace_ends_at = counted_from + spec.rollout.failure_grace_period_s
        view.schedule_reconcile(grace_ends_at)
        if view.now >= grace_ends_at:
            progress.fail_permanently(plan.blocked_reason)
    return True


def _can_leave_node(view: ClusterView, plan: ServicePlan) -> bool:
    """Return whether a service's replica may be replaced on another node, and some node accepts it."""
    spec = plan.service.spec
    is_pinned = view.eligibility.is_pinned_by_data(plan.service.id)
    is_tied_to_node = is_pinned or spec.mode is ServiceMode.GLOBAL or bool(spec.template.pod)
    return not is_tied_to_node and eviction.has_eligible_node(view, [plan.service])


def _services_on_same_node(view: ClusterView, plan: ServicePlan) -> list[Service]:
    """Return the services that must run on the same node as this one because they share volumes, including itself."""
    if plan.service.id not in view.volumes.users:
        return [plan.service]
    # Volumes tie individual replicas together. The first replica is taken as representative of the service.
    first_replica = Replica(plan.service.id, slot=1)
    group = view.volumes.usage.group_of(replicas=[first_replica])
    return [view.state.services[id_].value for id_ in group.services]


def _is_replacement_blocked_by_volumes(view: ClusterView, plan: ServicePlan, slot: ReplicaSlot) -> bool:
    """Return whether a replica's old task must keep running, because its volumes leave the new task no node to run on.

    The obstacle is also added to the plan's report.
    """
    old_task = slot.best_task
    if old_task.eviction_reason:
        return False  # the task must leave its node, whether or not it can be replaced
    obstacle = waits.replacement_obstacle(view, plan.service, old_task)
    node_name = view.node_name(old_task.task.node)
    if obstacle.description:
        index = old_task.task.slot  # 0 in a global service, whose replicas are identified by their node
        subject = f"replica {index}" if index else f"the task on {node_name}"
        plan.blocked_reason = f"{subject} is not replaced yet, {obstacle.description}"
        plan.waits_for_data_node = True
        plan.report.add_message(plan.blocked_reason)
    if obstacle.node_refusal:
        plan.report.per_node.setdefault(node_name, obstacle.node_refusal)
    return bool(obstacle.description)
