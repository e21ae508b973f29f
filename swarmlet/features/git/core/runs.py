"""The life of a run: the messages between the leader and the sandbox, and the transactions that end it."""

from collections.abc import Iterator

from pydantic import Field

from swarmlet.model.access import CREDENTIALS
from swarmlet.model.activity import build_activity
from swarmlet.model.deployments import Deployment
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.git import GIT_PRINCIPAL_PREFIX, GIT_RUNS, FollowOptions, GitRun, GitRunState
from swarmlet.model.ids import StackName
from swarmlet.model.revisions import RevisionOutcome
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all

RUN_TIMEOUT_S = 3600.0
ATTEMPTS_MAX, FIRST_RETRY_S = 8, 15.0
"""The delay doubles, so the attempts span half an hour: time for CI to push the commit's images."""
SUMMARY_CHARACTERS_MAX = 300
FAILED_OUTCOMES = (RevisionOutcome.FAILED, RevisionOutcome.ABORTED)


class RunRequest(FrozenModel):
    """The sandbox's standard input."""

    options: FollowOptions
    stack: str
    ref: str
    commit: str
    api: str
    token: str = Field(repr=False)
    age_recipient: str
    fingerprint_key: str = Field(repr=False)
    fingerprint: str = ""
    """Nothing is deployed if the inputs still have this one."""
    based_on: int
    rehearses: bool
    is_approved: bool
    variables: dict[str, str]


class RunResult(FrozenModel):
    """The last line of the sandbox's output."""

    state: GitRunState
    summary: str
    is_transient: bool = False
    """The same commit may succeed later."""
    is_deployed: bool = False
    fingerprint: str = ""


def list_runs(state: ClusterState, source: str) -> list[Versioned[GitRun]]:
    """Return the runs of a stack and of its previews."""
    return list(state.tables[GIT_RUNS].by["source"].get(source, {}).values())


def find_last_git_revision(state: ClusterState, stack: StackName, matched: int = 0) -> Deployment | None:
    """Return the newest revision that a run has made, or revision `matched` if that is newer."""
    for number, stored in sorted(state.deployments.get(stack, {}).items(), reverse=True):
        if number == matched or stored.value.author.startswith(GIT_PRINCIPAL_PREFIX):
            return stored.value
    return None


def is_outcome_of(revision: Deployment, run: GitRun) -> bool:
    """Return whether a revision's outcome is that of a run, and not of an earlier run of the same commit."""
    return revision.commit == run.commit and revision.ended_at >= run.started_at


def build_revocation(state: ClusterState, run: GitRun) -> Transaction:
    """Delete a run's token, after which none of its deploys can commit."""
    stored = state.tables[CREDENTIALS].objects.get(run.credential)
    return stored.build_delete() if stored else Transaction((), ())


def build_cancellations(state: ClusterState, source: str, now: float) -> Iterator[Transaction]:
    """Yield the steps that end the active runs of a source. A rollout that has begun continues."""
    for stored in list_runs(state, source):
        if stored.value.state is GitRunState.RUNNING:
            yield build_end(state, stored, RunResult(state=GitRunState.CANCELLED, summary="it was cancelled"), now)


def build_end(
    state: ClusterState, stored: Versioned[GitRun], result: RunResult, now: float, output: str = "", url: str = ""
) -> Transaction:
    """Record a run's result. A failure enters the activity feed once, unless the stack's history reports it."""
    run, revision = stored.value, find_last_git_revision(state, stored.value.stack)
    is_retried = result.is_transient and run.attempt < ATTEMPTS_MAX
    summary = result.summary[:SUMMARY_CHARACTERS_MAX]
    ended = run.model_copy(
        update={
            "state": result.state,
            "summary": summary,
            "output": output,
            "url": url,
            "credential": "",
            "ended_at": now,
            "retry_at": now + FIRST_RETRY_S * 2 ** (run.attempt - 1) if is_retried else None,
        }
    )
    if result.is_deployed:
        number = revision.number if revision else 0
        has_reverted = revision and revision.outcome in FAILED_OUTCOMES and not is_outcome_of(revision, run)
        if has_reverted and (current := state.current_deployment(run.stack)):
            number = current.value.number  # the rollback had already deployed this commit's content
        fields = {"fingerprint": result.fingerprint, "fingerprint_revision": number, "deployed_at": now}
        ended = ended.model_copy(update=fields)
    steps = [stored.build_update(**dict(ended)), build_revocation(state, run)]
    is_in_history = revision is not None and revision.commit == run.commit and revision.outcome != "healthy"
    if result.state in (GitRunState.FAILED, GitRunState.WAITING) and summary != run.summary and not is_in_history:
        text = f"{run.stack}: commit {run.commit[:8]} was not deployed: {summary}; see 'swarmlet stack git {run.stack}'"
        steps.append(build_activity(now, run.source, text, is_failure=True))
    return merge_all(steps, f"git {run.stack}: {run.commit[:8]} {result.state}")


def build_late_outcome(state: ClusterState, stored: Versioned[GitRun]) -> Iterator[Transaction]:
    """Follow what became of a run's revision after the run: a crash loop, or a slow rollout that completed."""
    run = stored.value
    revision = find_last_git_revision(state, run.stack, run.fingerprint_revision)
    if revision is None or run.retry_at is not None:
        return
    has_same_inputs = run.state is GitRunState.SUCCEEDED and run.fingerprint_revision == revision.number
    if not has_same_inputs and not is_outcome_of(revision, run):
        return
    is_late = run.state not in (GitRunState.RUNNING, GitRunState.SUCCEEDED) and revision.ended_at > run.ended_at
    is_unjudged = run.state in (GitRunState.WAITING, GitRunState.CANCELLED)
    if revision.outcome is RevisionOutcome.HEALTHY and (is_late or is_unjudged):
        yield stored.build_update(state=GitRunState.SUCCEEDED, summary="")
    if revision.outcome in FAILED_OUTCOMES and run.state not in (GitRunState.RUNNING, GitRunState.FAILED):
        yield stored.build_update(state=GitRunState.FAILED, summary=revision.reason, fingerprint="")
