"""Plan one job run: record task outcomes, decide the run's state and choose which of its tasks to start.

As in a Kubernetes Job, a completion is one of the successful exits that a run needs. Each attempt at it is a task.

Rules, in order:

- A task's outcome is stored as soon as its node reports it. Exit code 0 fulfils its completion; any other exit is a
  failure. A task is retried without counting as failed if its node failed, has a full disk or evicted it (no-execute
  taint, overdue drain), if it was preempted or had to release a volume, or if its job was removed and redeployed. The
  same holds, at most twice, if its exit code was lost, as in a reboot.
- A silent node has failed once the job's `replace_after` and the task's lease have passed. Its task is kept even then,
  if the retry would have to wait for the same node.
- A run is cancelled by a new deploy, or by a later run under the `replace` policy. It succeeds when all completions are
  fulfilled. It fails when a completion exhausts its retries, or at its deadline. The tasks of a finished run are
  stopped.
- A global job's completion runs only on its own node. It is abandoned if it has no running task and the node is lost,
  drained or ineligible. The run still succeeds if all other completions do.
- Running and stopping tasks never exceed the parallelism. The lowest completions start first. A failed one backs off
  from the time its failure was stored.
- A pass writes a run once, together with its tasks, so two leaders cannot both start tasks.

History: the newest succeeded and failed runs are kept, as `JobPolicy` specifies. A finished run keeps `TASKS_KEPT_MAX`
tasks, preferring failed ones, because nodes keep a container and its logs while the task object exists. The latest run
of an unscheduled job is always kept, if need be without tasks, since dependents may wait for it. A removed job keeps
nothing. A task that may still be running is never deleted.
"""

from collections.abc import Iterator

from msgspec import Struct

from swarmlet.model.ids import NO_NODE, ServiceId
from swarmlet.model.objects import Service, StopCode
from swarmlet.model.service.job import ConcurrencyPolicy, JobRun, RunId, RunState, RunTrigger, TaskOutcome
from swarmlet.model.spec import ServiceMode
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned
from swarmlet.workloads.controllers.changes.steps import StopDecision, batch_transactions
from swarmlet.workloads.controllers.dependencies import (
    RERUN_AFTER_UNKNOWN_EXIT,
    UNKNOWN_EXIT_RERUNS_MAX,
    is_exit_code_pending,
)
from swarmlet.workloads.controllers.nodes.eligibility import find_evicting_taint
from swarmlet.workloads.controllers.services.eviction import has_eligible_node, is_drain_overdue
from swarmlet.workloads.controllers.services.plan import MissingTask, Plan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import TaskReadiness, TaskRecord
from swarmlet.workloads.controllers.volumes.writers import volume_stop_reason

INTERRUPTED_OUTCOMES = (TaskOutcome.LOST, TaskOutcome.STOPPED)
"""The outcomes that the leader records when it interrupts a task, which may then still be running on its node."""


def _stop_with_outcome(
    record: TaskRecord,
    outcome: TaskOutcome,
    reason: str,
    *guards: RevisionPrecondition,
    code: StopCode = StopCode.OTHER,
) -> StopDecision:
    """Return the decision to mark a task as stopped and store its outcome. `guards` are its commit preconditions."""
    if record.on_lost_node:
        guards += (record.node_unchanged_precondition,)  # do not commit if the node has returned meanwhile
    return StopDecision(record, reason, guards, outcome=outcome, code=code)


class JobRunPlan(Plan, kw_only=True):
    """The changes that a reconcile pass makes to one job run and its tasks."""

    before: Versioned[JobRun]
    """The stored run, as it was before this pass."""
    run: JobRun
    """The run as it will be after this pass."""
    tasks: list[TaskRecord]
    """All stored tasks of the run, oldest first."""
    busy: bool = False
    """Whether the run is active, or one of its tasks may still be running."""

    def preempt(self, record: TaskRecord, reason: str, preemptor_guard: RevisionPrecondition) -> None:
        """Stop one of the run's tasks to make room for another service, provided that the latter is unchanged.

        The task counts as lost rather than failed, so it uses up none of the job's retries.
        """
        self.stops[record.id] = _stop_with_outcome(record, TaskOutcome.LOST, reason, preemptor_guard)
        self.run = self.run.model_copy(update={"lost": self.run.lost + 1})

    def end(self, state: RunState, now: float, reason: str = "") -> None:
        """Mark the run as finished with the given state."""
        self.run = self.run.model_copy(update={"state": state, "ended_at": now, "reason": reason})


