"""Plan one service: decide which tasks must stop and which slots (replica indexes) need a new task.

In order: set lost tasks aside (see `silence`); stop those that must release a volume (see `volumes.writers`);
keep one updated task per slot; clear surplus slots, least valuable first; evaluate and advance the rollout (see
`rollout_progress` and `rollout`); evict tasks (see `eviction`); list vacancies. `placement` then chooses the nodes.

- An empty slot is filled at once, or, for stop-first services (`requires_stop_first`), when its old tasks are gone. An
  outdated slot gets a new task beside the old one when the rollout reaches it, within the surge.
- Replacements for evicted tasks do not count against the surge. If the rollout's new tasks are failing, a replacement
  keeps the evicted task's revision.
- While the rollout is partial (paused, waiting for dependencies, at a canary step, before a blue-green switch), lost
  tasks are replaced with the last healthy revision, unless the slot was already updated.
- That revision is also started in slots that have only a new task which is not serving: all of them before a blue-green
  switch, and the failing ones in a paused rollout.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import islice

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.ids import NO_NODE, NodeId, TaskId
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.objects import NodeStatus, Service, StopCode, Task
from swarmlet.model.service.job import RunId
from swarmlet.model.spec import ServiceMode
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned
from swarmlet.model.volume_claims import Replica
from swarmlet.workloads.controllers.changes.steps import StopDecision
from swarmlet.workloads.controllers.dependencies import (
    DependencyWait,
    has_dependents_winding_down,
    is_winding_down,
    unmet_dependencies,
)
from swarmlet.workloads.controllers.nodes.records import NodeRecord
from swarmlet.workloads.controllers.outcome import ProblemCollector
from swarmlet.workloads.controllers.services import eviction, revision_history, rollout, silence
from swarmlet.workloads.controllers.services.eviction import DisruptionBudget
from swarmlet.workloads.controllers.services.rollout import RolloutContext, is_failing, is_stuck_since_creation
from swarmlet.workloads.controllers.services.rollout_progress import RolloutProgress
from swarmlet.workloads.controllers.view.cluster import NO_RUN, ClusterView
from swarmlet.workloads.controllers.view.pods import PodKey, is_pod_member
from swarmlet.workloads.controllers.view.task import (
    ReplicaSlot,
    SlotKey,
    TaskReadiness,
    TaskRecord,
    group_into_slots,
    slot_key,
)
from swarmlet.workloads.controllers.volumes import waits
from swarmlet.workloads.controllers.volumes.writers import volume_stop_reason
from swarmlet.workloads.scheduler.filters import DISK_FAILED


class MissingTask(Struct, frozen=True):
    """A replica slot that needs a new task."""

    key: SlotKey
    service: Service
    """The service at the revision to start: the current one or an earlier one."""
    beside: bool
    """The slot's old task keeps serving until the new one is ready."""
    leaving: TaskRecord | None = None
    """The evicted task that the new one replaces, if any."""

    @property
    def node(self) -> NodeId | None:
        """The node that the new task must run on, or None if the scheduler may choose."""
        _, slot_node = self.key
        if slot_node:
            return slot_node  # a global service's slot
        if self.leaving is not None and self.leaving.task.relocate_to:
            return self.leaving.task.relocate_to
        return None

    @property
    def pod(self) -> PodKey | None:
        """The pod instance that the new task belongs to, if any."""
        slot_index, _ = self.key
        spec = self.service.spec
        if slot_index and is_pod_member(spec):
            return PodKey(self.service.stack, spec.template.pod, slot_index)
        return None


class TaskCreation(Struct, frozen=True):
    """A new task, with the replica that it fills, its node and the transaction that creates it."""

    vacancy: MissingTask
    task: Task
    step: Transaction
    node: NodeRecord


