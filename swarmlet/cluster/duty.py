"""Leader duties: the work that only the Raft leader does, and the runner that all of them share.

A duty decides, and `DutyRunner` guarantees the rest:

- A step sees all that earlier leaders have committed, and a clock that the majority of voters confirms.
- A step and its background work are cancelled when the term ends, and none of its writes is proposed in another term.
- A transaction that conflicts or is refused fails only itself.
- An exception restarts only that duty, with backoff and a fresh state, and is reported as a problem.

The reasons are in docs/internals/design/consensus.md.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from itertools import islice
from math import inf
from typing import Any, TypeVar

import structlog
from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet._util.channel import run_with_background
from swarmlet._util.loading import load_module
from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import (
    ChangeSignal,
    seconds_until_next_interval,
    subscribe_to_signals,
    wait_for_event,
    wait_until,
)
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.leader_calls import NoLeader, RaftRequestRejected
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.errors import SwarmletError
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

AT_ONCE = 0.0
"""The `StepResult.wake_at` of a step that has more to do, so that the next step follows immediately."""
SHORTEST_WAIT_S = 0.05
INTERRUPTED_S_MAX = 60.0
"""How long a round is retried after `INTERRUPTED` errors before the duty counts as failed.

A leader that had merely lost its quorum would have stepped down within this time.
"""
REFUSAL_SHOWN_S = 10.0
"""How long a refused transaction stays in the status output, since some duties do not retry it in every round."""
REFUSALS_SHOWN_MAX = 20
REASON_CHARACTERS_MAX = 200

log = structlog.get_logger()
T = TypeVar("T")


class TermEnded(SwarmletError):
    """A decision was not carried out, because this node no longer leads the term in which it was made."""

    def __init__(self) -> None:
        super().__init__("the leader has changed")


INTERRUPTED = (TermEnded, NoLeader, RaftRequestRejected, TimeoutError)
"""The errors that a leader change or a Raft timeout causes. They are transient, so the operation is retried."""


class StepResult(Struct, frozen=True):
    """The decisions of one step."""

    transactions: Sequence[Transaction] = ()
    """Committed one by one; each may fail alone. A step that needs a write's outcome calls `Term.commit` itself."""
    wake_at: float = inf
    """The cluster time at which the next step is due even if nothing changes. Infinity requests no such step."""
    problems: Sequence[str] = ()
    """Shown in `swarmlet status` until the next step."""
    faults: Mapping[str, Exception] = {}
    """The unexpected exceptions that made the step skip single objects, keyed by a description of the object."""


Step = Callable[[], Awaitable[StepResult]]


class LeaderDuty(Struct, frozen=True, kw_only=True):
    """A control loop that runs only on the Raft leader.

    Each round calls the duty's step function and commits the transactions that it returns. A round starts after each
    commit to the cluster state, when one of `signals` fires, and at the time that the previous step asked for.
    """

    name: str
    """The duty's name in metrics and log lines."""
    purpose: str
    """Completes the sentence "the leader fails to ..."."""
    begin: Callable[["Term"], Step]
    """Creates the duty's state and returns its step. It is called again in each term, and after an exception."""
    has_work: Callable[[ClusterState], object] = lambda _state: True
    """Returns whether the cluster state needs this duty. While it does not, the duty is stopped and costs nothing."""
    modules: Sequence[str] = ()
    """Python modules to import just before `begin`, so that they cost no memory in a cluster that never needs them."""
    signals: Sequence[ChangeSignal] = ()
    delay_s: float = 0.0
    """The wait before `begin`."""
    pause_s: float
    """The minimum pause after a round. Changes that arrive during the pause are handled together in the next round."""
    interval_s: float
    """The longest time between rounds."""
    refusal_pause_s: float = 0.0
    """The pause after a refused transaction, for a step that is costly to repeat."""
    retry: Backoff = Backoff(initial_s=1.0, max_s=30.0)
    """The pause after an exception."""


class DutyCounters(Struct):
    """What one duty has done on this node, for `/metrics`."""

    rounds: int = 0
    interrupted_rounds: int = 0
    failed_rounds: int = 0
    transactions: int = 0
    stale_transactions: int = 0
    refused_transactions: int = 0


class Refusal(Struct, frozen=True):
    """The status message about a transaction that the store refused, and the monotonic time of the refusal."""

    message: str
    at: float


