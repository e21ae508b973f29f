"""Start job runs: once per deployed revision, on a cron schedule, or on request.

Each scheduled time is decided in the same transaction that advances the job's `scheduled_until`, so it runs at most
once across leader changes. Of several overdue times only the latest runs, and only if it is less than
`START_DEADLINE_S` old; the others are counted as missed. A run that overlaps an earlier one is skipped (`forbid`),
replaces it (`replace`, see `jobs.runs`) or runs concurrently (`allow`, up to `admission.services.CONCURRENT_RUNS_MAX`).
A new schedule counts from its deploy. Runs triggered by a deploy were admitted with that deploy.

A requested run's id is derived from the request token, so retries are idempotent. A cancelled run ends at once, and the
leader then stops its tasks. A deploy reruns a job that failed at the previous deploy, even if it is unchanged.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence

from swarmlet.model.ids import NodeId, RevisionHash, ServiceId
from swarmlet.model.objects import Service
from swarmlet.model.service.job import Job, JobRun, RunId, RunState, RunTrigger
from swarmlet.model.service.schedule import parse_schedule
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.admission import (
    AdmissionError,
    AdmissionRefusal,
    DesiredChange,
    Initiator,
    RefusalKind,
    admit_change,
)
from swarmlet.workloads.admission.refusals import require_job, require_job_run
from swarmlet.workloads.controllers.dependencies import job_run_awaited_by_deploy
from swarmlet.workloads.controllers.jobs.runs import JobRunPlan
from swarmlet.workloads.controllers.view.cluster import ClusterView

START_DEADLINE_S = 60.0
"""How late a scheduled run may still start. Longer than any leader election."""


def start_due_run(view: ClusterView, service: Versioned[Service], runs: Iterable[JobRunPlan]) -> Transaction | None:
    """Return the transaction that starts the job's due run and records missed scheduled times, or None.

    A job is a service that runs to completion. Its `Job` record tracks which runs it has had.

    Raises `BadSchedule` if the schedule is invalid.
    """
    policy = service.value.spec.job
    assert policy is not None, f"{service.value.id} is not a job"
    stored = view.state.jobs.get(service.value.id)
    old_job = stored.value if stored else Job(service=service.value.id)
    if service.value.is_stopped or service.value.hold:
        # A job starts no runs while it is stopped or on hold, as during a restore of its data. `schedule_key` records
        # the schedule in effect. Clearing it makes the schedule count as new when the job resumes, so that the times in
        # between are not reported as missed.
        new_job = old_job.model_copy(update={"schedule_key": ""})
        run = None
    elif policy.schedule:
        new_job, run = _run_for_schedule(view, service.value, old_job, runs)
    else:
        new_job, run = _run_for_deploy(view, service, old_job)
    if new_job == old_job and stored is not None:
        return None

    # The updated job record says that the run is no longer due. It commits together with the run, so that another
    # leader cannot start the same run again.
    transaction = build_write(new_job, stored).with_preconditions(service.unchanged_precondition)
    if run:
        transaction = transaction.merge(build_write(run, None))
    return transaction


def new_run(
    service: Service,
    job: Job,
    cause: RunTrigger,
    id_seed: str,
    now: float,
    nodes: tuple[NodeId, ...],
    scheduled_at: float = 0.0,
) -> tuple[Job, JobRun]:
    """Return the updated job and its next run. `id_seed` makes the run id unique among runs of the same cause."""
    policy = service.spec.job
    assert policy is not None, f"{service.id} is not a job"
    number = job.last_number + 1
    run = JobRun(
        id=run_id(service.id, cause, id_seed),
        service=service.id,
        number=number,
        revision=service.revision,
        policy=policy,
        cause=cause,
        scheduled_at=scheduled_at,
        nodes=nodes,
        created_at=now,
    )
    return job.model_copy(update={"last_number": number}), run


def run_id(service: ServiceId, cause: RunTrigger, id_seed: str) -> RunId:
    """Derive a deterministic run id from the service, the cause and a unique `id_seed`."""
    identity = "\n".join((service, cause, id_seed))
    return RunId(hashlib.sha256(identity.encode()).hexdigest()[:12])


def skip_used_run_numbers(state: ClusterState, job: Job) -> Job:
    """Return the job with its run counter raised past any runs left from before it was removed and redeployed."""
    highest_number = max((run.value.number for run in state.job_runs_of(job.service)), default=0)
    if highest_number <= job.last_number:
        return job
    return job.model_copy(update={"last_number": highest_number})


def _run_for_deploy(view: ClusterView, versioned: Versioned[Service], job: Job) -> tuple[Job, JobRun | None]:
    """Return the updated job, and a new run if the service's current revision has not had one."""
    service = versioned.value
    if job.deployed == service.revision:  # `deployed` is the last revision that got a run
        return job, None
    if service.is_skipped:  # this revision has already run on the stack's data, for example before a rollback
        return job.model_copy(update={"deployed": service.revision}), None
    nodes = global_job_nodes(view, service)
    if nodes is None:
        return job, None  # the job is global, but no node is eligible, so its run stays due

    job = skip_used_run_numbers(view.state, job)
    job = job.model_copy(update={"deployed": service.revision})
    # Run numbers restart when a job is removed and redeployed, while its old runs and tasks may still exist. The
    # store's version number of the service, which changes with every write, keeps the new run's id distinct from
    # theirs.
    store_version = versioned.revision
    id_seed = f"{store_version}\n{service.revision}\n{job.last_number + 1}"
    return new_run(service, job, RunTrigger.DEPLOY, id_seed, view.now, nodes)