class Plan(Struct, kw_only=True):
    """The tasks to stop and start for one service or job run in a reconcile pass."""

    service: Service
    compare: RevisionPrecondition
    """The guard that the stored service is unchanged."""
    newest: dict[SlotKey, TaskRecord] = field(default_factory=dict)
    """The newest stored task of each slot, running or not."""
    run_id: RunId = NO_RUN
    started_at: float = 0.0
    """Lower bound for the creation time of new tasks."""
    stops: dict[TaskId, StopDecision] = field(default_factory=dict)
    vacancies: list[MissingTask] = field(default_factory=list)
    creations: list[TaskCreation] = field(default_factory=list)
    """The new tasks that were placed."""
    cancelled_evictions: list[TaskRecord] = field(default_factory=list)
    """Tasks whose eviction request is withdrawn because the target node rejects them."""
    report: ProblemCollector = field(default_factory=ProblemCollector)
    blocked_reason: str = ""
    """Why a pending change is blocked."""

    def stopped_predecessor(self, vacancy: MissingTask) -> TaskRecord | None:
        """Return the replica slot's previous task if a stop-first rollout stopped it to start this one."""
        if vacancy.beside:
            return None
        previous = self.newest.get(vacancy.key)
        if previous is not None and previous.task.stop_code is StopCode.STOP_FIRST:
            return previous
        return None


class ServicePlan(Plan, kw_only=True):
    """The plan of a long-running service, with its slots and rollout progress."""

    slots: dict[SlotKey, ReplicaSlot]
    """The slots as they will be after the planned stops."""
    desired_slots: list[SlotKey]
    """The slots that the service should have."""
    progress: RolloutProgress
    leaving: list[TaskRecord] = field(default_factory=list)
    """Evicted tasks that must stop before they are replaced, budget permitting."""
    excused: frozenset[TaskId] = frozenset()
    """Tasks that are not serving but do not count against the disruption budget of evictions."""
    waits_for_data_node: bool = False
    """An old task keeps running because the node with its data would refuse the replacement."""

    @property
    def is_global(self) -> bool:
        """Whether the service runs one task on every node."""
        return self.service.spec.mode is ServiceMode.GLOBAL

    @property
    def desired_replicas(self) -> int:
        """The desired number of replicas."""
        return len(self.desired_slots)

    @property
    def is_interrupted(self) -> bool:
        """Whether a slot is empty because its task had to release a volume, which is not the rollout's fault."""
        for key in self.desired_slots:
            if key in self.slots or key not in self.newest:
                continue
            last_task = self.newest[key]
            # A stop that this pass has planned is not in the stored task yet.
            planned_stop = self.stops.get(last_task.id)
            stop_code = last_task.task.stop_code if planned_stop is None else planned_stop.code
            if stop_code is StopCode.VOLUME:
                return True
        return False

    def stop_task(
        self,
        record: TaskRecord,
        reason: str,
        *because: RevisionPrecondition,
        if_others_stay: bool = False,
        code: StopCode = StopCode.OTHER,
    ) -> None:
        """Plan to stop a task, provided that the preconditions in `because` still hold at commit time."""
        self.stops[record.id] = StopDecision(record, reason, because, if_others_stay=if_others_stay, code=code)

    def report_no_eligible_node(self, view: ClusterView, count: int) -> None:
        """Report that `count` tasks have no eligible node to move to, with each node's reason."""
        outcome = "task stays where it is" if count == 1 else "tasks stay where they are"
        self.blocked_reason = f"{count} {outcome}: no node meets the service's requirements"
        self.report.add_message(self.blocked_reason)
        for node_id, node in view.nodes.items():
            reason = view.eligibility.ineligibility_reason(self.service.spec, node_id)
            if not reason and node.disk_failed:
                reason = DISK_FAILED
            if reason:
                self.report.per_node.setdefault(view.node_name(node_id), reason)

    def slotted_tasks(self) -> Iterator[TaskRecord]:
        """Yield the tasks of all slots."""
        for slot in self.slots.values():
            yield from slot

    def remove_stopping_tasks(self) -> None:
        """Remove the tasks that are planned to stop from their slots, and drop empty slots."""
        if not self.stops:
            return
        for slot in list(self.slots.values()):
            slot.updated = [record for record in slot.updated if record.id not in self.stops]
            slot.outdated = [record for record in slot.outdated if record.id not in self.stops]
            if not len(slot):
                del self.slots[slot.key]


