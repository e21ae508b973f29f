"""The leader's work for followed stacks: polls, runs and commit statuses. `core.planning` makes the decisions."""

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from math import inf
from typing import Any

import structlog
from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet._util.backoff import Backoff
from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import wait_until
from swarmlet.api.access.authentication import credential_digest
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.loopback import serve_api_on_loopback
from swarmlet.api.service_views import format_urls
from swarmlet.api.transactions import commit_change
from swarmlet.cluster.duty import INTERRUPTED, StepResult, Term
from swarmlet.errors import SwarmletError
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.git.core.planning import SourcePlanner, build_run_removal, is_data_source_unchanged, is_preview
from swarmlet.features.git.core.remotes import GitFailed, RemoteState
from swarmlet.features.git.core.runs import RUN_TIMEOUT_S, RunRequest, RunResult, build_end, build_revocation, list_runs
from swarmlet.features.git.repository import Repository
from swarmlet.features.volumes.component import VolumesComponent
from swarmlet.model.access import (
    CREDENTIALS,
    AccessGrant,
    AccessRole,
    Credential,
    CredentialKind,
    Permission,
    Principal,
)
from swarmlet.model.clones import CloneStep
from swarmlet.model.git import GIT_PRINCIPAL_PREFIX, GIT_RUNS, GIT_SOURCES, GitRun, GitRunState, GitSource
from swarmlet.model.ids import StackName
from swarmlet.model.state import ClusterState
from swarmlet.model.token_formats import API_TOKEN_PREFIX
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.deployments import list_services
from swarmlet.workloads.encryption.templates import ensure_state_key

POLL_INTERVAL_S, POLL_INTERVAL_S_PER_SOURCE = 30.0, 5.0
"""A poll starts git, so many sources are polled less often."""
POLL_GAP_S, POLL_RETRY_S, FAILURES_IGNORED = 1.0, 5.0, 2
POLLS_MAX, RUNS_MAX, PREVIEW_RUNS_MAX = 4, 4, 2
REPORT_RETRY = Backoff(initial_s=5.0, max_s=900.0)

log = structlog.get_logger()


class _Revoked(Exception):
    """Ends a run's work."""


class _Refusal(Struct, frozen=True):
    """The failures to post the statuses of one stack or preview."""

    commit: str = ""
    count: int = 0
    retry_at: float = 0.0
    problem: str = ""


class _Watch(Struct):
    """What this leader knows of one repository. Times are monotonic."""

    changed_at: float
    problem: str
    remote: RemoteState | None = None
    polled_at: float = -inf
    is_requested: bool = False
    failures: int = 0
    refusals: dict[str, _Refusal] = field(default_factory=dict)
    """By stack, since a forge may refuse one commit for ever."""
    busy: set[str] = field(default_factory=set)
    """The names of its background work."""

    def find_report_time(self, run: GitRun) -> float:
        """Return when a run's status may be posted."""
        refusal = self.refusals.get(run.stack, _Refusal())
        return refusal.retry_at if refusal.commit == run.commit else 0.0


