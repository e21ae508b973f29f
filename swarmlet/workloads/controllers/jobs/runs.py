"""One run of a job: how its tasks ended, what becomes of the run, and which completions are to be started.

Rules, in this order:
- How a task ended is written down as soon as its node says so; from then on nothing of it hangs on that node. Exit
  status 0 reaches its completion. What ended otherwise failed. A task whose node was lost, can't start it since the
  disk is full, or had to be left (a no-execute taint, a drain past its deadline), that gave way to a more important
  one, or that was stopped because its job was removed (and is there again), is neither: it is tried again without
  counting. So is one that ended with its host, at a reboot say, where nobody saw how: twice at most.
- A run is cancelled when another revision was deployed, or the same one anew, or when its policy says so and a later
  run is there; it has succeeded when every completion is reached; it fails when one has used up its retries, and at its
  deadline. The tasks of a run that is over are stopped.
- A global job's completion belongs to its node, and starts nowhere else. It is given up where nothing of it runs and
  the node is lost, drained, or no longer one for the job; with all the others reached, the run has succeeded.
- Never more tasks at once than its parallelism, those that are still stopping included. The lowest completions first;
  one that failed waits for its back-off, counted from when the failure was written down.
- A pass writes a run once, together with its tasks: two leaders can't both start some.

How long runs are kept, with their result, their tasks and with those their logs:
- of a job's finished runs the youngest are kept, so many that succeeded and so many that did not (`JobPolicy`). Of
  a finished run the last `TASKS_KEPT_MAX` tasks are kept, those that failed first: while a task's object is there, its
  node keeps its container and its logs. The latest run of a job without a schedule, which others may wait for, is
  remembered in any case, if need be without its tasks. A job that is no more keeps nothing. Nothing is forgotten that
  may still run.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from swarmlet.model.ids import NO_NODE, ServiceId
from swarmlet.model.objects import Service
from swarmlet.model.service.job import Cause, Concurrency, JobRun, RunId, RunState, TaskOutcome
from swarmlet.model.state import Versioned
from swarmlet.model.transaction import Compare, Transaction
from swarmlet.workloads.controllers.changes.steps import StopDecision, pack
from swarmlet.workloads.controllers.dependencies import UNSEEN, UNSEEN_MAX, may_yet_be_seen
from swarmlet.workloads.controllers.nodes.eligibility import repelled_by
from swarmlet.workloads.controllers.services.eviction import is_overdue
from swarmlet.workloads.controllers.services.plan import Plan, Vacancy
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing, TaskRecord

GIVEN_UP = (TaskOutcome.LOST, TaskOutcome.STOPPED)
"""How tasks end that may still run on their nodes when it is written down."""


def _ending(record: TaskRecord, outcome: TaskOutcome, reason: str, *because: Compare) -> StopDecision:
    """What is written down of a task that ended or has to."""
    if record.on_lost_node:
        because += (record.node_compare,)
    return StopDecision(record, reason, because, outcome=outcome)


class RunPlan(Plan, kw_only=True):
    before: Versioned[JobRun]
    run: JobRun
    """As it will be."""
    tasks: list[TaskRecord]
    busy: bool = False
    """Something of it is still to run, or may still be running somewhere."""

    def displace(self, record: TaskRecord, reason: str, compare: Compare) -> None:
        """One of its tasks gives way to the service of `compare`."""
        self.stops[record.id] = _ending(record, TaskOutcome.LOST, reason, compare)
        self.run = self.run.model_copy(update={"lost": self.run.lost + 1})

    def end(self, state: RunState, now: float, reason: str = "") -> None:
        self.run = self.run.model_copy(update={"state": state, "ended_at": now, "reason": reason})


class _Completion(Struct):
    done: bool = False
    failures: int = 0
    failed_at: float = 0.0
    why: str = ""
    lost: int = 0
    running: int = 0
    """Tasks that may run. More than one only after a mishap."""
    newest: TaskRecord | None = None


def plan_runs(view: ClusterView, service: Versioned[Service]) -> dict[RunId, RunPlan]:
    """Of one job, in their order."""
    stored = view.state.runs_of(service.value.id)
    deployed = [run.value.id for run in stored if run.value.cause is Cause.DEPLOY]
    superseded = frozenset(deployed[:-1])
    return {
        run.value.id: plan_run(view, service, run, is_latest=run is stored[-1], redeployed=run.value.id in superseded)
        for run in stored
    }


def plan_run(
    view: ClusterView, service: Versioned[Service], stored: Versioned[JobRun], *, is_latest: bool, redeployed: bool
) -> RunPlan:
    """`redeployed`: it was begun because the job was deployed, and so was a later one."""
    run, tasks = stored.value, view.run_tasks.get(stored.value.id, [])
    plan = RunPlan(service=service.value, compare=service.compare, run_id=run.id, before=stored, run=run, tasks=tasks)
    plan.stops = {each.record.id: each for each in _observed_endings(view, plan)}
    slots = _slots(view, plan)
    if run.state.is_active:
        all_ = slots.values()
        counted = {"succeeded": sum(each.done for each in all_), "failed": sum(each.failures for each in all_)}
        plan.run = run.model_copy(update={**counted, "lost": sum(each.lost for each in all_)})
        _judge(view, plan, slots, is_latest, redeployed)
    if not plan.run.state.is_active:
        reason = plan.run.reason or f"the run has {plan.run.state}"
        for each in tasks:
            if each.task.outcome is TaskOutcome.NONE and each.id not in plan.stops:
                plan.stops[each.id] = _ending(each, TaskOutcome.STOPPED, reason)
    plan.busy = plan.run.state.is_active or any(each.running for each in slots.values())
    return plan


def open_slots(view: ClusterView, plan: RunPlan) -> None:
    """Which completions are to be started now. To be asked once it is known that the run may begin."""
    if not plan.run.state.is_active:
        return
    slots, policy = _slots(view, plan), plan.run.policy
    free = policy.at_once(plan.run.completions) - sum(slot.running for slot in slots.values())
    for number, slot in sorted(slots.items()):
        if free <= 0:
            return
        if slot.done or slot.running or _is_given_up(view, plan, number, slot):
            continue
        if slot.failures:
            due = slot.failed_at + policy.delay_s(slot.failures)
            view.wake_after(due)
            if view.now < due:
                continue
        key = number, plan.run.nodes[number - 1] if plan.run.nodes else NO_NODE
        plan.vacancies.append(Vacancy(key, plan.service, beside=False))
        if slot.newest:
            plan.newest[key] = slot.newest
        free -= 1


def _observed_endings(view: ClusterView, plan: RunPlan) -> Iterable[StopDecision]:
    for each in plan.tasks:
        if each.task.outcome is not TaskOutcome.NONE:
            continue
        if each.succeeded:
            yield _ending(each, TaskOutcome.SUCCEEDED, "completed")
        elif not each.runs:
            yield _ending(each, TaskOutcome.STOPPED, each.task.stop_reason)
        elif each.standing is Standing.ENDED:
            yield from _bad_end(view, plan, each)
        elif each.standing is Standing.LOST:
            yield _ending(each, TaskOutcome.LOST, "node lost")
        elif is_overdue(view, each):
            yield _ending(each, TaskOutcome.LOST, f"{each.eviction_reason}, past its deadline")
        elif _has_to_go(each, plan.service):
            yield _ending(each, TaskOutcome.LOST, each.eviction_reason)


def _has_to_go(each: TaskRecord, job: Service) -> bool:
    """At once: its node can't start it, and another one may; or it does not tolerate the node."""
    node, status = each.node, each.status
    if node is None:
        return False
    is_stranded = each.eviction_reason != "" and node.disk_failed and status is not None and status.waits
    return is_stranded or repelled_by(node.node, job.spec) is not None