def _run_for_schedule(
    view: ClusterView, service: Service, job: Job, runs: Iterable[JobRunPlan]
) -> tuple[Job, JobRun | None]:
    """Return the job with its schedule processed up to now, and a new run if a scheduled time has come."""
    policy = service.spec.job
    assert policy is not None
    now = view.now
    schedule = parse_schedule(policy.schedule, policy.time_zone)

    # A new or changed schedule counts from now.
    schedule_key = f"{policy.schedule} {policy.time_zone}"
    if job.schedule_key != schedule_key:
        job = skip_used_run_numbers(view.state, job)
        job = job.model_copy(update={"schedule_key": schedule_key, "scheduled_until": now})

    # `scheduled_until` is the last scheduled time that was handled. Find the times since, and wake up for the next one.
    due_times = schedule.times_between(job.scheduled_until, now)
    next_time = schedule.next_after(max(job.scheduled_until, now))
    if next_time is not None:
        view.schedule_reconcile(next_time)
    if not due_times:
        return job, None

    # Of several due times, only the latest gets a run. `times_between` returns a limited number of times, so after a
    # long outage `due_times` may end too early. The recent times are therefore looked up separately.
    recent_times = schedule.times_between(now - START_DEADLINE_S, now)
    latest_time = recent_times[-1] if recent_times else due_times[-1]
    job = job.model_copy(update={"scheduled_until": latest_time})

    # Count the other due times as missed, and also the latest one if it is too late to start it.
    missed_times = list(due_times)
    if missed_times[-1] == latest_time:  # false if `due_times` was cut off before the latest time
        missed_times.pop()
    is_too_late = now - latest_time > START_DEADLINE_S
    if is_too_late:
        missed_times.append(latest_time)
    if missed_times:
        job = job.model_copy(update={"missed": job.missed + len(missed_times), "missed_last": missed_times[-1]})
    if is_too_late:
        return job, None

    nodes = global_job_nodes(view, service) or ()
    id_seed = f"{latest_time:.3f}"
    job_after_start, run = new_run(service, job, RunTrigger.SCHEDULE, id_seed, now, nodes, scheduled_at=latest_time)

    # Admission control refuses the run if the job's concurrency policy forbids it to overlap with the busy runs, which
    # are active or may still have a task running. The run is then skipped, not postponed.
    busy_run_ids = [plan.run.id for plan in runs if plan.busy]
    try:
        admit_change(view.state, DesiredChange(run=run, active_runs=busy_run_ids), Initiator.CLUSTER)
    except AdmissionError:
        return job.model_copy(update={"skipped": job.skipped + 1, "skipped_last": latest_time}), None
    if run.id in view.state.job_runs:
        return job, None  # the id is derived from the scheduled time, so this time has had its run
    return job_after_start, run


