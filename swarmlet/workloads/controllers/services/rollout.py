"""The moves of a rollout: which old tasks stop, and whose turn it is. `plan` makes room, and opens slots, by them.

Rules:
- Start-first: a new task starts beside the old one of its slot, which stops when the new one is available (or
  has ended, where the old one serves nobody either). So a rollout never costs a ready slot. At most `surge` slots hold
  more than one task.
- Stop-first: a slot's old task stops, within the disruption budget, then its slot is empty and gets a new one.
- Blue-green: every slot gets its new task; when all are available, all old ones stop.
- The successor of an evicted task (see `eviction`) is none of the rollout's extra tasks, and has room of its
  own: a rollout that is stuck holds up no drain.
- No more than `at_once` slots are in transition: their new task is not there yet, or is not yet available and past the
  delay after that. So a new task that does not become ready holds the rollout up, and the old ones serve on.
- When a newer revision arrives midway, the unfinished tasks of the one in between stop first; of several old tasks in
  a slot the youngest ready one is kept.
- A new task is available (ready for all of the monitor period), under way, or failed. Silence is no verdict: a task on
  a node that does not speak is under way. Failures count once a task is old enough to have had a second try
  (`patience_s`, after its start period); slowness once its `deadline_s` is over. All of it is read off the task's
  record and its node's last word, so any leader comes to the same verdict.
"""

from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from swarmlet.model.ids import RevisionHash, TaskId
from swarmlet.model.objects import Service
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.revisions import NOBODY
from swarmlet.model.service.rollout import Order, RolloutPolicy, UpdatePolicy
from swarmlet.model.transaction import Compare
from swarmlet.workloads.controllers.changes.clocks import changed_at, is_ahead
from swarmlet.workloads.controllers.changes.steps import StopDecision
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing, TaskRecord
from swarmlet.workloads.controllers.view.task import Slot


class RolloutContext(Struct, frozen=True):
    """How the rollout goes on from here: its policy, and what is stored of it, made one."""

    revision: RevisionHash
    policy: UpdatePolicy
    wanted: int
    at_once: int
    surge: int
    held: bool = False
    """Nothing new is begun."""
    new_max: int | None = None
    """So many slots may have a task of the new revision for now."""
    blue_green: bool = False
    serving: RevisionHash = NOBODY
    """Blue-green: whose tasks have the traffic."""
    before: Service | None = None
    """The service as its last healthy revision; None where there is none to replace anything by."""
    failed: frozenset[TaskId] = frozenset()
    """New tasks of which nothing is to be expected any more."""

    @property
    def switched(self) -> bool:
        return self.serving == self.revision

    @property
    def awaits_switch(self) -> bool:
        """Blue-green: until then a new task takes over from nobody."""
        return self.blue_green and not self.switched

    @property
    def earlier(self) -> Service | None:
        """What goes missing is replaced as this, where the rollout may not have every slot yet; None where it may."""
        partial = self.held or self.new_max is not None or self.awaits_switch
        return self.before if partial else None

    @property
    def stop_first(self) -> bool:
        return self.policy.order is Order.STOP_FIRST and not self.blue_green


def no_longer_needed(
    view: ClusterView, slots: Collection[Slot], context: RolloutContext, service: Compare
) -> list[StopDecision]:
    """The tasks that the rollout no longer needs. Slots are left as they are; the caller takes the tasks out."""
    stops: list[StopDecision] = []
    beside: list[TaskRecord] = []
    following: list[TaskRecord] = []
    for slot in slots:
        slot_stops = list(_stops_in(view, slot, context, service))
        stopped = {stop.record.id for stop in slot_stops}
        stops += slot_stops
        kept = _holder(slot, [each for each in slot.outdated if each.id not in stopped], context)
        next_one = follower(slot, context)
        for each in slot:
            if each.id not in stopped and each is not kept:
                (following if each is next_one else beside).append(each)
    stops += _above_surge(following, len(following) - context.at_once, service)
    return stops + _above_surge(beside, len(beside) - context.surge, service)


