"""Rebalancing: choose tasks to move off crowded nodes and request their `eviction`.

- Only ready tasks of converged services move, newest first. Global, pod, bin-packed and stop-first (`runs_alone`)
  services are excluded, as are tasks that are already moving.
- A move is only an eviction request: the replacement starts first, within the disruption budget and surge. If the
  target rejects it by then, the task stays.
- Automatic rebalancing (`ControllerSettings.rebalance`) moves one task at a time, and only while the cluster is idle
  and problem-free. It is stateless: the replacement's age provides the pause.
"""

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.service.placement import Strategy
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.changes.steps import pack
from swarmlet.workloads.controllers.isolation import isolated
from swarmlet.workloads.controllers.nodes.eligibility import runs_alone
from swarmlet.workloads.controllers.nodes.records import request_of
from swarmlet.workloads.controllers.outcome import Situation
from swarmlet.workloads.controllers.placement.allocations import allocations_of
from swarmlet.workloads.controllers.plans import Plans
from swarmlet.workloads.controllers.services.eviction import request_eviction
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.view.cluster import ClusterView, Standing
from swarmlet.workloads.scheduler.rebalance import Movable, Move, moves

MOVES_MAX = 50
"""Per request. After this many moves the cluster must be evaluated again."""
CALM_S = 60.0
"""How long no task may have started or stopped before an automatic move."""
REASON = "rebalanced"
INTERVAL_S = 5.0
SERVICES_MAX = 20
"""Services examined per automatic pass, which blocks other work. The next batch follows `INTERVAL_S` later."""


class Rebalancing(Struct, frozen=True):
    """The planned task moves and the transaction that requests them."""

    moves: list[Move]
    transaction: Transaction
    """Empty if the cluster is balanced."""


def rebalance(situation: Situation, moves_max: int = MOVES_MAX) -> Rebalancing:
    """Plan the moves for an operator's rebalance request, up to `moves_max`."""
    return isolated(lambda aside: _rebalance(ClusterView.of(replace(situation, aside=aside)), moves_max))


def gently(view: ClusterView) -> list[Transaction]:
    """Request at most one automatic move, if the cluster has been idle for `CALM_S`."""
    everyone = [each for tasks in view.tasks.values() for each in tasks]
    last = max((max(each.task.created_at, each.task.stopped_at) for each in everyone), default=0.0)
    if view.now < last + CALM_S:
        view.wake_after(last + CALM_S)
        return []
    if any(each.eviction_reason for each in everyone if each.runs):
        return []
    turn = int(view.now / INTERVAL_S) * SERVICES_MAX
    found = _rebalance(view, 1, turn)
    view.wake_after(view.now + INTERVAL_S)
    return [found.transaction] if found.moves else []


def _rebalance(view: ClusterView, moves_max: int, turn: int | None = None) -> Rebalancing:
    plans = Plans.of(view)
    ledger = allocations_of(view, plans).ledger(view)
    services = [
        (request_of(id_, plan.service.spec.template, plan.service.spec), _movable(view, plan))
        for id_, plan in _in_turn(plans.services, turn)
        if _may_move(plan)
    ]
    found = moves(ledger, services, moves_max)
    steps = [request_eviction(view.state.tasks[move.task], f"{REASON} ({move.why})", move.target) for move in found]
    reason = f"rebalance: {len(found)} tasks are to move"
    transactions = pack(steps, reason)
    return Rebalancing(found, transactions[0] if transactions else Transaction((), (), reason="the cluster is even"))


def _in_turn(plans: dict[ServiceId, ServicePlan], turn: int | None) -> list[tuple[ServiceId, ServicePlan]]:
    """Return all plans, or a round-robin batch that starts at offset `turn`."""
    everyone = list(plans.items())
    if turn is None or len(everyone) <= SERVICES_MAX:
        return everyone
    first = turn % len(everyone)
    return (everyone[first:] + everyone[:first])[:SERVICES_MAX]


def _may_move(plan: ServicePlan) -> bool:
    spec = plan.service.spec
    settled = not plan.stops and not plan.vacancies and not plan.report.lines
    loose = not plan.is_global and not spec.template.pod and not runs_alone(spec)
    return settled and loose and spec.placement.strategy is not Strategy.BINPACK


def _movable(view: ClusterView, plan: ServicePlan) -> Movable:
    """Return the service's movable tasks by node, oldest first."""
    found: dict[NodeId, list[TaskId]] = {}
    for each in view.tasks_of(plan.service.id):
        if each.runs and not each.eviction_reason and each.standing is Standing.READY:
            found.setdefault(each.task.node, []).append(each.id)
    return found
