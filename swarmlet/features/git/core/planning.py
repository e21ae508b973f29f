"""Decide which commits to deploy next, for a stack that follows a Git branch and for its pull requests' previews.

An *attempt* is one try at deploying a commit. Its *inputs* are the follow options and the stack's stored variables.

Invariants:
- A newer commit waits for no earlier one.
- A commit is tried once for the same options and variables, unless its failure was transient.
- A preview is removed only if the forge has listed the open pull requests, and only if it was made as a preview.
"""

from collections.abc import Collection, Iterator
from math import inf
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.errors import Remedy
from swarmlet.features.git.core.attempts import (
    ATTEMPTS_MAX,
    build_cancellations,
    build_finish,
    build_revocation,
    find_manual_rollback,
    is_preview,
    list_attempts,
    list_git_deployments,
)
from swarmlet.features.git.core.remotes import BRANCHES, GitFailed, PullRequest, RemoteState
from swarmlet.features.git.core.runs import RunResult
from swarmlet.features.git.core.statuses import find_deciding_deployment, judge_commit, list_unsettled_commits
from swarmlet.model.activity import ActivityKind, build_activity
from swarmlet.model.clones import CLONES
from swarmlet.model.deployments import DeploymentStatus, Origin
from swarmlet.model.git import (
    GIT_ATTEMPTS,
    CommitState,
    GitAttempt,
    GitSource,
    PreviewOptions,
    TriedCommit,
    WaitingCommit,
)
from swarmlet.model.ids import StackName
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned, merge_all
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal

WAITING_MAX = 20


class SourcePlan(Struct):
    """The next steps for one followed stack."""

    transactions: list[Transaction] = field(default_factory=list)
    starts: list[GitAttempt] = field(default_factory=list)
    """The attempts that are due, without their credentials."""
    wake_at: float = inf
    """When a retry or a scheduled redeploy is next due, as a Unix time; `inf` if none is."""


class _Head(NamedTuple):
    """The newest commit of the branch or of a pull request, and the stack that should run it."""

    stack: StackName
    ref: str
    commit: str
    pull_request: int = 0
    """0 for the followed branch."""


def name_preview(stack: str, number: int | str) -> StackName:
    """Return the name of a pull request's stack."""
    return StackName(f"{stack}-pr-{number}")


def refuse_missing_choice(stack: str) -> GitFailed:
    """Return the error for previews whose user has not said whose secrets they get."""
    cause = f"previews would let everyone who can push a branch read the secrets of {stack}"
    text = f"give them another stack's with 'swarmlet git connect {stack} --preview-data STAGING', or allow it"
    command = f"swarmlet git connect {stack} --preview-secrets"  # the text is also stored, and shown without a request
    return GitFailed(cause, Remedy(text, "options.previews.shares_secrets", True, command))


def has_withdrawn_secrets(state: ClusterState, source: GitSource, preview: StackName) -> bool:
    """Return whether a preview was copied from the followed stack, whose secrets previews may no longer read."""
    clone = state.clones.get(preview)
    previews = source.options.previews
    may_read = previews is not None and previews.may_read_secrets_of(source.stack)
    return clone is not None and clone.value.parent == source.stack and not may_read


def is_data_source_unchanged(state: ClusterState, source: GitSource) -> bool:
    """Return whether previews would copy the stack that their author was allowed to copy, and not a later one."""
    previews = source.options.previews
    if previews is None or previews.data_from in (None, source.stack):  # a source is deleted with its own stack
        return True
    stored = state.stacks.get(StackName(previews.data_from))
    return stored is not None and stored.created == source.data_from_created


