"""Rolling updates: decide which old tasks stop and which slots are updated next. `plan` applies the result.

- Start-first: a new task starts beside the old one, which stops when the new one is available (or has exited, if the
  old one is not serving either). No ready slot is lost. At most `surge` slots hold more than one task.
- Stop-first: the old task stops within the disruption budget, once its node has pulled the new image. Then the empty
  slot gets a new one.
- Blue-green: every slot gets a new task, and all old ones stop when all new ones are available.
- Replacements for evicted tasks (see `eviction`) do not count against the surge, so a stuck rollout never blocks a
  drain.
- At most `at_once` slots are in transition, until their new task is available and the delay has passed. A task that
  never becomes ready thus halts the rollout while the old ones keep serving.
- If a newer revision arrives midway, the intermediate revision's unfinished tasks stop first. Of several old tasks in a
  slot the newest ready one is kept.
- A new task is available (its node has seen it stay ready through its observation window), in progress, or failed. On
  an unreachable node it stays in progress. Failures count after the grace period plus the start period, and slowness
  after `deadline_s`. All of this derives from the task and its last status, so every leader reaches the same verdict.
- Without an explicit `monitor`, windows overlap: a ready task frees its place for the next batch at once. Its old task
  then stops early only if that batch needs the room.
"""

from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from swarmlet.model.ids import RevisionHash, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.revisions import NO_REVISION, RolloutState
from swarmlet.model.service.rollout import RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition
from swarmlet.workloads.controllers.changes.clock_skew import is_in_future, task_changed_at
from swarmlet.workloads.controllers.changes.steps import StopDecision
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import ReplicaSlot, TaskReadiness, TaskRecord


class RolloutContext(Struct, frozen=True):
    """The effective parameters of a rollout, combined from its policy and its stored state."""

    revision: RevisionHash
    policy: UpdatePolicy
    desired: int
    at_once: int
    surge: int
    held: bool = False
    """The rollout must not update further slots."""
    new_max: int | None = None
    """The current limit on slots with a task of the new revision."""
    blue_green: bool = False
    serving: RevisionHash = NO_REVISION
    """Blue-green: the revision that receives the traffic."""
    before: Service | None = None
    """The service at its last healthy revision, if one is usable."""
    failed: frozenset[TaskId] = frozenset()
    """New tasks that are considered failed."""
    has_next_batch: bool = False
    """Some slots still wait for their new task."""

    @property
    def has_switched_traffic(self) -> bool:
        """Whether blue-green traffic has switched to the new revision."""
        return self.serving == self.revision

    @property
    def awaits_blue_green_switch(self) -> bool:
        """Whether this is a blue-green rollout whose new tasks do not receive traffic yet."""
        return self.blue_green and not self.has_switched_traffic

    @property
    def fallback_service(self) -> Service | None:
        """The old revision that replaces lost tasks while the rollout is partial; otherwise None."""
        # With the new revision, a node failure could grow a 10 % canary to 40 %.
        is_partial = self.held or self.new_max is not None or self.awaits_blue_green_switch
        return self.before if is_partial else None

    @property
    def stop_first(self) -> bool:
        """Whether an old task stops before its replacement starts."""
        return self.policy.order is UpdateOrder.STOP_FIRST and not self.blue_green


def stop_obsolete_tasks(
    view: ClusterView, slots: Collection[ReplicaSlot], context: RolloutContext, service: RevisionPrecondition
) -> list[StopDecision]:
    """Return stop decisions for the tasks that the rollout no longer needs. The slots are not modified."""
    stops: list[StopDecision] = []
    surge_tasks: list[TaskRecord] = []
    eviction_replacements: list[TaskRecord] = []
    for slot in slots:
        stopped_ids: set[TaskId] = set()
        for stop in _stop_replaced_tasks(view, slot, context, service):
            stops.append(stop)
            stopped_ids.add(stop.record.id)

        # One remaining task is the slot's own. Each further one counts against one of two limits.
        remaining_old_tasks = [record for record in slot.outdated if record.id not in stopped_ids]
        primary = _primary_task(slot, remaining_old_tasks, context)
        replacement = find_replacement_task(slot, context)
        for record in slot:
            if record.id in stopped_ids or record is primary:
                continue
            if record is replacement:
                eviction_replacements.append(record)
            else:
                surge_tasks.append(record)

    stops += _stop_above_limit(eviction_replacements, context.at_once, service)
    stops += _stop_above_limit(surge_tasks, context.surge, service)
    return stops


