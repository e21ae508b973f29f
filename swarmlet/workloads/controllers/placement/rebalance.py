"""Rebalancing: choose tasks to move off crowded nodes and request their `eviction`.

- Only ready tasks of converged services move, newest first. Global, pod, bin-packed and stop-first
  (`requires_stop_first`) services are excluded, as are tasks that are already moving.
- A move is only an eviction request: the replacement starts first, within the disruption budget and surge. If the
  target rejects it by then, the task stays.
- Automatic rebalancing (`ControllerSettings.rebalance`) moves one task at a time, and only while the cluster is idle
  and problem-free. It is stateless: the replacement's age provides the pause.
"""

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.service.placement import PlacementStrategy
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.changes.steps import batch_transactions
from swarmlet.workloads.controllers.isolation import run_with_fault_isolation
from swarmlet.workloads.controllers.nodes.records import build_placement_request
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.placement.allocations import build_allocations
from swarmlet.workloads.controllers.plans import ReconcilePlans
from swarmlet.workloads.controllers.services.eviction import request_eviction
from swarmlet.workloads.controllers.services.plan import ServicePlan
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import TaskReadiness
from swarmlet.workloads.scheduler.rebalance import MovableTasks, TaskMove, find_rebalancing_moves

MOVES_MAX = 50
"""The limit on moves per operator request. Further moves need another request, which sees the new state."""
QUIET_PERIOD_S = 60.0
"""How long no task may have started or stopped before an automatic move."""
REASON = "rebalanced"
INTERVAL_S = 5.0
"""The time between two searches for an automatic move."""
SERVICES_MAX = 20
"""The number of services examined per automatic search, which is limited because it blocks the leader's other work."""


class RebalancePlan(Struct, frozen=True):
    """The planned task moves and the transaction that requests them."""

    moves: list[TaskMove]
    transaction: Transaction
    """Empty if the cluster is balanced."""


def plan_rebalance(inputs: ReconcileInput, moves_max: int = MOVES_MAX) -> RebalancePlan:
    """Plan the moves for an operator's rebalance request, up to `moves_max`."""

    def plan_without(quarantined: Mapping[ServiceId, str]) -> RebalancePlan:
        view = ClusterView.from_input(replace(inputs, quarantined=quarantined))
        return _plan_moves(view, moves_max)

    return run_with_fault_isolation(plan_without)


def auto_rebalance(view: ClusterView) -> list[Transaction]:
    """Request at most one automatic move, if the cluster has been idle for `QUIET_PERIOD_S`."""
    last_change_at = 0.0
    is_any_task_moving = False
    for records in view.tasks.values():
        for record in records:
            last_change_at = max(last_change_at, record.task.created_at, record.task.stopped_at)
            if record.should_run and record.eviction_reason:
                is_any_task_moving = True

    # A move creates a task and so restarts the quiet period, which spaces out consecutive moves.
    quiet_at = last_change_at + QUIET_PERIOD_S
    if view.now < quiet_at:
        view.schedule_reconcile(quiet_at)
        return []
    if is_any_task_moving:
        return []

    # Each search examines only `SERVICES_MAX` services. Deriving the batch from the current time rotates through all
    # services without keeping any state between passes.
    batch_offset = int(view.now / INTERVAL_S) * SERVICES_MAX
    plan = _plan_moves(view, moves_max=1, batch_offset=batch_offset)
    view.schedule_reconcile(view.now + INTERVAL_S)
    return [plan.transaction] if plan.moves else []


def _plan_moves(view: ClusterView, moves_max: int, batch_offset: int | None = None) -> RebalancePlan:
    """Ask the scheduler which tasks would be better placed on other nodes, and request their eviction.

    With a `batch_offset`, only `SERVICES_MAX` services are examined, starting at that position.
    """
    # The plans show which services are still starting or stopping tasks.
    plans = ReconcilePlans.build(view)
    capacity = build_allocations(view, plans).build_cluster_capacity(view)

    # Pair each movable service's placement requirements with the tasks that could move.
    candidates = []
    for plan in _round_robin_batch(plans.services, batch_offset):
        if _may_move(view, plan):
            service = plan.service
            request = build_placement_request(service.id, service.spec.template, service.spec)
            candidates.append((request, _find_movable_tasks(view, plan)))
    moves = find_rebalancing_moves(capacity, candidates, moves_max)

    # A move is only a request. Later reconcile passes start the replacement and then stop the old task.
    evictions = [request_eviction(view.state.tasks[move.task], f"{REASON} ({move.why})", move.target) for move in moves]
    transactions = batch_transactions(evictions, f"rebalance: {len(moves)} tasks will move")
    if not transactions:
        return RebalancePlan(moves, Transaction((), (), reason="the cluster is balanced"))
    # `MOVES_MAX` evictions normally fit into one transaction. If they do not, the rest are left to a later request.
    return RebalancePlan(moves, transactions[0])


def _round_robin_batch(plans: dict[ServiceId, ServicePlan], offset: int | None) -> list[ServicePlan]:
    """Return `SERVICES_MAX` plans starting at `offset` and wrapping around, or all plans if `offset` is None."""
    all_plans = list(plans.values())
    if offset is None or len(all_plans) <= SERVICES_MAX:
        return all_plans
    start = offset % len(all_plans)
    rotated_plans = all_plans[start:] + all_plans[:start]
    return rotated_plans[:SERVICES_MAX]


def _may_move(view: ClusterView, plan: ServicePlan) -> bool:
    """Return whether rebalancing may move the service's tasks."""
    spec = plan.service.spec
    if plan.stops or plan.vacancies or plan.report.lines:
        # The service is still starting or stopping tasks, or has a problem.
        return False
    if plan.is_global or spec.template.pod:
        # A global task is bound to its node, and a pod member cannot move without the rest of its pod.
        return False
    if view.requires_stop_first(plan.service):
        # The old task would have to stop before the new one starts, which means downtime.
        return False
    # A bin-packed service is concentrated on few nodes on purpose.
    return spec.placement.strategy is not PlacementStrategy.BINPACK


def _find_movable_tasks(view: ClusterView, plan: ServicePlan) -> MovableTasks:
    """Return the service's movable tasks by node, oldest first."""
    tasks_by_node: dict[NodeId, list[TaskId]] = {}
    for record in view.tasks_of(plan.service.id):
        if record.should_run and not record.eviction_reason and record.readiness is TaskReadiness.READY:
            tasks_by_node.setdefault(record.task.node, []).append(record.id)
    return tasks_by_node