def plan_service(view: ClusterView, versioned: Versioned[Service]) -> ServicePlan:
    """Decide which of the service's tasks to stop and which slots to fill."""
    plan = _start_plan(view, versioned)
    # Before the early return, because a volume operation cannot wait for a service to wind down.
    _release_volumes(view, plan)
    if plan.service.is_stopped or is_winding_down(view, plan.service):
        _stop_retired_tasks(view, plan)
        return plan
    _stop_duplicate_tasks(plan)
    if plan.is_global:
        _clear_closed_nodes(plan)
    else:
        _clear_surplus_slots(view, plan)
    _advance(view, plan)
    return plan


def _stop_retired_tasks(view: ClusterView, plan: ServicePlan) -> None:
    """Carry out a stop or restart. Meanwhile no task starts, and a rollout neither advances nor fails."""
    retired_tasks = [record for record in plan.slotted_tasks() if record.is_retired(plan.service)]
    # Services stop in the reverse of their start order, so this one outlasts its dependents.
    if not retired_tasks or has_dependents_winding_down(view, plan.service):
        return
    reason = "service stopped" if plan.service.is_stopped else "service restarted"
    for record in retired_tasks:
        plan.stop_task(record, reason, plan.compare)
    plan.remove_stopping_tasks()


def _advance(view: ClusterView, plan: ServicePlan) -> None:
    """Advance the rollout, evict tasks and list the vacancies."""
    progress = plan.progress

    # Judge the rollout before it changes any task.
    progress.check_for_failure(plan.slots.values())
    dependency_wait = unmet_dependencies(view, plan.service)
    if dependency_wait is not None and dependency_wait.is_permanent and progress.rollback_transaction is None:
        progress.fail_permanently(dependency_wait.text)
    if progress.rollback_transaction is not None:
        # The rollback changes the revision, so any further decision would be for the wrong one.
        return

    context = progress.advance(plan.slots.values())
    if dependency_wait is not None:
        context = replace(context, held=True)

    # Stops come first, because the vacancies depend on the tasks that remain.
    for stop in rollout.stop_obsolete_tasks(view, plan.slots.values(), context, plan.compare):
        plan.stops[stop.record.id] = stop
    plan.remove_stopping_tasks()
    _stop_outdated_first(view, plan, context)
    _stop_evicted(view, plan, context)

    _plan_vacancies(view, plan, context, dependency_wait)

    progress.mark_done_if_complete(plan.slots.values(), context)
    _report_held_drains(view, plan)
    _report_stuck_rollout(view, plan)


def _plan_vacancies(
    view: ClusterView, plan: ServicePlan, context: RolloutContext, dependency_wait: DependencyWait | None
) -> None:
    """List the slots that get a new task now, or report what their tasks wait for."""
    exclusive_wait = _exclusive_wait_reason(view, plan.service)
    if not exclusive_wait:
        plan.vacancies = _Vacancies(view, plan, context).vacancies()

    if dependency_wait is not None:
        if dependency_wait.is_first:
            plan.vacancies = []
        else:
            # Only the current revision waits. A lost task may still return with an earlier one.
            plan.vacancies = [vacancy for vacancy in plan.vacancies if vacancy.service is not plan.service]
        plan.report.add_message(dependency_wait.text)
        plan.report.awaited.update(dependency_wait.awaited)
    elif exclusive_wait and len(plan.slots) < plan.desired_replicas:
        plan.report.add_message(exclusive_wait)


def _exclusive_wait_reason(view: ClusterView, service: Service) -> str:
    """Return why an exclusive service must wait for its previous task; empty if it need not.

    This uses the state before the pass, because a task that the pass stops may just have renewed its lease.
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
    """Check the rollout's deadline for blocked changes and report its status. Call once, after placement."""
    if plan.blocked_reason and plan.progress.rollback_transaction is None and not plan.is_interrupted:
        plan.progress.fail_if_stalled(plan.blocked_reason)
    plan.report.add_message(plan.progress.message)