def _stop_replaced_tasks(
    view: ClusterView, slot: ReplicaSlot, context: RolloutContext, service: RevisionPrecondition
) -> Iterator[StopDecision]:
    """Yield stop decisions for the slot's old tasks whose place another task has taken."""
    # Blue-green: tasks of other revisions stop at the switch and not before. Only evicted tasks of the new
    # revision are replaced one by one.
    replaceable_tasks = slot.outdated
    if context.blue_green:
        replaceable_tasks = []
        for old in slot.outdated:
            if old.task.revision == context.revision:
                replaceable_tasks.append(old)
            elif context.has_switched_traffic:
                yield StopDecision(old, "replaced by a new revision", (service,))

    new_task = slot.new_task
    if new_task is not None and any(has_replaced_old_task(view, new_task, old, context) for old in replaceable_tasks):
        for old in replaceable_tasks:
            reason = old.eviction_reason or "replaced by a new revision"
            # If the new task is stopped meanwhile, this stop must fail, or the slot would have no task.
            yield StopDecision(old, reason, (service, new_task.unchanged_precondition))
    elif not (context.blue_green and context.has_switched_traffic):
        yield from _stop_superseded_tasks(slot, context, service)


def _stop_superseded_tasks(
    slot: ReplicaSlot, context: RolloutContext, service: RevisionPrecondition
) -> Iterator[StopDecision]:
    """Yield stop decisions for all old tasks of a slot but one, which serves until a new task has taken over."""
    survivor = _old_task_to_keep(slot.outdated, context)
    if survivor is None:
        return
    for old in slot.outdated:
        if old is survivor:
            continue
        if old.readiness is TaskReadiness.UNKNOWN and survivor.readiness is not TaskReadiness.READY:
            continue  # its node has not reported yet, and it may be the serving task
        if _is_eviction_replacement(old, survivor, context):
            continue  # it will become ready
        reason = old.eviction_reason or "superseded by a newer revision"
        yield StopDecision(old, reason, (service, survivor.unchanged_precondition))


def _is_eviction_replacement(old: TaskRecord, survivor: TaskRecord, context: RolloutContext) -> bool:
    """Return whether `survivor` is evicted and `old` replaces it, with the same revision or the fallback revision."""
    if not survivor.eviction_reason or old.eviction_reason:
        return False
    if old.task.revision == survivor.task.revision:
        return True
    fallback = context.fallback_service
    return fallback is not None and old.task.revision == fallback.revision


def find_replacement_task(slot: ReplicaSlot, context: RolloutContext) -> TaskRecord | None:
    """Return the task that replaces the replica slot's evicted task, or None."""
    if not any(old.eviction_reason for old in slot.outdated):
        return None
    # Before a blue-green switch the new task gets no traffic, so it cannot take over.
    candidates = slot.outdated if context.awaits_blue_green_switch else slot
    for record in candidates:
        if not record.eviction_reason and record.id not in context.failed:
            return record
    return None


def is_stopped_by_blue_green_switch(slot: ReplicaSlot, context: RolloutContext) -> bool:
    """Return whether the pending blue-green switch will stop the replica slot's old tasks anyway."""
    has_failed = slot.new_task is not None and slot.new_task.id in context.failed
    return context.awaits_blue_green_switch and not context.held and not has_failed


def has_replaced_old_task(view: ClusterView, new_task: TaskRecord, old: TaskRecord, context: RolloutContext) -> bool:
    """Return whether the new task has taken over, so that the old one can stop."""
    # A serving task stays through the new one's window in case that crashes, unless its room is needed.
    may_overlap = context.has_next_batch or bool(old.eviction_reason) or old.readiness is not TaskReadiness.READY
    if is_available(view, new_task, context.policy, may_overlap=may_overlap):
        return True
    if new_task.readiness is not TaskReadiness.ENDED:
        return False
    # An exited task serves nothing, so it only replaces one that has also exited or is unready.
    return old.readiness is TaskReadiness.ENDED or (new_task.succeeded and old.readiness is TaskReadiness.UNREADY)


def _old_task_to_keep(outdated: list[TaskRecord], context: RolloutContext) -> TaskRecord | None:
    """Choose the old task to keep: from the serving revision, the newest ready unevicted one, else the oldest."""
    candidates = outdated
    if context.blue_green:
        serving_tasks = [old for old in outdated if old.task.revision == context.serving]
        candidates = serving_tasks or outdated
    if not candidates:
        return None

    # The candidates are sorted oldest first.
    newest_ready = None
    for old in reversed(candidates):
        if old.readiness is not TaskReadiness.READY:
            continue
        if not old.eviction_reason:
            return old
        if newest_ready is None:
            newest_ready = old
    return newest_ready or candidates[0]


def _primary_task(slot: ReplicaSlot, outdated: list[TaskRecord], context: RolloutContext) -> TaskRecord | None:
    """Return the replica slot's primary task, preferring a ready one. All others count as surge."""
    old_task = _old_task_to_keep(outdated, context)
    new_task = slot.new_task
    if old_task is None:
        return new_task
    is_new_serving = new_task is not None and not context.blue_green and new_task.readiness is TaskReadiness.READY
    if is_new_serving and old_task.readiness is not TaskReadiness.READY:
        return new_task
    return old_task