def global_job_nodes(view: ClusterView, service: Service) -> tuple[NodeId, ...] | None:
    """Return the nodes on which a run of a global job starts a task, including briefly unreachable ones.

    Return None for a global job without any eligible node, and an empty tuple for a job that is not global.
    """
    if service.spec.mode is not ServiceMode.GLOBAL:
        return ()
    return tuple(record.node.id for record in view.global_service_nodes(service)) or None


def start_requested_run(
    state: ClusterState, service: ServiceId, token: str, global_nodes: Sequence[NodeId], now: float
) -> Transaction:
    """Return the transaction that starts a run at a user's request. Raises `AdmissionError`.

    `global_nodes` is used only for a global job, and comes from `global_job_nodes`.
    """
    stored_service = require_job(state, service)
    # A client that retries its request sends the same token, which yields the same run id and so no second run.
    if run_id(service, RunTrigger.REQUEST, token) in state.job_runs:
        return Transaction((), (), reason=f"{service}: already started")
    if stored_service.value.is_stopped:
        message = f"'{service}' is stopped: run 'swarmlet start {service}' first"
        raise AdmissionError(AdmissionRefusal("stopped", stored_service.key, message, RefusalKind.CONFLICT))

    # The job's record counts its runs. It does not exist until it is first written.
    stored_job = state.jobs.get(service)
    job = stored_job.value if stored_job else Job(service=service)
    job = skip_used_run_numbers(state, job)
    nodes = tuple(global_nodes) if stored_service.value.spec.mode is ServiceMode.GLOBAL else ()
    job, run = new_run(stored_service.value, job, RunTrigger.REQUEST, token, now, nodes)

    # Admission control refuses the run if the job's concurrency policy forbids it to overlap with the active runs.
    active_run_ids = [stored.value.id for stored in state.job_runs_of(service) if stored.value.state.is_active]
    admit_change(state, DesiredChange(run=run, active_runs=active_run_ids))

    transaction = build_write(job, stored_job, f"{service} run {run.number}: requested")
    transaction = transaction.merge(build_write(run, None))
    return transaction.with_preconditions(stored_service.unchanged_precondition)


def cancel_job_run(state: ClusterState, run: RunId, now: float) -> Transaction:
    """Return the transaction that cancels an active run. Raises `AdmissionError` if it is unknown or has ended."""
    stored = state.find_run(run) or require_job_run(state, run)
    if not stored.value.state.is_active:
        verb = "was" if stored.value.state is RunState.CANCELLED else "has"
        message = f"run {run} has finished: it {verb} {stored.value.state}"
        raise AdmissionError(AdmissionRefusal("run-finished", stored.value.key, message, RefusalKind.CONFLICT))
    reason = "cancelled on request"
    description = f"{stored.value.service} run {stored.value.number}: {reason}"
    return stored.build_update(description, state=RunState.CANCELLED, ended_at=now, reason=reason)


def rerun_failed_jobs(state: ClusterState, services: Iterable[Service]) -> Iterator[Transaction]:
    """Yield the transactions that make a deploy rerun failed or cancelled jobs, even though they are unchanged."""
    for service in services:
        if service.spec.job is None:
            continue
        run = job_run_awaited_by_deploy(state, service)
        if run is not None and run.state in (RunState.FAILED, RunState.CANCELLED):
            # `deployed` is the last revision that got a run. Once it is cleared, the next reconcile pass starts a run.
            yield state.jobs[service.id].build_update(deployed=RevisionHash(""))
