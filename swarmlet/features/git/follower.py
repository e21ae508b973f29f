"""The leader's work for stacks that follow a Git branch: poll, start deploy attempts, and post commit statuses.

`core` makes the decisions.
"""

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from math import inf
from typing import Any

from msgspec import Struct, field

from swarmlet._util.backoff import Backoff
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.transactions import commit_change
from swarmlet.cluster.duty import StepResult, Term
from swarmlet.errors import SwarmletError
from swarmlet.features.git.core.attempts import build_start, list_attempts
from swarmlet.features.git.core.planning import SourcePlanner, build_attempt_removal
from swarmlet.features.git.core.remotes import RemoteState
from swarmlet.features.git.core.statuses import CommitStatus, build_report, list_unreported
from swarmlet.features.git.execution import Execution, open_repository
from swarmlet.features.git.slots import PREVIEW_SLOTS, PRODUCTION_SLOTS, SandboxSlots
from swarmlet.features.git.views import find_stack_url
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.git import GIT_ATTEMPTS, GIT_SOURCES, GitAttempt, GitSource
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

POLL_INTERVAL_S = 30.0
POLL_INTERVAL_S_PER_SOURCE = 5.0
"""A poll starts git, so many sources are polled less often."""
POLL_GAP_S = 1.0
"""The shortest time between polls, however many webhooks arrive."""
POLL_RETRY_S = 5.0
POLLS_MAX = 4
FAILURES_IGNORED = 2
"""How many failures in a row do not count as a problem yet."""
REPORT_RETRY = Backoff(initial_s=5.0, max_s=900.0)


class _Refusal(Struct, frozen=True):
    """The failures to post the status of one commit."""

    count: int = 0
    retry_at: float = 0.0
    problem: str = ""


class _Watch(Struct):
    """What this leader knows of one repository. Times other than `changed_at` are monotonic."""

    changed_at: float
    """`GitSource.changed_at` when this watch began. A reconfigured or resumed source gets a new watch."""
    problem: str
    """Why the repository cannot be read; empty if it can."""
    remote: RemoteState | None = None
    """The last poll's result. None before the first poll, and after one that could not list the branches."""
    polled_at: float = -inf
    is_requested: bool = False
    """Whether a poll is wanted early, as after a webhook."""
    failures: int = 0
    """The number of polls in a row that have failed."""
    refusals: dict[str, _Refusal] = field(default_factory=dict)
    """The failed posts of statuses. They are kept by commit, since a forge may refuse one commit for ever."""
    busy: set[str] = field(default_factory=set)
    """The background tasks that are running for it: "poll", "report" or both."""

    def find_report_time(self, status: CommitStatus) -> float:
        """Return when a status may be posted."""
        return self.refusals.get(status.commit, _Refusal()).retry_at