def _start_plan(view: ClusterView, versioned: Versioned[Service]) -> ServicePlan:
    """Group the service's tasks into slots, load its rollout, and stop the lost tasks that are given up."""
    service = versioned.value
    mode = service.spec.mode
    all_tasks = view.tasks_of(service.id)
    running_tasks = [record for record in all_tasks if record.should_run]

    # A lost task that leaves its slot makes that slot empty, so the ordinary rules replace it.
    lost = silence.classify_lost_tasks(view, service, running_tasks)
    slotless_ids = {record.id for record in lost.vacating + lost.given_up}
    slotted_tasks = [record for record in running_tasks if record.id not in slotless_ids]

    newest_by_slot: dict[SlotKey, TaskRecord] = {}
    for record in sorted(all_tasks, key=lambda record: (record.task.generation, record.task.created_at, record.id)):
        newest_by_slot[slot_key(record.task, mode)] = record

    desired_slots = _list_desired_slots(view, service)
    progress = RolloutProgress.load_or_start(view, versioned, len(desired_slots))
    plan = ServicePlan(
        service=service,
        compare=versioned.unchanged_precondition,
        slots=group_into_slots(slotted_tasks, mode, service.revision),
        desired_slots=desired_slots,
        newest=newest_by_slot,
        progress=progress,
        started_at=progress.rollout.started_at,
    )

    for record in lost.given_up:
        has_node_left = record.node is not None and record.node.node.status is NodeStatus.LEFT
        reason = "node left" if has_node_left else "node lost"
        # The node's precondition makes the stop fail if the node has returned meanwhile.
        plan.stop_task(record, reason, plan.compare, record.node_unchanged_precondition)
        # A task that needs a lease is kept, because its successor must wait until that has expired.
        plan.stops[record.id].drop = plan.is_global and not record.task.template.needs_lease
    if lost.awaited:
        plan.report.add_message(silence.describe_awaited_tasks(view, service, lost.awaited))
    return plan


def _list_desired_slots(view: ClusterView, service: Service) -> list[SlotKey]:
    if service.spec.mode is ServiceMode.GLOBAL:
        return [(0, record.node.id) for record in view.global_service_nodes(service)]
    # A stopped service keeps its slots, and with them the logs of their last tasks.
    replicas = service.spec.replicas if service.is_stopped else view.state.desired_replicas_of(service)
    return [(index, NO_NODE) for index in range(1, replicas + 1)]


def _clear_closed_nodes(plan: ServicePlan) -> None:
    """Stop a global service's outdated, exited tasks on nodes that get no new task. Eviction skips exited tasks."""
    for key in sorted(plan.slots.keys() - set(plan.desired_slots)):
        for record in plan.slots[key].outdated:
            if record.readiness is TaskReadiness.ENDED:
                plan.stop_task(record, "superseded by a newer revision", plan.compare)
    plan.remove_stopping_tasks()


def _release_volumes(view: ClusterView, plan: ServicePlan) -> None:
    """Stop the tasks that must let go of a volume. No disruption budget applies."""
    for record in plan.slotted_tasks():
        if reason := volume_stop_reason(view, plan.service, record):
            plan.stop_task(record, reason, plan.compare, code=StopCode.VOLUME)
    plan.remove_stopping_tasks()


def _stop_duplicate_tasks(plan: ServicePlan) -> None:
    """Keep only the best updated task of each slot. A slot has two if a node returns after its task was replaced."""
    for slot in plan.slots.values():
        best = slot.new_task
        if best is None:
            continue
        for record in slot.updated:
            if record is not best:
                plan.stop_task(record, f"duplicate of task {best.id}", plan.compare, best.unchanged_precondition)
    plan.remove_stopping_tasks()