def build_attempt_removal(state: ClusterState, stored: Versioned[GitAttempt]) -> Transaction:
    """Delete an attempt, and its stack if that is a preview. The clones' duty then deletes the volumes."""
    stack = stored.value.stack
    steps = [stored.build_delete(), build_revocation(state, stored.value)]
    if is_preview(state, stack, stored.value.source) and stack in state.stacks:
        steps.append(build_stack_removal(state, stack))
    # The attempt may be creating its clone at this moment.
    unchanged_clone = RevisionPrecondition(CLONES + stack, state.revision_of(CLONES + stack))
    return merge_all(steps, f"git {stack}: no longer followed").with_preconditions(unchanged_clone)


def describe_drift(state: ClusterState, stack: StackName) -> str:
    """Describe how a stack differs from what was last deployed from Git; empty if it does not."""
    stored = state.current_deployment(stack)
    if stored is None:
        return ""
    current = stored.value

    # A person or a tool has deployed over the commit. An update only gives the same tags newer images.
    requests = [deployment for deployment in state.list_activated_deployments(stack) if not deployment.updates]
    if requests and requests[-1].origin not in (Origin.GIT, Origin.CLUSTER):
        git_deployments = list_git_deployments(state, stack)
        if not any(other.value.is_planned for other in git_deployments):
            return ""  # there is nothing to differ from
        return f"deployment {requests[-1].number} was made by {requests[-1].author}"
    if current.status is not DeploymentStatus.HEALTHY:
        return ""

    # A service can also be changed without a deployment.
    for service in list_services(state, stack):
        spec = service.spec
        deployed = current.services[spec.name]
        if spec.template.image != deployed.template.image:
            return f"{spec.name} runs another image"
        if spec.replicas != deployed.replicas and not spec.autoscale:
            return f"{spec.name} was scaled from {deployed.replicas} to {spec.replicas}"
    return ""


def is_fingerprint_current(state: ClusterState, attempt: GitAttempt) -> bool:
    """Return whether an attempt's fingerprint describes the last commit that was submitted, and that has succeeded.

    The fingerprint is a hash of the deploy request. If it is current, a commit with the same one can be skipped.
    """
    stored = state.deployments.get(attempt.stack, {}).get(attempt.fingerprint_deployment)
    if stored is None or stored.value.origin is not Origin.GIT:
        return False
    status = find_deciding_deployment(state, stored.value).status
    if status not in (DeploymentStatus.HEALTHY, DeploymentStatus.UNCHANGED):
        return False

    # A later run may have submitted its commit, and then have been stopped before it could report a fingerprint.
    for other in list_git_deployments(state, attempt.stack):
        if other.value.number > attempt.fingerprint_deployment and other.value.is_planned:
            return False
    return True


