"""Preemption: choose a minimal set of lower-priority tasks to stop so that a task fits.

All victims are on one node, and the task must then pass every filter there. The highest victim priority is as low as
possible across all nodes, and no victim can be spared. Fewer victims are preferred, then smaller ones. As in
Kubernetes, the survivors are found by adding tasks back one by one.

Results are cached per node for identical requests until that node's reservations change.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.workloads.scheduler.nodes import PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.placement import ClusterCapacity
from swarmlet.workloads.scheduler.rules import PreparedRules


class PreemptionCandidate(Struct, frozen=True):
    """A running task that is a candidate for preemption."""

    task: TaskId
    request: PlacementRequest


class PreemptionPlan(Struct, frozen=True):
    """A node and the tasks to preempt on it."""

    node: NodeId
    victims: tuple[PreemptionCandidate, ...]


_Cost = tuple[int, int, float, str, str]
"""The cost of a preemption, compared field by field; lower is better.

The fields are the highest victim priority, the number of victims, their share of the node's resources, and the node's
name and id as tie-breakers.
"""


class _NodeResult(Struct, frozen=True):
    """The cached result of the search for victims on one node."""

    reservation_version: int
    """The node's `reservation_version` after the search. The result is valid while that is unchanged."""
    cost: _Cost | None
    """None if preemption cannot help on this node."""
    victims: tuple[PreemptionCandidate, ...]


class Preemption:
    """A search for lower-priority tasks to preempt. It does not change the nodes' reservations."""

    def __init__(
        self, ledger: ClusterCapacity, candidates_by_node: Mapping[NodeId, Sequence[PreemptionCandidate]]
    ) -> None:
        """Prepare a search among `candidates_by_node`, whose tasks must all have reservations in the ledger.

        The mapping is not copied, so the caller can remove tasks from it once they are preempted.
        """
        self._ledger = ledger
        self._candidates_by_node = candidates_by_node
        self._cached_request: PlacementRequest | None = None
        """The request to which the cached results belong."""
        self._results: dict[NodeId, _NodeResult] = {}
        self.searched_node_count = 0
        """The number of nodes searched so far, by which the caller limits the work per reconcile pass."""

    def find_victims(self, request: PlacementRequest, required_node: NodeId | None = None) -> PreemptionPlan | None:
        """Return the cheapest set of tasks whose preemption makes the request fit, or None if there is none.

        With `required_node`, only that node is searched.
        """
        filters = self._ledger.prepare_filters(request)
        # The cached results apply to one request only. They are also unusable with zone-wide affinities, because a
        # node's result then depends on the tasks of other nodes.
        if self._cached_request != request or filters.depends_on_other_nodes:
            self._results.clear()
            self._cached_request = request

        best_cost: _Cost | None = None
        best_plan = None
        node_ids = [required_node] if required_node else self._candidates_by_node
        for node_id in node_ids:
            result = self._search_node(node_id, request, filters)
            if result is None or result.cost is None:
                continue
            if best_cost is None or result.cost < best_cost:
                best_cost = result.cost
                best_plan = PreemptionPlan(node_id, result.victims)
        return best_plan

    def _search_node(self, node_id: NodeId, request: PlacementRequest, filters: PreparedRules) -> _NodeResult | None:
        """Return the cheapest victims on one node, from the cache if its reservations are unchanged."""
        node = self._ledger.cluster.nodes.get(node_id)
        cached_result = self._results.get(node_id)
        if node is None:  # the ledger does not know this node, so there is nothing to search
            return cached_result
        if cached_result is not None and cached_result.reservation_version == node.reservation_version:
            return cached_result

        node_tasks = self._candidates_by_node.get(node_id, ())
        # Only strictly lower priorities may be preempted. Otherwise two services of equal priority would preempt each
        # other forever.
        candidates = [task for task in node_tasks if task.request.priority < request.priority]
        victims: tuple[PreemptionCandidate, ...] = ()
        if candidates:
            self.searched_node_count += 1
            victims = _NodeSearch(self._ledger, node, filters).find_victims(candidates)
        cost = (*_cost(victims, node), node.name, node.id) if victims else None
        # The search releases and reassigns tasks on trial, which increments the node's version. So the version is read
        # after the search.
        self._results[node_id] = _NodeResult(node.reservation_version, cost, victims)
        return self._results[node_id]