class _Completion(Struct):
    """The progress of one completion: one of the successful exits that the run needs. Each attempt is a task."""

    has_succeeded: bool = False
    failure_count: int = 0
    last_failed_at: float = 0.0
    last_failure_reason: str = ""
    lost_count: int = 0
    """Attempts that were interrupted through no fault of the job. They use up no retry."""
    running_count: int = 0
    """Tasks that may be running. More than one only after a fault."""
    newest_task: TaskRecord | None = None


def plan_runs(view: ClusterView, service: Versioned[Service]) -> dict[RunId, JobRunPlan]:
    """Plan all runs of one job, oldest first."""
    runs = view.state.job_runs_of(service.value.id)
    deploy_run_ids = [run.value.id for run in runs if run.value.cause is RunTrigger.DEPLOY]
    # Each deploy starts a run, and supersedes the runs of all earlier deploys.
    superseded_ids = frozenset(deploy_run_ids[:-1])
    plans = {}
    for run in runs:
        run_id = run.value.id
        plans[run_id] = plan_run(view, service, run, is_latest=run is runs[-1], is_redeployed=run_id in superseded_ids)
    return plans


def plan_run(
    view: ClusterView, service: Versioned[Service], stored: Versioned[JobRun], *, is_latest: bool, is_redeployed: bool
) -> JobRunPlan:
    """Record a run's task outcomes and decide its state.

    `is_latest` means that it is the job's newest run, and `is_redeployed` that a later deploy has superseded it.
    """
    run = stored.value
    plan = JobRunPlan(
        service=service.value,
        service_guard=service.unchanged_precondition,
        run_id=run.id,
        before=stored,
        run=run,
        tasks=view.run_tasks.get(run.id, []),
    )

    # Give an outcome to each task that has finished or must be interrupted. It is stored as part of the task's stop.
    undecided_tasks = [record for record in plan.tasks if record.task.outcome is TaskOutcome.NONE]
    for record in undecided_tasks:
        if stop := _decide_outcome(view, plan, record):
            plan.stops[record.id] = stop

    # A completion is one of the successful exits that the run needs, as in a Kubernetes Job. The counters are always
    # recomputed from the tasks rather than incremented, so that a new leader cannot count a task twice.
    completions = _tally_completions(view, plan)
    if run.state.is_active:
        counters = {
            "succeeded": sum(completion.has_succeeded for completion in completions.values()),
            "failed": sum(completion.failure_count for completion in completions.values()),
            "lost": sum(completion.lost_count for completion in completions.values()),
        }
        plan.run = run.model_copy(update=counters)
        _decide_run_state(view, plan, completions, is_latest, is_redeployed)

    # Stop the remaining tasks of a run that has ended, in this pass or before.
    if not plan.run.state.is_active:
        reason = plan.run.reason or f"the run has {plan.run.state}"
        for record in undecided_tasks:
            if record.id not in plan.stops:
                plan.stops[record.id] = _stop_with_outcome(record, TaskOutcome.STOPPED, reason)

    plan.busy = plan.run.state.is_active or any(completion.running_count for completion in completions.values())
    return plan


def plan_missing_job_tasks(view: ClusterView, plan: JobRunPlan) -> None:
    """Add to the plan each task of a job run that should start now. Call only once the run may begin."""
    run = plan.run
    if not run.state.is_active:
        return
    completions = _tally_completions(view, plan)
    running_count = sum(completion.running_count for completion in completions.values())
    startable_count = run.policy.max_parallel_tasks(run.completions) - running_count

    # A completion is one of the successful exits that the run needs. Start an attempt at each one that is still open,
    # lowest number first, as far as the parallelism allows.
    for number, completion in sorted(completions.items()):
        if startable_count <= 0:
            return
        if completion.has_succeeded or completion.running_count > 0:
            continue
        if _is_skipped_for_its_node(view, plan, number, completion):
            continue
        # After a failure, the next attempt waits for the retry delay.
        if completion.failure_count:
            retry_at = completion.last_failed_at + run.policy.retry_delay_s(completion.failure_count)
            view.schedule_reconcile(retry_at)
            if view.now < retry_at:
                continue

        # A global job has one completion for each of its nodes, numbered from 1.
        node = run.nodes[number - 1] if run.nodes else NO_NODE
        # Ask the scheduler for the task. A completion takes the place (slot) that a replica has in a service.
        slot_key = (number, node)
        plan.vacancies.append(MissingTask(slot_key, plan.service, overlaps_old_task=False))
        if completion.newest_task:  # the new task's id is derived from that of the previous attempt
            plan.newest_tasks[slot_key] = completion.newest_task
        startable_count -= 1


