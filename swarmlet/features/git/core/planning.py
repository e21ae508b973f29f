"""Decide what a followed stack and its previews need next.

Invariants:
- A stack has one run at a time. The record of a new run replaces the old one, and revokes its token, atomically.
- A commit is tried once for the same options and variables, unless its failure was transient.
- A preview is removed only if the forge has listed the open pull requests, and only if it was made as a preview.
"""

from collections.abc import Collection, Iterator
from math import inf

from msgspec import Struct, field

from swarmlet.features.git.core.remotes import BRANCHES, PullRequest, RemoteState
from swarmlet.features.git.core.runs import (
    ATTEMPTS_MAX,
    FAILED_OUTCOMES,
    RunResult,
    build_cancellations,
    build_end,
    build_late_outcome,
    build_revocation,
    find_last_git_revision,
    is_outcome_of,
    list_runs,
)
from swarmlet.model.activity import ActivityKind, build_activity
from swarmlet.model.clones import CLONES
from swarmlet.model.git import GIT_PRINCIPAL_PREFIX, GIT_RUNS, GitRun, GitRunState, GitSource, PreviewOptions
from swarmlet.model.ids import StackName
from swarmlet.model.revisions import RevisionOutcome
from swarmlet.model.stack_variables import STACK_VARIABLES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned, merge_all
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.deployments import judge_rollouts, list_services

ROLLOUT_WAIT_S = 900.0
"""How long a rollout delays the next commit. One that takes longer is stuck, and that commit may be its fix."""
WAITING_MAX = 20
GIVEN_UP = (GitRunState.FAILED, GitRunState.WAITING)
"""The states in which nothing waits for a run's rollout."""


class SourcePlan(Struct):
    """The next steps for one followed stack."""

    transactions: list[Transaction] = field(default_factory=list)
    starts: list[GitRun] = field(default_factory=list)
    """The runs that are due, without their credentials."""
    wake_at: float = inf


def name_preview(stack: str, number: int | str) -> StackName:
    """Return the name of a pull request's stack."""
    return StackName(f"{stack}-pr-{number}")


def is_preview(state: ClusterState, stack: str, source: str) -> bool:
    """Return whether a stack, or what is left of it, was made as a preview for a source."""
    return stack in state.clones and state.clones[stack].value.preview_of == source


def is_data_source_unchanged(state: ClusterState, source: GitSource) -> bool:
    """Return whether previews would copy the stack that their author was allowed to copy, and not a later one."""
    previews = source.options.previews
    if previews is None or previews.data_from in (None, source.stack):  # a source is deleted with its own stack
        return True
    stored = state.stacks.get(StackName(previews.data_from))
    return stored is not None and stored.created == source.data_from_created


def build_run_removal(state: ClusterState, stored: Versioned[GitRun]) -> Transaction:
    """Delete a run, and its stack if that is a preview. The clones' duty then deletes the volumes."""
    run, steps = stored.value, [stored.build_delete(), build_revocation(state, stored.value)]
    if is_preview(state, run.stack, run.source) and run.stack in state.stacks:
        steps.append(build_stack_removal(state, run.stack))
    # The run may be creating its clone at this moment.
    unchanged_clone = RevisionPrecondition(CLONES + run.stack, state.revision_of(CLONES + run.stack))
    return merge_all(steps, f"git {run.stack}: no longer followed").with_preconditions(unchanged_clone)


def describe_drift(state: ClusterState, stack: StackName) -> str:
    """Describe how a stack differs from what was last deployed from Git; empty if it does not."""
    stored = state.current_deployment(stack)
    if stored is None or find_last_git_revision(state, stack) is None:
        return ""
    revision = stored.value
    if revision.author and not revision.author.startswith(GIT_PRINCIPAL_PREFIX):
        return f"revision {revision.number} was deployed by {revision.author}"
    for service in list_services(state, stack) if revision.outcome is RevisionOutcome.HEALTHY else ():
        spec, deployed = service.spec, revision.services[service.spec.name]
        if spec.template.image != deployed.template.image:
            return f"{spec.name} runs another image"
        if spec.replicas != deployed.replicas and not spec.autoscale:
            return f"{spec.name} was scaled from {deployed.replicas} to {spec.replicas}"
    return ""