def _clear_surplus_slots(view: ClusterView, plan: ServicePlan) -> None:
    """Scale a replicated service down to its desired number of slots."""
    slots = plan.slots.values()
    replicas = plan.desired_replicas
    if plan.service.spec.template.pod:
        # A pod's members keep the same slots.
        surplus_slots = [slot for slot in slots if _index_of(slot) > replicas]
    elif plan.service.id in view.volumes.pinned or plan.service.id in view.volumes.writers:
        # Data belongs to a slot number. If slot 3 stayed, its successor would be slot 1, on another copy.
        surplus_slots = [slot for slot in slots if not 1 <= _index_of(slot) <= replicas]
    else:
        surplus_slots = _least_valuable(slots, len(slots) - replicas)

    for slot in surplus_slots:
        for record in slot:
            plan.stop_task(record, "scaled down", plan.compare, if_others_stay=True)
    plan.remove_stopping_tasks()


def _index_of(slot: ReplicaSlot) -> int:
    """Return a slot's replica index, which counts from 1; 0 for a slot that is tied to a node."""
    index, _ = slot.key
    return index


def _least_valuable(slots: Collection[ReplicaSlot], count: int) -> list[ReplicaSlot]:
    """Choose slots to remove: unready first, then outdated or evicted, then those on the most crowded nodes."""
    if count <= 0:
        return []
    worth = {slot.key: (slot.best_task.readiness, bool(slot.updated)) for slot in slots}

    slots_by_node: dict[NodeId, list[ReplicaSlot]] = defaultdict(list)
    for slot in sorted(slots, key=lambda slot: (worth[slot.key], -_index_of(slot))):
        slots_by_node[slot.best_task.task.node].append(slot)

    # A slot's crowding is the number of slots that its node still has when its turn to be removed comes.
    # Removing the highest first therefore evens out the nodes.
    crowding: dict[SlotKey, int] = {}
    for node_slots in slots_by_node.values():
        for position, slot in enumerate(node_slots):
            crowding[slot.key] = len(node_slots) - position

    removal_order = sorted(slots, key=lambda slot: (worth[slot.key], -crowding[slot.key], -_index_of(slot), slot.key))
    return removal_order[:count]


def _stop_outdated_first(view: ClusterView, plan: ServicePlan, context: RolloutContext) -> None:
    """Advance a stop-first rollout: stop the next batch's old tasks. Their slots are refilled when they are gone."""
    if context.held or not context.stop_first:
        return
    slots = plan.slots.values()
    has_volumes = plan.service.id in view.volumes.users

    # Stop nothing if no node would take the new tasks. A replica with data has only one possible node, which
    # `_keeps_old_task` checks below.
    outdated_count = sum(not slot.updated and not eviction.evicted_tasks(slot) for slot in slots)
    is_pinned = has_volumes and any(view.data_of(plan.service, _index_of(slot)) for slot in slots)
    needs_eligible_node = outdated_count > 0 and not plan.is_global and not is_pinned
    if needs_eligible_node and not eviction.has_eligible_node(view, _placement_group_services(view, plan)):
        plan.report_no_eligible_node(view, outdated_count)
        return

    budget = DisruptionBudget.from_slots(plan.service.spec.max_unavailable, slots, plan.desired_replicas)
    candidate_slots = [slot for slot in slots if _may_rollout_stop(view, plan.service, slot)]
    tasks_to_stop: list[TaskRecord] = []
    for slot in rollout.next_slots_to_update(view, slots, context, candidate_slots):
        # Check before stopping: a serving task must not be traded for one that cannot start.
        if has_volumes and _keeps_old_task(view, plan, slot):
            continue
        if _awaits_image(view, plan, slot.best_task):
            continue
        if not budget.try_consume(slot.best_task):
            break
        tasks_to_stop += slot.outdated

    for record in tasks_to_stop:
        reason = record.eviction_reason or "stopped for a new revision"
        code = StopCode.OTHER if record.eviction_reason else StopCode.STOP_FIRST
        plan.stop_task(record, reason, plan.compare, if_others_stay=True, code=code)

    # If old tasks remain and neither a canary step nor another obstacle explains it, report the budget.
    is_unexplained = not tasks_to_stop and not plan.blocked_reason and context.new_max is None
    if is_unexplained and any(slot.outdated for slot in candidate_slots):
        plan.blocked_reason = str(budget)
    plan.remove_stopping_tasks()


