"""Decide whether a deployment whose services have started is healthy, has failed, or must be rolled back.

The judge (`controllers.convergence`) gives a verdict on each service, and `decide_outcome` sums them up. A deployment
that is being replaced is closed without the nodes' reports, by what its stored rollouts and runs prove.
"""

from msgspec import Struct

from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.deployments import (
    Deployment,
    DeploymentStatus,
)
from swarmlet.model.objects import Service
from swarmlet.model.observed import ObservedState
from swarmlet.model.revisions import REASON_CHARS_MAX, RevisionOutcome, RolloutState
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.controllers.census import find_current_rollout, list_named_services, list_services
from swarmlet.workloads.controllers.convergence import (
    Cause,
    Failed,
    Judge,
    Ready,
    Verdict,
    Wait,
    Waiting,
    find_recorded_failure,
)
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import has_failed_run, is_migrating, is_rolled_out
from swarmlet.workloads.controllers.volumes.provisioning import find_failures, list_pending_conversions


class Outcome(Struct, frozen=True):
    """The status that a deployment should have now."""

    status: DeploymentStatus
    reason: str = ""
    needs_rollback: bool = False
    """Whether the cluster should roll the whole stack back."""
    has_stalled: bool = False
    """See `Deployment.has_stalled`."""


def decide_outcome(inputs: ReconcileInput, deployment: Deployment) -> Outcome | None:
    """Return the next status of a stack's current deployment, or None if it keeps its status and its reason."""
    state = inputs.state
    outcome = find_recorded_outcome(state, deployment)
    if outcome is None:
        if deployment.status is DeploymentStatus.HEALTHY:
            return None
        outcome = judge_deployment(inputs, deployment)
        # The services keep trying after a failure, and each attempt changes their verdicts. Only success is news.
        if deployment.has_stalled and outcome.status is not DeploymentStatus.HEALTHY:
            return None

    reason = outcome.reason[:REASON_CHARS_MAX]
    if (outcome.status, reason) == (deployment.status, deployment.reason) or not deployment.can_become(outcome.status):
        return None
    # A rehearsal's clone keeps its failed tasks, so that they can be examined.
    is_rehearsal = state.purpose_of(deployment.stack) is ClonePurpose.REHEARSAL
    if outcome.needs_rollback and state.last_healthy_deployment(deployment) is not None and not is_rehearsal:
        return Outcome(DeploymentStatus.ROLLING_BACK, reason, needs_rollback=True)
    return Outcome(outcome.status, reason, has_stalled=outcome.has_stalled)


def find_recorded_outcome(state: ClusterState, deployment: Deployment) -> Outcome | None:
    """Return the failure of a started deployment that the stored state shows, and whether it calls for a rollback."""
    failures = []
    for service in list_named_services(state, deployment.stack, deployment.changed):
        if failure := _find_failure(state, deployment, service):
            failures.append(failure)
    worst_failure = max(failures, key=lambda failure: failure.needs_rollback, default=None)
    # A healthy deployment stays healthy, unless a service was rolled back later by `on_crash_loop: rollback`.
    is_ignored = deployment.status is DeploymentStatus.HEALTHY and worst_failure and not worst_failure.needs_rollback
    return None if is_ignored else worst_failure


def find_failed_task(state: ClusterState, observed: ObservedState, deployment: Deployment) -> str:
    """Return the id of the task that has failed a deployment, or "". Others may fail as a consequence."""
    services = list_named_services(state, deployment.stack, deployment.changed)
    # A failed migration also fails the rollouts that wait for it.
    suspects = [service for service in services if has_failed_run(state, service)]
    suspects += [service for service in services if _find_failure(state, deployment, service)]
    unready_ids = []
    for service in suspects:
        for task in (stored.value for stored in state.tasks_of(service.id)):
            # An earlier attempt may have left stopped tasks of the same revision.
            is_left_over = task.created_at < deployment.activated_at and not task.may_start
            if is_left_over or task.revision != deployment.changed[service.spec.name]:
                continue
            status = observed.status_of(task)
            if task.final_exit_code or (status is not None and status.last_crash is not None):
                return task.id
            if task.may_start and status is not None and not status.ready:
                unready_ids.append(task.id)
    return next(iter(unready_ids), "")


