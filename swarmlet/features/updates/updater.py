"""The leader's duty that checks registries, and starts automatic updates. It decides from the stored state alone."""

import asyncio
import time
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from math import inf
from typing import Any

import structlog

from swarmlet._util.waiting import wait_until
from swarmlet.api.agent_context import AgentContext
from swarmlet.api.authorization import withhold_unsanitized_clones
from swarmlet.api.transactions import commit_change
from swarmlet.cluster.duty import INTERRUPTED, StepResult, Term
from swarmlet.errors import SwarmletError
from swarmlet.features.deployments.plan.only_images import UpdateRefused, refuse_update
from swarmlet.features.updates import registries
from swarmlet.features.updates.core import gaps, policy, variables, watches
from swarmlet.features.updates.core.candidates import Candidate
from swarmlet.features.updates.core.watches import Usage
from swarmlet.features.updates.groups import load_groups
from swarmlet.features.updates.submission import Submission
from swarmlet.model.access import AccessGrant, AccessRole, Permission, Principal
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.maintenance_window import parse_window
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.scans import SCAN_PENDING
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.updates import REPOSITORY_WATCHES, STACK_UPDATES
from swarmlet.node.registries.errors import RateLimited
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.policies.vulnerabilities import get_scan
from swarmlet.workloads.encryption.sources import decrypt_source
from swarmlet.workloads.encryption.variables import build_variables_change, decrypt_variables

AUTHOR = "auto-update"
RETRY_S = 3600.0
SCAN_WAIT_S = 900.0
SURVEY_S = 30.0
"""How often the stacks' candidates are read outside the window."""
LASTING_FAILURE_COUNT = 5
"""After this many failed checks in a row, which take most of a day, a registry's failure is a problem."""

log = structlog.get_logger()


