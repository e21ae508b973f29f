"""The autoscaler's entry point. The package's docstring describes how to drive it."""

from collections import defaultdict
from collections.abc import Sequence
from math import inf
from random import Random

from msgspec import Struct

from swarmlet.features.machines.providers.interface import Server
from swarmlet.features.pools.core.context import Pass, PoolView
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
from swarmlet.features.pools.core.scale_down import Retiree, advance_drain, find_retirees, start_drain
from swarmlet.features.pools.core.scale_up import count_missing, record_unsatisfied, scale_up
from swarmlet.features.volumes.core.cluster import is_available
from swarmlet.model.machines import Machine, MachineState
from swarmlet.model.transaction import Versioned
from swarmlet.workloads.controllers.outcome import ReconcileInput

STABLE_S = 30.0
"""How long after an election or an outage nothing is removed, so that the remaining nodes can report."""
REPLAN_S = 600.0
"""How long a plan without actions is reused while the store and the nodes' availability are unchanged."""
FAILURE_SHOWN_S = 2 * 3600.0


class _Plan(Struct, frozen=True):
    """The explanations of the last simulation, and the conditions under which they still hold."""

    inputs: object = None
    decisions: Sequence[Decision] = ()
    expires_at: float = inf


class Autoscaler:
    """The node autoscaler of one leader during one term."""

    def __init__(self, cluster_id: str, rng: Random) -> None:
        """`rng` generates machine IDs. Production code passes `random.SystemRandom()`."""
        self._cluster_id = cluster_id
        self._rng = rng
        self._logs: dict[str, ProviderLog] = {}
        self._underused_since: dict[str, float] = {}
        self._stable_since: float | None = None
        self._plan = _Plan()

    def decide(self, inputs: ReconcileInput) -> AutoscalerResult:
        """Return the next transactions and provider calls. The calls and the purchase count as running from now on."""
        state = inputs.state
        self._logs = {name: self._logs.get(name) or ProviderLog() for name in sorted(state.node_pools)}
        if not self._logs:
            return AutoscalerResult()
        if state.unreadable:
            # Any such object might be a machine that counts, a volume or a task.
            message = "paused: a newer version wrote objects that this leader cannot read"
            return AutoscalerResult(decisions=tuple(Decision(name, message) for name in self._logs))

        pools = [PoolView.from_state(state, name, log) for name, log in self._logs.items()]
        run = Pass(inputs, self._cluster_id, pools)
        outage = describe_outage(inputs)
        if outage:
            self._stable_since = None
        elif self._stable_since is None:
            self._stable_since = inputs.now
        run.may_remove = self._stable_since is not None and run.has_elapsed(self._stable_since, STABLE_S)
        if state.upgrade and state.upgrade.value.is_active:
            run.may_remove = False  # one disruption at a time

        for pool in pools:
            _follow_up(run, pool, outage)

        # Decide which machines to buy or drain.
        retirees, self._underused_since = find_retirees(run, self._underused_since)
        if not run.transactions:
            self._update_plan(run, retirees)
        run.decisions += (decision for decision in self._plan.decisions if decision.pool in self._logs)
        explained_pools = {decision.pool for decision in run.decisions}
        for pool in pools:
            if pool.spec.name not in explained_pools:
                run.explain(pool, "nothing to do: no pending task needs a new node")

        if run.purchase:
            self._logs[run.purchase.pool.name].creates[run.purchase.machine.id] = None
        wake_at = min(run.wake_at, self._plan.expires_at)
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
        """Record what the provider returned or raised. Any error but `ProviderRefused` leaves the effect unknown."""
        log = self._logs.get(call.pool.name if isinstance(call, Purchase) else call.pool)
        if log is None:
            return
        if isinstance(call, Purchase):
            assert isinstance(result, Server | Exception)
            log.creates[call.machine.id] = result
        elif isinstance(call, DeleteServer):
            log.deletes.setdefault(call.server, CallRecord()).finish(now, result)
        else:
            log.listing_call.finish(now, result)
            if isinstance(result, Sequence):
                log.listings.append(Listing(call.started_at, self._group_own_servers(result)))
                log.listing_call.repeats = 0

    def _group_own_servers(self, listed_servers: Sequence[Server]) -> dict[str, list[Server]]:
        """Return this cluster's servers by machine ID. A server that is listed twice counts once."""
        servers_by_id = {server.id: server for server in listed_servers}
        own_servers = defaultdict[str, list[Server]](list)
        for server in servers_by_id.values():
            if server.cluster_id == self._cluster_id:
                own_servers[server.machine_id].append(Server(server.id, server.cluster_id, server.machine_id))
        return dict(own_servers)

    def _update_plan(self, run: Pass, retirees: Sequence[Retiree]) -> None:
        """Simulate scaling up and down, unless there is no reason to or nothing has changed since the last time."""
        reconcile_input = run.inputs
        draining: list[tuple[PoolView, Versioned[Machine]]] = []
        for pool in run.pools:
            for stored in pool.machines:
                if stored.value.state is MachineState.DRAINING:
                    draining.append((pool, stored))

        is_short = has_unplaceable_tasks(reconcile_input) or any(count_missing(run, pool) > 0 for pool in run.pools)
        if not (is_short or retirees or draining):
            self._plan = _Plan()
            return

        # A simulation costs more than a full reconcile pass, so its result is reused.
        inputs = _summarize_plan_inputs(run, retirees, is_short)
        if inputs == self._plan.inputs and reconcile_input.now < self._plan.expires_at and not draining:
            return

        plan = Pass(reconcile_input, run.cluster_id, run.pools, run.may_remove, run.transactions)
        demand = Demand.measure(reconcile_input)
        for pool, stored in draining:
            advance_drain(plan, pool, stored, demand)
        displaced = [] if plan.transactions else start_drain(plan, demand, retirees)
        for pool in run.pools:
            record_unsatisfied(plan, pool, demand, displaced)
        if not plan.transactions:
            scale_up(plan, demand, displaced, self._rng)
        run.purchase = plan.purchase

        # An action may fail to commit, so its plan is never reused.
        is_final = not (plan.transactions or plan.purchase)
        self._plan = _Plan(
            inputs=inputs if is_final else None,
            decisions=plan.decisions,
            expires_at=min(plan.wake_at, reconcile_input.now + REPLAN_S),
        )


