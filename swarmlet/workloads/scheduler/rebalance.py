"""Find a few task moves that rebalance the cluster, using the scheduler's own rules.

A task moves only for a lasting reason (a preference, spreading or distant data), never for a cached image or slightly
more capacity. With the task removed, the target must be strictly better than its current node, so moves never oscillate
and a balanced cluster has none. Bin-packed services are not moved for tighter packing.
"""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.workloads.scheduler.nodes import PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.placement import RULES, ClusterCapacity
from swarmlet.workloads.scheduler.rules import PreparedRules, SchedulerRules, rule_display_name
from swarmlet.workloads.scheduler.scores import REBALANCING_SCORES

SOURCE_NODES_MAX = 3
"""The number of a service's worst-ranked nodes from which a move is attempted."""
_REBALANCING_RULES = SchedulerRules(RULES.filters, REBALANCING_SCORES)


class TaskMove(Struct, frozen=True):
    """A proposed move of a task from one node to another."""

    task: TaskId
    source: NodeId
    target: NodeId
    why: str
    """A description of the score that favours the target, with its value on both nodes."""


MovableTasks = Mapping[NodeId, Sequence[TaskId]]
"""A service's movable tasks by node. The last task in a node's list is moved first."""


def find_rebalancing_moves(
    ledger: ClusterCapacity, services: Sequence[tuple[PlacementRequest, MovableTasks]], moves_max: int
) -> list[TaskMove]:
    """Return up to `moves_max` task moves that balance the nodes, and apply them to the nodes' reservations."""
    moves: list[TaskMove] = []
    for request, movable in services:
        unmoved_tasks = {node: list(tasks) for node, tasks in movable.items() if tasks}
        while unmoved_tasks and len(moves) < moves_max:
            move = _make_next_move(ledger, request, unmoved_tasks)
            if move is None:
                break
            moves.append(move)
            unmoved_tasks[move.source].pop()
            if not unmoved_tasks[move.source]:
                del unmoved_tasks[move.source]
    return moves


def _make_next_move(
    ledger: ClusterCapacity, request: PlacementRequest, movable: dict[NodeId, list[TaskId]]
) -> TaskMove | None:
    """Move one task off one of the service's worst-ranked nodes in the ledger. Return None if no move helps."""
    prepared = PreparedRules.for_request(request, ledger.cluster, _REBALANCING_RULES)
    nodes = ledger.cluster.nodes
    sources = [nodes[id_] for id_ in movable if id_ in nodes]
    worst_first = sorted(sources, key=prepared.rank, reverse=True)
    for source in worst_first[:SOURCE_NODES_MAX]:
        # Take the task off its node before comparing. Otherwise it would count against whichever node it is on, so that
        # an equally good node would look better and the task would move back and forth.
        ledger.release(source.id, request)
        target = _find_better_node(ledger, request, prepared, source)
        if target is not None:
            why = _explain_move(prepared, source, target)
            ledger.assign(target.id, request)
            return TaskMove(movable[source.id][-1], source.id, target.id, why)
        ledger.assign(source.id, request)  # no node is better, so put the task back
    return None


def _find_better_node(
    ledger: ClusterCapacity, request: PlacementRequest, prepared: PreparedRules, source: SchedulerNode
) -> SchedulerNode | None:
    """Return the node that the scheduler would choose for the task, if it scores strictly better than `source`."""
    # This placement is only a trial to learn the scheduler's choice, so it is released again at once.
    placed = ledger.try_place(request)
    if placed is None:
        return None
    ledger.release(placed.node, placed.request)
    target = ledger.cluster.nodes[placed.node]
    return target if _score_values(prepared, target) < _score_values(prepared, source) else None


def _score_values(prepared: PreparedRules, node: SchedulerNode) -> list[float]:
    """Return a node's scores, the most important first. Lower is better, so the lists can be compared with `<`."""
    return [scorer.value(node) for _, scorer in prepared.scores]


def _explain_move(prepared: PreparedRules, source: SchedulerNode, target: SchedulerNode) -> str:
    """Describe the most important score by which `target` is better than `source`."""
    for score, scorer in prepared.scores:
        if scorer.value(target) < scorer.value(source):
            return (
                f"{rule_display_name(score)}: {scorer.explain(target)} there, {scorer.explain(source)} here without it"
            )
    raise AssertionError("a move has a reason")