def _decide_outcome(view: ClusterView, plan: JobRunPlan, record: TaskRecord) -> StopDecision | None:
    """Return the outcome to record for a task that has none yet, or None if the task carries on."""
    if record.succeeded:
        return _stop_with_outcome(record, TaskOutcome.SUCCEEDED, "completed")
    if not record.should_run:  # it was already told to stop, so keep the reason that was given
        return _stop_with_outcome(record, TaskOutcome.STOPPED, record.task.stop_reason, code=record.task.stop_code)
    if record.readiness is TaskReadiness.ENDED:
        return _classify_failure(view, plan, record)

    # In the remaining cases the cluster interrupts the task. That is not the job's fault, so the outcome is LOST, which
    # does not count against the job's retries.
    if record.readiness is TaskReadiness.LOST and _is_wait_for_node_over(view, plan.service, record):
        return _stop_with_outcome(record, TaskOutcome.LOST, "node lost")
    if reason := volume_stop_reason(view, plan.service, record):
        return _stop_with_outcome(record, TaskOutcome.LOST, reason)
    if is_drain_overdue(view, record):  # until the deadline, a drain lets jobs finish
        return _stop_with_outcome(record, TaskOutcome.LOST, f"{record.eviction_reason}, past its deadline")
    if _must_evict_now(record, plan.service):
        return _stop_with_outcome(record, TaskOutcome.LOST, record.eviction_reason)
    return None


def _is_wait_for_node_over(view: ClusterView, job: Service, record: TaskRecord) -> bool:
    """Return whether a job stops waiting for the unresponsive node of a task, so that the task counts as lost."""
    if record.node is None:
        return True  # the node was removed
    if record.task.template.needs_lease:
        # The task must not run twice. It may be running on the unresponsive node until its lease, a time-limited
        # permission to run, has expired.
        view.schedule_reconcile(record.lease_end)
        return record.lease_end <= view.now

    # Ending the wait helps only if the retry can run on another node, which local data prevents.
    local_volumes = view.data_of(job, record.task.slot)
    can_move = not local_volumes and has_eligible_node(view, [job])
    # A global job does not retry on another node. It ends the wait anyway, or one dead node would block all later runs.
    is_global = job.spec.mode is ServiceMode.GLOBAL
    return (is_global or can_move) and view.is_overdue(record.node, job)


def _must_evict_now(record: TaskRecord, job: Service) -> bool:
    """Return whether the task must leave at once: its node cannot start it, or has a taint it does not tolerate."""
    node = record.node
    if node is None:
        return False
    awaits_container = record.status is not None and record.status.is_awaiting_container
    cannot_start_here = awaits_container and (node.disk_failed or node.is_damaged_for(record.task.template))
    # A task that cannot start here gets no eviction reason if moving would not help, as when no other node accepts it.
    if record.eviction_reason and cannot_start_here:
        return True
    return find_evicting_taint(node.node, job.spec) is not None


def _classify_failure(view: ClusterView, plan: JobRunPlan, record: TaskRecord) -> StopDecision | None:
    """Return the outcome of a task that has exited without success, or None while its exit code may still arrive."""
    status = record.status
    assert status is not None, "exited, as reported by its node"
    if status.exit_code is not None:
        return _stop_with_outcome(record, TaskOutcome.FAILED, f"exit status {status.exit_code}")
    if status.never_ready:  # without an exit code, this means that the container could not be started
        return _stop_with_outcome(record, TaskOutcome.FAILED, status.message)

    # The exit code was lost, as in a reboot, so the task is run again. Such reruns do not count against the job's
    # retries, so they need a limit of their own.
    rerun_count = 0
    for attempt in plan.tasks:
        is_same_completion = attempt.task.slot == record.task.slot  # `slot` is the completion's number
        if is_same_completion and attempt.task.stop_code is StopCode.UNKNOWN_EXIT:
            rerun_count += 1
    if rerun_count >= UNKNOWN_EXIT_RERUNS_MAX:
        return _stop_with_outcome(record, TaskOutcome.FAILED, status.message)
    if is_exit_code_pending(view, record):
        return None
    return _stop_with_outcome(record, TaskOutcome.LOST, RERUN_AFTER_UNKNOWN_EXIT, code=StopCode.UNKNOWN_EXIT)