def _may_rollout_stop(view: ClusterView, service: Service, slot: ReplicaSlot) -> bool:
    """Return whether the rules of eviction let a stop-first rollout stop the slot's tasks."""
    if eviction.is_evicted_with_pod(view, service, slot):
        return False  # `plans` stops the whole pod at once
    return all(eviction.may_stop_first(view, task, [service]) for task in eviction.evicted_tasks(slot))


def _awaits_image(view: ClusterView, plan: ServicePlan, old: TaskRecord) -> bool:
    """Return whether a serving task must keep running because its node lacks the new image, and report why."""
    spec = plan.service.spec
    progress = plan.progress
    facts = old.node.observed.facts if old.node and old.node.observed else None
    if facts is None or facts.prepulls is None or not old.task.needs_prepull(spec.template):
        return False
    # The wait only shortens the downtime of a task that serves and may stay on its node.
    if old.readiness is not TaskReadiness.READY or old.eviction_reason:
        return False

    # The node reports nothing while it pulls, and then an error, which is empty after a success.
    pull_error = facts.prepulls.get(image_name_hash(spec.template.image))
    if pull_error == "":
        return False
    if view.eligibility.misplacement_reason(plan.service.id, spec, old.task.node):
        return False  # the new task will run on another node

    node_name = view.node_name(old.task.node)
    if pull_error:
        plan.blocked_reason = f"{node_name} can't pull the new image: {pull_error}"
    else:
        plan.blocked_reason = f"{node_name} pulls the new image"
    plan.report.add_message(f"the old task keeps running while {plan.blocked_reason}")

    # A failing pull gets the same grace period as a failing task.
    if pull_error and progress.rollback_transaction is None:
        counted_from = max(progress.rollout.started_at, progress.rollout.failures_count_from)
        grace_ends_at = counted_from + spec.rollout.failure_grace_period_s
        view.schedule_reconcile(grace_ends_at)
        if view.now >= grace_ends_at:
            progress.fail_permanently(plan.blocked_reason)
    return True


def _placement_group_services(view: ClusterView, plan: ServicePlan) -> list[Service]:
    """Return the service and those that volumes connect it to."""
    if plan.service.id not in view.volumes.users:
        return [plan.service]
    group = view.volumes.usage.group_of(replicas=[Replica(plan.service.id, 1)])
    return [view.state.services[id_].value for id_ in group.services]


def _keeps_old_task(view: ClusterView, plan: ServicePlan, slot: ReplicaSlot) -> bool:
    """Return whether the replica slot's task must keep running because its replacement has no place, and report why."""
    old = slot.best_task
    if old.eviction_reason:
        return False
    obstacle = waits.replacement_obstacle(view, plan.service, old)
    node_name = view.node_name(old.task.node)
    if obstacle.description:
        subject = f"replica {old.task.slot}" if old.task.slot else f"the task on {node_name}"
        plan.blocked_reason = f"{subject} is not replaced yet, {obstacle.description}"
        plan.waits_for_data_node = True
        plan.report.add_message(plan.blocked_reason)
    if obstacle.node_refusal:
        plan.report.per_node.setdefault(node_name, obstacle.node_refusal)
    return bool(obstacle.description)


def _report_held_drains(view: ClusterView, plan: ServicePlan) -> None:
    """Report the tasks that stay on a draining node because their data is there."""
    if not view.eligibility.is_pinned_by_data(plan.service.id):
        return
    for task in plan.slotted_tasks():
        is_draining = task.node is not None and task.node.node.drain is not None
        if is_draining and not task.eviction_reason and task.readiness is not TaskReadiness.ENDED:
            plan.report.add_message(waits.describe_held_drain(view, task))