class Term:
    """A duty's access to the cluster during one term of leadership."""

    def __init__(self, number: int, consensus: Consensus, clocks: VoterClocks, counters: DutyCounters) -> None:
        self.number = number
        self.clocks = clocks
        self._consensus = consensus
        self._counters = counters
        self.resources = AsyncExitStack()
        """Cleanup callbacks that run when the duty stops: at the end of the term, after a failure, or without work."""
        self.woken = ChangeSignal()
        """Notify this signal to start another round of the duty."""
        self.refusals: dict[str, Refusal] = {}
        """The recently refused transactions, by the first store key that each of them writes."""
        self.background_failure: Exception | None = None
        """The exception of a task that `spawn` started. The next round raises it, which restarts the duty."""
        self._background = TaskScope("leader duty")
        self.resources.push_async_callback(self._background.close)

    @property
    def state(self) -> ClusterState:
        """The committed state, which changes at every `await`."""
        return self._consensus.replica.state

    def now(self) -> float:
        """Return the cluster time: the Unix time according to the majority of voters."""
        return self.clocks.now()

    def require_current(self) -> None:
        """Raise `TermEnded` unless this node still leads this term."""
        if not self._consensus.leads_term(self.number):
            raise TermEnded

    async def commit(self, transaction: Transaction) -> bool:
        """Commit a transaction, and return whether it is known to have succeeded.

        If the store refuses the transaction, the error is not raised but recorded for `swarmlet status`.
        """
        # The first key that the transaction writes identifies it among the recorded refusals.
        key = transaction.operations[0].key if transaction.operations else ""
        try:
            has_succeeded = await self.submit(transaction)
        except INTERRUPTED as error:
            log.info("transaction_interrupted", reason=transaction.reason, error=str(error))
            self.woken.notify()
            return False
        except SwarmletError as error:
            if key not in self.refusals:
                log.error("transaction_refused", key=key, reason=transaction.reason, error=str(error))
            self._counters.refused_transactions += 1
            reason = f" ({transaction.reason[:REASON_CHARACTERS_MAX]})" if transaction.reason else ""
            self.refusals[key] = Refusal(f"the leader cannot write {key}{reason}: {error}", time.monotonic())
            return False
        self.refusals.pop(key, None)
        return has_succeeded

    async def submit(self, transaction: Transaction) -> bool:
        """Commit a transaction, and return False on a conflict with a concurrent write.

        Unlike `commit`, this raises errors, so that a step can record the refusal on the affected object.

        Raises:
            SwarmletError: One of `INTERRUPTED` if the outcome is unknown, and any other if the store refused it.
        """
        result = await self._consensus.submit(transaction, fence=self.require_current)
        if result.succeeded:
            self._counters.transactions += 1
            log.info("transaction_committed", reason=transaction.reason, revision=result.revision)
        else:
            self._counters.stale_transactions += 1  # no wake-up is needed: the conflicting write starts a round
        return result.succeeded

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background, beyond the current step.

        When the task ends, another round starts. If it raised an exception, that round fails and the duty restarts.
        """
        self._background.spawn(work, is_error_handled=True).add_done_callback(self._on_background_done)

    def _on_background_done(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            self.background_failure = error
        self.woken.notify()


class DutyRunner:
    """Runs one duty whenever this node leads."""

    def __init__(self, duty: LeaderDuty, consensus: Consensus, clocks: VoterClocks) -> None:
        self.duty = duty
        self._consensus = consensus
        self._clocks = clocks
        self.counters = DutyCounters()
        self.failure = ""
        """The status message about the last round if that round failed, otherwise empty."""
        self._failures_in_a_row = 0
        self._step_problems: Sequence[str] = ()
        self._refusals: dict[str, Refusal] = {}

    async def run(self) -> None:
        """Run the duty in each term that this node leads, until cancelled."""
        while True:
            await wait_until(lambda: self._consensus.is_leader, self._consensus.role_changed)
            term_number = self._consensus.raft.term
            try:
                await run_with_background(self._wait_for_end_of_term(term_number), self._lead(term_number))
            finally:
                self._clear_problems()

    def problems(self) -> list[str]:
        """Return the duty's failure, its refused transactions, and the problems that its last step found."""
        refused = [refusal.message for refusal in islice(self._refusals.values(), REFUSALS_SHOWN_MAX)]
        failures = [self.failure] if self.failure else []
        return [*failures, *refused, *self._step_problems]

    async def _wait_for_end_of_term(self, term_number: int) -> None:
        await wait_until(lambda: not self._consensus.leads_term(term_number), self._consensus.role_changed)

    async def _lead(self, term_number: int) -> None:
        """Run the duty throughout one term. After an exception, wait and restart it with a fresh state."""
        while True:
            term = Term(term_number, self._consensus, self._clocks, self.counters)
            async with term.resources:
                try:
                    await self._work(term)
                    self._clear_problems()
                except Exception as error:  # noqa: BLE001 - logged and reported
                    self._record_failure(error)
                    await asyncio.sleep(self.duty.retry.delay_s(self._failures_in_a_row))

    async def _work(self, term: Term) -> None:
        """Wait until the cluster state needs this duty, then run rounds until it no longer does."""
        duty = self.duty
        changed = self._consensus.replica.changed
        if not duty.has_work(term.state):
            self._clear_problems()
            await wait_until(lambda: duty.has_work(term.state), changed)

        await asyncio.sleep(duty.delay_s)
        for module in duty.modules:
            await load_module(module)
        # The first step must see everything that earlier leaders have committed.
        await self._retry_interruptions(self._consensus.read_barrier)

        step = duty.begin(term)
        self._refusals = term.refusals  # the same dict, so that `problems` sees what `Term.commit` records later
        with subscribe_to_signals(changed, term.woken, *duty.signals) as woken:
            while True:
                woken.clear()
                wake_at = await self._retry_interruptions(lambda: self._run_round(term, step))
                if wake_at is None:
                    return

                # Pause to batch changes, then wait for a change, the step's wake-up time or the next interval.
                until_wake_s = max(wake_at - term.now(), SHORTEST_WAIT_S)
                wait_s = min(until_wake_s, seconds_until_next_interval(duty.interval_s))
                await asyncio.sleep(min(wait_s, duty.pause_s))
                wait_after_pause_s = wait_s - duty.pause_s  # negative, meaning no wait, if the pause has used it up
                await wait_for_event(woken, wait_after_pause_s)

    async def _run_round(self, term: Term, step: Step) -> float | None:
        """Run the step and commit its transactions. Return its wake-up time, or None if the duty has no work."""
        await self._clocks.compare()  # confirms the cluster time with a majority of voters
        # Do not `await` between these checks and the step. A step may use the leader's leases to decide which nodes
        # have been fenced off, and those leases are valid only while this node still leads.
        term.require_current()
        if not self.duty.has_work(term.state):
            return None
        if term.background_failure is not None:
            raise term.background_failure

        self.counters.rounds += 1
        started_at = time.monotonic()
        result = await step()
        for transaction in result.transactions:
            await term.commit(transaction)

        problems = [*result.problems, *self._report_faults(result.faults)]
        self.failure = ""
        self._failures_in_a_row = 0
        self._step_problems = problems

        # Stop reporting old refusals. If the store refused a transaction in this round, pause before the retry.
        for key, refusal in list(term.refusals.items()):
            if refusal.at < started_at - REFUSAL_SHOWN_S:
                del term.refusals[key]
        if any(refusal.at >= started_at for refusal in term.refusals.values()):
            await asyncio.sleep(self.duty.refusal_pause_s)
        return result.wake_at

    async def _retry_interruptions(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Call `attempt` until neither a leader change nor a timeout interrupts it, for up to `INTERRUPTED_S_MAX`."""
        give_up_at = time.monotonic() + INTERRUPTED_S_MAX
        while True:
            try:
                return await attempt()
            except INTERRUPTED as error:
                if time.monotonic() >= give_up_at:
                    raise
                self.counters.interrupted_rounds += 1
                log.info("duty_interrupted", duty=self.duty.name, error=str(error))
            await asyncio.sleep(max(self.duty.pause_s, SHORTEST_WAIT_S))

    def _record_failure(self, error: Exception) -> None:
        """Log and count a failed round, and set the message that `swarmlet status` shows for it."""
        is_expected = isinstance(error, SwarmletError)
        # Every user can read the status message, and the text of an unexpected error may quote a tenant's data.
        cause = str(error) if is_expected else f"internal error: {type(error).__name__}"
        previous_failure = self.failure
        self.failure = f"the leader fails to {self.duty.purpose} ({cause}): see its log"
        needs_traceback = not is_expected and self.failure != previous_failure
        log.error("duty_failed", duty=self.duty.name, error=str(error), exc_info=error if needs_traceback else None)
        self.counters.failed_rounds += 1
        self._failures_in_a_row += 1

    def _report_faults(self, faults: Mapping[str, Exception]) -> Iterator[str]:
        """Yield a status message for each object that the step skipped because of an exception."""
        for subject, error in faults.items():
            problem = f"cannot {self.duty.purpose} for {subject}: {type(error).__name__}: see the leader's log"
            if problem not in self._step_problems:  # log only once: the fault recurs in every round
                log.error("duty_skipped_object", duty=self.duty.name, subject=subject, exc_info=error)
            yield problem

    def _clear_problems(self) -> None:
        self.failure = ""
        self._failures_in_a_row = 0
        self._step_problems = ()
        self._refusals = {}