def list_awaited_services(state: ClusterState, deployment: Deployment) -> list[Service]:
    """Return the services on which a deployment's outcome depends."""
    names = {*deployment.changed, *deployment.adjusted}
    return [service for service in list_services(state, deployment.stack) if service.spec.name in names]


def judge_deployment(inputs: ReconcileInput, deployment: Deployment) -> Outcome:
    """Return the status that the verdicts on a deployment's services support at this moment."""
    state = inputs.state
    services = list_awaited_services(state, deployment)
    # A volume that is converted to btrfs restarts its services, so they are not final before that.
    conversions = sorted(list_pending_conversions(state, services))
    for name in conversions:
        if failures := find_failures(state, OperationKind.MOVE, state.volumes[name].value):
            return Outcome(
                DeploymentStatus.FAILED, f"{name} was not converted to btrfs: {failures[-1].error}", has_stalled=True
            )

    judge = Judge(inputs)
    stopped_names = []
    open_verdicts: dict[str, Waiting | Failed] = {}
    for service in services:
        verdict = judge.decide(service)
        if isinstance(verdict, Waiting) and verdict.kind is Wait.START:
            stopped_names.append(service.spec.name)
        elif not isinstance(verdict, Ready) and not _only_lacks_room(judge, deployment, service, verdict):
            open_verdicts[service.spec.name] = verdict

    failed_names = [name for name, verdict in open_verdicts.items() if _is_decisive(judge, deployment, name, verdict)]
    if failed_names:
        reasons = [f"{name}: {verdict.reason}" for name, verdict in open_verdicts.items()]
        needs_rollback = any(_calls_for_rollback(state, deployment, name, open_verdicts[name]) for name in failed_names)
        return Outcome(DeploymentStatus.FAILED, "; ".join(reasons), needs_rollback, has_stalled=True)
    if open_verdicts or conversions:
        waits = {verdict.kind if isinstance(verdict, Waiting) else None for verdict in open_verdicts.values()}
        return Outcome(DeploymentStatus.OBSERVING if waits == {Wait.OBSERVATION} else DeploymentStatus.ROLLING_OUT)
    if stopped_names:
        return Outcome(DeploymentStatus.NOT_STARTED, f"stopped: {', '.join(stopped_names)}")
    return Outcome(DeploymentStatus.HEALTHY)


def _only_lacks_room(judge: Judge, deployment: Deployment, service: Service, verdict: Verdict) -> bool:
    """Return whether a deployment's revision has rolled out and serves, but a further task fits nowhere.

    A node without room has joined, or one has failed. The service reports that, and no other release would cure it.
    """
    is_unplaced = isinstance(verdict, Failed) and verdict.cause is Cause.PLACEMENT
    if not is_unplaced or service.spec.name not in deployment.changed:
        return False
    census = judge.take_census(service)
    rollout = census.rollout
    if rollout is None or rollout.state is not RolloutState.DONE or rollout.replicas != service.spec.replicas:
        return False
    return census.updated > 0


def _calls_for_rollback(state: ClusterState, deployment: Deployment, name: str, verdict: Waiting | Failed) -> bool:
    """Return whether a service's failure undoes a deployment, which would otherwise leave a mixture of releases."""
    is_to_blame = name in deployment.changed and name not in deployment.inherited
    if deployment.is_rollback or not is_to_blame or not isinstance(verdict, Failed):
        return False
    if verdict.cause is Cause.PLACEMENT and state.node_pools:
        return False  # a pool may still buy a machine
    spec = deployment.services[name]
    if spec.job is not None:
        return any(_requires(other, name) for other in deployment.services.values())
    return spec.rollout.update.failure_action is FailureAction.ROLLBACK


