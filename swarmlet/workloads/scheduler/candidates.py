"""A priority queue of candidate nodes for placing many identical tasks in a row.

A placement changes the scores of its node, and equally those of all nodes in the same topology domain (such as a zone).
Nodes that share all relevant domains form a cell, a heap ordered by node-level scores. The cells form another heap,
ordered by the full rank of their best node. Domain scores never improve, so a stale cell is simply re-ranked when it
reaches the top.

N nodes and T identical tasks cost about N + T·log N.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping

from swarmlet.model.ids import NodeId
from swarmlet.model.service.placement import NODE_ID
from swarmlet.workloads.scheduler.nodes import ClusterTopology, SchedulerNode
from swarmlet.workloads.scheduler.rules import NodeFilter, NodeScorer, PreparedRules, Rank, is_refused

_Entry = tuple[Rank, SchedulerNode]
"""A rank ends with the node id, so there are no ties."""


class CandidateNodeQueue:
    """The feasible nodes for one placement request, ordered by rank."""

    def __init__(self, prepared: PreparedRules, nodes: Iterable[SchedulerNode], cluster: ClusterTopology) -> None:
        """`nodes` must already have passed the fixed filters."""
        topology_keys = set[str]()
        self._scorers: list[NodeScorer] = []
        self._node_values: list[Callable[[SchedulerNode], float]] = []
        for _, scorer in prepared.scores:
            topology_keys.update(scorer.per)
            self._scorers.append(scorer)
            if NODE_ID in scorer.per:
                self._node_values.append(scorer.own or scorer.value)

        self._node_filters: list[NodeFilter] = []
        self._domain_filters: list[NodeFilter] = []
        for _, node_filter in prepared.filters:
            if node_filter.fixed:
                continue
            topology_keys.add(node_filter.per)
            if node_filter.per == NODE_ID:
                self._node_filters.append(node_filter)
            else:
                self._domain_filters.append(node_filter)

        domain_maps = [cluster.attribute_by_node(per) for per in sorted(topology_keys - {NODE_ID})]
        self._cells = self._make_cells(nodes, domain_maps)
        self._best: list[tuple[Rank, int]] = []
        for cell_index, cell in enumerate(self._cells):
            heapq.heapify(cell)
            rank = self._rank(cell_index)
            if rank is not None:
                self._best.append((rank, cell_index))
        heapq.heapify(self._best)

    def best_node(self) -> SchedulerNode | None:
        """Return the best feasible node, or None."""
        while self._best:
            rank, cell_index = self._best[0]
            current_rank = self._rank(cell_index)
            if current_rank is None:
                heapq.heappop(self._best)
            elif current_rank != rank:
                heapq.heapreplace(self._best, (current_rank, cell_index))
            else:
                return self._cells[cell_index][0][1]
        return None

    def rerank_after_placement(self) -> None:
        """Re-rank the node that `best_node` returned after a task was assigned to it."""
        cell_index = self._best[0][1]
        cell = self._cells[cell_index]
        node = cell[0][1]
        if is_refused(node, self._node_filters):
            heapq.heappop(cell)
        else:
            heapq.heapreplace(cell, self._entry(node))
        rank = self._rank(cell_index)
        if rank is None:
            heapq.heappop(self._best)
        else:
            heapq.heapreplace(self._best, (rank, cell_index))

    def _make_cells(
        self, nodes: Iterable[SchedulerNode], domain_maps: list[Mapping[NodeId, str]]
    ) -> list[list[_Entry]]:
        cells: dict[tuple[str, ...], list[_Entry]] = defaultdict(list)
        for node in nodes:
            if not is_refused(node, self._node_filters):
                domains = [domain_by_node[node.id] for domain_by_node in domain_maps]
                cells[tuple(domains)].append(self._entry(node))
        return list(cells.values())

    def _entry(self, node: SchedulerNode) -> _Entry:
        values = [value(node) for value in self._node_values]
        return (*values, node.name, node.id), node

    def _rank(self, cell_index: int) -> Rank | None:
        """Return the full rank of the cell's best node, or None if the cell has no feasible node."""
        cell = self._cells[cell_index]
        if not cell:
            return None
        node = cell[0][1]
        if is_refused(node, self._domain_filters):
            return None
        values = [scorer.value(node) for scorer in self._scorers]
        return (*values, node.name, node.id)
