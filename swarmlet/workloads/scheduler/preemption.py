"""Preemption: choose a minimal set of lower-priority tasks to stop so that a task fits.

All victims are on one node, and the task must then pass every filter there. The highest victim priority is as low as
possible across all nodes, and no victim can be spared. Fewer victims are preferred, then smaller ones. As in
Kubernetes, the survivors are found by adding tasks back one by one.

Results are cached per node for identical requests until that node's bookings change.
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
"""The highest victim priority, the victim count, their reserved share, and the node's name and id."""


class _NodeResult(Struct, frozen=True):
    bookings: int
    """The node's booking counter for which this result is valid."""
    cost: _Cost | None
    """None if preemption cannot help on this node."""
    victims: tuple[PreemptionCandidate, ...]


class Preemption:
    """A search for lower-priority tasks to preempt. It does not change the nodes' reservations."""

    def __init__(self, ledger: ClusterCapacity, residents: Mapping[NodeId, Sequence[PreemptionCandidate]]) -> None:
        """`residents` is a live mapping of the candidate tasks by node; all must be booked in the ledger."""
        self._ledger = ledger
        self._residents = residents
        self._request: PlacementRequest | None = None
        self._results: dict[NodeId, _NodeResult] = {}
        self.searched = 0
        """The number of node searches so far."""

    def find_victims(self, request: PlacementRequest, only: NodeId | None = None) -> PreemptionPlan | None:
        """Return the cheapest victims that make room, on any node or on `only`; None if there are none."""
        filters = self._ledger.prepare_filters(request)
        # With affinities, a node's result can change although its own bookings have not.
        if self._request != request or filters.depends_on_other_nodes:
            self._results.clear()
            self._request = request

        best_cost: _Cost | None = None
        best_plan = None
        node_ids = [only] if only else self._residents
        for id_ in node_ids:
            result = self._search_node(id_, request, filters)
            if result is None or result.cost is None:
                continue
            if best_cost is None or result.cost < best_cost:
                best_cost = result.cost
                best_plan = PreemptionPlan(id_, result.victims)
        return best_plan

    def _search_node(self, id_: NodeId, request: PlacementRequest, filters: PreparedRules) -> _NodeResult | None:
        node = self._ledger.cluster.nodes.get(id_)
        cached_result = self._results.get(id_)
        if node is None or (cached_result is not None and cached_result.bookings == node.bookings):
            return cached_result

        residents = self._residents.get(id_, ())
        # Strictly lower, or services of equal priority would preempt each other forever.
        candidates = [resident for resident in residents if resident.request.priority < request.priority]
        victims: tuple[PreemptionCandidate, ...] = ()
        if candidates:
            self.searched += 1
            victims = _Search(self._ledger, node, filters).victims(candidates)
        cost = (*_cost(victims, node), node.name, node.id) if victims else None
        # Read the counter only now, because the search's trial releases advance it too.
        self._results[id_] = _NodeResult(node.bookings, cost, victims)
        return self._results[id_]


class _Search(Struct, frozen=True):
    """The victim search on one node. Once a task has been ruled out, identical ones are skipped."""

    ledger: ClusterCapacity
    node: SchedulerNode
    filters: PreparedRules

    def victims(self, candidates: list[PreemptionCandidate]) -> tuple[PreemptionCandidate, ...]:
        """Return the tasks to preempt; empty if the task fits already or would not fit without them all."""
        if self._fits():
            return ()

        def rank(victims: tuple[PreemptionCandidate, ...]) -> tuple[tuple[int, int, float], list[TaskId]]:
            return _cost(victims, self.node), [victim.task for victim in victims]

        # A priority is touched only if all the lower ones together do not make room.
        for priority in sorted({candidate.request.priority for candidate in candidates}):
            at_priority = [candidate for candidate in candidates if candidate.request.priority == priority]
            if single_victim := self._find_single_victim(at_priority):
                return single_victim
            up_to_priority = [candidate for candidate in candidates if candidate.request.priority <= priority]
            if victim_sets := self._find_victim_sets(up_to_priority):
                return min(victim_sets, key=rank)
        return ()

    def _find_single_victim(self, residents: Iterable[PreemptionCandidate]) -> tuple[PreemptionCandidate, ...]:
        """Return the smallest task whose preemption alone suffices."""
        smallest_first = sorted(residents, key=lambda resident: (_size(resident, self.node), resident.task))
        tried_requests: set[int] = set()
        for resident in smallest_first:
            if id(resident.request) in tried_requests:
                continue
            tried_requests.add(id(resident.request))

            self._release([resident])
            fits = self._fits()
            self._assign([resident])
            if fits:
                return (resident,)
        return ()

    def _find_victim_sets(self, residents: list[PreemptionCandidate]) -> list[tuple[PreemptionCandidate, ...]]:
        """Return one minimal victim set per add-back order; empty if removing all tasks does not suffice."""
        sets: list[tuple[PreemptionCandidate, ...]] = []
        for order in _orders(residents, self.node):
            self._release(order)
            if not self._fits():
                self._assign(order)
                break
            victims = self._add_back(order)
            self._assign(victims)
            sets.append(victims)
        return sets

    def _add_back(self, order: list[PreemptionCandidate]) -> tuple[PreemptionCandidate, ...]:
        """Add the released tasks back where possible, and return the rest as victims."""
        victims = []
        refused_requests: set[int] = set()
        for resident in order:
            if id(resident.request) not in refused_requests:
                self._assign([resident])
                if self._fits():
                    continue
                self._release([resident])
                refused_requests.add(id(resident.request))
            victims.append(resident)
        return tuple(victims)

    def _fits(self) -> bool:
        return self.filters.rejection_reason(self.node) is None

    def _release(self, residents: Iterable[PreemptionCandidate]) -> None:
        for resident in residents:
            self.ledger.release(self.node.id, resident.request)

    def _assign(self, residents: Iterable[PreemptionCandidate]) -> None:
        for resident in residents:
            self.ledger.assign(self.node.id, resident.request)


def _orders(residents: list[PreemptionCandidate], node: SchedulerNode) -> list[list[PreemptionCandidate]]:
    """Return the add-back orders: by descending priority, then smallest first or largest first."""

    def sort(size_sign: int) -> list[PreemptionCandidate]:
        return sorted(
            residents,
            key=lambda resident: (-resident.request.priority, size_sign * _size(resident, node), resident.task),
        )

    small_first = sort(1)
    large_first = sort(-1)
    return [small_first] if small_first == large_first else [small_first, large_first]


def _cost(victims: Sequence[PreemptionCandidate], node: SchedulerNode) -> tuple[int, int, float]:
    highest = max(victim.request.priority for victim in victims)
    return highest, len(victims), sum(_size(victim, node) for victim in victims)


def _size(resident: PreemptionCandidate, node: SchedulerNode) -> float:
    """Return the sum of the shares of the node's CPUs and memory that a task reserves."""
    reserved = resident.request.reservations
    capacity = node.capacity
    if capacity is None:
        return 0.0
    cpu_share = reserved.cpus / capacity.cpus if capacity.cpus else 0.0
    memory_share = reserved.memory_bytes / capacity.memory_bytes if capacity.memory_bytes else 0.0
    return cpu_share + memory_share