def _stops_in(view: ClusterView, slot: Slot, context: RolloutContext, service: Compare) -> Iterator[StopDecision]:
    new_task, outdated = slot.new_task, slot.outdated
    if context.blue_green:
        replaced = [old for old in outdated if old.task.revision != context.revision]
        outdated = [old for old in outdated if old not in replaced]
        for old in replaced if context.switched else ():
            yield StopDecision(old, "replaced by a new revision", (service,))
    if new_task is not None and any(replaces(view, new_task, old, context) for old in outdated):
        for old in outdated:
            reason = old.eviction_reason or "replaced by a new revision"
            yield StopDecision(old, reason, (service, new_task.compare))
        return
    if context.blue_green and context.switched:
        return
    keeper = _keeper(slot.outdated, context)
    for old in slot.outdated:
        if keeper is None or old is keeper:
            continue
        if old.standing is Standing.UNKNOWN and keeper.standing is not Standing.READY:
            continue  # its node has not spoken yet: it may be the one that serves
        if keeper.eviction_reason and not old.eviction_reason and _is_as_before(old, keeper, context):
            continue  # it is to follow the keeper, and will be ready
        reason = old.eviction_reason or "superseded by a newer revision"
        yield StopDecision(old, reason, (service, keeper.compare))


def _is_as_before(old: TaskRecord, keeper: TaskRecord, context: RolloutContext) -> bool:
    earlier = context.earlier.revision if context.earlier else keeper.task.revision
    return old.task.revision in (keeper.task.revision, earlier)


def follower(slot: Slot, context: RolloutContext) -> TaskRecord | None:
    """The task that is to take over from an evicted one; None where there is none, or no task is evicted."""
    if not any(old.eviction_reason for old in slot.outdated):
        return None
    tasks = slot.outdated if context.awaits_switch else slot
    return next((each for each in tasks if not each.eviction_reason and each.id not in context.failed), None)


def is_freed_by_switch(slot: Slot, context: RolloutContext) -> bool:
    """Blue-green, and nothing is in the way of the switch there: the slot's old tasks go with all others."""
    fails = slot.new_task is not None and slot.new_task.id in context.failed
    return context.awaits_switch and not context.held and not fails


def replaces(view: ClusterView, new_task: TaskRecord, old: TaskRecord, context: RolloutContext) -> bool:
    if is_available(view, new_task, context.policy.monitor_s):
        return True
    if new_task.standing is not Standing.ENDED:
        return False
    # One that has ended serves nobody: it takes over from one that has ended too, or that is no use anyway.
    return old.standing is Standing.ENDED or (new_task.succeeded and old.standing is Standing.UNREADY)


def _keeper(outdated: list[TaskRecord], context: RolloutContext) -> TaskRecord | None:
    """One that has the traffic; else the youngest that is ready and may stay; else the oldest, which once served."""
    if context.blue_green:
        outdated = [old for old in outdated if old.task.revision == context.serving] or outdated
    ready = [old for old in outdated if old.standing is Standing.READY]
    if ready:
        return ([old for old in ready if not old.eviction_reason] or ready)[-1]
    return outdated[0] if outdated else None


def _holder(slot: Slot, outdated: list[TaskRecord], context: RolloutContext) -> TaskRecord | None:
    """The task that holds the slot for now, with all others beside it. One that serves comes first."""
    keeper, new_task = _keeper(outdated, context), slot.new_task
    if keeper is None:
        return new_task
    serves = new_task is not None and not context.blue_green and new_task.standing is Standing.READY
    return new_task if serves and keeper.standing is not Standing.READY else keeper


def _above_surge(beside: list[TaskRecord], excess: int, service: Compare) -> list[StopDecision]:
    """After a scale-down fewer tasks may run beside others: the least worthy give way, the youngest first."""
    beside = sorted(beside, key=lambda each: (each.standing, -each.task.created_at, each.id))
    reason = "held back: fewer tasks may be replaced at a time"
    return [StopDecision(each, reason, (service,)) for each in beside[: max(excess, 0)]]


def room(slots: Collection[Slot], context: RolloutContext) -> int:
    """How many more tasks may start beside others."""
    return context.surge - sum(len(slot) - 1 for slot in slots) + following(slots, context)


def following(slots: Collection[Slot], context: RolloutContext) -> int:
    """How many tasks are to take over from such as leave their nodes: `at_once` at most."""
    return sum(len(slot) > 1 and follower(slot, context) is not None for slot in slots)


def turns(view: ClusterView, slots: Collection[Slot], context: RolloutContext, among: Collection[Slot]) -> list[Slot]:
    """The slots whose turn it is: those that serve least first, then in order."""
    free = context.wanted
    if not context.blue_green:
        ready = settled(view, slots, context.policy.monitor_s + context.policy.delay_s)
        free = context.at_once + len(ready) - sum(slot.new_task is not None for slot in slots)
    free = free - missing(slots, context) if context.stop_first else min(free, room(slots, context))
    if context.new_max is not None:
        free = min(free, share(slots, context) - missing(slots, context))
    waiting = sorted((slot for slot in among if not slot.updated), key=lambda slot: (slot.best.standing, slot.key))
    return waiting[: max(free, 0)]