class Follower:
    """The state of the leader's Git duty in one Raft term. `step` also runs whenever a background task ends."""

    def __init__(self, agent: AgentContext, requested: set[str], counters: Counter[str], term: Term) -> None:
        """Begin without knowledge. `requested` holds the stacks for which a webhook has arrived."""
        self._agent = agent
        self._requested = requested
        self._counters = counters
        self._term = term
        self._watches: dict[str, _Watch] = {}
        self._active: set[str] = set()
        """The token names (`GitAttempt.credential`) of the attempts that are being carried out."""
        self._polls = asyncio.Semaphore(POLLS_MAX)
        self._production_slots = SandboxSlots(PRODUCTION_SLOTS)
        self._preview_slots = SandboxSlots(PREVIEW_SLOTS)

    async def step(self) -> StepResult:
        """Start the polls, attempts and reports that are due."""
        state = self._term.state
        now = self._term.now()
        sources = state.tables[GIT_SOURCES].objects
        self._watches = {name: self._find_watch(stored.value) for name, stored in sources.items()}
        self._requested.clear()

        # Remove the attempts and previews of stacks that no longer follow a repository.
        transactions = []
        for stored in state.tables[GIT_ATTEMPTS].objects.values():
            if stored.value.source not in sources:
                transactions.append(build_attempt_removal(state, stored))

        # All starts are built before the first `await`, from the state that they were planned on.
        starts: list[tuple[GitSource, GitAttempt, Transaction]] = []
        faults = {}
        wake_at = inf
        for name, watch in self._watches.items():
            source = sources[name].value
            try:
                wait_s = min(self._poll_if_due(source, watch), self._report_if_due(source, watch))
                planner = SourcePlanner(state, sources[name], self._active, now)
                plan = planner.plan(watch.remote, watch.problem, self._find_report_problem(watch))
                for planned in plan.starts:
                    attempt = planned.model_copy(update={"credential": f"git-{secrets.token_hex(8)}"})
                    starts.append((source, attempt, build_start(state, attempt)))
            except Exception as error:  # noqa: BLE001 - it fails only this stack
                faults[f"stack {name}"] = error
                continue
            transactions += plan.transactions
            wake_at = min(wake_at, now + wait_s, plan.wake_at)

        for source, attempt, start in starts:
            if await self._term.commit(start):
                self._active.add(attempt.credential)
                self._term.spawn(self._carry_out(source, attempt))
        return StepResult(transactions, wake_at, faults=faults)

    def _find_watch(self, source: GitSource) -> _Watch:
        """Return a source's watch, or a new one if the source is new or has changed, and note any webhook in it."""
        watch = self._watches.get(source.stack)
        if watch is None or watch.changed_at != source.changed_at:
            watch = _Watch(source.changed_at, source.problem)
        watch.is_requested |= source.stack in self._requested
        return watch

    def _spawn(self, watch: _Watch, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the background, and keep `name` in `watch.busy` until it ends."""

        async def run() -> None:
            try:
                await work
            finally:
                watch.busy.remove(name)

        watch.busy.add(name)
        self._term.spawn(run())

    async def _carry_out(self, source: GitSource, attempt: GitAttempt) -> None:
        slots = self._preview_slots if attempt.pull_request else self._production_slots
        try:
            result = await Execution(self._agent, self._term, slots, source, attempt).carry_out()
        finally:
            self._active.remove(attempt.credential)
        self._counters[f"runs_{result.outcome or 'submitted'}"] += 1

        # The checkout has found a newer commit than the last poll did, so poll again soon.
        has_branch_moved = result.outcome is DeploymentStatus.SUPERSEDED
        if has_branch_moved and source.stack in self._watches:
            self._watches[source.stack].is_requested = True

    # Polls.

    def _poll_if_due(self, source: GitSource, watch: _Watch) -> float:
        """Start a poll if one is due. Return the seconds until the next one, or `inf` while paused or polling."""
        if source.paused or "poll" in watch.busy:
            return inf
        if watch.is_requested:
            interval_s = POLL_GAP_S
        elif 0 < watch.failures <= FAILURES_IGNORED:
            interval_s = POLL_RETRY_S
        else:
            interval_s = max(POLL_INTERVAL_S, POLL_INTERVAL_S_PER_SOURCE * len(self._watches))

        wait_s = watch.polled_at + interval_s - time.monotonic()
        if wait_s > 0:
            return wait_s
        self._spawn(watch, "poll", self._poll(source, watch))
        return inf

    async def _poll(self, source: GitSource, watch: _Watch) -> None:
        """Read the repository's branches, and its pull requests if it has previews, into `watch`."""
        async with self._polls:
            watch.is_requested = False
            self._counters["polls"] += 1
            branches = None
            try:
                repository = open_repository(self._agent, self._term.state, source)
                branches = await repository.list_branches()
                watch.remote = branches
                if source.options.previews and repository.forge:
                    self._term.woken.notify()  # plan the branch now, without waiting for the pull requests
                    attempts = list_attempts(self._term.state, source.stack)
                    previewed = {stored.value.pull_request for stored in attempts if stored.value.pull_request}
                    pull_requests = await repository.forge.list_pull_requests(previewed)
                    watch.remote = branches._replace(pull_requests=pull_requests)
            except SwarmletError as error:
                self._counters["failed_polls"] += 1
                watch.remote = branches  # None, unless only the listing of pull requests has failed
                watch.failures += 1
                if watch.failures > FAILURES_IGNORED:
                    watch.problem = str(error)
            else:
                watch.problem = ""
                watch.failures = 0
            watch.polled_at = time.monotonic()

    # Commit statuses.

    def _report_if_due(self, source: GitSource, watch: _Watch) -> float:
        """Post a status if one is due. Return the seconds until a retry, or `inf` if there is none to wait for."""
        state = self._term.state
        statuses: list[CommitStatus] = []
        if source.forge is not None:
            for stored in list_attempts(state, source.stack):
                statuses += list_unreported(state, stored.value)

        # Forget the refusals of commits that have no status left to post.
        commits = {status.commit for status in statuses}
        watch.refusals = {commit: refusal for commit, refusal in watch.refusals.items() if commit in commits}
        if not statuses or "report" in watch.busy:
            return inf

        status = min(statuses, key=watch.find_report_time)
        wait_s = watch.find_report_time(status) - time.monotonic()
        if wait_s > 0:
            return wait_s
        self._spawn(watch, "report", self._report(source, watch, status))
        return inf

    def _find_report_problem(self, watch: _Watch) -> str:
        """Return why the forge keeps refusing a status; empty if it does not."""
        for commit, refusal in watch.refusals.items():
            # An earlier commit may be gone after a force push, which is no problem of the stack.
            if refusal.count > FAILURES_IGNORED and self._is_latest(commit):
                return refusal.problem
        return ""

    def _is_latest(self, commit: str) -> bool:
        """Return whether a commit is the one that some stack or preview has tried last."""
        attempts = self._term.state.tables[GIT_ATTEMPTS].objects.values()
        return any(stored.value.commit.hash == commit for stored in attempts)

    async def _report(self, source: GitSource, watch: _Watch, status: CommitStatus) -> None:
        """Post a commit's status to the forge and record that, or else note in `watch` when to try again."""
        try:
            forge = open_repository(self._agent, self._term.state, source).forge
            assert forge is not None
            await forge.post_status(status, find_stack_url(self._agent.take_snapshot(), status.stack))
        except SwarmletError as error:
            count = watch.refusals.get(status.commit, _Refusal()).count + 1
            retry_at = time.monotonic() + REPORT_RETRY.delay_s(count)
            watch.refusals[status.commit] = _Refusal(count, retry_at, str(error))
            return
        watch.refusals.pop(status.commit, None)

        def build(state: ClusterState) -> Transaction:
            self._term.require_current()
            return build_report(state, status)

        with suppress(SwarmletError, TimeoutError):  # the status is then posted again
            await commit_change(self._agent, build, on_submit=lambda _: None)
