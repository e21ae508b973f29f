"""The transactions that begin and end an attempt (one try at deploying a Git commit), and that open its deployment.

Invariants:
- A stack has one attempt. The record of a new one replaces the old one, revokes its token and ends its build, at once.
- A deployment is opened together with its token, and only while its attempt is the stack's latest.
- Once a deployment is submitted, only the rules for all deployments apply to it.
"""

from collections.abc import Iterator

from swarmlet.features.deployments.plan import gate
from swarmlet.features.git.core.remotes import GitFailed
from swarmlet.features.git.core.runs import RUN_TIMEOUT_S, SUMMARY_CHARACTERS_MAX, RunResult
from swarmlet.model.access import CREDENTIALS, AccessGrant, AccessRole, Credential, CredentialKind, Permission
from swarmlet.model.activity import build_activity
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin, Rehearsal
from swarmlet.model.git import GIT_ATTEMPTS, GIT_PRINCIPAL_PREFIX, GIT_SOURCES, GitAttempt, GitSource, TriedCommit
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.workloads.controllers.stacks.lifecycle import build_end, create_deployment

ATTEMPTS_MAX = 8
FIRST_RETRY_S = 15.0
"""The delay doubles, so the attempts span half an hour: time for CI to push the commit's images."""


class AttemptEnded(Exception):
    """An attempt must not continue, as after a pause or a newer commit."""


def list_attempts(state: ClusterState, source: str) -> list[Versioned[GitAttempt]]:
    """Return the attempts of a stack and of its previews."""
    return list(state.tables[GIT_ATTEMPTS].by["source"].get(source, {}).values())


def find_active_attempt(state: ClusterState, attempt: GitAttempt) -> Versioned[GitAttempt] | None:
    """Return the present record of an attempt, or None if it has ended or was replaced."""
    stored = state.tables[GIT_ATTEMPTS].objects.get(attempt.stack)
    return stored if stored and stored.value.credential == attempt.credential else None


def find_deployment(state: ClusterState, stack: StackName, commit: TriedCommit) -> Versioned[Deployment] | None:
    """Return a commit's deployment, or None if it has none yet or has left the history."""
    stored = state.deployments.get(stack, {}).get(commit.deployment)
    # Numbers begin again after a stack is removed, so this number may now belong to another deployment.
    is_own = stored is not None and stored.value.origin is Origin.GIT and stored.value.commit == commit.hash
    return stored if is_own else None


def list_git_deployments(state: ClusterState, stack: StackName) -> list[Versioned[Deployment]]:
    """Return the deployments of a stack that commits have caused."""
    history = state.deployments.get(stack, {})
    return [stored for stored in history.values() if stored.value.origin is Origin.GIT]


def find_manual_rollback(state: ClusterState, source: GitSource) -> Deployment | None:
    """Return a rollback of the stack, or of a service, that someone has made since following was last resumed."""
    for stored in state.deployments.get(source.stack, {}).values():
        deployment = stored.value
        is_manual_rollback = deployment.is_rollback and deployment.origin is not Origin.CLUSTER
        if is_manual_rollback and deployment.number > source.since_deployment:
            return deployment
    return None


def is_preview(state: ClusterState, stack: str, source: str) -> bool:
    """Return whether a stack, or what is left of it, was made as a preview for a source."""
    return stack in state.clones and state.clones[stack].value.preview_of == source


def build_start(state: ClusterState, attempt: GitAttempt) -> Transaction:
    """Return the transaction that stores a new attempt, and stops the build of the previous one."""
    previous = state.tables[GIT_ATTEMPTS].objects.get(attempt.stack)
    short_hash = attempt.commit.hash[:8]
    steps = [build_write(attempt, previous)]
    if previous is not None:
        steps.append(build_revocation(state, previous.value))
        deployment = find_deployment(state, attempt.stack, previous.value.commit)
        if deployment is not None and deployment.value.status is DeploymentStatus.BUILDING:
            is_same_commit = previous.value.commit.hash == attempt.commit.hash
            reason = "its variables or options have changed" if is_same_commit else f"{short_hash} has replaced it"
            steps.append(build_end(state, deployment, DeploymentStatus.SUPERSEDED, attempt.started_at, reason))
    source = state.tables[GIT_SOURCES].objects[attempt.source]
    return merge_all(steps, f"git {attempt.stack}: try {short_hash}").with_preconditions(source.unchanged_precondition)


def build_opening(state: ClusterState, attempt: GitAttempt, token_digest: str, now: float) -> Transaction:
    """Return the transaction that opens an attempt's deployment, and issues the token that may submit it.

    Raises `AttemptEnded`, `GitFailed` or `AdmissionError`.
    """
    stored = find_active_attempt(state, attempt)
    source = state.tables[GIT_SOURCES].objects.get(attempt.source)
    if stored is None or source is None or find_manual_rollback(state, source.value):
        raise AttemptEnded
    if stored.value.commit.deployment:
        return Transaction((), ())  # the reply to this same transaction was lost

    preconditions = [source.unchanged_precondition]
    if attempt.pull_request:
        # Without its clone, a pull request would be deployed with no isolation.
        if attempt.stack not in state.stacks or not is_preview(state, attempt.stack, attempt.source):
            raise GitFailed("its clone was removed: see 'swarmlet events'")
        preconditions.append(state.stacks[attempt.stack].unchanged_precondition)

    deployment = create_deployment(state, attempt.stack, GIT_PRINCIPAL_PREFIX + attempt.source, now).with_status(
        DeploymentStatus.BUILDING,
        now,
        origin=Origin.GIT,
        commit=attempt.commit.hash,
        rehearsal=_choose_rehearsal(state, source.value, attempt),
    )
    credential = _describe_credential(source.value, attempt, deployment, token_digest)
    commit = stored.value.commit.model_copy(update={"deployment": deployment.number})
    steps = [gate.build_opening(state, deployment), build_write(credential, None), stored.build_update(commit=commit)]
    return merge_all(steps, f"git {attempt.stack}: deploy {commit.hash[:8]}").with_preconditions(*preconditions)