def share(slots: Collection[Slot], context: RolloutContext) -> int:
    """How many more slots may have a task of the new revision for now."""
    if context.held or context.awaits_switch:
        return 0
    having = sum(any(each.task.revision == context.revision for each in slot) for slot in slots)
    return (context.wanted if context.new_max is None else context.new_max) - having


def missing(slots: Collection[Slot], context: RolloutContext) -> int:
    return max(0, context.wanted - len(slots))


FAILING_RESTARTS = 3
"""So many restarts without getting ready are no accident."""


def settled(view: ClusterView, slots: Iterable[Slot], monitor_s: float) -> list[TaskRecord]:
    """The new tasks that are available, or have done their work."""
    updated = [slot.new_task for slot in slots if slot.new_task is not None]
    return [each for each in updated if each.succeeded or is_available(view, each, monitor_s)]


def is_available(view: ClusterView, each: TaskRecord, monitor_s: float) -> bool:
    """It has been ready for so long without a break, by its node's clock."""
    if each.standing is not Standing.READY:
        return False
    available_at = changed_at(view, each) + monitor_s
    view.wake_after(available_at)
    return monitor_s <= 0 or view.now >= available_at


def failure(view: ClusterView, each: TaskRecord, policy: RolloutPolicy, judged_from: float) -> str:
    """Why it has failed, in words; empty while it has not."""
    if each.standing is Standing.ENDED:
        return "" if each.succeeded else failure_reason(each)
    if each.standing is not Standing.UNREADY:
        return ""
    begun_at = max(each.task.created_at, judged_from)
    check = each.task.template.health_check
    if is_failing(each.status):
        patient_until = begun_at + policy.patience_s + (check.start_period_s if check else 0.0)
        view.wake_after(patient_until)
        if view.now >= patient_until:
            return failure_reason(each)
    if is_overdue(view, each, policy, judged_from):
        return failure_reason(each) or f"is not ready after {policy.deadline_s:g} s"
    return ""


def is_overdue(view: ClusterView, each: TaskRecord, policy: RolloutPolicy, judged_from: float) -> bool:
    """Its time is over. One that was ready before, and has only now stopped being so, gets it anew."""
    if each.standing is not Standing.UNREADY:
        return False
    since = max(each.task.created_at, judged_from)
    if each.status is not None and not each.status.never_served and not is_failing(each.status):
        if is_ahead(each.status.changed_at, view.now):
            return False  # it has served, and when it stopped to its node's clock can't say
        since = max(since, changed_at(view, each))
    view.wake_after(since + policy.deadline_s)
    return view.now >= since + policy.deadline_s


def is_failing(status: TaskStatus | None) -> bool:
    """A task that won't get ready unless something changes about its service; it is still tried again."""
    if status is None or status.ready or status.out_of_sight:
        return False
    is_lacking = status.phase in (Phase.PENDING, Phase.PULLING) and bool(status.lacks_image)
    return status.parked or status.restarts >= FAILING_RESTARTS or status.health is Health.UNHEALTHY or is_lacking


def is_stuck(status: TaskStatus | None) -> bool:
    """It, or its node, which can't start anything now: another one might."""
    if status is None or status.out_of_sight:
        return False
    return is_failing(status) or (status.phase in (Phase.PENDING, Phase.PULLING) and bool(status.message))


def never_served(view: ClusterView, each: TaskRecord, policy: RolloutPolicy) -> bool:
    """It is the first task of its slot, has failed from the beginning, and is old enough for a second try."""
    if each.status is None or not each.status.never_served or each.task.generation:
        return False
    return is_stuck(each.status) and view.now >= each.task.created_at + policy.patience_s


def failure_reason(each: TaskRecord) -> str:
    """Why it does not get ready; empty where it may merely need a little more time."""
    status = each.status
    if status is None:
        return ""
    if status.phase is Phase.EXITED:
        return status.message or f"ended with exit status {status.exit_code}"
    if status.phase is Phase.BACKOFF or status.health is Health.UNHEALTHY:
        return status.message or ("is unhealthy" if status.health is Health.UNHEALTHY else "keeps ending")
    if status.restarts:
        last = "" if status.exit_code is None else f", the last time with exit status {status.exit_code}"
        return f"keeps ending{last}"
    if status.phase is Phase.PENDING:
        return status.message
    return ""