class SourcePlanner:
    """One round of decisions about one followed stack."""

    def __init__(self, state: ClusterState, stored: Versioned[GitSource], active: Collection[str], now: float) -> None:
        """`active` holds the credentials of the runs that this leader is carrying out."""
        self._state, self._stored, self._source, self._active, self._now = state, stored, stored.value, active, now
        self._plan, self._waiting = SourcePlan(), dict[str, str]()
        self._drift = describe_drift(state, self._source.stack)

    def plan(self, remote: RemoteState | None, problem: str) -> SourcePlan:
        """Return the next steps. `remote` is the last poll's result, or None if that is unknown."""
        state, source, plan = self._state, self._source, self._plan
        if source.paused:
            return plan
        history = (stored.value for stored in state.deployments.get(source.stack, {}).values())
        for revision in history:
            if revision.rollback_to and revision.author and revision.number > source.since_revision:
                plan.transactions.append(self._build_pause(f"{revision.author} has rolled it back"))
                return plan
        for stored in list_runs(state, source.stack):
            plan.transactions += build_late_outcome(state, stored)
        if remote is not None:
            self._consider(source.stack, 0, BRANCHES + remote.branch, remote.heads[remote.branch])
            self._plan_previews(remote)
        own = state.tables[GIT_RUNS].objects.get(source.stack)
        is_deploying = any(run.stack == source.stack for run in plan.starts) or (own and own.value.credential)
        if remote is None or is_deploying:  # the drift may be about to end
            self._drift = self._drift and source.drift
        plan.transactions += self._build_status(problem, self._waiting if remote else source.waiting)
        return plan

    def _build_pause(self, reason: str) -> Transaction:
        stack, now = self._source.stack, self._now
        text = f"{stack} no longer deploys from Git, because {reason}: see 'swarmlet stack resume'"
        steps = [self._stored.build_update(paused=reason), *build_cancellations(self._state, stack, now)]
        return merge_all([*steps, build_activity(now, stack, text, kind=ActivityKind.ROLLOUT)], f"git {stack}: paused")

    def _build_status(self, problem: str, waiting: dict[str, str]) -> Iterator[Transaction]:
        source, steps = self._source, []
        # The texts of one outage vary, so the first one stays.
        problem = problem and (source.problem or problem)
        if problem and not source.problem:
            text = f"{source.stack} cannot read its repository: {problem}"
            steps.append(build_activity(self._now, source.stack, text, is_failure=True))
        if self._drift and not source.drift:
            text = f"{source.stack} differs from Git: {self._drift}"
            steps.append(build_activity(self._now, source.stack, text, kind=ActivityKind.ROLLOUT))
        if (problem, self._drift, waiting) != (source.problem, source.drift, source.waiting):
            update = self._stored.build_update(problem=problem, drift=self._drift, waiting=waiting)
            yield merge_all([update, *steps], f"git {source.stack}: new status")

    def _plan_previews(self, remote: RemoteState) -> None:
        state, source, options = self._state, self._source, self._source.options.previews
        if options is not None and remote.pull_requests is None:
            self._waiting |= {name: reason for name, reason in source.waiting.items() if name != source.stack}
            return
        requests = [request for request in remote.pull_requests or () if options and request.base == remote.branch]
        numbers, used = {request.number for request in requests}, set[str]()
        for stored in list_runs(state, source.stack):
            run = stored.value
            if run.pull_request and run.pull_request not in numbers:
                self._plan.transactions.append(build_run_removal(state, stored))
            elif run.pull_request and (is_preview(state, run.stack, source.stack) or run.state is GitRunState.RUNNING):
                used.add(run.stack)
        for request in sorted(requests, reverse=True):
            assert options is not None
            self._consider_preview(request, remote, options, used)

    def _consider_preview(
        self, request: PullRequest, remote: RemoteState, options: PreviewOptions, used: set[str]
    ) -> None:
        source, name = self._source, name_preview(self._source.stack, request.number)
        # Only a commit on one of the repository's branches proves write access. On Gitea, anyone may push a pull
        # request to the repository itself.
        is_trusted = request.branch in remote.heads
        ref = BRANCHES + request.branch if is_trusted else request.ref
        commit, parent = remote.heads.get(request.branch, request.commit), options.data_from or source.stack
        obstacle = ""
        if not is_trusted and commit not in source.approved:
            obstacle = f"it is from a fork: read it, then run 'swarmlet stack approve {source.stack} {commit}'"
        elif name not in used and len(used) >= options.count_max:
            obstacle = f"there are {options.count_max} previews already: see --previews-max"
        elif parent not in self._state.stacks:
            obstacle = f"{parent} has not been deployed yet"
        elif name not in self._state.clones and not is_data_source_unchanged(self._state, source):
            obstacle = f"{parent} has been replaced by another stack: run 'swarmlet stack follow' again to copy that"
        if self._consider(name, request.number, ref, commit, obstacle):
            used.add(name)

    def _consider(self, stack: StackName, number: int, ref: str, commit: str, obstacle: str = "") -> bool:
        """Plan a run if one is due, and return whether it starts."""
        stored = self._state.tables[GIT_RUNS].objects.get(stack)
        last, inputs = stored.value if stored else None, self._describe_inputs(stack, commit, number)
        if last and last.source != self._source.stack:
            self._wait(stack, f"its name is in use by {last.source}")
            return False
        if last and last.credential in self._active:
            return False
        is_repeated = last is not None and (last.commit, last.inputs) == (commit, inputs)
        is_interrupted = last is not None and last.state is GitRunState.RUNNING
        if (
            stored
            and is_interrupted
            and (result := self._judge_interrupted(stored.value, is_repeated and not obstacle))
        ):
            self._plan.transactions.append(build_end(self._state, stored, result, self._now))
            return False
        if last and is_repeated and not self._is_due_again(last):
            return False
        if obstacle := obstacle or self._find_obstacle(stack, last, commit):
            self._wait(stack, obstacle)
            return False
        fields = {"stack": stack, "source": self._source.stack, "pull_request": number, "ref": ref, "commit": commit}
        run = GitRun(**fields, inputs=inputs, started_at=self._now)  # type: ignore[arg-type]
        self._plan.starts.append(self._continue_from(last, run, is_repeated) if last else run)
        return True

    def _judge_interrupted(self, run: GitRun, is_due: bool) -> RunResult | None:
        """Return the result of a run that a former leader has begun, or None if it is repeated."""
        revision = find_last_git_revision(self._state, run.stack)
        if revision and revision.outcome in FAILED_OUTCOMES and is_outcome_of(revision, run):
            return RunResult(state=GitRunState.FAILED, summary=revision.reason)
        if is_due and run.attempt < ATTEMPTS_MAX:
            return None
        return RunResult(state=GitRunState.CANCELLED, summary="it was interrupted")

    def _continue_from(self, last: GitRun, run: GitRun, is_repeated: bool) -> GitRun:
        revision = find_last_git_revision(self._state, run.stack, last.fingerprint_revision)
        fields = {"url", "deployed_at"}
        is_current = (
            revision and revision.number == last.fingerprint_revision and revision.outcome not in FAILED_OUTCOMES
        )
        if last.inputs == run.inputs and is_current and not is_repeated:
            fields |= {"fingerprint", "fingerprint_revision"}
        if is_repeated:  # so that neither the feed nor the forge is told the same again
            fields |= {"summary", "reported"}
        attempt = last.attempt + 1 if is_repeated and last.state is not GitRunState.SUCCEEDED else 1
        return run.model_copy(update={**last.model_dump(include=fields), "attempt": attempt})

    def _describe_inputs(self, stack: StackName, commit: str, number: int) -> str:
        source, previews = self._source, self._source.options.previews
        # A preview is not brought back from its expiry by a change of the source's options or variables.
        if number and previews and stack not in self._state.stacks:
            stored = self._state.tables[GIT_RUNS].objects.get(stack)
            if stored and stored.value.commit == commit and stored.value.state is GitRunState.SUCCEEDED:
                return str(stored.value.inputs)
        variables = self._state.tables[STACK_VARIABLES].objects.get(stack)
        changed_at = max(source.changed_at, variables.value.changed_at if variables else 0.0)
        return f"{changed_at} {commit in source.approved}"

    def _is_due_again(self, last: GitRun) -> bool:
        due_at, interval_s = last.retry_at, self._source.options.redeploy_interval_s
        if last.state is GitRunState.RUNNING:
            return True
        if last.state is GitRunState.SUCCEEDED and interval_s and not last.pull_request and not self._drift:
            due_at = last.deployed_at + interval_s
        return due_at is not None and self._has_passed(due_at)

    def _find_obstacle(self, stack: StackName, last: GitRun | None, commit: str) -> str:
        state, current = self._state, self._state.current_deployment(stack)
        if stack in state.clones and stack not in state.stacks:
            return "it is still being removed"
        is_new_preview = is_preview(state, stack, self._source.stack) and not (current and current.value.number > 1)
        if current is None or is_new_preview:
            return ""
        if any(service.is_stopped for service in list_services(state, stack)):
            return f"services are stopped: run 'swarmlet stack start {stack}'"
        revision = current.value
        if any(stored.value.pending for stored in state.deployments[stack].values()):
            return "a snapshot or a restore is in progress"
        has_given_up = last is not None and last.state in GIVEN_UP and last.commit == revision.commit
        is_awaited = revision.commit != commit and not has_given_up
        is_rolling = is_awaited and judge_rollouts(state, revision).outcome is RevisionOutcome.ROLLING
        if is_rolling and not self._has_passed(revision.created_at + ROLLOUT_WAIT_S):
            return f"revision {revision.number} is being rolled out"
        return ""

    def _has_passed(self, at: float) -> bool:
        if at > self._now:
            self._plan.wake_at = min(self._plan.wake_at, at)
        return at <= self._now

    def _wait(self, stack: str, reason: str) -> None:
        if len(self._waiting) < WAITING_MAX:
            self._waiting[stack] = reason
