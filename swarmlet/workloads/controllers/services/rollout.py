"""Rolling updates: decide which old tasks stop and which slots are updated next. `planner` applies the result.

A slot is the place of one replica. The surge is the number of tasks that may run above the desired replica count.
- Start-first: a new task starts beside the old one, which stops when the new one is available (or has exited, if the
  old one is not serving either). No ready slot is lost. At most `surge_max` slots hold two tasks.
- Stop-first: the old task stops within the disruption budget, once its node has pulled the new image. Then the empty
  slot gets a new one.
- Blue-green: every slot gets a new task, and all old ones stop when all new ones are available.
- Replacements for evicted tasks (see `eviction`) do not count against the surge, so a stuck rollout never blocks a
  drain.
- At most `parallelism` slots are in transition, until their new task is available and the delay has passed. A task that
  never becomes ready thus halts the rollout while the old ones keep serving.
- If a newer revision arrives midway, the intermediate revision's unfinished tasks stop first. Of several old tasks in a
  slot the newest ready one is kept.
- A new task is available (its node has seen it stay ready through its observation window), in progress, or failed. On
  an unreachable node it stays in progress. The judge (`convergence`) says when it has failed.
- Without an explicit `monitor`, windows overlap: a ready task frees its place for the next batch at once. Its old task
  then stops early only if that batch needs the room.
"""

from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from swarmlet.model.ids import RevisionHash, TaskId
from swarmlet.model.objects import Service, Task
from swarmlet.model.revisions import NO_REVISION, RolloutState
from swarmlet.model.service.rollout import RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition
from swarmlet.workloads.controllers.census import find_current_rollout
from swarmlet.workloads.controllers.changes.clock_skew import task_changed_at
from swarmlet.workloads.controllers.changes.steps import StopDecision
from swarmlet.workloads.controllers.convergence import Failed, Waiting, find_readiness_deadline, is_stuck, judge_task
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import ReplicaSlot, TaskReadiness, TaskRecord


class RolloutContext(Struct, frozen=True):
    """The effective parameters of a rollout, combined from its policy and its stored state."""

    revision: RevisionHash
    """The new revision, which is being rolled out."""
    policy: UpdatePolicy
    desired_replicas: int
    parallelism: int
    """How many slots (replicas) may be updated at the same time."""
    surge_max: int
    """How many tasks may run above the desired replica count, like `maxSurge` in Kubernetes."""
    is_halted: bool = False
    """Whether the rollout must not update further slots, because it is paused or waits for dependencies."""
    canary_slots_max: int | None = None
    """How many slots the current canary step allows to run the new revision; None outside a canary step."""
    is_blue_green: bool = False
    serving_revision: RevisionHash = NO_REVISION
    """In a blue-green rollout, the only revision that receives traffic."""
    last_healthy_service: Service | None = None
    """The service at its last healthy revision; None if no task of that revision may be started."""
    failed_task_ids: frozenset[TaskId] = frozenset()
    """The tasks of the new revision that count as failed."""
    has_next_batch: bool = False
    """Whether some slots (replicas) have no task of the new revision yet."""

    @property
    def has_switched_traffic(self) -> bool:
        """Whether blue-green traffic has switched to the new revision."""
        return self.serving_revision == self.revision

    @property
    def awaits_blue_green_switch(self) -> bool:
        """Whether this is a blue-green rollout whose new tasks do not receive traffic yet."""
        return self.is_blue_green and not self.has_switched_traffic

    @property
    def fallback_service(self) -> Service | None:
        """The service at its last healthy revision, while the new revision is limited to some slots; else None.

        The tasks of failed nodes are then replaced with this fallback revision. If they got the new one, a node failure
        could grow a 10 % canary to 40 %.
        """
        is_in_canary_step = self.canary_slots_max is not None
        is_partial = self.is_halted or is_in_canary_step or self.awaits_blue_green_switch
        return self.last_healthy_service if is_partial else None

    @property
    def is_stop_first(self) -> bool:
        """Whether an old task stops before its replacement starts."""
        return self.policy.order is UpdateOrder.STOP_FIRST and not self.is_blue_green