def _tally_completions(view: ClusterView, plan: JobRunPlan) -> dict[int, _Completion]:
    """Return the progress of each completion (a successful exit that the run needs), by its number."""
    completions = {number: _Completion() for number in range(1, plan.run.completions + 1)}
    for record in plan.tasks:  # oldest first, so the latest attempt's details remain
        completion = completions.setdefault(record.task.slot, _Completion())
        completion.newest_task = record

        # An outcome that has just been decided is only in the plan, and not in the stored task yet.
        if stop := plan.stops.get(record.id):
            outcome = stop.outcome
            stopped_at = view.now
            reason = stop.reason
        else:
            outcome = record.task.outcome
            stopped_at = record.task.stopped_at
            reason = record.task.stop_reason

        if _may_be_running(view, record, outcome):
            completion.running_count += 1
        if outcome is TaskOutcome.SUCCEEDED:
            completion.has_succeeded = True
        elif outcome is TaskOutcome.LOST:
            completion.lost_count += 1
        elif outcome is TaskOutcome.FAILED:
            completion.failure_count += 1
            completion.last_failed_at = stopped_at
            completion.last_failure_reason = f"{reason} on {view.node_name(record.task.node)}"
    return completions


def _may_be_running(view: ClusterView, record: TaskRecord, outcome: TaskOutcome) -> bool:
    """Return whether a task counts against the run's parallelism, because its container may be running."""
    if outcome is TaskOutcome.NONE:
        return True  # it has neither finished nor been interrupted
    was_interrupted = outcome in INTERRUPTED_OUTCOMES
    has_exited = record.readiness is TaskReadiness.ENDED
    if not was_interrupted or has_exited or record.on_lost_node:
        return False
    # The leader has interrupted the task, but its node may not have stopped the container yet.
    is_stop_only_planned = record.should_run  # this pass has decided the stop, which is not stored yet
    return is_stop_only_planned or not view.is_task_dead(record)


def _decide_run_state(
    view: ClusterView, plan: JobRunPlan, completions: dict[int, _Completion], is_latest: bool, is_redeployed: bool
) -> None:
    """End an active run if it has succeeded, has failed or is obsolete. The first rule that applies decides."""
    run = plan.run
    policy = run.policy
    now = view.now

    # A completion is one of the successful exits that the run needs. Of those that are still open, find out whether any
    # can still run, and which have failed too often.
    has_work_left = False
    numbers_out_of_retries = []
    for number, completion in completions.items():
        if completion.has_succeeded:
            continue
        if not _is_skipped_for_its_node(view, plan, number, completion):
            has_work_left = True
        if completion.failure_count > policy.retries:
            numbers_out_of_retries.append(number)

    # A jump of the cluster's clock restarts the deadline, instead of failing the run. A `deadline_s` of 0 means none.
    deadline_at = max(run.created_at, view.clock_jumped_at) + policy.deadline_s
    if policy.deadline_s:
        view.schedule_reconcile(deadline_at)

    # With no work left, each completion has succeeded or, in a global job, is skipped because its node is gone.
    has_any_success = run.succeeded > 0
    is_interrupted_command = run.cause is RunTrigger.ONE_OFF and run.lost > 0
    if not has_work_left and has_any_success:
        plan.end(RunState.SUCCEEDED, now)
    elif not has_work_left:
        plan.end(RunState.FAILED, now, "all of its nodes were lost or are no longer eligible")
    elif is_interrupted_command:  # a one-off command (`swarmlet run`) never gets a second task
        plan.end(
            RunState.FAILED,
            now,
            "its node was lost, or the task was evicted or had to release a volume; the command may have run partially",
        )
    elif cancellation_reason := _find_cancellation_reason(plan, is_latest, is_redeployed):
        plan.end(RunState.CANCELLED, now, cancellation_reason)
    elif numbers_out_of_retries:
        number = min(numbers_out_of_retries)
        completion = completions[number]
        times = "" if completion.failure_count == 1 else f" {completion.failure_count} times, most recently"
        plan.end(RunState.FAILED, now, f"completion {number} failed{times}: {completion.last_failure_reason}")
    elif policy.deadline_s and now >= deadline_at:
        plan.end(RunState.FAILED, now, f"deadline: not finished after {policy.deadline_s:g} s")


