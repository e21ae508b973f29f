"""Find the runs of a job that have failed or were missed. The API's views, `status` and the alerts share this."""

from typing import NamedTuple

from swarmlet.model.objects import Service
from swarmlet.model.quantities import format_time
from swarmlet.model.service.job import JobRun, RunState
from swarmlet.model.service.schedule import BadSchedule, parse_schedule
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.jobs.triggers import START_DEADLINE_S


class JobTrouble(NamedTuple):
    """Why a job has not done its work."""

    status: str
    """The word that users see: `missed` or `failing`."""
    problem: str


def find_trouble(state: ClusterState, service: Service) -> JobTrouble | None:
    """Return what has gone wrong with a job's latest run, if anything has."""
    policy = service.spec.job
    if policy is None or service.is_stopped:
        return None
    if missed_at := find_missed_time(state, service):
        remedy = f"start it with 'swarmlet job run {service.id}'"
        return JobTrouble("missed", f"{describe_missed_run(missed_at)}: {remedy}")
    run = find_failed_run(state, service)
    # Without a schedule, a job's work belongs to its revision. A rollback has given up the work of another one.
    if run is not None and (policy.schedule or run.revision == service.revision):
        return JobTrouble("failing", describe_failure(run))
    return None


def find_failed_run(state: ClusterState, service: Service) -> JobRun | None:
    """Return a job's last failed run, unless a later one has succeeded."""
    job = state.jobs.get(service.id)
    runs = {stored.value.number: stored.value for stored in state.job_runs_of(service.id)}
    last_number = job.value.last_number if job else 0
    for number in range(last_number, 0, -1):
        run = runs.get(number)
        # A missing run was pruned from the history, and may have succeeded.
        if run is None or run.state is RunState.SUCCEEDED:
            return None
        if run.state is RunState.FAILED:
            return run
    return None


def find_missed_time(state: ClusterState, service: Service) -> float | None:
    """Return a job's last scheduled time if that was missed, and no run has been started since."""
    stored = state.jobs.get(service.id)
    policy = service.spec.job
    if stored is None or policy is None or not policy.schedule:
        return None
    job = stored.value
    if not job.missed_last or job.missed_last < job.scheduled_until:
        return None
    is_made_up = any(run.value.created_at > job.missed_last for run in state.job_runs_of(service.id))
    return None if is_made_up else job.missed_last


def list_overdue_times(state: ClusterState, service: Service, now: float) -> list[float]:
    """Return the scheduled times that no leader has handled, and that are too long ago for a run to start."""
    stored = state.jobs.get(service.id)
    policy = service.spec.job
    # The key is empty while the job is stopped or held, and those times are not missed.
    if stored is None or policy is None or not policy.schedule or not stored.value.schedule_key:
        return []
    try:
        schedule = parse_schedule(policy.schedule, policy.time_zone)
    except BadSchedule:
        return []  # the leader reports this as a problem of the job
    return schedule.times_between(stored.value.scheduled_until, now - START_DEADLINE_S)


def describe_missed_run(scheduled_at: float) -> str:
    """Describe a scheduled time at which no run was started."""
    return f"the run of {format_time(scheduled_at)} was missed"


def describe_failure(run: JobRun) -> str:
    """Describe a failed run."""
    return f"run {run.number} has failed: {run.reason}"