def _bad_end(view: ClusterView, plan: RunPlan, each: TaskRecord) -> Iterable[StopDecision]:
    status = each.status
    assert status is not None, "ended, as its node says"
    unseen_before = sum(one.task.slot == each.task.slot and one.task.stop_reason == UNSEEN for one in plan.tasks)
    if status.exit_code is not None:
        yield _ending(each, TaskOutcome.FAILED, f"exit status {status.exit_code}")
    elif status.never_served or unseen_before >= UNSEEN_MAX:  # it could not be started, as its agent has seen
        yield _ending(each, TaskOutcome.FAILED, status.message)
    elif not may_yet_be_seen(view, each):
        yield _ending(each, TaskOutcome.LOST, UNSEEN)


def _slots(view: ClusterView, plan: RunPlan) -> dict[int, _Completion]:
    slots = {number: _Completion() for number in range(1, plan.run.completions + 1)}
    for each in plan.tasks:
        slot = slots.setdefault(each.task.slot, _Completion())
        ending = plan.stops.get(each.id)
        outcome = ending.outcome if ending else each.task.outcome
        slot.newest = each
        slot.done |= outcome is TaskOutcome.SUCCEEDED
        slot.lost += outcome is TaskOutcome.LOST
        slot.running += _may_run(view, each, outcome)
        if outcome is TaskOutcome.FAILED:
            slot.failures += 1
            slot.failed_at = view.now if ending else each.task.stopped_at
            reason = ending.reason if ending else each.task.stop_reason
            slot.why = f"{reason} on {view.name_of(each.task.node)}"
    return slots


