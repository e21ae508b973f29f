"""Derive the status of a commit from its deployment, and find the statuses that its forge (such as GitHub) lacks.

A status may be public, so it names no cause.
"""

from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.features.git.core.attempts import find_deployment
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.git import GIT_ATTEMPTS, CommitState, GitAttempt, TriedCommit
from swarmlet.model.ids import StackName
from swarmlet.model.rehearsals import RehearsalOutcome
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

EARLIER_COMMITS_MAX = 10
_STATES = {
    DeploymentStatus.HELD: CommitState.HELD,
    DeploymentStatus.HEALTHY: CommitState.DEPLOYED,
    DeploymentStatus.UNCHANGED: CommitState.DEPLOYED,
    DeploymentStatus.FAILED: CommitState.FAILED,
    DeploymentStatus.ROLLING_BACK: CommitState.FAILED,
    DeploymentStatus.ROLLED_BACK: CommitState.ROLLED_BACK,
    DeploymentStatus.SUPERSEDED: CommitState.SUPERSEDED,
    DeploymentStatus.CANCELLED: CommitState.CANCELLED,
}
"""All other statuses are pending."""
_OPEN_STATES = (CommitState.PENDING, CommitState.HELD)
"""The states of a commit that has no outcome yet."""


class CommitStatus(NamedTuple):
    """A status to post."""

    stack: StackName
    commit: str
    state: CommitState
    deployment: int
    preview_outcome: RehearsalOutcome | None = None
    """The outcome of a preview's rehearsal, which tells what merging the pull request would do."""

    def describe(self) -> str:
        """Return the text that the forge shows."""
        if self.state is CommitState.DEPLOYED and self.preview_outcome:
            return f"Deployed. Rehearsal: {self.preview_outcome}. See 'swarmlet history {self.stack} {self.deployment}'"
        if self.state is CommitState.DEPLOYED:
            return "Deployed"
        if self.state is CommitState.HELD:
            return f"Held for approval: run 'swarmlet approve {self.stack} {self.deployment}'"
        word = "Deploying" if self.state is CommitState.PENDING else self.state.capitalize()
        command = f"history {self.stack} {self.deployment}" if self.deployment else f"git status {self.stack}"
        return f"{word}: see 'swarmlet {command}'"


def find_deciding_deployment(state: ClusterState, deployment: Deployment) -> Deployment:
    """Return the deployment whose status is that of a commit.

    That is the commit's own deployment, unless the commit changed nothing and so left an earlier release running. If
    that release has failed since, the commit shares its status.
    """
    if deployment.status is not DeploymentStatus.UNCHANGED:
        return deployment
    activated = state.list_activated_deployments(deployment.stack)
    earlier = [other for other in activated if other.number < deployment.number]
    if not earlier:
        return deployment
    release = earlier[-1]
    has_failed_since = release.status.is_failure and release.timeline[-1].at > deployment.ended_at
    return release if has_failed_since else deployment


def judge_commit(state: ClusterState, attempt: GitAttempt, commit: TriedCommit) -> CommitState:
    """Return the state of an attempt's commit, or of one of its earlier commits."""
    is_latest = commit.hash == attempt.commit.hash
    # The attempt is still running (it has a credential), or will be retried.
    will_continue = is_latest and (bool(attempt.credential) or attempt.retry_at is not None)
    stored = find_deployment(state, attempt.stack, commit)
    if stored is not None:
        status = find_deciding_deployment(state, stored.value).status
        if status is DeploymentStatus.CANCELLED and will_continue:
            return CommitState.PENDING  # it was only interrupted
        return _STATES.get(status, CommitState.PENDING)

    # The commit has no deployment, or none that is still in the history.
    if commit.failure:
        return CommitState.FAILED
    if commit.deployment and commit.reported is not None and commit.reported not in _OPEN_STATES:
        return commit.reported  # its deployment has left the history, as when a preview expires
    if will_continue:
        return CommitState.PENDING
    return CommitState.CANCELLED if is_latest else CommitState.SUPERSEDED


def list_unreported(state: ClusterState, attempt: GitAttempt) -> Iterator[CommitStatus]:
    """Yield the statuses that the forge lacks, oldest commit first."""
    for commit in (*attempt.earlier_commits, attempt.commit):
        commit_state = judge_commit(state, attempt, commit)
        # `reported` is the status that the forge shows. A commit that is deployed again keeps that outcome, instead of
        # going back to pending, until it has a new one.
        has_outcome = commit.reported is not None and commit.reported not in _OPEN_STATES
        if commit_state is commit.reported or (has_outcome and commit_state is CommitState.PENDING):
            continue
        if _predates_restore(state, attempt, commit):
            continue
        outcome = _find_preview_outcome(state, attempt, commit)
        yield CommitStatus(attempt.stack, commit.hash, commit_state, commit.deployment, outcome)


def _predates_restore(state: ClusterState, attempt: GitAttempt, commit: TriedCommit) -> bool:
    """Return whether a commit's status is from before the cluster's restore. The former cluster has posted it."""
    stored = find_deployment(state, attempt.stack, commit)
    if stored is None:
        return bool(commit.failure) and attempt.started_at < state.restored_at
    deciding = find_deciding_deployment(state, stored.value)
    return bool(deciding.timeline) and deciding.timeline[-1].at < state.restored_at


def _find_preview_outcome(state: ClusterState, attempt: GitAttempt, commit: TriedCommit) -> RehearsalOutcome | None:
    """Return the outcome of a preview's last rehearsal up to a commit. A commit that changes nothing gets none."""
    history = state.deployments.get(attempt.stack, {})
    for number in sorted(history, reverse=True):
        deployment = history[number].value
        if number > commit.deployment:
            continue
        rehearsal = deployment.rehearsal
        if rehearsal and rehearsal.is_for_preview and rehearsal.report:
            return rehearsal.report.outcome
        if deployment.is_activated:
            break  # this release was not rehearsed
    return None


def list_unsettled_commits(state: ClusterState, attempt: GitAttempt) -> list[TriedCommit]:
    """Return the commits that a new attempt must remember, because their status is unreported or can still change."""
    current = state.current_deployment(attempt.stack)
    unsettled = []
    for commit in (*attempt.earlier_commits, attempt.commit):
        commit_state = judge_commit(state, attempt, commit)
        # The running release can still fail, as in a crash loop.
        is_running = current is not None and current.value.number == commit.deployment
        if is_running or commit_state in _OPEN_STATES or commit_state is not commit.reported:
            unsettled.append(commit)
    return unsettled[-EARLIER_COMMITS_MAX:]


def build_report(state: ClusterState, status: CommitStatus) -> Transaction:
    """Return the transaction that records that the forge has accepted a status."""
    stored = state.tables[GIT_ATTEMPTS].objects.get(status.stack)
    if stored is None:
        return Transaction((), ())

    def mark(commit: TriedCommit) -> TriedCommit:
        return commit.model_copy(update={"reported": status.state}) if commit.hash == status.commit else commit

    earlier_commits = tuple(map(mark, stored.value.earlier_commits))
    reason = f"git {status.stack}: status posted"
    return stored.build_update(reason, commit=mark(stored.value.commit), earlier_commits=earlier_commits)
