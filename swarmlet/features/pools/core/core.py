"""The node autoscaler's entry point: each pass decides which cloud servers to create, drain and delete.

The package's docstring describes how to drive it.
"""

from collections import defaultdict
from collections.abc import Sequence
from math import inf
from random import Random

from msgspec import Struct

from swarmlet.features.machines.providers.interface import Server
from swarmlet.features.pools.core.context import AutoscalerPass, PoolView
from swarmlet.features.pools.core.demand import Demand, has_unplaceable_tasks
from swarmlet.features.pools.core.effects import (
    AutoscalerResult,
    Decision,
    DeleteServer,
    ListServers,
    ProblemKind,
    Purchase,
)
from swarmlet.features.pools.core.lifecycle import advance_pool
from swarmlet.features.pools.core.provider_log import CallRecord, Listing, ProviderLog
from swarmlet.features.pools.core.safety import describe_outage
from swarmlet.features.pools.core.scale_down import DrainCandidate, advance_drain, find_drain_candidates, start_drain
from swarmlet.features.pools.core.scale_up import count_missing, record_unsatisfied, scale_up
from swarmlet.model.machines import Machine, MachineState
from swarmlet.model.transaction import Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available

STABLE_S = 30.0
"""How long after an election or an outage no server is removed, so that the nodes can report their state first."""
REPLAN_S = 600.0
"""How long a plan without actions is reused while the store and the nodes' availability are unchanged."""
FAILURE_SHOWN_S = 2 * 3600.0
"""How long a failed purchase is reported as a problem of its pool."""


class _CachedPlan(Struct, frozen=True):
    """The messages of the last scaling simulation, and the conditions under which they are still valid."""

    inputs: object = None
    """The result of `_summarize_plan_inputs` for that simulation. None if the plan must not be reused."""
    decisions: Sequence[Decision] = ()
    expires_at: float = inf


class Autoscaler:
    """The node autoscaler of one leader during one term."""

    def __init__(self, cluster_id: str, rng: Random) -> None:
        """`rng` generates machine IDs. Production code passes `random.SystemRandom()`."""
        self._cluster_id = cluster_id
        self._rng = rng
        self._provider_logs: dict[str, ProviderLog] = {}
        """By pool name: the running and finished calls to the pool's cloud provider."""
        self._underused_since: dict[str, float] = {}
        """By machine ID: the time since which the machine's load has been low."""
        self._stable_since: float | None = None
        """The time since which this leader has seen no outage. None during an outage."""
        self._cached_plan = _CachedPlan()

    def decide(self, inputs: ReconcileInput) -> AutoscalerResult:
        """Run one pass, and return the transactions to commit and the provider calls to make.

        The returned calls and the purchase count as running until their results are passed to `record`.
        """
        state = inputs.state
        self._provider_logs = {
            name: self._provider_logs.get(name) or ProviderLog() for name in sorted(state.node_pools)
        }
        if not self._provider_logs:
            return AutoscalerResult()
        if state.unreadable:
            # An unreadable object might be a machine, a volume or a task, so no decision would be safe.
            message = "paused: the cluster has objects that this leader's version cannot read"
            return AutoscalerResult(decisions=tuple(Decision(name, message) for name in self._provider_logs))

        pools = [PoolView.from_state(state, name, log) for name, log in self._provider_logs.items()]
        run = AutoscalerPass(inputs, self._cluster_id, pools)
        # Allow removals only after the cluster has been free of outages for `STABLE_S`.
        outage = describe_outage(inputs)
        if outage:
            self._stable_since = None
        elif self._stable_since is None:
            self._stable_since = inputs.now
        is_stable = self._stable_since is not None and run.has_elapsed(self._stable_since, STABLE_S)
        is_upgrading = state.upgrade is not None and state.upgrade.value.is_active
        is_rebooting = state.reboot is not None and state.reboot.value.is_active
        run.may_remove = is_stable and not is_upgrading and not is_rebooting  # these already restart nodes

        for pool in pools:
            _advance_and_report(run, pool, outage)

        # Decide which machines to buy or drain. If transactions are queued, the state is about to change, so planning
        # waits for the next pass, and the messages of the last plan are shown meanwhile.
        drain_candidates, self._underused_since = find_drain_candidates(run, self._underused_since)
        if not run.transactions:
            self._update_plan(run, drain_candidates)
        existing_pools = self._provider_logs.keys()
        run.decisions += (decision for decision in self._cached_plan.decisions if decision.pool in existing_pools)
        # Every pool gets at least one message.
        explained_pools = {decision.pool for decision in run.decisions}
        for pool in pools:
            if pool.spec.name not in explained_pools:
                run.explain(pool, "nothing to do: no pending task needs a new node")

        if run.purchase:
            # None marks the create call as running.
            self._provider_logs[run.purchase.pool.name].creates[run.purchase.machine.id] = None
        wake_at = min(run.wake_at, self._cached_plan.expires_at)
        return AutoscalerResult(
            tuple(run.transactions),
            tuple(run.calls),
            run.purchase,
            tuple(run.decisions),
            None if wake_at == inf else wake_at,
        )

    def record(
        self,
        call: ListServers | DeleteServer | Purchase,
        result: Sequence[Server] | Server | Exception | None,
        now: float,
    ) -> None:
        """Store what a provider call returned or raised, for the next pass.

        `ProviderRefused` means that the call had no effect. After any other error, its effect is unknown.
        """
        log = self._provider_logs.get(call.pool.name if isinstance(call, Purchase) else call.pool)
        if log is None:
            return  # the pool was deleted while the call ran
        if isinstance(call, Purchase):
            assert isinstance(result, Server | Exception)
            log.creates[call.machine.id] = result
        elif isinstance(call, DeleteServer):
            log.deletes.setdefault(call.server, CallRecord()).finish(now, result)
        else:
            log.listing_call.finish(now, result)
            if isinstance(result, Sequence):  # the listing succeeded, which also resets its back-off
                problems = {server.id: server.problem for server in result if server.problem}
                log.listings.append(Listing(call.started_at, self._group_own_servers(result), problems))
                log.listing_call.repeats = 0

    def _group_own_servers(self, listed_servers: Sequence[Server]) -> dict[str, list[Server]]:
        """Return this cluster's servers by machine ID. A server that is listed twice counts once."""
        servers_by_id = {server.id: server for server in listed_servers}
        own_servers = defaultdict[str, list[Server]](list)
        for server in servers_by_id.values():
            if server.cluster_id == self._cluster_id:
                # Keep only the IDs, so that the server equals one that is built from a machine's record.
                own_servers[server.machine_id].append(Server(server.id, server.cluster_id, server.machine_id))
        return dict(own_servers)

    def _update_plan(self, run: AutoscalerPass, drain_candidates: Sequence[DrainCandidate]) -> None:
        """Simulate the scheduler to decide on drains and purchases, unless the cached plan is still valid."""
        reconcile_input = run.inputs
        draining: list[tuple[PoolView, Versioned[Machine]]] = []
        for pool in run.pools:
            for stored in pool.machines:
                if stored.value.state is MachineState.DRAINING:
                    draining.append((pool, stored))

        needs_capacity = has_unplaceable_tasks(reconcile_input) or any(
            count_missing(run, pool) > 0 for pool in run.pools
        )
        if not (needs_capacity or drain_candidates or draining):
            self._cached_plan = _CachedPlan()
            return

        # A simulation costs more than a full reconcile pass, so its result is reused.
        cache_key = _summarize_plan_inputs(run, drain_candidates, needs_capacity)
        is_cache_valid = cache_key == self._cached_plan.inputs and reconcile_input.now < self._cached_plan.expires_at
        # The cache key does not cover the progress of a drain, so a running drain is examined in every pass.
        if is_cache_valid and not draining:
            return

        # A separate pass object collects the messages and timers to cache. It shares its transactions with `run`.
        planning_pass = AutoscalerPass(reconcile_input, run.cluster_id, run.pools, run.may_remove, run.transactions)
        demand = Demand.measure(reconcile_input)

        # Existing drains come first, then a new drain, then a purchase. Once a step has queued a transaction, the state
        # is about to change, so a new drain or purchase waits for the next pass.
        for pool, stored in draining:
            advance_drain(planning_pass, pool, stored, demand)
        # `start_drain` returns the tasks that must leave a machine but fit on no other node.
        displaced = [] if planning_pass.transactions else start_drain(planning_pass, demand, drain_candidates)
        for pool in run.pools:
            record_unsatisfied(planning_pass, pool, demand, displaced)
        if not planning_pass.transactions:
            scale_up(planning_pass, demand, displaced, self._rng)
        run.purchase = planning_pass.purchase

        # A plan with a transaction or a purchase is never reused: the commit may fail, and must then be decided again.
        is_reusable = not (planning_pass.transactions or planning_pass.purchase)
        self._cached_plan = _CachedPlan(
            inputs=cache_key if is_reusable else None,
            decisions=planning_pass.decisions,
            expires_at=min(planning_pass.wake_at, reconcile_input.now + REPLAN_S),
        )