def _may_run(view: ClusterView, each: TaskRecord, outcome: TaskOutcome) -> bool:
    if outcome is TaskOutcome.NONE:
        return True
    if outcome not in GIVEN_UP or each.on_lost_node or each.standing is Standing.ENDED:
        return False
    return each.runs or not view.is_dead(each)


def _judge(view: ClusterView, plan: RunPlan, slots: dict[int, _Completion], is_latest: bool, redeployed: bool) -> None:
    run, policy, now = plan.run, plan.run.policy, view.now
    open_ = [number for number, slot in slots.items() if not slot.done and not _is_given_up(view, plan, number, slot)]
    exhausted = [number for number, slot in sorted(slots.items()) if not slot.done and slot.failures > policy.retries]
    deadline_at = max(run.created_at, view.leapt_at) + policy.deadline_s
    if policy.deadline_s:
        view.wake_after(deadline_at)
    if not open_ and run.succeeded:
        plan.end(RunState.SUCCEEDED, now)
    elif not open_:
        plan.end(RunState.FAILED, now, "all of its nodes were lost, or take none of its tasks any more")
    elif run.cause is Cause.ONE_OFF and run.lost:
        plan.end(RunState.FAILED, now, "its node was lost or had to be left; the command may have run in part")
    elif run.revision != plan.service.revision and not (run.cause is Cause.ONE_OFF and run.started):
        plan.end(RunState.CANCELLED, now, "a new revision was deployed")
    elif redeployed:
        plan.end(RunState.CANCELLED, now, "the job was deployed anew")
    elif policy.concurrency is Concurrency.REPLACE and not is_latest:
        plan.end(RunState.CANCELLED, now, "replaced by a later run")
    elif exhausted:
        slot = slots[exhausted[0]]
        times = "" if slot.failures == 1 else f" {slot.failures} times, at last"
        plan.end(RunState.FAILED, now, f"completion {exhausted[0]} failed{times}: {slot.why}")
    elif policy.deadline_s and now >= deadline_at:
        plan.end(RunState.FAILED, now, f"deadline: not over after {policy.deadline_s:g} s")


def _is_given_up(view: ClusterView, plan: RunPlan, number: int, slot: _Completion) -> bool:
    """Of a global job: its node will not do it, and nobody else can. What has failed for good stays a failure."""
    if not plan.run.nodes or slot.running or slot.failures > plan.run.policy.retries:
        return False
    record = view.nodes.get(plan.run.nodes[number - 1])
    if record is None or record.gone:
        return True
    return not view.eligibility.takes(record.node, plan.service.spec)


TASKS_KEPT_MAX = 20
"""Stopped containers of one run, over all nodes."""


def expire_runs(view: ClusterView, job: ServiceId) -> list[Transaction]:
    policy, runs = view.state.services[job].value.spec.job, view.state.runs_of(job)
    assert policy is not None, f"{job} is no job"
    succeeded = [run.value.id for run in runs if run.value.state is RunState.SUCCEEDED]
    finished = [run for run in runs if not run.value.state.is_active]
    failed = [run.value.id for run in finished if run.value.state is not RunState.SUCCEEDED]
    kept = {*succeeded[::-1][: policy.history_succeeded], *failed[::-1][: policy.history_failed]}
    awaited = [] if policy.schedule else runs[-1:]
    steps = [step for run in finished for step in _expire(view, run, run.value.id in kept, run in awaited)]
    return pack(steps, f"{job}: kept long enough")


def _expire(view: ClusterView, run: Versioned[JobRun], is_kept: bool, is_awaited: bool) -> Iterator[Transaction]:
    tasks = view.run_tasks.get(run.value.id, [])
    if any(each.task.outcome is TaskOutcome.NONE for each in tasks):
        return  # its end is being written down
    tasks = sorted(tasks, key=lambda each: (each.task.outcome is TaskOutcome.FAILED, each.task.created_at, each.id))
    for each in tasks[: -TASKS_KEPT_MAX if is_kept else None]:
        if each.task.outcome not in GIVEN_UP or view.is_dead(each):  # else it may still run
            yield each.stored.deleted().given(run.compare)
    if not is_kept and not is_awaited and not tasks:
        yield run.deleted()
