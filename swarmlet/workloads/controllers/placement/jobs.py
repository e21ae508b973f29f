"""Reconcile jobs and one-off commands: start their runs, place the runs' tasks, and record the outcomes.

Job tasks share the nodes' capacity with services. A run starts tasks only when its dependencies are met and no
earlier run is still busy, unless its policy allows concurrency. A pass writes a run at most once, with at most
`TASKS_PER_PASS_MAX` tasks; that write triggers the next pass.
"""

from msgspec import Struct

from swarmlet.model.frozen import encode
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Service
from swarmlet.model.service.job import ConcurrencyPolicy, RunState, RunTrigger
from swarmlet.model.service.schedule import BadSchedule
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.controllers.changes.clock_skew import schedule_stall_message
from swarmlet.workloads.controllers.changes.steps import BYTES_MAX, batch_transactions
from swarmlet.workloads.controllers.dependencies import unmet_dependencies
from swarmlet.workloads.controllers.jobs.runs import JobRunPlan, expire_runs, plan_missing_job_tasks
from swarmlet.workloads.controllers.jobs.triggers import start_due_run
from swarmlet.workloads.controllers.outcome import ProblemCollector, ServiceDecisions
from swarmlet.workloads.controllers.placement.tasks import TaskPlacer
from swarmlet.workloads.controllers.view.cluster import ClusterView

NODES_SHOWN_MAX = 5
"""The number of nodes for which a waiting one-off command lists why they reject it."""
TASKS_PER_PASS_MAX = 100
"""The limit on tasks of one run that a pass starts or finishes, so that they fit into one transaction."""


class _RunUpdate(Struct, frozen=True):
    """The transaction that writes a run together with its new and finished tasks."""

    step: Transaction
    depends_on_node_update: bool = False
    """Whether the transaction is based on a node that this pass updates, so that both must commit together."""


def reconcile_job(
    view: ClusterView, service: Versioned[Service], placer: TaskPlacer, decisions: ServiceDecisions
) -> None:
    """Start a job's due run, place the tasks of its runs, and delete expired runs.

    Call this after placing all services of higher priority, because they may preempt this job's tasks.
    """
    job_id = service.value.id
    report = ProblemCollector()
    transactions: list[Transaction] = []
    decisions.service_transactions[job_id] = transactions
    # A run is one execution of the job. Its plan collects the tasks that this reconcile pass starts and stops for it.
    run_plans = [placer.reservations.plans.runs[run.value.id] for run in view.state.job_runs_of(job_id)]

    # Create the run that a deploy or the schedule calls for. Its tasks start in the next pass.
    try:
        trigger_step = start_due_run(view, service, run_plans)
    except BadSchedule as error:
        report.add_message(str(error))
    else:
        if trigger_step:
            transactions += batch_transactions([trigger_step], f"{job_id}: a run is due or was missed")
        job = view.state.jobs.get(job_id)
        # The schedule stalls if this leader's clock is behind that of the previous leader.
        if job is not None and (stall_message := schedule_stall_message(job.value, view.now)):
            report.add_message(stall_message)

    # Advance the existing runs. The oldest goes first, because later ones may have to wait for it.
    is_earlier_run_busy = False
    for plan in run_plans:
        plan.report = report  # all runs share the job's problem report
        if not _is_blocked(view, plan, is_earlier_run_busy):
            plan_missing_job_tasks(view, plan)
            _place_run_tasks(plan, placer)
        if plan.busy:
            is_earlier_run_busy = True

        # Store the run's changes. Those that rely on a node update of this pass must commit together with that update.
        update = _build_run_update(view, plan)
        if update is None:
            continue
        if update.depends_on_node_update:
            decisions.node_dependent_steps.append(update.step)
        else:
            transactions += batch_transactions([update.step], _describe_run_update(plan))

    transactions += expire_runs(view, job_id)
    if report.lines:
        decisions.problems[job_id] = report.to_problem(job_id)


def place_one_off_runs(view: ClusterView, service: ServiceId, placer: TaskPlacer, decisions: ServiceDecisions) -> None:
    """Reconcile a service's one-off commands (as in `docker compose run`).

    This starts their tasks, records how they ended, and deletes finished runs that their client has left behind.
    """
    for stored in view.state.one_off_runs_of(service):
        plan = placer.reservations.plans.runs[stored.value.id]

        # As in Compose, the command starts only after the service's dependencies.
        dependency_wait = None
        if stored.value.needs_dependencies and plan.run.state is RunState.PENDING:
            dependency_wait = unmet_dependencies(view, view.state.services[service].value, ignore_own_tasks=True)
        if dependency_wait is None:
            plan_missing_job_tasks(view, plan)
            _place_run_tasks(plan, placer)
        elif dependency_wait.is_permanent:
            plan.end(RunState.FAILED, view.now, f"it {dependency_wait.description}; --no-deps runs it regardless")
        else:
            plan.report.add_message(dependency_wait.description)
            plan.report.awaited.update(dependency_wait.dependency_names)

        # Store the reasons why the command cannot start in its own run, since they are not a problem of the service.
        if plan.run.state.is_active:
            node_refusals = [f"{node}: {refusal}" for node, refusal in plan.report.per_node.items()]
            obstacles = plan.report.lines + node_refusals[:NODES_SHOWN_MAX]
            plan.run = plan.run.model_copy(update={"reason": "; ".join(obstacles)})

        update = _build_run_update(view, plan)
        if update is None and not plan.run.state.is_active:
            # The client normally deletes its finished run. In case it has disconnected, the run also expires.
            expires_at = plan.run.ended_at + view.settings.dead_kept_s
            view.schedule_reconcile(expires_at)
            if view.now >= expires_at:
                update = _RunUpdate(stored.build_delete())

        # Store the run's changes. Those that rely on a node update of this pass must commit together with that update.
        if update is None:
            continue
        if update.depends_on_node_update:
            decisions.node_dependent_steps.append(update.step)
        else:
            reason = f"{service}: one-off command {plan.run.id} ({plan.run.state})"
            transactions = decisions.service_transactions.setdefault(service, [])
            transactions += batch_transactions([update.step], reason)


