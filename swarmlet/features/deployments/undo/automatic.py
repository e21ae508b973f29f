"""Undo a deployment that has failed or was cancelled, with nobody asking.

- The cluster restores the deployment's snapshot only if that loses nothing (`quiescence`). Otherwise it rolls back the
  services, and leaves the data.
- It never starts old code that is known or likely to misread the data. The deployment then stays, as `failed`.
- A deployment is `rolled back` only once its rollback has become healthy.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import reduce

from swarmlet.features.deployments.undo import quiescence, rollback
from swarmlet.features.deployments.undo.quiescence import STOP_WAIT_S
from swarmlet.features.deployments.undo.restores import build_restore_start, plan_restore
from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
    Origin,
    WatchStep,
)
from swarmlet.model.objects import Service
from swarmlet.model.rehearsals import DataChange
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.workloads.admission import AdmissionError, Initiator
from swarmlet.workloads.controllers.census import find_current_rollout, list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.services import login_changes, revision_history
from swarmlet.workloads.controllers.stacks.holds import build_hold_release
from swarmlet.workloads.controllers.stacks.lifecycle import build_status

AUTOMATIC_RESTORE_HOLD = "has failed, and waits until the data from before its deployment is restored"


def undo(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Return the next step in undoing a stack's current deployment, with its data if that loses nothing.

    Returns None while its tasks stop, or a node examines their crash.
    """
    deployment = stored.value
    if login_changes.awaits_crash_record(inputs.state, inputs.observed, deployment, inputs.now):
        return None
    if login_verdict := login_changes.build_login_verdict(inputs.state, inputs.observed, deployment):
        return login_verdict.with_preconditions(stored.unchanged_precondition)
    if not _may_restore(inputs, deployment):
        return _roll_back(inputs, stored)
    if flaw := quiescence.find_snapshot_flaw(inputs, deployment):
        return quiescence.build_watch_end(stored, flaw, inputs.now)
    try:
        restore_start = build_restore_start(inputs, plan_restore(inputs, deployment.stack, before=deployment.number))
    except AdmissionError:
        return _roll_back(inputs, stored)  # its notes offer the restore, which then explains what is missing

    if quiescence.is_watch_at(deployment, WatchStep.RUNNING):
        return quiescence.build_watch_step(stored, WatchStep.CHECKING, inputs.now)
    if quiescence.is_watch_at(deployment, WatchStep.CHECKING):
        return None

    # A client could still reach a new task while the snapshot is copied, so all are stopped first.
    running_services = []
    for service in list_services(inputs.state, deployment.stack):
        if service.spec.name in deployment.changed and not service.hold:
            running_services.append(service)
    if running_services:
        return _stop_for_restore(inputs, stored, running_services)
    if not quiescence.is_quiescent(inputs, deployment):
        is_overdue = inputs.now - deployment.stops_requested_at > STOP_WAIT_S
        return _roll_back(inputs, stored) if is_overdue else None
    return restore_start.with_preconditions(stored.unchanged_precondition)


def _may_restore(inputs: ReconcileInput, deployment: Deployment) -> bool:
    """Return whether the cluster should return a stack to the snapshot before its failed deployment."""
    state = inputs.state
    # Without a task that has run, the data is unchanged, and returning the code is enough.
    has_started = any(rollback.list_started_services(state, inputs.observed, [deployment]))
    if not deployment.has_started or not has_started:
        return False
    # The snapshot belongs to the deployment that ran just before, which must be one that works.
    last_healthy = state.last_healthy_deployment(deployment)
    if last_healthy is None or rollback.list_later_deployments(state, last_healthy) != [deployment]:
        return False
    return deployment.is_quiescent and not _find_failed_restore(state, deployment)


def _find_failed_restore(state: ClusterState, deployment: Deployment) -> Deployment | None:
    """Return the restore by which the cluster has already tried to undo a stack's current deployment."""
    for stored in state.deployments[deployment.stack].values():
        attempt = stored.value
        is_automatic_restore = attempt.origin is Origin.CLUSTER and attempt.is_restore
        if is_automatic_restore and not attempt.is_activated and attempt.created_at >= deployment.applied_at:
            return attempt
    return None


def _stop_for_restore(
    inputs: ReconcileInput, stored: Versioned[Deployment], services: Sequence[Service]
) -> Transaction:
    """Stop the tasks of a failed deployment's services, and keep them from getting new ones."""
    steps = [stored.build_update(stops_requested_at=inputs.now)]
    for service in services:
        fields = {"hold": AUTOMATIC_RESTORE_HOLD, "stops_on_hold": True, "incarnation": service.incarnation + 1}
        steps.append(inputs.state.services[service.id].build_update(**fields))
    return merge_all(steps, f"deployment {stored.value.number} of {stored.value.stack}: stop its tasks for a restore")