def stop_obsolete_tasks(
    view: ClusterView, slots: Collection[ReplicaSlot], context: RolloutContext, service_guard: RevisionPrecondition
) -> list[StopDecision]:
    """Return stop decisions for the tasks that the rollout no longer needs.

    Each slot holds the tasks of one replica, typically an old task and its replacement. The slots are not modified.
    `service_guard` makes each stop fail at commit time if the stored service has changed meanwhile.
    """
    stops: list[StopDecision] = []
    surge_tasks: list[TaskRecord] = []
    eviction_replacements: list[TaskRecord] = []
    for slot in slots:
        stopped_ids: set[TaskId] = set()
        for stop in _stop_replaced_tasks(view, slot, context, service_guard):
            stops.append(stop)
            stopped_ids.add(stop.record.id)

        # One of the slot's remaining tasks, the primary task, is the replica itself. Every other task is an extra one:
        # either the replacement for an evicted task, or a surge task, which the rollout runs above the replica count.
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

    # The two kinds of extra tasks have separate limits, so that a stuck rollout cannot block a drain.
    stops += _stop_above_limit(eviction_replacements, context.parallelism, service_guard)
    stops += _stop_above_limit(surge_tasks, context.surge_max, service_guard)
    return stops


def _stop_replaced_tasks(
    view: ClusterView, slot: ReplicaSlot, context: RolloutContext, service_guard: RevisionPrecondition
) -> Iterator[StopDecision]:
    """Yield stop decisions for the old tasks in one slot (replica) that are no longer needed to serve traffic.

    An old (outdated) task has an earlier revision, or is being evicted from its node, or both.
    """
    # An old task normally stops when its slot's new task takes over. But in a blue-green rollout, the tasks of earlier
    # revisions serve until the traffic switches in all slots at once, and then stop immediately.
    replaceable_tasks = []
    for old_task in slot.outdated:
        has_earlier_revision = old_task.task.revision != context.revision
        follows_traffic_switch = context.is_blue_green and has_earlier_revision
        if not follows_traffic_switch:
            replaceable_tasks.append(old_task)
        elif context.has_switched_traffic:
            yield StopDecision(old_task, "replaced by a new revision", (service_guard,))

    # Stop the replaceable tasks as soon as the new task has taken over from any of them.
    new_task = slot.new_task
    if new_task is not None and any(has_replaced_old_task(view, new_task, old, context) for old in replaceable_tasks):
        for old_task in replaceable_tasks:
            reason = old_task.eviction_reason or "replaced by a new revision"
            # The stop commits only if the new task is unchanged. If something else has stopped the new task meanwhile,
            # stopping the old task too would leave the slot empty.
            yield StopDecision(old_task, reason, (service_guard, new_task.unchanged_precondition))
        return

    if context.is_blue_green and context.has_switched_traffic:
        return  # all tasks of earlier revisions were stopped above
    # No new task has taken over yet, so the slot still needs an old task, but only one.
    yield from _stop_superseded_tasks(slot, context, service_guard)


def _stop_superseded_tasks(
    slot: ReplicaSlot, context: RolloutContext, service_guard: RevisionPrecondition
) -> Iterator[StopDecision]:
    """Yield stop decisions for all of a slot's old tasks except one, which serves until a new task has taken over.

    A slot holds the tasks of one replica. It has several old ones if, for example, another revision was deployed in the
    middle of a rollout.
    """
    retained_task = _old_task_to_keep(slot.outdated, context)
    if retained_task is None:
        return
    for old_task in slot.outdated:
        if old_task is retained_task:
            continue
        if old_task.readiness is TaskReadiness.UNKNOWN and retained_task.readiness is not TaskReadiness.READY:
            # This task's status is not known yet, and it may be the only task in the slot that is serving.
            continue
        if _is_eviction_replacement(old_task, retained_task, context):
            # The retained task must leave its node, and this task was started to take over from it.
            continue
        reason = old_task.eviction_reason or "superseded by a newer revision"
        yield StopDecision(old_task, reason, (service_guard, retained_task.unchanged_precondition))


def _is_eviction_replacement(old_task: TaskRecord, retained_task: TaskRecord, context: RolloutContext) -> bool:
    """Return whether `retained_task` is being evicted and `old_task` is the replacement that was started for it.

    Such a replacement runs either the evicted task's revision or the fallback (last healthy) revision.
    """
    is_only_retained_task_evicted = bool(retained_task.eviction_reason) and not old_task.eviction_reason
    if not is_only_retained_task_evicted:
        return False
    if old_task.task.revision == retained_task.task.revision:
        return True
    fallback = context.fallback_service
    return fallback is not None and old_task.task.revision == fallback.revision