class Updater:
    """The duty's state during one term. One check and one start of an update run at a time."""

    def __init__(self, agent: AgentContext, term: Term) -> None:
        self._agent = agent
        self._term = term
        self._running_jobs = set[str]()
        self._surveyed_at = -inf
        self._limited_until: dict[str, float] = {}
        """By registry: the monotonic time until which it has asked not to be checked."""

    @property
    def _delay_s(self) -> float:
        return self._agent.config.current.updates.delay

    @property
    def _trial_s(self) -> float:
        return policy.find_trial_s(self._term.state, self._delay_s)

    async def step(self) -> StepResult:
        """Start the work that is due."""
        state = self._term.state
        now = self._term.now()
        usages = watches.list_usages(state)
        if repository := self._find_due_repository(usages, now):
            self._spawn("check", self._check(repository))

        automatic_stacks = policy.list_automatic_stacks(state)
        transactions = list(self._clean_up(usages, automatic_stacks))
        problems = list(self._list_problems(automatic_stacks))
        faults: dict[str, Exception] = {}
        is_open = parse_window(self._agent.config.current.updates.window).contains(now)
        is_idle = not policy.is_any_under_way(state)
        # An update with a trial begins at any time, and only its rollout waits for the window.
        is_survey_due = is_open or time.monotonic() >= self._surveyed_at + SURVEY_S
        may_start = is_idle and (is_open or (is_survey_due and self._trial_s > 0))
        if is_survey_due:
            self._surveyed_at = time.monotonic()
        for stack in sorted(state.stacks):
            try:
                transactions += self._store_versions(stack)
                if is_idle and is_open and (ripe := policy.find_ripe_update(state, stack, now)):
                    self._release_if_due(ripe)
                if may_start and stack in automatic_stacks:
                    transactions += list(policy.build_retries(state, stack, now)) or self._consider(stack)
                if is_survey_due:
                    transactions += self._note_lag(stack, is_automatic=stack in automatic_stacks)
                if stack in automatic_stacks:
                    problems += self._list_stopped_problems(stack)
            except SwarmletError as error:  # it concerns only this stack
                faults[f"stack {stack}"] = error
        return StepResult(transactions, problems=problems, faults=faults)

    def _spawn(self, job: str, work: Coroutine[Any, Any, None]) -> None:
        """Run a job in the background, unless it is running already."""

        async def run() -> None:
            try:
                await work
            except INTERRUPTED as error:
                log.info("update_job_interrupted", job=job, error=str(error))
            finally:
                self._running_jobs.remove(job)

        if job in self._running_jobs:
            work.close()
            return
        self._running_jobs.add(job)
        self._term.spawn(run())

    def _find_due_repository(self, usages: dict[str, Usage], now: float) -> str:
        """Return the repository whose check is the most overdue, or "" if none is due."""
        due_times = {}
        for repository, usage in usages.items():
            due_at = watches.find_due_time(watches.get_watch(self._term.state, repository), usage)
            is_limited = time.monotonic() < self._limited_until.get(repository.partition("/")[0], 0.0)
            if due_at <= now and not is_limited:
                due_times[repository] = due_at
        return min(due_times, key=due_times.__getitem__, default="")

    async def _check(self, repository: str) -> None:
        error = await registries.check_repository(self._agent, repository, is_thorough=False)
        if isinstance(error, RateLimited):
            self._limited_until[repository.partition("/")[0]] = time.monotonic() + error.wait_s

    def _clean_up(self, usages: dict[str, Usage], automatic_stacks: set[StackName]) -> Iterator[Transaction]:
        """Forget the repositories that nobody uses, and the problems of stacks that no longer update themselves."""
        state = self._term.state
        for repository, stored in state.tables[REPOSITORY_WATCHES].objects.items():
            if repository not in usages:
                yield stored.build_delete(f"no service uses {repository}")
        for stack, stored in state.tables[STACK_UPDATES].objects.items():
            if stored.value.problem and stack not in automatic_stacks:
                yield policy.build_postponement(state, StackName(stack), "", 0.0)

    def _store_versions(self, stack: StackName) -> list[Transaction]:
        """Give stored variables the versions of an update that has become healthy, or take them back after its undo."""
        state = self._term.state
        vault = self._agent.vault
        current = state.current_deployment(stack)
        if current is None or not variables.list_unsettled(state, stack):
            return []

        def load_variables(deployment: Deployment) -> dict[str, str]:
            return decrypt_source(state, vault, stack, deployment.source).variables if deployment.source else {}

        values = variables.settle(state, stack, decrypt_variables(state, vault, stack), load_variables)
        transaction, changed_names = build_variables_change(state, vault, stack, values, self._term.now())
        return [transaction.with_preconditions(current.unchanged_precondition)] if changed_names else []

    def _consider(self, stack: StackName) -> list[Transaction]:
        """Begin a stack's next update if it has one, and otherwise withdraw the reason why one was postponed."""
        state = self._term.state
        record = policy.get_stack_updates(state, stack)
        # A deployment may have removed the cause of the postponement.
        has_deployed_since = state.stacks[stack].value.deployed_at > record.retry_at - RETRY_S
        if policy.find_reason_to_wait(state, stack) or (self._term.now() < record.retry_at and not has_deployed_since):
            return []
        if policy.is_previous_unsettled(state, stack, self._delay_s, self._term.now()):
            return []
        if candidate := self._choose(stack):
            self._spawn("start", self._start(stack, candidate))
        elif record.problem:
            return [policy.build_postponement(state, stack, "", 0.0)]
        return []

    def _choose(self, stack: StackName) -> Candidate | None:
        state = self._term.state
        seen_before = self._term.now() - self._delay_s + self._trial_s
        return policy.choose_automatic(state, stack, load_groups(self._agent, state, stack), seen_before)

    def _note_lag(self, stack: StackName, *, is_automatic: bool) -> list[Transaction]:
        state = self._term.state
        groups = load_groups(self._agent, state, stack) if is_automatic else []
        lag = policy.build_lag(state, stack, groups, self._delay_s, self._term.now())
        return [lag] if lag.operations else []

    def _release_if_due(self, ripe: Versioned[Deployment]) -> None:
        if self._term.now() >= policy.get_stack_updates(self._term.state, ripe.value.stack).retry_at:
            self._spawn("start", self._release(ripe))

    async def _release(self, ripe: Versioned[Deployment]) -> None:
        """Let an update that was rehearsed early go on, unless its release was withdrawn during the delay."""
        stack = ripe.value.stack
        images = filter(None, (ImageReference.parse(update.new) for update in ripe.value.updates))
        for repository in sorted({image.repository for image in images}):
            if error := await registries.check_repository(self._agent, repository, is_thorough=True):
                await self._postpone(stack, str(refuse_update(stack, str(error)))[:REASON_CHARS_MAX])
                return
        window = self._agent.config.current.updates.window
        await self._term.commit(policy.build_release(self._term.state, ripe, window, self._term.now()))

    async def _start(self, stack: StackName, candidate: Candidate) -> None:
        """Create the deployment of an update, or record why that has to wait."""
        try:
            await self._submit(stack, candidate)
        except INTERRUPTED:
            raise
        except SwarmletError as error:
            # A refusal's text may quote the files, and every reader of the stack sees the problem.
            is_private = isinstance(error, AdmissionError) and not isinstance(error, UpdateRefused)
            problem = f"{stack} cannot be updated: see 'swarmlet update {stack} --apply'" if is_private else str(error)
            await self._postpone(stack, problem[:REASON_CHARS_MAX])

    async def _postpone(self, stack: StackName, problem: str, retry_at: float = 0.0) -> None:
        state = self._term.state
        if stack in state.stacks:
            retry_at = retry_at or self._term.now() + RETRY_S
            await self._term.commit(policy.build_postponement(state, stack, problem, retry_at))

    async def _submit(self, stack: StackName, candidate: Candidate) -> None:
        # The image may have been withdrawn or replaced while it waited, or differ only for other platforms.
        for repository in sorted({change.image.repository for change in candidate.changes}):
            if error := await registries.check_repository(self._agent, repository, is_thorough=True):
                raise refuse_update(stack, str(error))
        if not self._is_still_chosen(stack, candidate):
            # Without a pause, a registry that answers differently each time would be asked without end.
            await self._postpone(stack, problem="")
            return
        for change in candidate.changes:
            await registries.inspect_change(self._agent, change)
            await registries.fetch_signatures(self._agent, stack, change)
            await registries.request_scan(self._agent, stack, change)
        await self._wait_for_scans(candidate)
        if not self._is_still_chosen(stack, candidate):
            return

        grant = AccessGrant(role=AccessRole.DEPLOYER, stacks=(stack,), permissions=(Permission.EXEC,))
        principal = withhold_unsanitized_clones(self._agent, Principal(AUTHOR, (grant,)))
        window = self._agent.config.current.updates.window
        ripe_at = candidate.seen_at + self._delay_s if self._trial_s else 0.0
        submission = Submission(self._agent, principal, stack, [candidate], window, ripe_at)
        # The delay also guards against a malicious release, which must not get a network and the credentials early.
        if ripe_at > self._term.now() and await submission.is_rehearsed_with_network():
            await self._postpone(stack, problem="", retry_at=ripe_at)
            return
        await submission.require_no_drift()
        await self._commit(stack, candidate, submission)

    async def _commit(self, stack: StackName, candidate: Candidate, submission: Submission) -> None:
        """Create an update's deployment, or record its refusal as a failed one."""

        def guard(state: ClusterState) -> None:
            self._term.require_current()
            reason = policy.find_reason_to_wait(state, stack)
            if reason or policy.is_any_under_way(state) or policy.find_attempt(state, stack, candidate) is not None:
                raise _Overtaken

        with suppress(_Overtaken):
            try:
                await submission.commit(accepted_risks=(), guard=guard, note=lambda _: None)
            except UpdateRefused:
                raise
            except AdmissionError as error:
                if any(refusal.rule == SCAN_PENDING for refusal in error.refusals):
                    raise refuse_update(stack, "the scan of its new image has not ended") from error
                refused = error

                def build(state: ClusterState) -> Transaction:
                    guard(state)
                    return submission.build_refusal(state, refused)

                await commit_change(self._agent, build, on_submit=lambda _: None)

    def _is_still_chosen(self, stack: StackName, candidate: Candidate) -> bool:
        chosen = self._choose(stack) if stack in self._term.state.stacks else None
        images = [change.image for change in candidate.changes]
        return chosen is not None and [change.image for change in chosen.changes] == images

    async def _wait_for_scans(self, candidate: Candidate) -> None:
        """Wait for requested scans, so that the deployment can name its fixes. Admission decides if it needs them."""
        names = [change.new_name for change in candidate.changes]

        def have_ended() -> bool:
            scans = (get_scan(self._term.state, name) for name in names)
            return not any(scan and scan.requested_by and not scan.failure for scan in scans)

        with suppress(TimeoutError):
            async with asyncio.timeout(SCAN_WAIT_S):
                await wait_until(have_ended, self._agent.consensus.replica.changed)

    def _list_problems(self, automatic_stacks: set[StackName]) -> Iterator[str]:
        """Yield why stacks that should update themselves do not."""
        state = self._term.state
        for stack in sorted(automatic_stacks):
            if problem := policy.get_stack_updates(state, stack).problem:
                yield f"an automatic update is postponed: {problem}"
        for repository in sorted(policy.list_automatic_repositories(state)):
            watch = watches.get_watch(state, repository)
            if watch.failure_count >= LASTING_FAILURE_COUNT:
                yield f"{repository} cannot be checked for updates: {watch.problem}"
        for service in policy.list_automatic_services(state):
            if gap := gaps.describe_unfollowed(state, service) or gaps.describe_outpaced(state, service):
                yield f"{service.id} is not kept up to date, because {gap}"

    def _list_stopped_problems(self, stack: StackName) -> Iterator[str]:
        """Yield a problem if an update is due, and waits for a service that may never be started again."""
        names = policy.list_stopped_blockers(self._term.state, stack)
        if names and self._choose(stack):
            yield f"an automatic update of {stack} is postponed while {names[0]} is stopped: start it, or remove it"


class _Overtaken(Exception):
    """Another deployment has begun while an automatic update was prepared."""