def _roll_back(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction:
    """Activate the rollback of a stack's current deployment, or record why there is none."""
    state = inputs.state
    deployment = stored.value

    # Choose the deployment to return to.
    if deployment.has_started:
        target = state.last_healthy_deployment(deployment)
    else:
        # None of its tasks has started, so the stack simply returns to what it was running, healthy or not.
        started = [earlier for earlier in state.list_activated_deployments(deployment.stack) if earlier.has_started]
        target = started[-1] if started else None

    notes: tuple[str, ...] = ("there is no healthy deployment to roll back to",)
    steps: list[Transaction] = []
    if target is not None and (danger := _describe_danger(inputs, deployment, target)):
        notes = (danger[:REASON_CHARS_MAX],)
    elif target is not None:
        login_change = login_changes.find_login_change(state, deployment.stack, target.activated_at)
        target = login_changes.with_new_logins(state, target, login_change)
        planned = rollback.plan_rollback(state, inputs.observed, target, inputs.now, is_automatic=True)
        if deployment.watch is not None and deployment.watch.finding and planned.notes:
            cause = f"the cluster has not restored the data by itself, since {deployment.watch.finding}"
            planned = planned.model_copy(update={"notes": (*planned.notes, cause[:REASON_CHARS_MAX])})
        notes = (*login_changes.describe_logins(login_change), *planned.notes)
        planned = planned.model_copy(update={"notes": notes})
        # A rollback may be unable to change anything, as when a service must keep the image that converted its files.
        changes_nothing = planned.services == deployment.services and deployment.has_started
        try:
            if not changes_nothing:
                return rollback.build_rollback(state, planned, inputs.now, deployment.reason)
        except AdmissionError as error:
            notes = (f"it cannot be rolled back to deployment {target.number}: {error}"[:REASON_CHARS_MAX],)
            if login_change is None:
                steps += _roll_back_failed_services(inputs, deployment, planned)
    # There is no rollback, so the deployment fails with `notes` saying why. Its rollouts keep trying. Without
    # `has_stalled`, the next verdict would replace this outcome and its reason.
    failed = deployment.with_status(DeploymentStatus.FAILED, inputs.now, notes=notes, has_stalled=True)
    failure = reduce(Transaction.merge, steps, build_status(stored, failed))
    # Its services may have been stopped for a restore that has then failed. Those without a snapshot stay on hold.
    return failure.merge(build_hold_release(state, deployment.stack, inputs.now)) if deployment.has_started else failure


def _describe_danger(inputs: ReconcileInput, deployment: Deployment, target: Deployment) -> str:
    """Return why the old code must not start on the present data, with the ways back; empty if it may."""
    later_deployments = rollback.list_later_deployments(inputs.state, target)
    # A failed rollout may have changed little, but a release that has served has done all that it does to the data.
    has_served = deployment.regression is not None and deployment.data_change is not DataChange.NONE
    causes = [later for later in later_deployments if later.endangers_old_code or (has_served and later == deployment)]
    if not rollback.list_possible_writers(inputs.state, inputs.observed, causes):
        return ""
    stack = deployment.stack
    ways = f"'swarmlet rollback {stack} --to {target.number}' starts it anyway"
    if causes[0].snapshots:
        restore = f"swarmlet restore {stack} --before {causes[0].number}"
        ways = f"'{restore}' goes back with the data, and loses the writes since. {ways}"
    return f"it is not rolled back, because the old code is likely to misread the new data. {ways}"


def _roll_back_failed_services(inputs: ReconcileInput, failed: Deployment, refused: Deployment) -> list[Transaction]:
    """Return the rollbacks of the services whose rollouts have failed, for a stack that cannot go back as a whole."""
    state = inputs.state
    steps = []
    for service in list_services(state, failed.stack):
        rollout = find_current_rollout(state, service)
        if rollout is None or not rollout.is_paused_by_failure or service.hold:
            continue
        # The plan has kept the new image of a service that may have converted its files.
        planned_spec = refused.services.get(service.spec.name)
        target = state.last_healthy_revision(service.id, service.revision)
        if planned_spec is None or target is None or planned_spec.template.image != target.spec.template.image:
            continue
        if service.spec.rollout.update.failure_action is FailureAction.ROLLBACK:
            with suppress(AdmissionError):  # it stays paused, and the deployment's note has the cause
                stored = state.services[service.id]
                steps.append(
                    revision_history.build_rollback(
                        state, stored, target.number, inputs.now, rollout.reason, Initiator.CLUSTER, keep_replicas=False
                    )
                )
    return steps


def awaits_rollback(state: ClusterState, deployment: Deployment) -> bool:
    """Return whether a deployment's status must follow its automatic rollback, which may recover after a failure."""
    if not deployment.rolled_back_by:
        return False
    if deployment.status is not DeploymentStatus.FAILED:
        return deployment.status is DeploymentStatus.ROLLING_BACK
    current = state.current_deployment(deployment.stack)
    if current is None or current.value.number != deployment.rolled_back_by:
        return False
    return current.value.status is DeploymentStatus.HEALTHY


def follow_rollback(inputs: ReconcileInput, stored: Versioned[Deployment]) -> Transaction | None:
    """Give a deployment its outcome once its automatic rollback, itself a deployment, has one. None until then."""
    deployment = stored.value
    stored_rollback = inputs.state.deployments[deployment.stack].get(deployment.rolled_back_by)
    if stored_rollback is None:
        return build_status(stored, deployment.with_status(DeploymentStatus.FAILED, inputs.now))
    reversal = stored_rollback.value
    if not reversal.status.is_outcome:
        return None
    if reversal.status in (DeploymentStatus.HEALTHY, DeploymentStatus.NOT_STARTED):
        ended = deployment.with_status(DeploymentStatus.ROLLED_BACK, inputs.now, notes=reversal.notes)
        return build_status(stored, ended)
    note = f"its rollback to deployment {reversal.rollback_to} has not become healthy either: {reversal.reason}"
    notes = (note[:REASON_CHARS_MAX], *reversal.notes)
    return build_status(stored, deployment.with_status(DeploymentStatus.FAILED, inputs.now, notes=notes))