def _find_cancellation_reason(plan: JobRunPlan, is_latest: bool, is_redeployed: bool) -> str:
    """Return why the run is no longer wanted; empty if it may continue."""
    run = plan.run
    # A one-off command may finish after a deploy once it has started, and runs even if its service is stopped.
    is_one_off = run.cause is RunTrigger.ONE_OFF
    has_started_task = run.started > 0
    may_outlast_deploy = is_one_off and has_started_task
    if run.revision != plan.service.revision and not may_outlast_deploy:
        return "a new revision was deployed"
    if plan.service.is_stopped and not is_one_off:
        return "the job was stopped"
    if is_redeployed:
        return "the job was redeployed"
    if run.policy.concurrency is ConcurrencyPolicy.REPLACE and not is_latest:
        return "replaced by a later run"
    return ""


def _is_skipped_for_its_node(view: ClusterView, plan: JobRunPlan, number: int, completion: _Completion) -> bool:
    """Return whether a global job skips a completion, because the node that it belongs to is lost or ineligible.

    A global job needs one successful exit (completion) on each of its nodes. A completion that has used up its retries
    is not skipped, and so still fails the run.
    """
    run = plan.run
    is_global = bool(run.nodes)
    is_out_of_retries = completion.failure_count > run.policy.retries
    if not is_global or completion.running_count > 0 or is_out_of_retries:
        return False
    node_record = view.nodes.get(run.nodes[number - 1])  # completions are numbered from 1
    if node_record is None or view.is_overdue(node_record, plan.service):
        return True  # the node was removed, or has been down for longer than the job waits
    return not view.eligibility.allows_service(node_record.node, plan.service.spec)


TASKS_KEPT_MAX = 20
"""How many tasks of a finished run are kept. Each keeps a stopped container and its logs on some node."""


def expire_runs(view: ClusterView, job: ServiceId) -> list[Transaction]:
    """Return transactions that delete the job's finished runs and tasks beyond its history limits."""
    policy = view.state.services[job].value.spec.job
    assert policy is not None, f"{job} is not a job"
    runs = view.state.job_runs_of(job)
    finished_runs = [run for run in runs if not run.value.state.is_active]

    # Keep the newest succeeded runs and the newest failed runs, each up to its limit. Cancelled runs count as failed.
    succeeded_ids = []
    failed_ids = []
    for run in reversed(finished_runs):
        if run.value.state is RunState.SUCCEEDED:
            succeeded_ids.append(run.value.id)
        else:
            failed_ids.append(run.value.id)
    history_ids = {*succeeded_ids[: policy.history], *failed_ids[: policy.history]}

    deletions: list[Transaction] = []
    for run in finished_runs:
        # The latest run of an unscheduled job is never deleted, because services that depend on the job check its
        # result.
        is_awaited = not policy.schedule and run is runs[-1]
        deletions += _expire_run(view, run, is_in_history=run.value.id in history_ids, is_awaited=is_awaited)
    return batch_transactions(deletions, f"{job}: retention period expired")


def _expire_run(
    view: ClusterView, run: Versioned[JobRun], *, is_in_history: bool, is_awaited: bool
) -> Iterator[Transaction]:
    """Yield the deletions of a finished run's surplus tasks, or of the run itself once it has no tasks."""
    tasks = view.run_tasks.get(run.value.id, [])
    if any(record.task.outcome is TaskOutcome.NONE for record in tasks):
        return  # its outcome is still being recorded

    # Deleting a task deletes its logs, so failed tasks go last, and otherwise the oldest go first.
    def deletion_order(record: TaskRecord) -> tuple[bool, float, str]:
        return record.task.outcome is TaskOutcome.FAILED, record.task.created_at, record.id

    # A run within the job's history limits keeps the last tasks of that order. Any other run loses all its tasks.
    ordered_tasks = sorted(tasks, key=deletion_order)
    expired_tasks = ordered_tasks[:-TASKS_KEPT_MAX] if is_in_history else ordered_tasks
    for record in expired_tasks:
        is_still_stopping = record.task.outcome in INTERRUPTED_OUTCOMES and not view.is_task_dead(record)
        if not is_still_stopping:
            yield record.stored.build_delete().with_preconditions(run.unchanged_precondition)

    # A run that still has tasks is deleted by a later call, when their deletions have been committed.
    if not is_in_history and not is_awaited and not tasks:
        yield run.build_delete()