class _NodeSearch(Struct, frozen=True):
    """The search for victims on one node.

    It releases tasks from the ledger on trial, checks whether the new task fits, and then restores the ledger. Replicas
    share one request object, so `id(request)` identifies tasks that need not be tried again.
    """

    ledger: ClusterCapacity
    node: SchedulerNode
    filters: PreparedRules

    def find_victims(self, candidates: list[PreemptionCandidate]) -> tuple[PreemptionCandidate, ...]:
        """Return the tasks to preempt; empty if the new task fits already, or if preempting all would not help."""
        if self._fits():
            return ()

        # The task ids break ties, so that the choice is deterministic.
        def rank(victims: tuple[PreemptionCandidate, ...]) -> tuple[tuple[int, int, float], list[TaskId]]:
            return _cost(victims, self.node), [victim.task for victim in victims]

        # Try the lowest priority first. Tasks of a higher priority become victims only if preempting all tasks of lower
        # priorities does not free enough.
        for priority in sorted({candidate.request.priority for candidate in candidates}):
            at_priority = [candidate for candidate in candidates if candidate.request.priority == priority]
            if single_victim := self._find_single_victim(at_priority):
                return single_victim
            up_to_priority = [candidate for candidate in candidates if candidate.request.priority <= priority]
            if victim_sets := self._find_victim_sets(up_to_priority):
                return min(victim_sets, key=rank)
        return ()

    def _find_single_victim(self, candidates: Iterable[PreemptionCandidate]) -> tuple[PreemptionCandidate, ...]:
        """Return the smallest task whose preemption alone makes the new task fit; empty if there is none."""
        smallest_first = sorted(
            candidates, key=lambda candidate: (_resource_share(candidate, self.node), candidate.task)
        )
        tried_request_ids: set[int] = set()
        for candidate in smallest_first:
            # Tasks with the same request object, such as replicas, free the same resources. Trying one is enough.
            if id(candidate.request) in tried_request_ids:
                continue
            tried_request_ids.add(id(candidate.request))

            self._release([candidate])
            fits = self._fits()
            self._assign([candidate])
            if fits:
                return (candidate,)
        return ()

    def _find_victim_sets(self, candidates: list[PreemptionCandidate]) -> list[tuple[PreemptionCandidate, ...]]:
        """Return alternative sets of victims, none of which contains a task that could be spared.

        Each set is found by releasing all candidates and then adding back as many as possible, in a different order.
        The result is empty if the new task does not fit even without any of the candidates.
        """
        victim_sets: list[tuple[PreemptionCandidate, ...]] = []
        for ordered_candidates in _list_add_back_orders(candidates, self.node):
            self._release(ordered_candidates)
            if not self._fits():
                self._assign(ordered_candidates)
                break
            victims = self._add_back(ordered_candidates)
            self._assign(victims)  # the search must leave the ledger unchanged
            victim_sets.append(victims)
        return victim_sets

    def _add_back(self, ordered_candidates: list[PreemptionCandidate]) -> tuple[PreemptionCandidate, ...]:
        """Add the released tasks back one by one while the new task still fits. Return those that had to stay out."""
        victims = []
        refused_request_ids: set[int] = set()
        for candidate in ordered_candidates:
            # Once a task cannot be added back, neither can an identical one.
            if id(candidate.request) not in refused_request_ids:
                self._assign([candidate])
                if self._fits():
                    continue
                self._release([candidate])
                refused_request_ids.add(id(candidate.request))
            victims.append(candidate)
        return tuple(victims)

    def _fits(self) -> bool:
        """Return whether the node accepts the new task with its current reservations."""
        return self.filters.rejection_reason(self.node) is None

    def _release(self, candidates: Iterable[PreemptionCandidate]) -> None:
        for candidate in candidates:
            self.ledger.release(self.node.id, candidate.request)

    def _assign(self, candidates: Iterable[PreemptionCandidate]) -> None:
        for candidate in candidates:
            self.ledger.assign(self.node.id, candidate.request)


def _list_add_back_orders(
    candidates: list[PreemptionCandidate], node: SchedulerNode
) -> list[list[PreemptionCandidate]]:
    """Return the orders in which to try sparing tasks: highest priority first, then smallest or largest first."""

    def sort(size_sign: int) -> list[PreemptionCandidate]:
        return sorted(
            candidates,
            key=lambda candidate: (
                -candidate.request.priority,
                size_sign * _resource_share(candidate, node),
                candidate.task,
            ),
        )

    small_first = sort(size_sign=1)
    large_first = sort(size_sign=-1)
    return [small_first] if small_first == large_first else [small_first, large_first]


def _cost(victims: Sequence[PreemptionCandidate], node: SchedulerNode) -> tuple[int, int, float]:
    """Return the victims' highest priority, their number, and their total share of the node's resources."""
    highest_priority = max(victim.request.priority for victim in victims)
    return highest_priority, len(victims), sum(_resource_share(victim, node) for victim in victims)


def _resource_share(candidate: PreemptionCandidate, node: SchedulerNode) -> float:
    """Return the sum of the shares of the node's CPUs and memory that a task reserves."""
    reserved = candidate.request.reservations
    capacity = node.capacity
    if capacity is None:
        return 0.0
    cpu_share = reserved.cpus / capacity.cpus if capacity.cpus else 0.0
    memory_share = reserved.memory_bytes / capacity.memory_bytes if capacity.memory_bytes else 0.0
    return cpu_share + memory_share