def _is_blocked(view: ClusterView, plan: JobRunPlan, is_earlier_run_busy: bool) -> bool:
    """Return whether a run may not start yet because of an earlier run or a dependency, and report the reason."""
    run = plan.run
    has_started_tasks = run.started > 0
    if has_started_tasks or not run.state.is_active:
        return False
    if is_earlier_run_busy and run.policy.concurrency is not ConcurrencyPolicy.ALLOW:
        plan.report.add_message(f"run {run.number} waits for the tasks of an earlier run to stop")
        return True
    dependency_wait = unmet_dependencies(view, plan.service)
    if dependency_wait is None:
        return False
    plan.report.add_message(f"run {run.number} {dependency_wait.description}")
    plan.report.awaited.update(dependency_wait.dependency_names)
    return True


def _place_run_tasks(plan: JobRunPlan, placer: TaskPlacer) -> None:
    """Place as many of the run's missing tasks as fit into its one transaction. The next pass continues."""
    missing_tasks = plan.vacancies
    if not missing_tasks:
        return
    # The same transaction also records the tasks that have finished or must stop, so these count against the limit.
    limit_by_count = max(TASKS_PER_PASS_MAX - len(plan.stops), 0)
    # Every stored task contains a copy of the template, so a large template limits how many tasks fit.
    template_bytes = len(encode(plan.service.spec.template))
    limit_by_size = max(BYTES_MAX // template_bytes, 1)
    limit = min(limit_by_count, limit_by_size)

    # `total_text` completes messages such as "no node can run 2 of 5 tasks of run 7".
    is_one_off = plan.run.cause is RunTrigger.ONE_OFF
    total_text = "1 task" if is_one_off else f"{plan.run.completions} tasks of run {plan.run.number}"
    placer.place(plan, missing_tasks[:limit], total_text)


def _build_run_update(view: ClusterView, plan: JobRunPlan) -> _RunUpdate | None:
    """Bring `plan.run` up to date and return the transaction that stores it, or None if nothing has changed."""
    stored_run = plan.before.value
    # `plan.stops` has the tasks that have finished or must stop, each with the outcome to record.
    stops = list(plan.stops.values())[:TASKS_PER_PASS_MAX]
    are_stops_deferred = len(stops) < len(plan.stops)
    if are_stops_deferred and plan.run.state is not stored_run.state:
        # More tasks have finished than one transaction can record. Keep the run in its stored state for now. A later
        # reconcile pass changes the state, once all outcomes are recorded.
        plan.run = plan.run.model_copy(update={"state": stored_run.state, "ended_at": 0.0, "reason": ""})
    if plan.creations:
        # `started` counts the tasks that the run has started so far.
        changes = {"state": RunState.RUNNING, "started": plan.run.started + len(plan.creations)}
        if plan.run.started == 0:
            changes["started_at"] = view.now
        plan.run = plan.run.model_copy(update=changes)
    if plan.run == stored_run and not stops:
        return None

    # Tasks are created in the same transaction that updates the run. If two leaders try this concurrently, only one
    # succeeds, so the run's parallelism is never exceeded.
    step = build_write(plan.run, plan.before).with_preconditions(plan.service_guard)
    depends_on_node_update = False
    for stop in stops:
        step = step.merge(stop.to_transaction(view.now))
        depends_on_node_update |= stop.depends_on_node_update
    for creation in plan.creations:
        step = step.merge(creation.step)
        depends_on_node_update |= creation.node.has_pending_update
    return _RunUpdate(step, depends_on_node_update)


def _describe_run_update(plan: JobRunPlan) -> str:
    """Describe the changes to a run, as the reason of its transaction."""
    run = plan.run
    changes = []
    if plan.creations:
        changes.append(f"{len(plan.creations)} tasks started")
    if plan.stops:
        changes.append(f"{len(plan.stops)} tasks finished")
    if run.state is not plan.before.value.state:
        changes.append(f"{run.state}: {run.reason}" if run.reason else f"{run.state}")
    summary = ", ".join(changes) or "counted"  # otherwise only the run's task counters have changed
    return f"{run.service} run {run.number}: {summary}"
