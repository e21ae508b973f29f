"""Routes that list, run and cancel jobs. A run's logs are those of its tasks."""

import secrets
import time

from aiohttp import web

from swarmlet.api.peer import Moment
from swarmlet.api.queries import StackQuery
from swarmlet.api.requests import PEER, ApiRoutes, answer, body, commit, stack_asked_for, write
from swarmlet.api.resources.tasks import task_views
from swarmlet.api.rights import Right, Scope, needs, principal_of
from swarmlet.api.schema.services import JobDetailView, JobView, RunDetailView, RunReply, RunRequest, RunView
from swarmlet.api.service_views import mode_text
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import Desired, Service, Task
from swarmlet.model.service.job import Cause, Job, JobPolicy, JobRun, RunId
from swarmlet.model.service.schedule import BadSchedule, schedule_of
from swarmlet.model.spec import Mode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.refusals import known_job, known_run
from swarmlet.workloads.controllers.jobs import begin as jobs

routes = ApiRoutes()


@routes.shows("/v1/jobs", query=StackQuery)
@needs(Right.READ, Scope.FILTERED)
def list_jobs(snapshot: Moment, request: web.Request) -> list[JobView]:
    """List the jobs, optionally of one stack."""
    stack = stack_asked_for(request, snapshot.state)
    declared = (
        stored.value for _, stored in sorted(snapshot.state.services.items()) if stored.value.spec.job is not None
    )
    return [
        job_view(snapshot, job)
        for job in declared
        if stack in (None, job.stack) and principal_of(request).sees(job.stack)
    ]


@routes.shows("/v1/jobs/{job}")
@needs(Right.READ, Scope.STACK)
def get_job(snapshot: Moment, request: web.Request) -> JobDetailView:
    """Return a job and its retained runs."""
    declared = known_job(snapshot.state, ServiceId(request.match_info["job"]))
    runs = [run_view(snapshot, run.value) for run in reversed(snapshot.state.runs_of(declared.value.id))]
    return JobDetailView.of(job_view(snapshot, declared.value), runs=runs)


@routes.shows("/v1/jobs/{job}/runs")
@needs(Right.READ, Scope.STACK)
def list_runs(snapshot: Moment, request: web.Request) -> list[RunView]:
    """List a job's runs, oldest first."""
    declared = known_job(snapshot.state, ServiceId(request.match_info["job"]))
    return [run_view(snapshot, run.value) for run in snapshot.state.runs_of(declared.value.id)]


@routes.post("/v1/jobs/{job}/runs", body=RunRequest, returns=RunReply)
@needs(Right.DEPLOY, Scope.STACK)
async def run_job(request: web.Request) -> web.Response:
    """Start a run of a job now. A `token` makes the request safe to retry."""
    job, wanted = ServiceId(request.match_info["job"]), await body(request, RunRequest)
    token = wanted.token or secrets.token_hex(16)
    peer = request.app[PEER]

    def make(state: ClusterState) -> Transaction:
        declared = known_job(state, job)
        hosts = [NodeId(node) for node in peer.moment().hosts_of(declared.value)]
        return jobs.run_now(state, job, token, hosts, time.time())

    revision, _ = await commit(request, make)
    return answer(RunReply(revision=revision, run=jobs.run_id(job, Cause.REQUEST, token)), revision)


@routes.shows("/v1/runs/{run}")
@needs(Right.READ, Scope.STACK)
def get_run(snapshot: Moment, request: web.Request) -> RunDetailView:
    """Return a job run and its tasks."""
    run = known_run(snapshot.state, RunId(request.match_info["run"]))
    tasks = task_views(snapshot, run_tasks(snapshot, run.value))
    return RunDetailView.of(run_view(snapshot, run.value), tasks=tasks)


@routes.post("/v1/runs/{run}/cancel")
@needs(Right.DEPLOY, Scope.STACK)
async def cancel_run(request: web.Request) -> web.Response:
    """Cancel a job run."""
    run = RunId(request.match_info["run"])
    return await write(request, lambda state: jobs.cancel(state, run, time.time()))


def job_view(snapshot: Moment, service: Service) -> JobView:
    """Build the API representation of a job."""
    policy, runs = service.spec.job, snapshot.state.runs_of(service.id)
    assert policy is not None, f"{service.id} is no job"
    stored = snapshot.state.jobs.get(service.id)
    job = stored.value if stored else Job(service=service.id)
    return JobView.of(
        policy,
        service,
        job,
        name=service.spec.name,
        image=service.spec.template.image,
        mode=mode_text(service.spec),
        completions=None if service.spec.mode is Mode.GLOBAL else policy.completions,
        deadline_s=policy.deadline_s or None,
        next_at=_next_at(policy, snapshot.now),
        missed_last=job.missed_last or None,
        skipped_last=job.skipped_last or None,
        active=sum(run.value.state.is_active for run in runs),
        last=run_view(snapshot, runs[-1].value) if runs else None,
        problem=snapshot.problem(service.id).message,
    )


def run_view(snapshot: Moment, run: JobRun) -> RunView:
    """Build the API representation of a job run."""
    return RunView.of(
        run,
        job=run.service,
        reason=run.reason or (snapshot.problem(run.service).message if run.state.is_active else ""),
        moment=run.moment or None,
        started_at=run.started_at or None,
        ended_at=run.ended_at or None,
        running=sum(task.desired is Desired.RUN for task in run_tasks(snapshot, run)),
    )


def run_tasks(snapshot: Moment, run: JobRun) -> list[Task]:
    """Return the tasks of a job run."""
    return [task.value for task in snapshot.state.tasks.values() if task.value.run == run.id]


def _next_at(policy: JobPolicy, now: float) -> float | None:
    try:
        return schedule_of(policy.schedule, policy.time_zone).next_after(now) if policy.schedule else None
    except BadSchedule:
        return None  # the leader reports this as a problem of the job
