"""Routes that list, run and cancel jobs. A run's logs are those of its tasks."""

import secrets

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.call import Call
from swarmlet.api.queries import StackQuery
from swarmlet.api.routes import Routes
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.services import (
    JobDetailView,
    JobRunDetailView,
    JobRunReply,
    JobRunRequest,
    JobRunView,
    JobView,
)
from swarmlet.api.service_views import format_service_mode, service_view
from swarmlet.features.stacks import endpoints
from swarmlet.features.stacks.routes.services import parse_stack_filter
from swarmlet.features.stacks.routes.tasks import task_views
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.service.job import Job, JobPolicy, JobRun, RunId, RunTrigger
from swarmlet.model.service.schedule import BadSchedule, parse_schedule
from swarmlet.model.spec import ServiceMode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import require_job, require_job_run
from swarmlet.workloads.controllers.jobs import triggers as jobs
from swarmlet.workloads.controllers.jobs.troubles import list_overdue_times

routes = Routes()


@routes.view(endpoints.LIST_JOBS)
def list_jobs(snapshot: ClusterSnapshot, call: Call[None, StackQuery]) -> list[JobView]:
    """List the jobs, optionally of one stack."""
    stack = parse_stack_filter(call, snapshot.state)
    views = []
    for _, stored in sorted(snapshot.state.services.items()):
        service = stored.value
        if service.spec.job is not None and stack in (None, service.stack):
            views.append(build_job_view(snapshot, service))
    return views


@routes.view(endpoints.GET_JOB)
def get_job(snapshot: ClusterSnapshot, call: Call) -> JobDetailView:
    """Return a job and its retained runs."""
    declared = require_job(snapshot.state, ServiceId(call.path["job"]))
    newest_first = reversed(snapshot.state.job_runs_of(declared.value.id))
    runs = [build_job_run_view(snapshot, run.value) for run in newest_first]
    return JobDetailView.from_sources(build_job_view(snapshot, declared.value), runs=runs)


@routes.view(endpoints.LIST_JOB_RUNS)
def list_runs(snapshot: ClusterSnapshot, call: Call) -> list[JobRunView]:
    """List a job's runs, oldest first."""
    declared = require_job(snapshot.state, ServiceId(call.path["job"]))
    return [build_job_run_view(snapshot, run.value) for run in snapshot.state.job_runs_of(declared.value.id)]


@routes.handle(endpoints.RUN_JOB)
async def run_job(call: Call[JobRunRequest]) -> JobRunReply:
    """Start a run of a job now. A `token` makes the request safe to retry."""
    job = ServiceId(call.path["job"])
    request = call.body
    # The run's id is derived from the token, so a repeated request names the same run.
    token = request.token or secrets.token_hex(16)
    agent = call.agent

    def build_transaction(state: ClusterState) -> Transaction:
        declared = require_job(state, job)
        hosts = [NodeId(node) for node in agent.take_snapshot().eligible_nodes(declared.value)]
        return jobs.start_requested_run(state, job, token, hosts, call.now())

    await call.commit(build_transaction)
    return JobRunReply(revision=call.revision, run=jobs.run_id(job, RunTrigger.REQUEST, token))


@routes.view(endpoints.GET_JOB_RUN)
def get_run(snapshot: ClusterSnapshot, call: Call) -> JobRunDetailView:
    """Return a job run and its tasks."""
    run = require_job_run(snapshot.state, RunId(call.path["run"]))
    tasks = task_views(snapshot, tasks_of_run(snapshot, run.value))
    return JobRunDetailView.from_sources(build_job_run_view(snapshot, run.value), tasks=tasks)


@routes.handle(endpoints.CANCEL_JOB_RUN)
async def cancel_run(call: Call) -> WriteReply:
    """Cancel a job run, or a one-off command by the id of its task."""
    run = RunId(call.path["run"])
    loss = Loss(kind=LossKind.WORK, subject=run, text=f"Run {run} is cancelled, and its tasks are stopped.")
    return await call.commit_losing(loss, lambda state: jobs.cancel_job_run(state, run, call.now()))


def build_job_view(snapshot: ClusterSnapshot, service: Service) -> JobView:
    """Build the API representation of a job."""
    policy = service.spec.job
    runs = snapshot.state.job_runs_of(service.id)
    assert policy is not None, f"{service.id} is not a job"
    stored = snapshot.state.jobs.get(service.id)
    job = stored.value if stored else Job(service=service.id)
    view = service_view(snapshot, service)
    active_count = sum(run.value.state.is_active for run in runs)
    is_running = active_count > 0 and view.status in ("scheduled", "succeeded")

    # Only a leader records missed runs.
    lacks_quorum = snapshot.absences.lacks_quorum
    overdue_times = list_overdue_times(snapshot.state, service, snapshot.now) if lacks_quorum else []
    missed_last = overdue_times[-1] if overdue_times else job.missed_last
    # Where the model stores 0 for "never" or "no limit", the API has null.
    return JobView.from_sources(
        policy,
        service,
        job,
        purpose=snapshot.state.purpose_of(service.stack),
        name=service.spec.name,
        image=service.spec.template.image,
        mode=format_service_mode(service.spec),
        completions=None if service.spec.mode is ServiceMode.GLOBAL else policy.completions,
        deadline_s=policy.deadline_s or None,
        next_at=None if service.is_stopped or lacks_quorum else _next_at(policy, snapshot.now),
        status="running" if is_running else view.status,
        missed=job.missed + len(overdue_times),
        missed_last=missed_last or None,
        skipped_last=job.skipped_last or None,
        active=active_count,
        last=build_job_run_view(snapshot, runs[-1].value) if runs else None,
        problem=view.problem or snapshot.service_problem(service.id).message,
    )


def build_job_run_view(snapshot: ClusterSnapshot, run: JobRun) -> JobRunView:
    """Build the API representation of a job run."""
    # An active run without a reason of its own shows the job's problem, which may be what holds it up.
    reason = run.reason
    if not reason and run.state.is_active:
        reason = snapshot.service_problem(run.service).message
    running_tasks = [task for task in tasks_of_run(snapshot, run) if task.desired is DesiredTaskState.RUN]
    return JobRunView.from_sources(
        run,
        job=run.service,
        reason=reason,
        scheduled_at=run.scheduled_at or None,
        started_at=run.started_at or None,
        ended_at=run.ended_at or None,
        running=len(running_tasks),
    )


def tasks_of_run(snapshot: ClusterSnapshot, run: JobRun) -> list[Task]:
    """Return the tasks of a job run."""
    return [task.value for task in snapshot.state.tasks.values() if task.value.run == run.id]


def _next_at(policy: JobPolicy, now: float) -> float | None:
    """Return the Unix time of a job's next scheduled run; None if it has no valid schedule."""
    if not policy.schedule:
        return None
    try:
        return parse_schedule(policy.schedule, policy.time_zone).next_after(now)
    except BadSchedule:
        return None  # the leader reports this as a problem of the job
