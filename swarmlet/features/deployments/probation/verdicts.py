"""Decide whether a healthy deployment has regressed, has recovered, or has settled.

The judge (`controllers.convergence`) says whether a release has come up. This module says whether it then works.
"""

from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.dataplane.ingress.outcome_counter import ShapeOutcomes
from swarmlet.features.deployments.probation import excuses, requests
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.objects import DesiredTaskState, Service
from swarmlet.model.probation import PROBATION_LEVEL, PROBATION_S, Probation, Regression, RequestRecord, Symptom
from swarmlet.model.revisions import RevisionOutcome
from swarmlet.model.service.job import JobRun, RunState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.workloads.controllers.census import find_current_rollout, list_named_services, list_services
from swarmlet.workloads.controllers.convergence import describe_task_failure
from swarmlet.workloads.controllers.outcome import ReconcileInput

FAILED_RUNS_MIN = 2
PROLONGED_S_MAX = 7 * PROBATION_S
"""How long a probation waits beyond its end for open evidence, such as the next run of a weekly job."""
REQUEST_SYMPTOMS = (Symptom.ERRORS, Symptom.REFUSALS, Symptom.SLOWNESS)


class Batch(NamedTuple):
    """Outcomes of one stack's requests."""

    outcomes: Sequence[ShapeOutcomes]
    since: float
    """No response among them is older."""


def begin_probation(state: ClusterState, deployment: Deployment, now: float) -> Probation | None:
    """Return the probation of a deployment that is becoming healthy. Copies have none."""
    if deployment.probation or state.is_copy(deployment.stack) or state.active_feature_level < PROBATION_LEVEL:
        return deployment.probation
    has_had_trial = deployment.rehearsal is not None and deployment.rehearsal.trial_ends_at > 0
    # The trial's clones start from the snapshot, and would have to convert a database again.
    can_have_trial = bool(deployment.updates and deployment.snapshots) and not deployment.conversions
    needs_trial = can_have_trial and not has_had_trial
    return Probation(began_at=now, ends_at=now + PROBATION_S, needs_trial=needs_trial)


def update_record(
    inputs: ReconcileInput, deployment: Deployment, record: RequestRecord, batches: Sequence[Batch]
) -> RequestRecord:
    """Return a stack's record with the latest outcomes, given its current deployment."""
    now = inputs.now
    if deployment.status is not DeploymentStatus.HEALTHY:
        # A rollout has gaps, and mixes two releases.
        for batch in batches:
            record = requests.add_usual_outcomes(record, batch.outcomes)
        return record.model_copy(update={"alert": None}) if record.alert else record

    is_on_probation = deployment.probation is not None and not deployment.probation.settled_at
    if record.deployment != deployment.number:
        is_undoing = deployment.is_rollback and deployment.rollback_to != record.deployment
        record = requests.begin_period(record, deployment.number, deployment.ended_at, is_undoing=is_undoing)
    elif not is_on_probation and now - record.since >= PROBATION_S and requests.count_requests(record):
        record = requests.begin_period(record, deployment.number, now)

    undisturbed_record = record
    for batch in batches:
        if batch.since < deployment.ended_at:
            record = undisturbed_record = requests.add_usual_outcomes(record, batch.outcomes)
        else:
            record = requests.add_outcomes(record, batch.outcomes, now)
    if not requests.has_episodes(record) and record.alert is None:
        return record
    if excuses.is_disturbed(inputs, deployment):
        # A disturbance fails requests for some time before the cluster knows of it.
        record = requests.forget_episodes(undisturbed_record, since=now - excuses.AFTERMATH_S)
    return record.model_copy(update={"alert": requests.find_alert(record, now)})


def judge_probation(inputs: ReconcileInput, deployment: Deployment, record: RequestRecord) -> Probation | None:
    """Return the next state of the probation of a stack's current deployment, or None if it stays as it is."""
    probation = deployment.probation
    if probation is None or probation.settled_at or deployment.status is not DeploymentStatus.HEALTHY:
        return None
    now = inputs.now
    if probation.regression is not None:
        if not _has_recovered(inputs, deployment, record, probation.regression):
            return None
        return probation.model_copy(update={"regression": None})

    regression = _find_crash_loop(inputs, deployment) or _find_failed_job(inputs, deployment, FAILED_RUNS_MIN)
    regression = regression or requests.find_regression(record)
    if regression is None and now < probation.ends_at:
        return None
    if excuses.is_disturbed(inputs, deployment):
        return None
    if regression is not None:
        # Without an earlier release to prefer, the alerts for crashes, jobs and errors say all that is known.
        can_regress = not deployment.is_rollback and inputs.state.last_healthy_deployment(deployment) is not None
        return probation.model_copy(update={"regression": regression}) if can_regress else None

    is_in_doubt = _find_failed_job(inputs, deployment, 1) or requests.is_in_doubt(record, Symptom.ERRORS, now)
    # Silence ends a doubt after some time, but a failure that goes on is never called a success.
    is_failing = record.alert is not None or _is_earlier_update_failing(inputs, deployment)
    if is_failing or (is_in_doubt and now < probation.ends_at + PROLONGED_S_MAX):
        return None
    fields = {"settled_at": now, "request_count": requests.count_requests(record), "needs_trial": False}
    return probation.model_copy(update=fields)