class SourcePlanner:
    """One round of decisions about one followed stack."""

    def __init__(self, state: ClusterState, stored: Versioned[GitSource], active: Collection[str], now: float) -> None:
        """`active` holds the token names (`GitAttempt.credential`) of the attempts that this leader is running."""
        self._state = state
        self._stored = stored
        self._source = stored.value
        self._active = active
        self._now = now
        self._plan = SourcePlan()
        self._waiting: dict[str, WaitingCommit] = {}
        """The commits that are not being deployed, by the name of the stack or preview."""
        self._drift = describe_drift(state, self._source.stack)

    def plan(self, remote: RemoteState | None, problem: str, status_problem: str = "") -> SourcePlan:
        """Return the next steps.

        Args:
            remote: The last poll's result, or None if that is unknown.
            problem: Why the repository cannot be read; empty if it can.
            status_problem: Why the forge (such as GitHub) keeps refusing a commit status; empty if it does not.
        """
        source = self._source
        plan = self._plan
        if source.paused:
            return plan
        if rollback := find_manual_rollback(self._state, source):
            plan.transactions.append(self._build_pause(f"{rollback.author} has rolled it back"))
            return plan

        # Attempts that a former leader has left are ended first. The next round decides on the resulting state.
        plan.transactions += self._end_interrupted_attempts()
        if plan.transactions:
            return plan

        if remote is not None:
            self._consider(_Head(source.stack, BRANCHES + remote.branch, remote.heads[remote.branch]))
            self._plan_previews(remote)

        # Drift is a difference between the stack and Git. New drift is not reported while a commit may soon end it.
        may_deploy = remote is None or self._is_deploying()
        drift = source.drift if self._drift and may_deploy else self._drift
        waiting = source.waiting if remote is None else self._waiting
        plan.transactions += self._build_status(problem, status_problem, drift, waiting)
        return plan

    def _is_deploying(self) -> bool:
        """Return whether a commit of the followed branch is about to be tried, or is still pending."""
        stack = self._source.stack
        if any(attempt.stack == stack for attempt in self._plan.starts):
            return True
        stored = self._state.tables[GIT_ATTEMPTS].objects.get(stack)
        if stored is None:
            return False
        return judge_commit(self._state, stored.value, stored.value.commit) is CommitState.PENDING

    def _end_interrupted_attempts(self) -> Iterator[Transaction]:
        """Yield a transaction to end each attempt that is stored as running, but that this leader is not running."""
        for stored in list_attempts(self._state, self._source.stack):
            attempt = stored.value
            if not attempt.credential or attempt.credential in self._active:
                continue
            # A cancelled attempt is retried. With no retry left it fails instead, so that the problem is reported.
            outcome = DeploymentStatus.CANCELLED if attempt.count < ATTEMPTS_MAX else DeploymentStatus.FAILED
            result = RunResult(outcome=outcome, summary="a change of leader has interrupted it", is_transient=True)
            yield build_finish(self._state, stored, result, self._now)

    def _build_pause(self, reason: str) -> Transaction:
        stack = self._source.stack
        text = f"{stack} no longer deploys from Git, because {reason}: see 'swarmlet git resume {stack}'"
        steps = [self._stored.build_update(paused=reason)]
        steps += build_cancellations(self._state, stack, self._now, "a rollback has paused deploys from Git")
        steps.append(build_activity(self._now, stack, text, kind=ActivityKind.ROLLOUT))
        return merge_all(steps, f"git {stack}: paused")

    def _build_status(
        self, problem: str, status_problem: str, drift: str, waiting: dict[str, WaitingCommit]
    ) -> Iterator[Transaction]:
        """Yield an update of the source's status if that has changed, with an event for each new problem or drift."""
        source = self._source
        if problem and source.problem:
            problem = source.problem  # the texts of one outage vary, so the first one stays
        if status_problem and source.status_problem:
            status_problem = source.status_problem
        has_same_problems = (problem, status_problem) == (source.problem, source.status_problem)
        if has_same_problems and (drift, waiting) == (source.drift, source.waiting):
            return

        update = self._stored.build_update(problem=problem, status_problem=status_problem, drift=drift, waiting=waiting)
        steps = [update]
        if status_problem and not source.status_problem:
            text = f"{source.stack} cannot post commit statuses: {status_problem}"
            steps.append(build_activity(self._now, source.stack, text, is_failure=True))
        if problem and not source.problem:
            text = f"{source.stack} cannot read its repository: {problem}"
            steps.append(build_activity(self._now, source.stack, text, kind=ActivityKind.ROLLOUT, is_failure=True))
        if drift and not source.drift:
            text = f"{source.stack} differs from Git: {drift}"
            steps.append(build_activity(self._now, source.stack, text, kind=ActivityKind.ROLLOUT))
        yield merge_all(steps, f"git {source.stack}: new status")

    def _plan_previews(self, remote: RemoteState) -> None:
        """Plan the removals and the attempts that give each open pull request into the branch a preview stack."""
        state = self._state
        source = self._source
        options = source.options.previews
        if options is not None and remote.pull_requests is None:
            # The forge has not answered, so everything about previews stays as it is.
            self._waiting |= {name: commit for name, commit in source.waiting.items() if name != source.stack}
            return
        requests = []
        if options is not None and remote.pull_requests is not None:
            requests = [request for request in remote.pull_requests if request.base == remote.branch]

        # Remove the previews of closed pull requests. Count the others that exist or are being created.
        open_numbers = {request.number for request in requests}
        previews: set[str] = set()
        for stored in list_attempts(state, source.stack):
            attempt = stored.value
            if not attempt.pull_request:
                continue
            if attempt.pull_request not in open_numbers:
                self._plan.transactions.append(build_attempt_removal(state, stored))
            elif attempt.credential or is_preview(state, attempt.stack, source.stack):
                previews.add(attempt.stack)

        # Newest first, so that the newest pull requests get the places that are left under the limit.
        for request in sorted(requests, reverse=True):
            assert options is not None
            self._consider_preview(request, remote, options, previews)

    def _consider_preview(
        self, request: PullRequest, remote: RemoteState, options: PreviewOptions, previews: set[str]
    ) -> None:
        """Plan a pull request's attempt if one is due, and then add its stack to `previews`."""
        source = self._source
        name = name_preview(source.stack, request.number)
        parent = options.data_from or source.stack  # the stack that the preview is cloned from

        # Only a commit on one of the repository's branches proves write access. On Gitea, anyone may push a pull
        # request to the repository itself.
        is_trusted = request.branch in remote.heads
        if is_trusted:
            head = _Head(name, BRANCHES + request.branch, remote.heads[request.branch], request.number)
        else:
            head = _Head(name, request.ref, request.commit, request.number)

        needs_approval = not is_trusted and head.commit not in source.approved
        obstacle = ""
        if options.lacks_choice_of_secrets:
            obstacle = str(refuse_missing_choice(source.stack))
        elif has_withdrawn_secrets(self._state, source, name):
            obstacle = f"it was made with the secrets of {source.stack}: run 'swarmlet rm {name}', and push again"
        elif needs_approval:
            obstacle = f"it is from a fork: read it, then run 'swarmlet git approve {source.stack} {head.commit}'"
        elif name not in previews and len(previews) >= options.count_max:
            obstacle = f"there are {options.count_max} previews already, which is the limit of {source.stack}"
        elif parent not in self._state.stacks:
            obstacle = f"{parent} has not been deployed yet"
        elif not self._state.is_copy(name) and not is_data_source_unchanged(self._state, source):
            remedy = f"run 'swarmlet git connect {source.stack}' to copy that"
            obstacle = f"{parent} has been replaced by another stack: {remedy}"
        if self._consider(head, obstacle, needs_approval=needs_approval):
            previews.add(name)

    def _consider(self, head: _Head, obstacle: str = "", *, needs_approval: bool = False) -> bool:
        """Plan an attempt to deploy the newest commit of a branch or pull request, and return whether one starts.

        `obstacle` is the caller's reason, if any, why the commit must wait. It is shown only if an attempt is due.
        """
        stored = self._state.tables[GIT_ATTEMPTS].objects.get(head.stack)
        last = stored.value if stored else None
        if last is not None and last.source != self._source.stack:
            self._wait(head, f"its name is in use by {last.source}")
            return False

        # A commit is tried once with the same options and variables, except for retries and scheduled redeploys.
        inputs = self._describe_inputs(head, last)
        if last is not None and _is_repetition(last, head.commit, inputs) and not self._is_due_again(last):
            return False

        reason_to_wait = obstacle or self._find_obstacle(head.stack)
        if reason_to_wait:
            self._wait(head, reason_to_wait, needs_approval=needs_approval)
            return False

        attempt = GitAttempt(
            stack=head.stack,
            source=self._source.stack,
            pull_request=head.pull_request,
            ref=head.ref,
            commit=TriedCommit(hash=head.commit),
            inputs=inputs,
            started_at=self._now,
        )
        if last is not None:
            attempt = self._continue_from(last, attempt)
        self._plan.starts.append(attempt)
        return True

    def _continue_from(self, last: GitAttempt, attempt: GitAttempt) -> GitAttempt:
        """Return a new attempt with the fields that it inherits from the last one, whose record it replaces."""
        # Remember which status the forge (such as GitHub) shows for this commit, so that it is not posted twice.
        commit = attempt.commit
        if last.commit.hash == commit.hash:
            commit = commit.model_copy(update={"reported": last.commit.reported})

        # Remember the replaced commits that are "unsettled": the forge lacks their status, or it can still change.
        earlier_commits = []
        if self._source.forge is not None:
            unsettled = list_unsettled_commits(self._state, last)
            earlier_commits = [earlier for earlier in unsettled if earlier.hash != commit.hash]

        fields: dict[str, object] = {"commit": commit, "earlier_commits": tuple(earlier_commits)}

        if _is_repetition(last, commit.hash, attempt.inputs):
            fields |= {"count": last.count + 1}  # a retry after a transient failure
        elif last.inputs == attempt.inputs and is_fingerprint_current(self._state, last):
            # A new commit with the same options and variables. It gets the hash of the last successful deploy request,
            # and that deployment's number. If its own request has the same hash, nothing needs to be deployed.
            fields |= {"fingerprint": last.fingerprint, "fingerprint_deployment": last.fingerprint_deployment}
        return attempt.model_copy(update=fields)

    def _describe_inputs(self, head: _Head, last: GitAttempt | None) -> str:
        """Return a version of the follow options and the stack's variables: the time of their last change, as text."""
        # A preview is not brought back from its expiry by a change of the source's options or variables.
        if last is not None and has_expired(self._state, last) and last.commit.hash == head.commit:
            return last.inputs
        changed_at = self._source.changed_at
        variables = self._state.tables[STACK_VARIABLES].objects.get(head.stack)
        clone = self._state.clones.get(head.stack) if head.pull_request else None
        # The variables that a preview gets with its clone are no change, or each new clone would restart its attempt.
        copied_at = clone.value.created_at if clone else 0.0
        if variables is not None and variables.value.changed_at > copied_at:
            changed_at = max(changed_at, variables.value.changed_at)
        return str(changed_at)

    def _is_due_again(self, last: GitAttempt) -> bool:
        """Return whether it is time for a retry of the same commit."""
        if last.credential:
            return False  # the last attempt is still running
        return last.retry_at is not None and self._has_passed(last.retry_at)

    def _find_obstacle(self, stack: StackName) -> str:
        """Return why a stack cannot be deployed now; empty if it can."""
        state = self._state
        if state.is_copy(stack) and stack not in state.stacks:
            return "it is still being removed"

        # Stopped services hold a deploy back, except in a preview that is still at its first deployment: its services
        # are stopped only because those of the copied stack were.
        current = state.current_deployment(stack)
        is_new_preview = is_preview(state, stack, self._source.stack) and current and current.value.position == 1
        if not is_new_preview and any(service.is_stopped for service in list_services(state, stack)):
            return f"services are stopped: run 'swarmlet start {stack}'"
        return ""

    def _has_passed(self, at: float) -> bool:
        """Return whether a time has passed, and otherwise ask for a round at that time."""
        if at > self._now:
            self._plan.wake_at = min(self._plan.wake_at, at)
        return at <= self._now

    def _wait(self, head: _Head, reason: str, *, needs_approval: bool = False) -> None:
        """Record, for the source's status, why a stack's newest commit is not being deployed."""
        if len(self._waiting) < WAITING_MAX:
            self._waiting[head.stack] = WaitingCommit(hash=head.commit, reason=reason, needs_approval=needs_approval)


def has_expired(state: ClusterState, attempt: GitAttempt) -> bool:
    """Return whether an attempt's preview has existed, and was removed while its pull request was open."""
    return bool(attempt.pull_request and attempt.commit.deployment) and attempt.stack not in state.stacks


def _is_repetition(last: GitAttempt, commit: str, inputs: str) -> bool:
    """Return whether the last attempt was for the same commit, options and variables."""
    return last.commit.hash == commit and last.inputs == inputs
