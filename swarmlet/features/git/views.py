"""What the API shows of a followed stack and its previews."""

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.service_views import format_urls
from swarmlet.features.git.core.attempts import find_deployment, list_attempts
from swarmlet.features.git.core.planning import has_expired
from swarmlet.features.git.core.statuses import find_deciding_deployment
from swarmlet.features.git.endpoints import FollowView
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.git import GitAttempt, GitSource
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.workloads.controllers.census import list_services

WAITING = "waiting"


def build_follow_views(snapshot: ClusterSnapshot, source: GitSource) -> list[FollowView]:
    """Return the views of a stack and of its previews, including those that wait for their first attempt."""
    attempts = {str(stored.value.stack): stored.value for stored in list_attempts(snapshot.state, source.stack)}
    stacks = sorted({source.stack, *attempts, *source.waiting})
    return [_build_view(snapshot, source, stack, attempts.get(stack)) for stack in stacks]


def find_stack_url(snapshot: ClusterSnapshot, stack: StackName) -> str:
    """Return the shortest URL of a stack that has a host name; empty if there is none."""
    urls = []
    for service in list_services(snapshot.state, stack):
        urls += [url for url in format_urls(snapshot, service.spec) if "*" not in url]
    return min(urls, key=len, default="")


def _build_view(snapshot: ClusterSnapshot, source: GitSource, stack: str, attempt: GitAttempt | None) -> FollowView:
    view = FollowView(stack=stack, source=source.stack, repository=source.options.url, state=WAITING)
    if attempt is not None:
        view.ref = attempt.ref
        view.commit = attempt.commit.hash
        view.started_at = attempt.started_at
        view.url = find_stack_url(snapshot, attempt.stack)
        _add_outcome(snapshot.state, attempt, view)

    # What keeps the next commit from being deployed matters more than the outcome of the last one.
    if source.paused:
        view.state = "paused"
        view.remarks = []
    elif waiting := source.waiting.get(stack):
        view.state = WAITING
        view.remarks.insert(0, f"the newest commit waits: {waiting.reason}")
        view.unapproved_commit = waiting.hash if waiting.needs_approval else ""
    if source.problem and not source.paused:
        view.state = "failing"

    if stack == source.stack:
        pause = source.paused and f"{source.paused}, so pushes are ignored until it is resumed"
        causes = [cause for cause in (pause, source.problem) if cause]
        view.remarks = [*causes, *view.remarks]
        if source.status_problem and not source.paused:
            view.remarks.append(f"commit statuses cannot be posted: {source.status_problem}")
        if source.drift:
            view.remarks.append(f"differs from Git: {source.drift}")
    return view


def _add_outcome(state: ClusterState, attempt: GitAttempt, view: FollowView) -> None:
    """Set a view's state, deployment and remarks from an attempt."""
    stored = find_deployment(state, attempt.stack, attempt.commit)
    if stored is None:
        view.state = _describe_without_deployment(state, attempt)
        if attempt.commit.failure:
            view.remarks.append(attempt.commit.failure)
        return

    deployment = find_deciding_deployment(state, stored.value)
    view.deployment = stored.value.number
    view.state = deployment.status
    if deployment.status is DeploymentStatus.HELD:
        view.remarks.append(f"it could lose data: run 'swarmlet approve {deployment.stack} {deployment.number}'")
    elif deployment.reason:
        view.remarks.append(deployment.reason)
    if attempt.retry_at is not None:
        view.remarks.append("it will be tried again")
    if attempt.pull_request and deployment.status.is_failure:
        view.remarks.append("its URL may serve other code than this commit")


def _describe_without_deployment(state: ClusterState, attempt: GitAttempt) -> str:
    """Return the state to show for a commit that has no deployment in the history."""
    if attempt.commit.failure:
        return DeploymentStatus.FAILED
    if has_expired(state, attempt):
        return "expired"
    if attempt.commit.deployment:
        return DeploymentStatus.SUPERSEDED  # later deployments have pushed it out of the history
    if attempt.credential or attempt.retry_at is not None:
        return DeploymentStatus.BUILDING  # the attempt is running, or will be retried
    return DeploymentStatus.CANCELLED
