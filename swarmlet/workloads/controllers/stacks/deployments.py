"""Answer questions about a stack's deployments and their services. `lifecycle` changes the history."""

from collections.abc import Callable, Iterable

from msgspec import Struct

from swarmlet.model.deployments import (
    DEPLOYMENTS,
    LAST_RELEASE_ID,
    SAVED_DATA,
    SAVED_DATA_LEVEL,
    Deployment,
    DeploymentStatus,
    Origin,
    SavedData,
)
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.objects import Service
from swarmlet.model.observed import ObservedState
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.revisions import REASON_CHARS_MAX, RevisionOutcome, Rollout, RolloutState
from swarmlet.model.service.job import RunState
from swarmlet.model.service.rollout import FailureAction
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.census import find_current_rollout
from swarmlet.workloads.controllers.convergence import (
    Cause,
    describe_failed_run,
    find_recorded_failure,
    list_exit_codes,
)
from swarmlet.workloads.controllers.dependencies import job_run_awaited_by_deploy


class Outcome(Struct, frozen=True):
    """The status that a deployment should have now."""

    status: DeploymentStatus
    reason: str = ""
    needs_rollback: bool = False
    """Whether the cluster should roll the whole stack back."""


def find_recorded_outcome(state: ClusterState, deployment: Deployment) -> Outcome | None:
    """Return the failure of a started deployment that the stored state shows, and whether it calls for a rollback."""
    failures = []
    for service in _list_named_services(state, deployment.stack, deployment.changed):
        if failure := _find_failure(state, deployment, service):
            failures.append(failure)
    worst_failure = max(failures, key=lambda failure: failure.needs_rollback, default=None)
    # A healthy deployment stays healthy, unless a service was rolled back later by `on_crash_loop: rollback`.
    is_ignored = deployment.status is DeploymentStatus.HEALTHY and worst_failure and not worst_failure.needs_rollback
    return None if is_ignored else worst_failure


def find_failed_task(state: ClusterState, observed: ObservedState, deployment: Deployment) -> str:
    """Return the id of the task that has failed a deployment, or "". Others may fail as a consequence."""
    services = _list_named_services(state, deployment.stack, deployment.changed)
    # A failed migration also fails the rollouts that wait for it.
    suspects = [service for service in services if has_failed_run(state, service)]
    suspects += [service for service in services if _find_failure(state, deployment, service)]
    for service in suspects:
        for task in (stored.value for stored in state.tasks_of(service.id)):
            status = observed.status_of(task)
            has_crashed = task.final_exit_code or (status is not None and status.last_crash is not None)
            if has_crashed and task.revision == deployment.changed[service.spec.name]:
                return task.id
    return ""


def has_failed_run(state: ClusterState, service: Service) -> bool:
    """Return whether a job or an init service has ended in failure at its current revision."""
    runs_once = service.spec.job is not None or is_init_service(service.spec)
    return runs_once and bool(describe_failed_run(state, service))


def is_migrating(state: ClusterState, service: Service) -> bool:
    """Return whether an init service has yet to complete. Its rollout is already done while its task runs."""
    has_tasks_to_run = service.spec.replicas > 0 and not service.is_stopped
    return is_init_service(service.spec) and has_tasks_to_run and not has_completed(state, service)


def is_rolled_out(state: ClusterState, service: Service) -> bool:
    """Return whether a service has finished its rollout, or a job has succeeded. A scheduled job always counts."""
    if service.spec.job is not None:
        return bool(service.spec.job.schedule) or has_completed(state, service)
    rollout = find_current_rollout(state, service)
    return rollout is not None and rollout.state is RolloutState.DONE


def has_unfinished_rollout(state: ClusterState, service: Service) -> bool:
    """Return whether a running service is still rolling out its revision, for example after rolling itself back."""
    return service.spec.job is None and not service.is_stopped and not is_rolled_out(state, service)