def _follow_up(run: Pass, pool: PoolView, outage: str) -> None:
    """Advance a pool's existing machines, and report an outage or a recent failure."""
    _forget_finished_calls(pool)
    advance_pool(run, pool)
    if outage and pool.machines:
        run.explain(pool, outage, problem=ProblemKind.NODES_UNREACHABLE)
    failure = pool.history.failure
    if failure and not run.is_due(failure.at + FAILURE_SHOWN_S):
        run.explain(pool, f"a purchase failed: {failure.reason}", problem=ProblemKind.PURCHASE_FAILED)


def _summarize_plan_inputs(run: Pass, retirees: Sequence[Retiree], is_short: bool) -> object:
    """Return a value that stays equal for as long as a plan may be reused."""
    node_conditions = []
    for node_id, node in run.inputs.observed.nodes.items():
        node_conditions.append((is_available(run.inputs, node_id), node.facts, node.problems))
    retiree_ids = {retiree.stored.value.id for retiree in retirees}
    listed_servers = [pool.log.latest.servers for pool in run.pools]
    return run.inputs.state.revision, is_short, run.may_remove, node_conditions, retiree_ids, listed_servers


def _forget_finished_calls(pool: PoolView) -> None:
    log = pool.log
    machine_ids = {stored.value.id for stored in pool.machines}
    for machine_id, result in list(log.creates.items()):
        is_running = result is None
        if not is_running and machine_id not in machine_ids:
            del log.creates[machine_id]

    for server, call in list(log.deletes.items()):
        is_relevant = server.machine_id in machine_ids or server.machine_id in log.latest.servers
        if not call.is_running and not is_relevant:
            del log.deletes[server]