def find_replacement_task(slot: ReplicaSlot, context: RolloutContext) -> TaskRecord | None:
    """Return the task that will take over from a replica's evicted task; None if either of the two does not exist.

    `slot` holds the replica's tasks. Its `outdated` ones have an old revision or are being evicted.
    """
    if not any(old_task.eviction_reason for old_task in slot.outdated):
        return None
    # Before a blue-green switch the new revision gets no traffic, so only a task of an old revision can take over.
    candidates = slot.outdated if context.awaits_blue_green_switch else list(slot)
    for record in candidates:
        if not record.eviction_reason and record.id not in context.failed_task_ids:
            return record
    return None


def is_stopped_by_blue_green_switch(slot: ReplicaSlot, context: RolloutContext) -> bool:
    """Return whether a blue-green switch is expected to stop the slot's old tasks, so they need no replacement."""
    has_new_task_failed = slot.new_task is not None and slot.new_task.id in context.failed_task_ids
    return context.awaits_blue_green_switch and not context.is_halted and not has_new_task_failed


def has_replaced_old_task(
    view: ClusterView, new_task: TaskRecord, old_task: TaskRecord, context: RolloutContext
) -> bool:
    """Return whether the new task has taken over, so that the old one can stop."""
    # The old task normally keeps serving while the new task is watched for crashes (its observation window). It may
    # stop earlier in three cases: the rollout's next batch needs the room, it must leave its node, or it is not ready.
    is_old_task_ready = old_task.readiness is TaskReadiness.READY
    may_skip_window = context.has_next_batch or bool(old_task.eviction_reason) or not is_old_task_ready
    if is_available(view, new_task, context.policy, may_skip_window=may_skip_window):
        return True
    if new_task.readiness is not TaskReadiness.ENDED:
        return False
    # The new task has exited and serves nothing. It replaces only an old task that serves nothing either: one that has
    # exited too, or an unready one if the new task has succeeded.
    if old_task.readiness is TaskReadiness.ENDED:
        return True
    return new_task.succeeded and old_task.readiness is TaskReadiness.UNREADY


def _old_task_to_keep(outdated: list[TaskRecord], context: RolloutContext) -> TaskRecord | None:
    """Choose which of a replica's old tasks keeps serving. `outdated` must be sorted oldest first.

    The first choice is the newest ready task that may stay on its node, then the newest ready task that is being
    evicted, then the oldest task. In a blue-green rollout, tasks of the revision that has the traffic come first.
    """
    candidates = outdated
    if context.is_blue_green:
        serving_tasks = [old_task for old_task in outdated if old_task.task.revision == context.serving_revision]
        candidates = serving_tasks or outdated
    if not candidates:
        return None

    newest_ready_evicted_task = None
    for old_task in reversed(candidates):
        if old_task.readiness is not TaskReadiness.READY:
            continue
        if not old_task.eviction_reason:
            return old_task
        if newest_ready_evicted_task is None:
            newest_ready_evicted_task = old_task
    return newest_ready_evicted_task or candidates[0]


def _primary_task(slot: ReplicaSlot, outdated: list[TaskRecord], context: RolloutContext) -> TaskRecord | None:
    """Return which of a replica's tasks (`slot`) counts towards the desired replica count. The others are extra.

    This is the old task, unless only the new task is serving. `outdated` has the old tasks that keep running.
    """
    old_task = _old_task_to_keep(outdated, context)
    new_task = slot.new_task
    if old_task is None:
        return new_task
    # A ready new task gets traffic at once, except in a blue-green rollout, where it has to wait for the switch.
    is_new_serving = new_task is not None and not context.is_blue_green and new_task.readiness is TaskReadiness.READY
    if is_new_serving and old_task.readiness is not TaskReadiness.READY:
        return new_task
    return old_task


def _stop_above_limit(
    extra_tasks: list[TaskRecord], limit: int, service_guard: RevisionPrecondition
) -> list[StopDecision]:
    """Return stop decisions that reduce the extra tasks to `limit`, least healthy and newest first.

    The limit can be exceeded because it shrinks with the replica count when a service is scaled down mid-rollout.
    """
    excess = max(len(extra_tasks) - limit, 0)
    stop_order = sorted(extra_tasks, key=lambda record: (record.readiness, -record.task.created_at, record.id))
    reason = "held back: fewer tasks may be replaced at a time"
    return [StopDecision(record, reason, (service_guard,)) for record in stop_order[:excess]]


