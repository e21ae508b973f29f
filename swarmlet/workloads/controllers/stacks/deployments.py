"""Query a stack's deployments and their services. `outcomes` judges them, and `lifecycle` stores that."""

from collections.abc import Callable, Iterable

from swarmlet.model.deployments import (
    DEPLOYMENTS,
    Deployment,
    DeploymentStatus,
    Origin,
)
from swarmlet.model.git import GIT_SOURCES
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Service
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.revisions import Rollout, RolloutState
from swarmlet.model.service.job import RunState
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Versioned
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.refusals import require_stack
from swarmlet.workloads.controllers.census import find_current_rollout, list_services
from swarmlet.workloads.controllers.convergence import (
    describe_failed_run,
    list_exit_codes,
)
from swarmlet.workloads.controllers.dependencies import job_run_awaited_by_deploy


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


def is_stranded_update(deployment: Deployment) -> bool:
    """Return whether a deployment is an automatic update that has failed in production, and was not undone."""
    has_failed = deployment.is_activated and deployment.status is DeploymentStatus.FAILED
    return has_failed and deployment.origin is Origin.UPDATE


def _list_requests_newest_first(state: ClusterState, stack: StackName) -> list[Deployment]:
    """Return the deployments by which someone has asked to change a stack, and not just to try a release on a copy."""
    requests = []
    for _, stored in sorted(state.deployments.get(stack, {}).items(), reverse=True):
        deployment = stored.value
        if not deployment.is_only_rehearsal and not deployment.is_automatic_rollback:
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
        current = state.current_deployment(stack)
        if current is not None and current.value.regression is not None and current.value.regression.command:
            problems.append(describe_regression(current.value))
    for name, source in sorted(state.tables[GIT_SOURCES].objects.items()):
        if source.value.problem and not source.value.paused and includes_stack(name):
            problems.append(f"{name} cannot deploy from its repository: {source.value.problem}")
    return problems


def describe_regression(deployment: Deployment) -> str:
    """Describe a deployment that has regressed and stays, with the ways back."""
    regression = deployment.regression
    assert regression is not None
    return (
        f"Deployment {deployment.number} of {deployment.stack} has regressed: {regression.summary} {regression.advice}"
    )


def describe_trouble(deployment: Deployment) -> str:
    """Describe a deployment that is held or has failed, with the next step."""
    name = f"Deployment {deployment.number} of {deployment.stack}"
    if deployment.commit:
        name += f" (commit {deployment.commit[:8]})"
    arguments = f"{deployment.stack} {deployment.number}"
    if deployment.status is DeploymentStatus.HELD:
        risk_ids = ", ".join(risk.id for risk in deployment.unapproved_risks)
        report = deployment.binding_report
        recommendation = f"{report.recommendation} " if report and report.recommendation else ""
        return f"{name} is held for approval: {risk_ids}. {recommendation}Run 'swarmlet approve {arguments}'."
    outcomes = {DeploymentStatus.ROLLING_BACK: "is being rolled back", DeploymentStatus.ROLLED_BACK: "was rolled back"}
    outcome = outcomes.get(deployment.status, "has failed")
    sentences = [f"{name} {outcome}: {deployment.reason.rstrip('.')}."]
    # Nobody may have read the deployment's output, so what it has left behind is repeated here.
    sentences += [f"Note: {note.rstrip('.')}." for note in deployment.notes]
    return " ".join([*sentences, f"See 'swarmlet history {arguments}'."])