class Follower:
    """The duty's state in one term."""

    def __init__(self, agent: AgentContext, requested: set[str], counters: Counter[str], term: Term) -> None:
        """Begin without knowledge. `requested` holds the stacks for which a webhook has arrived."""
        self._agent, self._requested, self._counters, self._term = agent, requested, counters, term
        self._watches: dict[str, _Watch] = {}
        self._active: dict[str, GitRun] = {}
        """By credential."""
        self._polls = asyncio.Semaphore(POLLS_MAX)

    async def step(self) -> StepResult:
        """Start the polls, runs and reports that are due."""
        state, now = self._term.state, self._term.now()
        sources = state.tables[GIT_SOURCES].objects
        orphans = (stored for stored in state.tables[GIT_RUNS].objects.values() if stored.value.source not in sources)
        transactions, starts = [build_run_removal(state, stored) for stored in orphans], list[GitRun]()
        self._watches = {name: self._find_watch(stored.value) for name, stored in sources.items()}
        wake_at, faults = inf, {}
        for name, watch in self._watches.items():
            try:
                wake_at = min(wake_at, now + self._start_background_work(sources[name].value, watch))
                planner = SourcePlanner(state, sources[name], self._active, now)
                refused = (refusal.problem for refusal in watch.refusals.values() if refusal.count > FAILURES_IGNORED)
                plan = planner.plan(watch.remote, watch.problem or next(refused, ""))
            except Exception as error:  # noqa: BLE001 - it fails only this stack
                faults[f"stack {name}"] = error
                continue
            transactions += plan.transactions
            starts += plan.starts
            wake_at = min(wake_at, plan.wake_at)
        self._requested.clear()
        for run, token, start in list(self._build_starts(state, starts)):
            await self._start(run, token, start)
        return StepResult(transactions, wake_at, faults=faults)

    def _find_watch(self, source: GitSource) -> _Watch:
        watch = self._watches.get(source.stack)
        if watch is None or watch.changed_at != source.changed_at:
            watch = _Watch(source.changed_at, source.problem)
        watch.is_requested |= source.stack in self._requested
        return watch

    def _start_background_work(self, source: GitSource, watch: _Watch) -> float:
        """Start a poll and a report if they are due, and return the seconds until the next ones."""
        interval_s = max(POLL_INTERVAL_S, POLL_INTERVAL_S_PER_SOURCE * len(self._watches))
        interval_s = POLL_RETRY_S if 0 < watch.failures <= FAILURES_IGNORED else interval_s
        poll_at = inf if source.paused else watch.polled_at + (POLL_GAP_S if watch.is_requested else interval_s)
        runs = list_runs(self._term.state, source.stack) if source.forge else []
        pending = {stored.value.stack: stored for stored in runs if _needs_report(stored.value)}
        watch.refusals = {stack: refusal for stack, refusal in watch.refusals.items() if stack in pending}
        unreported = min(pending.values(), key=lambda stored: watch.find_report_time(stored.value), default=None)
        report_at = watch.find_report_time(unreported.value) if unreported else inf
        now, due = time.monotonic(), {"poll": poll_at, "report": report_at}
        if due["poll"] <= now and "poll" not in watch.busy:
            self._spawn(watch, "poll", self._poll(source, watch))
        if due["report"] <= now and "report" not in watch.busy and unreported:
            self._spawn(watch, "report", self._report(source, watch, unreported))
        return min((at - now for name, at in due.items() if name not in watch.busy), default=inf)

    def _spawn(self, watch: _Watch, name: str, work: Coroutine[Any, Any, None]) -> None:
        async def run() -> None:
            try:
                await work
            finally:
                watch.busy.remove(name)

        watch.busy.add(name)
        self._term.spawn(run())

    def _open(self, source: GitSource) -> Repository:
        if source.stack not in self._term.state.tables[GIT_SOURCES].objects:
            raise GitFailed("it is no longer followed")
        store = self._agent.get(VolumesComponent).store
        return Repository.load(store, self._agent.outbound, self._agent.vault, self._term.state, source)

    async def _poll(self, source: GitSource, watch: _Watch) -> None:
        async with self._polls:
            watch.is_requested, remote = False, None
            self._counters["polls"] += 1
            try:
                repository = self._open(source)
                watch.remote = remote = await repository.list_branches()
                if source.options.previews and repository.forge:
                    self._term.woken.notify()  # the branch need not wait for the forge
                    runs = list_runs(self._term.state, source.stack)
                    previewed = {stored.value.pull_request for stored in runs if stored.value.pull_request}
                    pull_requests = await repository.forge.list_pull_requests(previewed)
                    watch.remote = remote._replace(pull_requests=pull_requests)
                watch.problem, watch.failures = "", 0
            except SwarmletError as error:
                self._counters["failed_polls"] += 1
                watch.remote, watch.failures = remote, watch.failures + 1
                watch.problem = str(error) if watch.failures > FAILURES_IGNORED else watch.problem
            watch.polled_at = time.monotonic()

    async def _report(self, source: GitSource, watch: _Watch, stored: Versioned[GitRun]) -> None:
        run = stored.value
        try:
            forge = self._open(source).forge
            assert forge is not None
            await forge.post_status(run)
        except SwarmletError as error:
            count = watch.refusals.get(run.stack, _Refusal()).count + 1
            retry_at = time.monotonic() + REPORT_RETRY.delay_s(count)
            watch.refusals[run.stack] = _Refusal(run.commit, count, retry_at, str(error))
            return
        watch.refusals.pop(run.stack, None)
        await self._term.commit(stored.build_update(f"git {run.stack}: status posted", reported=run.state))

    def _build_starts(self, state: ClusterState, due: list[GitRun]) -> Iterator[tuple[GitRun, str, Transaction]]:
        """Yield each run for which there is room, with its token and the transaction that starts it."""
        previews = [run for run in self._active.values() if run.pull_request]
        room = [run for run in due if not run.pull_request]
        room += [run for run in due if run.pull_request][: max(0, PREVIEW_RUNS_MAX - len(previews))]
        for planned in room[: RUNS_MAX - len(self._active)]:
            source = state.tables[GIT_SOURCES].objects[planned.source]
            last = state.tables[GIT_RUNS].objects.get(planned.stack)
            can_report = source.value.forge and planned.stack not in self._watches[planned.source].refusals
            if last and can_report and _needs_report(last.value):
                continue  # or its commit would stay pending
            token = API_TOKEN_PREFIX + secrets.token_hex(32)
            run = planned.model_copy(update={"credential": f"git-{secrets.token_hex(8)}"})
            steps = [build_write(run, last), build_write(_describe_credential(source.value, run, token), None)]
            steps += [build_revocation(state, last.value)] if last else []
            start = merge_all(steps, f"git {run.stack}: deploy {run.commit[:8]}")
            yield run, token, start.with_preconditions(source.unchanged_precondition)

    async def _start(self, run: GitRun, token: str, start: Transaction) -> None:
        state = self._term.state
        source, current = state.tables[GIT_SOURCES].objects.get(run.source), state.current_deployment(run.stack)
        if source and await self._term.commit(start):
            self._active[run.credential] = run
            self._term.spawn(self._carry_out(source.value, run, token, current.value.number if current else 0))

    async def _carry_out(self, source: GitSource, run: GitRun, token: str, based_on: int) -> None:
        """Deploy a commit and record the result. The work stops as soon as the run's token is revoked."""
        agent, result, output = self._agent, RunResult(state=GitRunState.FAILED, summary="its token was revoked"), ""

        async def fail_when_revoked() -> None:
            replica = agent.consensus.replica
            await wait_until(lambda: run.credential not in replica.state.tables[CREDENTIALS].objects, replica.changed)
            raise _Revoked

        def build(state: ClusterState) -> Transaction:
            self._term.require_current()
            stored, snapshot = state.tables[GIT_RUNS].objects.get(run.stack), agent.take_snapshot()
            if stored is None or stored.value.credential != run.credential:
                return Transaction((), ())
            urls = (url for service in list_services(state, run.stack) for url in format_urls(snapshot, service.spec))
            url = min((url for url in urls if "*" not in url), key=len, default="")
            return build_end(state, stored, result, self._term.now(), output, url)

        try:
            with suppress(_Revoked):
                work = self._deploy(source, run, token, based_on)
                result, output = await run_with_background(work, fail_when_revoked())
            with suppress(*INTERRUPTED):  # the next round finds the run interrupted
                await commit_change(agent, build, lambda _: None)
        finally:
            del self._active[run.credential]
        self._counters[f"runs_{result.state}"] += 1
        if result.state is GitRunState.CANCELLED and (watch := self._watches.get(source.stack)):
            watch.is_requested = True  # the branch has moved

    async def _deploy(self, source: GitSource, run: GitRun, token: str, based_on: int) -> tuple[RunResult, str]:
        try:
            async with asyncio.timeout(RUN_TIMEOUT_S), serve_api_on_loopback(self._agent) as api:
                revision = await self._prepare_preview(source, run) if run.pull_request else based_on
                repository = self._open(source)
                return await repository.deploy(self._describe_run(repository, run, api, token, revision))
        except TimeoutError:
            return RunResult(state=GitRunState.FAILED, summary=f"it has not ended within {RUN_TIMEOUT_S:g} s"), ""
        except SwarmletError as error:
            return RunResult(state=GitRunState.FAILED, summary=str(error), is_transient=True), ""
        except Exception:  # it would restart the duty, and with it the runs of all other stacks
            log.exception("git_run_failed", stack=run.stack)
            return RunResult(state=GitRunState.FAILED, summary="internal error: see the leader's log"), ""

    def _describe_run(self, repository: Repository, run: GitRun, api: str, token: str, based_on: int) -> RunRequest:
        config, source = self._agent.config.current, repository.source
        variables = {"SWARMLET_COMMIT": run.commit}
        if run.pull_request:
            variables["SWARMLET_PREVIEW_HOST"] = f"{run.stack.replace('_', '-')}.{config.ingress.domain}"
        return RunRequest(
            options=source.options,
            stack=run.stack,
            ref=run.ref,
            commit=run.commit,
            api=api,
            token=token,
            age_recipient=repository.keys.age_recipient,
            fingerprint_key=repository.private.age_identity,
            fingerprint=run.fingerprint,
            based_on=based_on,
            rehearses=source.options.rehearses and bool(based_on) and not run.pull_request,
            is_approved=run.commit in source.approved,
            variables=variables,
        )

    async def _prepare_preview(self, source: GitSource, run: GitRun) -> int:
        """Create a pull request's clone or renew it, wait for its data, and return its revision."""
        agent, name, options = self._agent, run.stack, source.options.previews
        assert options is not None
        if not (domain := agent.config.current.ingress.domain):
            raise GitFailed("previews need a domain: run 'swarmlet cluster settings set ingress.domain=DOMAIN'")
        parent, is_empty = StackName(options.data_from or source.stack), options.data_from is None
        request = CloneRequest(name=name, ttl_s=options.ttl_s, is_empty=is_empty, sanitizer=list(options.sanitizer))
        grant = AccessGrant(role=AccessRole.DEPLOYER, stacks=(name, parent))
        principal = Principal(f"preview:{source.stack}", (grant,))
        builder = CloneBuilder(agent, await ensure_state_key(agent.consensus, agent.vault), principal, parent, request)

        async def build(state: ClusterState) -> Transaction:
            if (credential := state.tables[CREDENTIALS].objects.get(run.credential)) is None:
                raise GitFailed("it was cancelled")
            if is_preview(state, name, source.stack):
                step = state.clones[name].build_update(expires_at=self._term.now() + options.ttl_s)
            elif not is_data_source_unchanged(state, source):
                raise GitFailed(f"{parent} has been removed")
            else:
                snapshot = replace(agent.take_snapshot(), state=state.copy())
                step = await asyncio.to_thread(builder.build, snapshot, source.stack, domain)
            return step.with_preconditions(credential.unchanged_precondition)

        def is_settled() -> bool:
            clone = self._term.state.clones.get(name)
            return clone is None or clone.value.step in (CloneStep.CREATED, CloneStep.FAILED)

        await commit_change(agent, build, lambda _: None)
        await wait_until(is_settled, agent.consensus.replica.changed)
        state = self._term.state
        if (current := state.current_deployment(name)) is None:
            raise GitFailed("its clone was removed: see 'swarmlet events'")
        if error := state.clones[name].value.error:
            await self._term.commit(build_stack_removal(state, name))  # so that the next attempt makes a new one
            raise GitFailed(error)
        return current.value.number


def _needs_report(run: GitRun) -> bool:
    """Return whether the forge lacks a run's state. Another attempt at the same commit is not pending again."""
    return run.reported != run.state and not (run.reported and run.state is GitRunState.RUNNING)


def _describe_credential(source: GitSource, run: GitRun, token: str) -> Credential:
    permissions = [Permission.BUILD] if source.options.builds else []
    permissions += [Permission.EXEC] if source.options.rehearses and not run.pull_request else []
    return Credential(
        name=run.credential,
        kind=CredentialKind.TOKEN,
        digest=credential_digest(token.encode()),
        grant=AccessGrant(role=AccessRole.DEPLOYER, stacks=(run.stack,), permissions=tuple(permissions)),
        created_by=source.author,
        created_at=run.started_at,
        expires_at=run.started_at + RUN_TIMEOUT_S,
        acts_as=GIT_PRINCIPAL_PREFIX + source.stack,
    )
