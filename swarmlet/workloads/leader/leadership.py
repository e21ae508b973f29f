"""The leader's main background job ("duty"): run the controllers and commit their decisions.

Each change of committed or observed state, and each controller timer, starts a reconcile pass (see
`controllers.incremental`). A new leader acts at once on what gossip knows. It inherits no decisions and restarts no
timeouts, because it already tracked node failures as a follower (`downtimes`). A node counts as failed only if a
majority of the voters reports it.

An error about one service does not stop the others (see `controllers.isolation`).
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from math import inf

import structlog
from msgspec.structs import replace

from swarmlet.cluster.duty import AT_ONCE, INTERRUPTED, LeaderDuty, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.model.exclusive import ExclusiveTaskLeases
from swarmlet.model.ids import ServiceId
from swarmlet.model.observed import ServiceProblem
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers import ReconcileResult
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.isolation import ServiceFault, ServiceQuarantine
from swarmlet.workloads.controllers.outcome import DEFAULT_SETTINGS, ReconcileInput
from swarmlet.workloads.controllers.scaling.scale_to_zero import IdleTracker
from swarmlet.workloads.leader.downtimes import NodeDowntimeTracker, read_liveness
from swarmlet.workloads.leader.failure_quorum import FailureQuorum, HostProbes
from swarmlet.workloads.leader.handover import hand_over_after_failures

RESYNC_S = 5.0
"""The longest interval between reconcile passes. Changes and controller timers start a pass sooner."""
PASS_PAUSE_MAX_S = 0.1
"""The longest pause after a pass.