def build_probation_change(state: ClusterState, stored: Versioned[Deployment], probation: Probation) -> Transaction:
    """Return the transaction that stores a verdict. A deployment settles together with the updates that it contains."""
    deployment = stored.value
    steps = [stored.build_update(probation=probation)]
    for earlier in state.list_unsettled_updates(deployment.stack) if probation.settled_at else ():
        if earlier.number != deployment.number and earlier.probation is not None:
            fields = {"settled_at": probation.settled_at, "request_count": probation.request_count}
            settled = earlier.probation.model_copy(update=fields)
            steps.append(state.deployments[earlier.stack][earlier.number].build_update(probation=settled))
    return merge_all(steps, f"deployment {deployment.number} of {deployment.stack}: {probation.status}")


def _has_recovered(
    inputs: ReconcileInput, deployment: Deployment, record: RequestRecord, regression: Regression
) -> bool:
    """Return whether the harm of a deployment that has stayed has ended, so that it had another cause."""
    if not regression.symptom.can_pass or not regression.command:
        return False
    if regression.symptom in REQUEST_SYMPTOMS:
        has_symptom = requests.is_in_doubt(record, regression.symptom, inputs.now)
    elif regression.symptom is Symptom.FAILED_JOB:
        has_symptom = _find_failed_job(inputs, deployment, 1) is not None
    else:
        services = list_named_services(inputs.state, deployment.stack, [regression.service])
        has_symptom = any(_describe_crash_loop(inputs, service) for service in services)
    return not has_symptom and not excuses.is_disturbed(inputs, deployment)


def _is_earlier_update_failing(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether an update that would settle together with a deployment has a crash loop or a failed job."""
    updates = inputs.state.list_unsettled_updates(deployment.stack)
    return any(_find_crash_loop(inputs, update) or _find_failed_job(inputs, update, 1) for update in updates)


def _find_crash_loop(inputs: ReconcileInput, deployment: Deployment) -> Regression | None:
    """Return the crash loop of a changed service, unless it had one before, or an unchanged service is down."""
    state = inputs.state
    for service in list_named_services(state, deployment.stack, deployment.changed):
        failure = _describe_crash_loop(inputs, service)
        rollout = find_current_rollout(state, service)
        if not failure or rollout is None:
            continue
        previous = state.history.get(service.id, {}).get(rollout.number - 1)
        if previous is not None and previous.value.outcome is RevisionOutcome.FAILED:
            continue
        siblings = list_services(state, deployment.stack)
        if any(excuses.is_down(inputs, other) for other in siblings if other.spec.name not in deployment.changed):
            return None
        summary = f"{service.spec.name} is in a crash loop ({failure})."
        return Regression(symptom=Symptom.CRASH_LOOP, at=inputs.now, summary=summary, service=service.spec.name)
    return None


def _describe_crash_loop(inputs: ReconcileInput, service: Service) -> str:
    for stored in inputs.state.tasks_of(service.id):
        task = stored.value
        status = inputs.observed.status_of(task)
        is_current = task.desired is DesiredTaskState.RUN and task.revision == service.revision
        if is_current and status is not None and status.crash_looping:
            return describe_task_failure(status) or "keeps exiting"
    return ""


def _find_failed_job(inputs: ReconcileInput, deployment: Deployment, failed_count_min: int) -> Regression | None:
    """Return the failure of a changed job that had worked before, and has never succeeded since."""
    for service in list_named_services(inputs.state, deployment.stack, deployment.changed):
        if service.spec.job is None:
            continue
        earlier_runs: list[JobRun] = []
        own_runs: list[JobRun] = []
        for run in (stored.value for stored in inputs.state.job_runs_of(service.id)):
            if run.state in (RunState.SUCCEEDED, RunState.FAILED):
                (own_runs if run.created_at >= deployment.activated_at else earlier_runs).append(run)
        has_worked = bool(earlier_runs) and earlier_runs[-1].state is RunState.SUCCEEDED
        if has_worked and len(own_runs) >= failed_count_min and all(run.state is RunState.FAILED for run in own_runs):
            name = service.spec.name
            summary = f"The job {name} has failed in all its {len(own_runs)} runs ({own_runs[-1].reason})."
            return Regression(symptom=Symptom.FAILED_JOB, at=own_runs[0].created_at, summary=summary, service=name)
    return None