def build_finish(state: ClusterState, stored: Versioned[GitAttempt], result: RunResult, now: float) -> Transaction:
    """Return the transaction that records the end of a run. A deployment that was not submitted ends with it."""
    attempt = stored.value
    commit = attempt.commit
    summary = result.summary[:SUMMARY_CHARACTERS_MAX]
    deployment = find_deployment(state, attempt.stack, commit)
    steps = [build_revocation(state, attempt)]

    # The result counts only if nothing else has decided: a submission, a cancellation or a later deployment.
    is_decisive = False
    if deployment is not None and deployment.value.status is DeploymentStatus.BUILDING and result.outcome:
        is_decisive = True
        described = deployment.value.with_commit_details(result.message, result.commit_author)
        ended = described.with_status(result.outcome, now, reason=summary)
        steps.append(build_write(ended, deployment))
    elif not commit.deployment:
        # No deployment was opened, so the attempt itself must hold the failure.
        is_decisive = True
        if result.outcome is DeploymentStatus.FAILED:
            commit = commit.model_copy(update={"failure": summary})

    # The empty credential marks the attempt as ended.
    finished = attempt.model_copy(update={"commit": commit, "credential": ""})
    if is_decisive and result.is_transient and attempt.count < ATTEMPTS_MAX:
        # An interrupted attempt is retried at once, since nothing was wrong with its commit. Others back off.
        delay_s = 0.0 if result.outcome is DeploymentStatus.CANCELLED else FIRST_RETRY_S * 2 ** (attempt.count - 1)
        finished = finished.model_copy(update={"retry_at": now + delay_s})
    if result.fingerprint:
        # With this hash of the deploy request, a later commit that changes nothing can be skipped.
        fields = {"fingerprint": result.fingerprint, "fingerprint_deployment": commit.deployment}
        finished = finished.model_copy(update=fields)
    steps.append(build_write(finished, stored))

    # Report a failure that has no deployment to report it, and do not repeat that for each retry.
    if commit.failure and attempt.count == 1:
        text = f"{attempt.stack}: commit {commit.hash[:8]} was not deployed: {summary}"
        steps.append(build_activity(now, attempt.source, text, is_failure=True))
    return merge_all(steps, f"git {attempt.stack}: {commit.hash[:8]} {result.outcome or 'submitted'}")


def build_revocation(state: ClusterState, attempt: GitAttempt) -> Transaction:
    """Return the deletion of an attempt's token, after which none of its requests can commit."""
    stored = state.tables[CREDENTIALS].objects.get(attempt.credential)
    return stored.build_delete() if stored else Transaction((), ())


def build_cancellations(state: ClusterState, source: str, now: float, reason: str) -> Iterator[Transaction]:
    """Yield the steps that end a source's runs and its waiting deployments. A rollout that has begun continues."""
    for stored in list_attempts(state, source):
        attempt = stored.value
        if attempt.credential or attempt.retry_at is not None:  # running, or waiting for a retry
            yield stored.build_update(credential="", retry_at=None)
            yield build_revocation(state, attempt)
        for deployment in list_git_deployments(state, attempt.stack):
            if deployment.value.status.is_waiting:
                yield build_end(state, deployment, DeploymentStatus.CANCELLED, now, reason)


def _choose_rehearsal(state: ClusterState, source: GitSource, attempt: GitAttempt) -> Rehearsal | None:
    """Return the rehearsal of an attempt's deployment. A first deploy and an empty preview have no data for one."""
    options = source.options
    if attempt.pull_request:
        has_data = options.previews is not None and options.previews.data_from is not None
        return Rehearsal(applies=True, is_for_preview=True) if has_data else None
    return Rehearsal(applies=True) if options.rehearses and attempt.stack in state.stacks else None


def _describe_credential(source: GitSource, attempt: GitAttempt, deployment: Deployment, digest: str) -> Credential:
    """Return the record of an attempt's API token, which may deploy only the attempt's stack."""
    permissions = []
    if source.options.builds:
        permissions.append(Permission.BUILD)
    if deployment.rehearsal is not None and not attempt.pull_request:
        permissions.append(Permission.EXEC)
    return Credential(
        name=attempt.credential,
        kind=CredentialKind.TOKEN,
        digest=digest,
        grant=AccessGrant(role=AccessRole.DEPLOYER, stacks=(attempt.stack,), permissions=tuple(permissions)),
        created_by=source.author,
        created_at=deployment.created_at,
        expires_at=deployment.created_at + RUN_TIMEOUT_S,
        acts_as=deployment.author,
    )
