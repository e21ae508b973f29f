"""Rebalancing: which tasks are to leave their nodes so that the cluster is even again, as requests for `eviction`.

Rules:
- Only tasks that serve, of services that are as declared, are moved; the youngest of a node first. Left alone are
  global services and members of pods (their tasks have no other place), bin-packed ones, those that can't run beside
  their successor (`runs_alone`: their data would stay behind), and whatever is moving already.
- A move is a request for eviction and nothing else: the successor starts first, within the service's disruption budget
  and surge. What the target refuses by then stays where it is.
- By itself (`ControllerSettings.rebalance`) the leader moves one task at a time, and only in a cluster at rest: nothing
  else to do, no problem, no task made or told to stop for a while. Nothing is remembered: the successor's age is the
  pause.

Decision record 0046.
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
"""At once. After so many the cluster is another one, and looked at again."""
CALM_S = 60.0
"""So long nothing may have happened before the leader moves a task by itself."""
REASON = "rebalanced"
INTERVAL_S = 5.0
SERVICES_MAX = 20
"""So many the leader examines unasked in one pass, since other work waits meanwhile; the next `INTERVAL_S` later."""


class Rebalancing(Struct, frozen=True):
    moves: list[Move]
    transaction: Transaction
    """Without operations where the cluster is even."""


def rebalance(situation: Situation, moves_max: int = MOVES_MAX) -> Rebalancing:
    """What people ask for: as many moves as it takes, up to a limit."""
    return isolated(lambda aside: _rebalance(ClusterView.of(replace(situation, aside=aside)), moves_max))


def gently(view: ClusterView) -> list[Transaction]:
    """What the leader does by itself when it has nothing else to do."""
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
    """All of them, or a few from `turn` on, round and round."""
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
    """By node, the oldest first."""
    found: dict[NodeId, list[TaskId]] = {}
    for each in view.tasks_of(plan.service.id):
        if each.runs and not each.eviction_reason and each.standing is Standing.READY:
            found.setdefault(each.task.node, []).append(each.id)
    return found