def _stop_above_limit(extra_tasks: list[TaskRecord], limit: int, service: RevisionPrecondition) -> list[StopDecision]:
    """Stop the extra tasks that exceed their limit after a scale-down, least healthy and newest first."""
    excess = max(len(extra_tasks) - limit, 0)
    stop_order = sorted(extra_tasks, key=lambda record: (record.readiness, -record.task.created_at, record.id))
    reason = "held back: fewer tasks may be replaced at a time"
    return [StopDecision(record, reason, (service,)) for record in stop_order[:excess]]


def remaining_surge(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Return how many more tasks a rollout may start above the desired replica count."""
    extra_tasks = sum(len(slot) - 1 for slot in slots)
    # Replacements for evicted tasks have their own limit.
    surge_tasks = extra_tasks - count_eviction_replacements(slots, context)
    return context.surge - surge_tasks


def count_eviction_replacements(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Count the replacements in progress for evicted tasks. At most `at_once` are allowed."""
    count = 0
    for slot in slots:
        if len(slot) > 1 and find_replacement_task(slot, context) is not None:
            count += 1
    return count


def next_slots_to_update(
    view: ClusterView, slots: Collection[ReplicaSlot], context: RolloutContext, among: Collection[ReplicaSlot]
) -> list[ReplicaSlot]:
    """Return the slots to update next, least healthy first, then by index."""
    if context.blue_green:
        batch_size = context.desired
    else:
        # New tasks hold their places until they are available, so a broken revision halts after one batch.
        available = available_new_tasks(view, slots, context.policy, may_overlap=True, delay_s=context.policy.delay_s)
        started_count = sum(slot.new_task is not None for slot in slots)
        in_transition_count = started_count - len(available)
        batch_size = context.at_once - in_transition_count

    empty_count = count_empty_slots(slots, context)
    if context.stop_first:
        # An empty slot is between its old and its new task, and so is in transition too.
        batch_size -= empty_count
    else:
        batch_size = min(batch_size, remaining_surge(slots, context))

    # At a canary step, empty slots are the first to get the new revision's share.
    if context.new_max is not None:
        batch_size = min(batch_size, remaining_new_slots(slots, context) - empty_count)

    waiting_slots = [slot for slot in among if not slot.updated]
    waiting_slots.sort(key=lambda slot: (slot.best_task.readiness, slot.key))
    return waiting_slots[: max(batch_size, 0)]


def remaining_new_slots(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Return how many more slots may get a task of the new revision now."""
    if context.held or context.awaits_blue_green_switch:
        return 0
    remaining = context.desired if context.new_max is None else context.new_max
    for slot in slots:
        # An evicted task counts as outdated whatever its revision, so `slot.updated` is not enough.
        if any(record.task.revision == context.revision for record in slot):
            remaining -= 1
    return remaining


def count_empty_slots(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Count the desired slots that have no task."""
    return max(0, context.desired - len(slots))


FAILING_RESTARTS = 3
"""Restarts without becoming ready after which a task counts as failing."""


def observation_window_s(state: ClusterState, task: Task, default_s: float, *, is_inherited: bool) -> float:
    """Return for how long a node must observe a task. `is_inherited` means that the task predates the node's agent."""
    service = state.services.get(task.service)
    if service is None or task.run:
        return 0.0

    stored = state.rollouts.get(task.service)
    rollout = stored.value if stored and stored.value.revision == task.revision else None
    is_done = rollout is not None and rollout.state is RolloutState.DONE
    if is_inherited and is_done:
        return 0.0  # a restart of the agent does not put a finished rollout's tasks under observation again

    is_rollback = rollout is not None and rollout.rollback and not is_done
    monitor_s = service.value.spec.rollout.effective_update_policy(is_rollback).monitor_s
    return default_s if monitor_s is None else monitor_s


def available_new_tasks(
    view: ClusterView,
    slots: Iterable[ReplicaSlot],
    policy: UpdatePolicy,
    *,
    may_overlap: bool = False,
    delay_s: float = 0.0,
) -> list[TaskRecord]:
    """Return the new tasks that are available or have exited successfully."""
    available = []
    for slot in slots:
        task = slot.new_task
        if task is None:
            continue
        if task.succeeded or is_available(view, task, policy, may_overlap=may_overlap, delay_s=delay_s):
            available.append(task)
    return available


def is_available(
    view: ClusterView, record: TaskRecord, policy: UpdatePolicy, *, may_overlap: bool = False, delay_s: float = 0.0
) -> bool:
    """Return whether the task has passed its observation window, and has been ready for `monitor` plus `delay_s`.

    With `may_overlap`, a task need not finish the default window, provided that it has not crashed in it.
    """
    status = record.status
    if status is None or record.readiness is not TaskReadiness.READY:
        return False
    # The node ends the window, because news of a crash can take longer than the window to reach the leader.
    if status.in_observation:
        may_skip_window = may_overlap and policy.monitor_s is None and not status.early_crashes
        if not may_skip_window:
            return False

    monitor_s = policy.batch_monitor_s + delay_s
    available_at = task_changed_at(view, record) + monitor_s
    # No event marks this moment, so the rollout would otherwise wait for the next full pass.
    view.schedule_reconcile(available_at)
    return monitor_s <= 0 or view.now >= available_at


def rollout_failure_reason(
    view: ClusterView, record: TaskRecord, policy: RolloutPolicy, failures_count_from: float
) -> str:
    """Return why a new task counts as failed for the rollout; empty if it does not yet."""
    if record.readiness is TaskReadiness.ENDED:
        return "" if record.succeeded else describe_task_failure(record)
    if record.readiness not in (TaskReadiness.UNREADY, TaskReadiness.READY):
        return ""  # without a current report from its node, the task stays in progress

    # A failing task gets a grace period, since containers often start before their dependencies.
    if is_failing(record.status):
        counted_from = max(record.task.created_at, failures_count_from)
        health_check = record.task.template.health_check
        start_period_s = health_check.start_period_s if health_check else 0.0
        grace_ends_at = counted_from + policy.failure_grace_period_s + start_period_s
        view.schedule_reconcile(grace_ends_at)
        if view.now >= grace_ends_at:
            return describe_task_failure(record)

    # A task that is merely slow has until the deadline.
    if is_readiness_overdue(view, record, policy, failures_count_from):
        return describe_task_failure(record) or f"is not ready after {policy.deadline_s:g} s"
    return ""


def is_readiness_overdue(
    view: ClusterView, record: TaskRecord, policy: RolloutPolicy, failures_count_from: float
) -> bool:
    """Return whether an unready task has missed its readiness deadline, which restarts if it was ready before.

    The time of a pull does not count, as long as the node reports its progress.
    """
    if record.readiness is not TaskReadiness.UNREADY:
        return False
    status = record.status
    node = record.node.observed if record.node else None
    if status and status.is_awaiting_container and node and node.find_pull(record.task.template.image):
        return False

    pull_s = status.pull_s if status else 0
    counted_from = max(record.task.created_at + pull_s, failures_count_from)
    if status is not None and not status.never_ready and not is_failing(status):
        if is_in_future(status.changed_at, view.now):
            return False  # it has served, but its node's clock cannot tell when it stopped
        counted_from = max(counted_from, task_changed_at(view, record))

    deadline = counted_from + policy.deadline_s
    view.schedule_reconcile(deadline)
    return view.now >= deadline


def is_failing(status: TaskStatus | None) -> bool:
    """Return whether the task is unlikely to become ready without a change, although it is still retried."""
    if status is None or status.is_unobserved:
        return False
    if status.ready:
        return status.in_observation and status.early_crashes >= FAILING_RESTARTS
    lacks_image = status.phase in (Phase.PENDING, Phase.PULLING) and bool(status.missing_image)
    # A slow start can outlast the health check's retries. Only the deadline ends it.
    is_unhealthy = status.health is Health.UNHEALTHY and not status.never_ready
    return status.parked or status.restarts >= FAILING_RESTARTS or is_unhealthy or lacks_image


def is_stuck(status: TaskStatus | None) -> bool:
    """Return whether the task is failing, or its node currently cannot start it."""
    if status is None or status.is_unobserved:
        return False
    return is_failing(status) or (status.phase in (Phase.PENDING, Phase.PULLING) and bool(status.message))


def is_stuck_since_creation(view: ClusterView, record: TaskRecord, policy: RolloutPolicy) -> bool:
    """Return whether the replica slot's first task has been stuck from the start, beyond the failure grace period."""
    if record.status is None or not record.status.never_ready or record.task.generation:
        return False
    return is_stuck(record.status) and view.now >= record.task.created_at + policy.failure_grace_period_s


def describe_task_failure(record: TaskRecord) -> str:
    """Describe why the task is not becoming ready; empty if it may just need more time."""
    status = record.status
    if status is None:
        return ""
    if status.phase is Phase.EXITED:
        return status.message or f"exited with status {status.exit_code}"
    if status.health is Health.UNHEALTHY:
        return status.message or "is unhealthy"
    if status.phase is Phase.BACKOFF:
        return status.message or "keeps exiting"
    if status.restarts:
        last_exit = "" if status.exit_code is None else f", the last time with exit status {status.exit_code}"
        return f"keeps exiting{last_exit}"
    if status.phase is Phase.PENDING:
        return status.message
    return ""