The leader pauses for as long as the pass took, to batch changes and let other work run.
"""

TASKS_ON_LOOP_MAX = 500
"""A full pass over this many tasks blocks the event loop for about 20 ms. Larger ones run in a thread."""

log = structlog.get_logger()


async def run_reconcile_pass(reconciler: IncrementalReconciler, inputs: ReconcileInput) -> ReconcileResult:
    """Run one reconcile pass, in a thread if it would block the event loop too long. Raises `ServiceFault`."""
    outcome = reconciler.try_incremental_pass(inputs)
    if outcome is not None:
        return outcome
    if len(inputs.state.tasks) <= TASKS_ON_LOOP_MAX:
        return reconciler.run_full_pass(inputs)
    # The thread gets a copy, because the state keeps changing meanwhile. A decision that has become stale is harmless:
    # the preconditions of its transaction fail.
    return await asyncio.to_thread(reconciler.run_full_pass, replace(inputs, state=inputs.state.copy()))


class ServiceController:
    """Gathers the inputs of reconcile passes. Unlike `_Reconciliation`, it outlasts each term of leadership."""

    def __init__(
        self,
        consensus: Consensus,
        membership: Memberlist,
        failures: FailureQuorum,
        hosts: HostProbes,
        downtimes: NodeDowntimeTracker,
        leases: Callable[[float], ExclusiveTaskLeases],
    ) -> None:
        """`leases` returns the lease expiries of exclusive tasks, given the current wall-clock time."""
        self._consensus = consensus
        self._membership = membership
        self._failure_quorum = failures
        self._hosts = hosts
        self._downtimes = downtimes
        self._leases = leases
        self.settings = DEFAULT_SETTINGS

    def build_duty(self) -> LeaderDuty:
        """Return the duty that reconciles services."""
        duty = LeaderDuty(
            name="leader",
            purpose="reconcile services",
            begin=lambda term: _Reconciliation(term, self._membership, self._build_input).step,
            signals=(self._membership.changed, self._failure_quorum.changed, self._hosts.changed),
            pause_s=0.0,
            interval_s=RESYNC_S,
        )
        return hand_over_after_failures(duty, self._consensus)

    def _build_input(self, term: Term, leader_since: float) -> ReconcileInput:
        """Collect the committed state, the gossiped state and the confirmed failures for one reconcile pass."""
        now = time.monotonic()
        wall_now = term.now()
        self._downtimes.observe(read_liveness(self._membership), now)
        # How long this node has been listening to gossip. The controllers need the start as a wall-clock time.
        listened_s = now - (self._downtimes.listening_since or leader_since)
        return ReconcileInput(
            term.state,
            self._membership.observed(),
            wall_now,
            # A failure does not count while the first TCP probe, which shows whether the host is up, is in progress.
            failed_nodes=self._failure_quorum.confirmed_failures() - self._hosts.presence.awaiting_first_probe(now),
            hosts_without_agent=self._hosts.presence.hosts_up_without_agent(now),
            voters=self._consensus.raft.membership.voters,
            settings=self.settings,
            listening_since=wall_now - listened_s,
            leases=self._leases(wall_now),
            clock_jumped_at=term.clocks.clock_jumped_at,
        )


class _Reconciliation:
    """The reconcile loop of one term of leadership, with the state that it keeps between passes."""

    def __init__(
        self, term: Term, membership: Memberlist, build_input: Callable[[Term, float], ReconcileInput]
    ) -> None:
        self._term = term
        self._membership = membership
        self._build_input = build_input
        self._leader_since = time.monotonic()
        self._reconciler = IncrementalReconciler()
        self._idle_tracker = IdleTracker(self._leader_since)
        self._quarantine = ServiceQuarantine()
        """The services that passes leave unchanged for a while, because reconciling them has failed."""
        self._published_problems: Mapping[ServiceId, ServiceProblem] = {}
        # Withdraw the published problems when this node stops being the leader.
        term.resources.callback(self._publish_problems, {})

    async def step(self) -> StepResult:
        """Run one pass, and report when the next is due and which services are quarantined."""
        wake_at = await self._reconcile()
        problems = [
            f"{service}: not reconciled ({text})" for service, text in self._quarantine.error_messages().items()
        ]
        return StepResult(wake_at=wake_at, problems=problems)

    async def _reconcile(self) -> float:
        """Run a pass and commit its transactions. Return the cluster time of the next, or `inf` if no timer is set."""
        state = self._term.state
        now = time.monotonic()
        inputs = self._build_input(self._term, self._leader_since)
        quarantined = self._quarantine.quarantined(state, now)
        # How long the services have been unused, for scale to zero.
        idle_s = self._idle_tracker.observe(state, inputs.observed, now)
        try:
            outcome = await run_reconcile_pass(
                self._reconciler, replace(inputs, idle_s=idle_s, quarantined=quarantined)
            )
        except ServiceFault as fault:
            if fault.service in quarantined:
                raise  # the service fails although the pass excludes it, so another attempt would fail too
            log.error("service_quarantined", service=fault.service, exc_info=fault)
            self._quarantine.record_fault(fault.service, str(fault), state, now)
            return AT_ONCE  # repeat the pass without that service, so that the others are still reconciled
        pass_took_s = time.monotonic() - now

        refused_services = await self._commit(outcome)
        # Forget the faults of the services that this pass has reconciled successfully.
        self._quarantine.retain_only(quarantined.keys() | refused_services)
        # Pause for as long as the pass took, so that changes are batched and other work can run.
        await asyncio.sleep(min(pass_took_s, PASS_PAUSE_MAX_S))

        # The next pass is due at the controllers' earliest timer, or when a quarantined service may be retried.
        due_times = [] if outcome.wake_at is None else [outcome.wake_at]
        retry_in_s = self._quarantine.retry_in_s(time.monotonic())
        if retry_in_s is not None:
            due_times.append(self._term.now() + retry_in_s)
        return min(due_times, default=inf)

    async def _commit(self, outcome: ReconcileResult) -> set[ServiceId]:
        """Propose a pass's transactions, and quarantine and return the services whose writes were rejected."""
        refused_services = set[ServiceId]()
        # The decisions about services assume the changes to nodes. If one of those conflicts, drop the whole pass.
        are_nodes_committed = await _commit_in_order(outcome.node_transactions, self._term.commit)
        if not are_nodes_committed:
            self._publish_problems(outcome.problems)
            return refused_services

        # The services of a batch are proposed concurrently, and the transactions of each service in order. Unlike
        # `commit`, `submit` raises a refusal, so that it can be recorded for the service.
        for services in outcome.batches():
            proposals = []
            for service in services:
                proposals.append(_commit_in_order(outcome.service_transactions[service], self._term.submit))
            results = await asyncio.gather(*proposals, return_exceptions=True)

            for service, result in zip(services, results, strict=True):
                if isinstance(result, SwarmletError) and not isinstance(result, INTERRUPTED):
                    # The cause is usually the store's size limit. Other services' transactions may still fit.
                    log.error("transaction_refused", service=service, error=str(result))
                    self._quarantine.record_fault(service, str(result), self._term.state, time.monotonic())
                    refused_services.add(service)
                elif isinstance(result, BaseException):
                    raise result

        self._publish_problems(outcome.problems)
        for transaction in outcome.independent_transactions:
            await self._term.commit(transaction)
        return refused_services

    def _publish_problems(self, problems: Mapping[ServiceId, ServiceProblem]) -> None:
        """Gossip why each service has not reached its desired state, sending only the differences from last time."""
        for service in {*self._published_problems, *problems}:
            if self._published_problems.get(service) != problems.get(service):
                self._membership.publish_problem(service, problems.get(service))
        self._published_problems = problems


async def _commit_in_order(
    transactions: Iterable[Transaction], commit: Callable[[Transaction], Awaitable[bool]]
) -> bool:
    """Commit transactions until one fails, and return whether all succeeded."""
    for transaction in transactions:
        if not await commit(transaction):
            return False
    return True