def _stop_evicted(view: ClusterView, plan: ServicePlan, context: RolloutContext) -> None:
    """Stop the evicted tasks that may or must stop now. Stop-first evictions are left to `plans`."""
    slots = plan.slots.values()
    evicting_slots = [slot for slot in slots if slot.outdated and eviction.evicted_tasks(slot)]
    if not evicting_slots:
        return

    # A task that failed its rollout or never served may never serve, so evictions do not wait for it.
    excused_ids: set[TaskId] = set()
    for slot in slots:
        best = slot.best_task
        if best.id in context.failed or is_stuck_since_creation(view, best, plan.service.spec.rollout):
            excused_ids.add(best.id)
    plan.excused = frozenset(excused_ids)

    for slot in evicting_slots:
        for task in eviction.evicted_tasks(slot):
            _evict_task(view, plan, context, slot, task)
    plan.remove_stopping_tasks()


def _evict_task(
    view: ClusterView, plan: ServicePlan, context: RolloutContext, slot: ReplicaSlot, task: TaskRecord
) -> None:
    """Stop an evicted task now, queue it for the disruption budget, or let it serve until it is replaced."""
    guards = (plan.compare, task.node_unchanged_precondition)
    if eviction.is_drain_overdue(view, task):
        plan.stop_task(task, f"{task.eviction_reason}, past its deadline", *guards)
    elif eviction.is_evicted_with_pod(view, plan.service, slot):
        plan.leaving.append(task)
    elif plan.is_global:
        # A global service leaves last, because the node's other tasks may need it.
        if task.task.node not in view.unfinished_drains:
            plan.stop_task(task, task.eviction_reason, *guards)
    elif task.readiness is TaskReadiness.UNREADY:
        # It serves nothing, so it needs neither a replacement nor budget.
        plan.stop_task(task, task.eviction_reason, *guards)
    elif view.requires_stop_first(plan.service) and rollout.find_replacement_task(slot, context) is None:
        plan.leaving.append(task)


def _report_stuck_rollout(view: ClusterView, plan: ServicePlan) -> None:
    """Report the failing new tasks that keep old ones from being stopped."""
    for slot in plan.slots.values():
        new_task = slot.new_task if slot.outdated else None
        if new_task is None:
            continue
        if failure := rollout.describe_task_failure(new_task):
            # No count here: the rollout's own message counts failed tasks, which may be fewer. Repeats are dropped.
            plan.report.add_message("the rollout waits for new tasks that do not become ready; the old ones are kept")
            plan.report.per_node.setdefault(view.node_name(new_task.task.node), f"task {new_task.id} {failure}")