def has_completed(state: ClusterState, service: Service) -> bool:
    """Return whether a service or job has run to a successful end at its current revision."""
    if service.is_skipped:
        return True  # this revision has run on the stack's data before, and so is not run again
    if service.spec.job is not None:
        run = job_run_awaited_by_deploy(state, service)
        return run is not None and run.state is RunState.SUCCEEDED
    return set(list_exit_codes(state, service)) == {0}  # it has tasks, and all have succeeded


def list_skippable_services(state: ClusterState, stack: StackName) -> list[Service]:
    """Return the services that need not run again on data on which they have completed."""
    services = list_services(state, stack)
    dependency_names: set[str] = set()
    for service in services:
        dependency_names.update(service.spec.depends_on)

    skippable = []
    for service in services:
        spec = service.spec
        # Others need this service to run. If it has exited with status 0, it was shut down, like a database.
        must_keep_running = spec.name in dependency_names and spec.job is None and not is_init_service(spec)
        if not must_keep_running:
            skippable.append(service)
    return skippable


def refresh_deployment(state: ClusterState, deployment: Deployment, now: float) -> Deployment:
    """Return a stack's current deployment with the outcome that its rollouts prove, and its services' present specs.

    Specs also change between deploys, for example when a password is rotated. A later rollback to this deployment must
    not undo that. A failed deployment keeps its original specs, as the record of what went wrong.
    """
    services = list_services(state, deployment.stack)
    # Rollouts count only once the services were allowed to start, and a rollback in progress sets the outcome itself.
    if deployment.has_started and deployment.status is not DeploymentStatus.ROLLING_BACK:
        outcome = find_recorded_outcome(state, deployment) or _find_recorded_success(state, deployment)
        if outcome is not None and deployment.can_become(outcome.status):
            deployment = deployment.with_status(outcome.status, now, reason=outcome.reason)

    completed_names = tuple(service.spec.name for service in services if has_completed(state, service))
    deployment = deployment.model_copy(update={"completed": completed_names})
    if deployment.status.is_failure or deployment.status is DeploymentStatus.CANCELLED:
        return deployment
    return deployment.model_copy(update={"services": index_specs_by_name(services)})


def _find_recorded_success(state: ClusterState, deployment: Deployment) -> Outcome | None:
    """Return the outcome of a deployment whose rollouts have all completed, if that proves its health.

    Rollouts say nothing about services that changed without new tasks (`adjusted`), or that are stopped.
    """
    for service in _list_named_services(state, deployment.stack, deployment.changed):
        if service.is_stopped or not is_rolled_out(state, service) or is_migrating(state, service):
            return None
    return None if deployment.adjusted else Outcome(DeploymentStatus.HEALTHY)


def list_services(state: ClusterState, stack: StackName) -> list[Service]:
    """Return a stack's services, sorted by name."""
    if stack not in state.stacks:
        return []
    return _list_named_services(state, stack, state.stacks[stack].value.services)


def index_specs_by_name(services: Iterable[Service]) -> dict[str, ServiceSpec]:
    """Return the services' specs by name, as a deployment stores them."""
    return {service.spec.name: service.spec for service in services}


def next_deployment_number(state: ClusterState, stack: StackName) -> int:
    """Return the number for a stack's next deployment."""
    return max(state.deployments.get(stack, ()), default=0) + 1


def require_deployment(state: ClusterState, stack: StackName, number: int) -> Versioned[Deployment]:
    """Return a deployment of a stack. Raises `AdmissionError`."""
    history = state.deployments.get(stack, {})
    if not history:
        require_stack(state, stack)  # raises a better error if the whole stack is unknown
    if number not in history:
        available = ", ".join(map(str, sorted(history))) or "none"
        raise refuse(stack, f"has no deployment {number} in its history; available: {available}", RefusalKind.UNKNOWN)
    return history[number]