def _requires(spec: ServiceSpec, name: str) -> bool:
    return name in spec.depends_on and name not in spec.optional_dependencies


def _is_decisive(judge: Judge, deployment: Deployment, name: str, verdict: Waiting | Failed) -> bool:
    """Return whether a verdict fails a deployment. After a failed run, the policies of its dependents come first."""
    if not isinstance(verdict, Failed):
        return False
    if verdict.cause is not Cause.RUN:
        return True
    for service in list_awaited_services(judge.inputs.state, deployment):
        is_dependent = name in service.spec.depends_on and service.spec.name in deployment.changed
        if is_dependent and not service.is_stopped and isinstance(judge.decide(service), Waiting):
            return False
    return True


def find_recorded_success(state: ClusterState, deployment: Deployment) -> Outcome | None:
    """Return the outcome of a deployment whose rollouts have all completed, if that proves its health.

    Rollouts say nothing about services that changed without new tasks (`adjusted`), or that are stopped.
    """
    for service in list_named_services(state, deployment.stack, deployment.changed):
        if service.is_stopped or not is_rolled_out(state, service) or is_migrating(state, service):
            return None
    return None if deployment.adjusted else Outcome(DeploymentStatus.HEALTHY)


def _find_failure(state: ClusterState, deployment: Deployment, service: Service) -> Outcome | None:
    """Return the deployment's outcome if this service, which it has changed, has failed or was rolled back."""
    name = service.spec.name
    deployed_hash = deployment.changed[name]
    rollout = find_current_rollout(state, service)

    def build_failure(reason: str, *, rolls_back: bool) -> Outcome:
        needs_rollback = rolls_back and not deployment.is_rollback  # a rollback is never rolled back
        return Outcome(DeploymentStatus.FAILED, f"{name}: {reason}"[:REASON_CHARS_MAX], needs_rollback)

    # The service has another revision by now. That matters only if it has rolled itself back from the deployed one, as
    # after the deployment's end or in a rollout that the deployment has inherited. The stack must then follow.
    if service.revision != deployed_hash:
        if rollout is None or not rollout.rollback or rollout.reverts != deployed_hash:
            return None
        # The rollback added an entry to the service's history, so the entry before it is the reverted revision.
        reverted_revision = state.history.get(service.id, {}).get(rollout.number - 1)
        if reverted_revision and reverted_revision.value.outcome is RevisionOutcome.FAILED:
            return build_failure(reverted_revision.value.reason, rolls_back=True)
        return Outcome(DeploymentStatus.CANCELLED, f"{name} was rolled back by hand")

    failure = find_recorded_failure(state, service)
    if failure is None:
        return None
    # The service's policy decides, unless this deployment has not begun the rollout, and so is not to blame. An earlier
    # deploy may have begun it, or the service itself, to return from a failed restart or rotation.
    if failure.cause is Cause.ROLLOUT:
        wants_rollback = service.spec.rollout.update.failure_action is FailureAction.ROLLBACK
        is_own_rollout = name not in deployment.inherited and rollout is not None and not rollout.rollback
        return build_failure(failure.reason, rolls_back=wants_rollback and is_own_rollout)

    # The service is an init service or a job. Its later runs say nothing about a deployment that was healthy.
    if deployment.status is DeploymentStatus.HEALTHY:
        return None
    # The failed run rolls the stack back only if another service requires it.
    is_required = False
    for spec in deployment.services.values():
        if not _requires(spec, name):
            continue
        if spec.name in deployment.changed:
            # The deploy has also changed this dependent service. Its rollout will fail because of the failed run, and
            # its own failure policy then decides.
            return None
        is_required = True
    return build_failure(failure.reason, rolls_back=is_required)