class _Vacancies(Struct, frozen=True):
    """A calculator of the slots that need a task, and the revision for each."""

    view: ClusterView
    plan: ServicePlan
    context: RolloutContext

    def vacancies(self) -> list[MissingTask]:
        """Return the vacancies: empty slots, eviction replacements, stand-ins, and the rollout's next batch."""
        slots = self.plan.slots.values()

        # Evictions have their own allowance, so that a stuck rollout cannot block a drain.
        eviction_room = self.context.at_once - rollout.count_eviction_replacements(slots, self.context)
        replacements = list(islice(self._eviction_replacements(), max(0, eviction_room)))

        surge_room = rollout.remaining_surge(slots, self.context)
        stand_ins = list(islice(self._stand_ins(), max(0, surge_room)))

        refills = list(self._refills())
        next_batch = list(self._next_batch(surge_taken=len(replacements) + len(stand_ins)))
        return refills + replacements + stand_ins + next_batch

    def _refills(self) -> Iterator[MissingTask]:
        """Yield a vacancy for each empty slot. A partial rollout fills only its share with the new revision."""
        fallback = self.context.fallback_service
        remaining_share = rollout.remaining_new_slots(self.plan.slots.values(), self.context)
        # Slots that had the new revision get its share first, so that they do not go back to the old one.
        for key in sorted(self._empty_keys(), key=lambda key: not self._had_new_revision(key)):
            if fallback is None or remaining_share > 0 or (self.context.held and self._had_new_revision(key)):
                remaining_share -= 1
                yield MissingTask(key, self.plan.service, beside=False)
            else:
                yield MissingTask(key, fallback, beside=False)

    def _empty_keys(self) -> list[SlotKey]:
        """Return the desired slots that have no task and may get one now."""
        filled_slots = self.plan.slots
        lingering_keys = self._lingering_keys()
        empty_keys = [key for key in self.plan.desired_slots if key not in filled_slots and key not in lingering_keys]
        if self.plan.is_global:
            return [(index, node) for index, node in empty_keys if self.view.nodes[node].is_alive]
        # After a scale-down, a slot with a higher index may have stayed. It counts in place of an empty one.
        missing_count = self.plan.desired_replicas - len(filled_slots) - len(lingering_keys)
        return empty_keys[: max(0, missing_count)]

    def _lingering_keys(self) -> set[SlotKey]:
        """Return the stop-first slots whose previous task is not gone yet."""
        service = self.plan.service
        if not (self.context.stop_first or self.view.requires_stop_first(service)):
            return set()
        occupied_keys: set[SlotKey] = set()
        for record in self.view.tasks_of(service.id):
            # A task that was told to stop still holds its ports and volumes until it has stopped.
            if not (record.is_gone or self.view.is_task_dead(record)):
                occupied_keys.add(slot_key(record.task, service.spec.mode))
        return occupied_keys - self.plan.slots.keys()

    def _had_new_revision(self, key: SlotKey) -> bool:
        last_task = self.plan.newest.get(key)
        return last_task is not None and last_task.task.revision == self.plan.service.revision

    def _eviction_replacements(self) -> Iterator[MissingTask]:
        """Yield a vacancy beside each evicted task that keeps serving until it is replaced."""
        slots = self.plan.slots.values()
        for slot, evicted in eviction.slots_needing_replacement(self.view, self.plan.service, slots, self.context):
            service = self._service_for_replacement(slot, evicted)
            if service is not None:
                yield MissingTask(slot.key, service, beside=True, leaving=evicted)

    def _service_for_replacement(self, slot: ReplicaSlot, evicted: TaskRecord) -> Service | None:
        """Return the service at the revision for an evicted task's replacement, or None if it is unavailable."""
        current = self.plan.service
        # If the new revision is not taking over here, or fails elsewhere, keep the evicted task's revision.
        if slot.updated or self.context.failed:
            same_revision = revision_history.service_at_revision(self.view.state, current, evicted.task.revision)
            if same_revision is not None or slot.updated:
                return same_revision

        # An eviction must not advance a partial rollout, so only an updated slot gets the new revision.
        fallback = self.context.fallback_service
        if fallback is None or evicted.task.revision == current.revision:
            return current
        return fallback

    def _stand_ins(self) -> Iterator[MissingTask]:
        """Yield old-revision vacancies for slots that have only a new task which is not serving."""
        context = self.context
        fallback = context.fallback_service
        if fallback is None or not (context.blue_green or context.held):
            return
        for slot in self.plan.slots.values():
            new_task = slot.new_task
            if slot.outdated or new_task is None:
                continue
            # Before a blue-green switch, even a healthy new task gets no traffic.
            if context.blue_green or is_failing(new_task.status):
                yield MissingTask(slot.key, fallback, beside=True)

    def _next_batch(self, surge_taken: int) -> Iterator[MissingTask]:
        """Yield the slots that a start-first rollout updates next. Other vacancies use `surge_taken` of the surge."""
        if self.context.held or self.context.stop_first:
            return
        slots = self.plan.slots.values()
        candidate_slots = [slot for slot in slots if self._may_update(slot)]
        context = replace(self.context, surge=self.context.surge - surge_taken)
        for slot in rollout.next_slots_to_update(self.view, slots, context, candidate_slots):
            _, node_id = slot.key
            node = self.view.nodes.get(node_id)
            if not self.plan.is_global or (node is not None and node.is_alive):
                yield MissingTask(slot.key, self.plan.service, beside=True)

    def _may_update(self, slot: ReplicaSlot) -> bool:
        """Return whether the rollout gives the slot its new task, rather than leaving the slot to an eviction."""
        if not eviction.evicted_tasks(slot):
            return True
        if self.plan.is_global:
            return False  # a global slot is tied to its node, so a new task would be evicted at once
        return rollout.is_stopped_by_blue_green_switch(slot, self.context)