def require_activated(state: ClusterState, stack: StackName, number: int | None, now: float) -> Deployment:
    """Return a deployment that a stack has been at, by default the current one. Raises `AdmissionError`."""
    current_number = require_stack(state, stack).value.deployment
    deployment = require_deployment(state, stack, number or current_number).value
    if not deployment.is_activated:
        raise refuse(stack, f"has never run deployment {number} ({deployment.status}): see 'swarmlet history {stack}'")
    # The stored record of the current deployment lacks changes made since its activation, such as scaling.
    if deployment.number == current_number:
        return refresh_deployment(state, deployment, now)
    return deployment


def refuse(stack: str, why: str, kind: RefusalKind = RefusalKind.CONFLICT) -> AdmissionError:
    """Return the error for a rollback that is not possible. `why` follows the stack's name."""
    return AdmissionError(AdmissionRefusal("stack-rollback", DEPLOYMENTS + stack, f"stack {stack} {why}", kind))


def find_blocking_deployment(state: ClusterState, stack: StackName) -> Deployment | None:
    """Return the deployment for which a stack's volumes are being saved or restored, if there is one."""
    for stored in state.deployments.get(stack, {}).values():
        if stored.value.status.blocks_volumes:
            return stored.value
    return None


def check_volumes_are_idle(state: ClusterState, stack: StackName) -> None:
    """Raise `AdmissionError` while a stack's volumes are being saved for a deploy, or restored for a rollback."""
    blocking = find_blocking_deployment(state, stack)
    if blocking is not None:
        message = (
            f"deployment {blocking.number} of {stack} is {blocking.status}: try again when that has ended, or see "
            f"'swarmlet history {stack}'"
        )
        raise AdmissionError(AdmissionRefusal("volumes-busy", blocking.key, message, RefusalKind.CONFLICT))


def build_last_release(state: ClusterState, stack: StackName) -> Transaction:
    """Return the write that remembers which release has last run on the volumes of a stack that is being removed."""
    started = [deployment for deployment in state.list_activated_deployments(stack) if deployment.started_at]
    if not started or state.active_feature_level < SAVED_DATA_LEVEL:
        return Transaction((), ())
    stored_stack = state.stacks[stack]
    release = started[-1]
    if release.number == stored_stack.value.deployment:
        release = refresh_deployment(state, release, release.started_at)
    record = SavedData(stack=stack, id=LAST_RELEASE_ID, stack_created=stored_stack.created, release=release)
    return build_write(record, state.tables[SAVED_DATA].objects.get(f"{stack}/{LAST_RELEASE_ID}"))


def find_troubled_deployment(state: ClusterState, stack: StackName) -> Deployment | None:
    """Return the deployment that is held for approval or has failed, unless a later request has succeeded."""
    requests = _list_requests_newest_first(state, stack)
    for deployment in requests:
        if deployment.status is DeploymentStatus.HELD:
            return deployment
        # With `not started`, the stack has taken the change, and only its services are stopped.
        if deployment.status in (DeploymentStatus.HEALTHY, DeploymentStatus.NOT_STARTED):
            return None
        if deployment.status.is_failure and not _is_withdrawn(deployment, requests):
            # A user who has failed to create a stack has seen the error, and nothing is waiting for a fix.
            is_in_use = stack in state.stacks or stack in state.tables[GIT_SOURCES].objects
            return deployment if is_in_use else None
        # Any other deployment, such as one that is still building or was cancelled, decides nothing.
    return None


def _list_requests_newest_first(state: ClusterState, stack: StackName) -> list[Deployment]:
    """Return the deployments by which someone has asked to change a stack, and not just to try a release on a copy."""
    requests = []
    for _, stored in sorted(state.deployments.get(stack, {}).items(), reverse=True):
        deployment = stored.value
        is_automatic_rollback = deployment.is_rollback and deployment.origin is Origin.CLUSTER
        if not deployment.is_only_rehearsal and not is_automatic_rollback:
            requests.append(deployment)
    return requests