def _advance_and_report(run: AutoscalerPass, pool: PoolView, outage: str) -> None:
    """Advance a pool's existing machines, and report an outage or a recent failure."""
    _forget_finished_calls(pool)
    advance_pool(run, pool)
    if outage and pool.machines:
        run.explain(pool, outage, problem=ProblemKind.NODES_UNREACHABLE)
    failure = pool.history.failure
    if failure and not run.is_due(failure.at + FAILURE_SHOWN_S):  # the failure is still recent
        run.explain(pool, f"a purchase failed: {failure.reason}", problem=ProblemKind.PURCHASE_FAILED)


def _summarize_plan_inputs(
    run: AutoscalerPass, drain_candidates: Sequence[DrainCandidate], needs_capacity: bool
) -> object:
    """Return a value that stays equal for as long as a plan may be reused."""
    node_conditions = []
    for node_id, node in run.inputs.observed.nodes.items():
        node_conditions.append((is_available(run.inputs, node_id), node.facts, node.problems))
    candidate_ids = {candidate.stored.value.id for candidate in drain_candidates}
    listed_servers = [pool.log.latest.servers for pool in run.pools]  # from each provider's latest server listing
    return run.inputs.state.revision, needs_capacity, run.may_remove, node_conditions, candidate_ids, listed_servers


def _forget_finished_calls(pool: PoolView) -> None:
    """Drop the results of finished create and delete calls whose machines no longer matter."""
    log = pool.log
    machine_ids = {stored.value.id for stored in pool.machines}
    for machine_id, result in list(log.creates.items()):
        is_running = result is None
        if not is_running and machine_id not in machine_ids:
            del log.creates[machine_id]

    for server, call in list(log.deletes.items()):
        # A delete matters while its machine has a record, or the provider's latest listing has one of its servers.
        is_relevant = server.machine_id in machine_ids or server.machine_id in log.latest.servers
        if not call.is_running and not is_relevant:
            del log.deletes[server]