def remaining_surge(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Return how many more tasks a rollout may start above the desired replica count."""
    # A slot holds the tasks of one replica, so every task beyond its first is above the desired replica count.
    extra_count = sum(len(slot) - 1 for slot in slots)
    # Replacements for evicted tasks have their own limit, and so do not count as surge.
    surge_count = extra_count - count_eviction_replacements(slots, context)
    return context.surge_max - surge_count


def count_eviction_replacements(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Count the replacements in progress for evicted tasks. At most `parallelism` are allowed."""
    count = 0
    for slot in slots:
        has_extra_task = len(slot) > 1
        if has_extra_task and find_replacement_task(slot, context) is not None:
            count += 1
    return count


def next_slots_to_update(
    view: ClusterView, slots: Collection[ReplicaSlot], context: RolloutContext, candidates: Collection[ReplicaSlot]
) -> list[ReplicaSlot]:
    """Return the rollout's next batch: the slots (replicas) among `candidates` to update now, least healthy first."""
    batch_size = _next_batch_size(view, slots, context)
    slots_without_new_task = [slot for slot in candidates if not slot.updated]
    # Update the least ready slots first, since replacing their tasks costs the least capacity.
    slots_without_new_task.sort(key=lambda slot: (slot.best_task.readiness, slot.key))
    return slots_without_new_task[:batch_size]


def _next_batch_size(view: ClusterView, slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Return how many more slots (replicas) the rollout may begin to update now."""
    if context.is_blue_green:
        batch_size = context.desired_replicas  # blue-green starts all new tasks at once
    else:
        # A new task counts against the parallelism until it is available (ready, and stable for long enough), so a
        # broken revision halts after one batch.
        policy = context.policy
        available = available_new_tasks(view, slots, policy, may_skip_window=True, delay_s=policy.delay_s)
        started_count = sum(slot.new_task is not None for slot in slots)
        in_transition_count = started_count - len(available)
        batch_size = context.parallelism - in_transition_count

    empty_count = count_empty_slots(slots, context)
    if context.is_stop_first:
        # An empty slot has lost its old task and still waits for the new one, so it counts against the parallelism.
        batch_size -= empty_count
    else:
        # Each new task starts beside the old one, so it needs room above the desired replica count.
        batch_size = min(batch_size, remaining_surge(slots, context))

    # A canary step limits how many slots run the new revision. Empty slots will be refilled with the new revision
    # first, so only the rest of that limit is available for this batch.
    if context.canary_slots_max is not None:
        batch_size = min(batch_size, remaining_new_slots(slots, context) - empty_count)
    return max(batch_size, 0)


def remaining_new_slots(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Return how many more slots (replicas) may get the new revision; 0 if halted or before a blue-green switch."""
    if context.is_halted or context.awaits_blue_green_switch:
        return 0
    remaining = context.desired_replicas if context.canary_slots_max is None else context.canary_slots_max
    for slot in slots:
        # Compare the revisions directly: `slot.updated` omits a task of the new revision that is being evicted.
        if any(record.task.revision == context.revision for record in slot):
            remaining -= 1
    return remaining


def count_empty_slots(slots: Collection[ReplicaSlot], context: RolloutContext) -> int:
    """Count the desired replicas that have no task. `slots` has only the replicas that have one."""
    return max(0, context.desired_replicas - len(slots))


def is_on_trial(state: ClusterState, task: Task) -> bool:
    """Return whether a task belongs to an update or a first deploy that has not finished rolling out."""
    service = state.services.get(task.service)
    if service is None or task.run or task.revision != service.value.revision:
        return False
    rollout = find_current_rollout(state, service.value)
    return rollout is None or not (rollout.rollback or rollout.state is RolloutState.DONE)


def observation_window_s(state: ClusterState, task: Task, default_s: float, *, predates_agent: bool) -> float:
    """Return for how long a node must watch a newly ready task for crashes before the task counts as available.

    `predates_agent` means that the task was already there when the node's agent started.
    """
    service = state.services.get(task.service)
    if service is None or task.run:
        return 0.0  # tasks of removed services and of job runs take no part in rollouts

    # Find the rollout of the task's own revision. The service's stored rollout may be for a later one.
    stored = state.rollouts.get(task.service)
    rollout = stored.value if stored and stored.value.revision == task.revision else None
    is_done = rollout is not None and rollout.state is RolloutState.DONE
    if predates_agent and is_done:
        return 0.0  # a restart of the agent does not put a finished rollout's tasks under observation again

    # The service can set the window's length with `monitor`, separately for updates and for rollbacks.
    is_rollback = rollout is not None and rollout.rollback and not is_done
    monitor_s = service.value.spec.rollout.effective_update_policy(is_rollback).monitor_s
    return default_s if monitor_s is None else monitor_s


def available_new_tasks(
    view: ClusterView,
    slots: Iterable[ReplicaSlot],
    policy: UpdatePolicy,
    *,
    may_skip_window: bool = False,
    delay_s: float = 0.0,
) -> list[TaskRecord]:
    """Return each slot's (replica's) task of the new revision, if it is available or has exited successfully."""
    available = []
    for slot in slots:
        task = slot.new_task
        if task is None:
            continue
        if task.succeeded or is_available(view, task, policy, may_skip_window=may_skip_window, delay_s=delay_s):
            available.append(task)
    return available


def is_available(
    view: ClusterView, record: TaskRecord, policy: UpdatePolicy, *, may_skip_window: bool = False, delay_s: float = 0.0
) -> bool:
    """Return whether a ready task has proved stable enough for the rollout to rely on it.

    This is like `minReadySeconds` in Kubernetes. Two waits apply, which run at the same time:

    1. The task's node watches it for crashes during an observation window. That lasts `policy.monitor_s`, or a default
       time if this is None. With `may_skip_window`, a task that has not crashed may skip a default-length window.
    2. The leader requires that the task has been ready for `policy.monitor_s`, if set, plus `delay_s`.
    """
    status = record.status
    if status is None or record.readiness is not TaskReadiness.READY:
        return False
    # The node, not the leader, decides when the window is over, because the report of a crash can take longer than the
    # window to reach the leader.
    if status.in_observation:
        is_default_window = policy.monitor_s is None
        skips_window = may_skip_window and is_default_window and not status.early_crashes
        if not skips_window:
            return False

    required_ready_s = policy.batch_monitor_s + delay_s  # `batch_monitor_s` is `monitor_s`, or 0 if that is None
    available_at = task_changed_at(view, record) + required_ready_s
    # No event occurs when this time has passed, so a timer must trigger the reconcile pass that continues the rollout.
    view.schedule_reconcile(available_at)
    if required_ready_s <= 0:
        return True  # do not compare the times, since `available_at` comes from the node's clock, which may be ahead
    return view.now >= available_at


def rollout_failure_reason(
    view: ClusterView, record: TaskRecord, policy: RolloutPolicy, failures_count_from: float
) -> str:
    """Return why the judge takes a new task for failed; empty if it does not yet."""
    has_current_report = record.readiness in (TaskReadiness.ENDED, TaskReadiness.UNREADY, TaskReadiness.READY)
    if record.status is None or not has_current_report:
        return ""
    node = record.node.observed if record.node else None
    counted_from = _find_start_of_count(record, failures_count_from)
    verdict = judge_task(record.task, record.status, node, policy, counted_from, view.now)
    if isinstance(verdict, Waiting):
        view.schedule_reconcile(verdict.until)
    return verdict.reason if isinstance(verdict, Failed) else ""


def is_readiness_overdue(
    view: ClusterView, record: TaskRecord, policy: RolloutPolicy, failures_count_from: float
) -> bool:
    """Return whether an unready task has missed its deadline for becoming ready."""
    if record.status is None or record.readiness is not TaskReadiness.UNREADY:
        return False
    node = record.node.observed if record.node else None
    counted_from = _find_start_of_count(record, failures_count_from)
    deadline = find_readiness_deadline(record.task, record.status, node, policy, counted_from, view.now)
    view.schedule_reconcile(deadline)
    return view.now >= deadline


def _find_start_of_count(record: TaskRecord, failures_count_from: float) -> float:
    """Return from when a task's time counts. It gets all of it again when its node returns."""
    return max(failures_count_from, record.node.node.status_since) if record.node else failures_count_from


def is_stuck_since_creation(view: ClusterView, record: TaskRecord, policy: RolloutPolicy) -> bool:
    """Return whether a replica's first task has never been ready, and is still stuck after the failure grace period."""
    has_predecessor = record.task.generation > 0  # `generation` counts the replica's earlier tasks
    was_never_ready = record.status is not None and record.status.never_ready
    if has_predecessor or not was_never_ready:
        return False
    return is_stuck(record.status) and view.now >= record.task.created_at + policy.failure_grace_period_s