def _is_withdrawn(failed: Deployment, requests: Iterable[Deployment]) -> bool:
    """Return whether a later deploy has asked for the services that already run, and so given up the failed change."""
    failure_times = [change.at for change in failed.timeline if change.status.is_failure]
    for request in requests:
        is_later_and_unchanged = request.number > failed.number and request.status is DeploymentStatus.UNCHANGED
        # The current deployment can also fail after an unchanged deploy, as in a crash loop. That failure is new.
        if is_later_and_unchanged and any(failed_at <= request.ended_at for failed_at in failure_times):
            return True
    return False


def is_rollback_accepted(state: ClusterState, stack: StackName, rollback: Rollout) -> bool:
    """Return whether a deploy has followed a service's rollback, which is still the service's latest rollout.

    Such a deploy has asked for the revision that runs, and so given up the failed one.
    """
    for request in _list_requests_newest_first(state, stack):
        if request.is_rollback or request.updates:
            continue  # neither brings corrected files
        accepted_at = request.ended_at if request.status is DeploymentStatus.UNCHANGED else request.activated_at
        if accepted_at > rollback.started_at:
            return True
    return False


def list_deployment_problems(state: ClusterState, includes_stack: Callable[[str], bool]) -> list[str]:
    """Describe the included stacks that no longer deploy, because of a deployment or of their repository."""
    problems = []
    for stack in sorted(filter(includes_stack, state.deployments)):
        troubled = find_troubled_deployment(state, stack)
        is_disposable = state.is_copy(stack)  # a clone, or the test of a backup
        if troubled is not None and not is_disposable:
            problems.append(describe_trouble(troubled))
    for name, source in sorted(state.tables[GIT_SOURCES].objects.items()):
        if source.value.problem and not source.value.paused and includes_stack(name):
            problems.append(f"{name} cannot deploy from its repository: {source.value.problem}")
    return problems


def describe_trouble(deployment: Deployment) -> str:
    """Describe a deployment that is held or has failed, with the next step."""
    name = f"Deployment {deployment.number} of {deployment.stack}"
    if deployment.commit:
        name += f" (commit {deployment.commit[:8]})"
    arguments = f"{deployment.stack} {deployment.number}"
    if deployment.status is DeploymentStatus.HELD:
        risk_ids = ", ".join(risk.id for risk in deployment.unapproved_risks)
        return f"{name} is held for approval: {risk_ids}. Run 'swarmlet approve {arguments}'."
    outcomes = {DeploymentStatus.ROLLING_BACK: "is being rolled back", DeploymentStatus.ROLLED_BACK: "was rolled back"}
    outcome = outcomes.get(deployment.status, "has failed")
    sentences = [f"{name} {outcome}: {deployment.reason.rstrip('.')}."]
    # Nobody may have read the deployment's output, so what it has left behind is repeated here.
    sentences += [f"Note: {note.rstrip('.')}." for note in deployment.notes]
    return " ".join([*sentences, f"See 'swarmlet history {arguments}'."])


def _list_named_services(state: ClusterState, stack: StackName, names: Iterable[str]) -> list[Service]:
    """Return the named services, leaving out any that do not exist."""
    services = []
    for name in names:
        stored = state.services.get(service_id(stack, name))
        if stored is not None:
            services.append(stored.value)
    return services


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
    # The service's policy decides, unless an earlier deploy began its rollout, so that this one is not to blame.
    if failure.cause is Cause.ROLLOUT:
        wants_rollback = service.spec.rollout.update.failure_action is FailureAction.ROLLBACK
        return build_failure(failure.reason, rolls_back=wants_rollback and name not in deployment.inherited)

    # The service is an init service or a job. Its later runs say nothing about a deployment that was healthy.
    if deployment.status is DeploymentStatus.HEALTHY:
        return None
    # The failed run rolls the stack back only if another service requires it.
    is_required = False
    for spec in deployment.services.values():
        if name not in spec.depends_on or name in spec.optional_dependencies:
            continue
        if spec.name in deployment.changed:
            # The deploy has also changed this dependent service. Its rollout will fail because of the failed run, and
            # its own failure policy then decides.
            return None
        is_required = True
    return build_failure(failure.reason, rolls_back=is_required)
