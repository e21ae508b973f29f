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
"""A heap entry. Its rank ends with the unique node id, so comparisons never reach the node object."""


class CandidateNodeQueue:
    """The nodes that can run one kind of task, ordered so that the best is found quickly after each placement.

    Nodes are grouped into cells. A cell holds the nodes that are in the same topology domains, such as zone and rack,
    so that per-domain scores are equal within it. Each cell is a heap of nodes, and the cells form a second heap.
    """

    def __init__(self, prepared: PreparedRules, nodes: Iterable[SchedulerNode], cluster: ClusterTopology) -> None:
        """Build the heaps. `nodes` must already have passed the static filters, whose results never change.

        A "domain" is one value of a node attribute (the topology key), such as one zone. Lower scores are better.
        """
        # Collect the topology keys, and the per-node scores. Only those scores can differ within a cell.
        topology_keys = set[str]()
        self._scorers: list[NodeScorer] = []
        self._node_level_scores: list[Callable[[SchedulerNode], float]] = []
        for _, scorer in prepared.scores:
            topology_keys.update(scorer.topology_keys)
            self._scorers.append(scorer)
            if NODE_ID in scorer.topology_keys:
                # A score that mixes per-node and per-zone terms provides its per-node terms separately.
                self._node_level_scores.append(scorer.node_level_value or scorer.value)

        # A per-node filter removes single nodes from a cell. A per-domain filter accepts or rejects a whole cell.
        self._node_filters: list[NodeFilter] = []
        self._domain_filters: list[NodeFilter] = []
        for _, node_filter in prepared.filters:
            if node_filter.is_static:
                continue
            topology_keys.add(node_filter.topology_key)
            if node_filter.topology_key == NODE_ID:
                self._node_filters.append(node_filter)
            else:
                self._domain_filters.append(node_filter)

        # Group the nodes into cells, and order the cells by the rank of their best node.
        domain_maps = [cluster.attribute_by_node(topology_key) for topology_key in sorted(topology_keys - {NODE_ID})]
        self._cells = self._make_cells(nodes, domain_maps)
        self._cell_heap: list[tuple[Rank, int]] = []
        """A heap of (rank of the cell's best node, index of the cell)."""
        for cell_index, cell in enumerate(self._cells):
            heapq.heapify(cell)
            rank = self._rank_cell(cell_index)
            if rank is not None:
                self._cell_heap.append((rank, cell_index))
        heapq.heapify(self._cell_heap)

    def best_node(self) -> SchedulerNode | None:
        """Return the best node that accepts the task, or None."""
        # The heap holds each cell (nodes with the same zone, rack and so on) under a rank that may be outdated.
        # A placement can worsen the rank of other cells in the same domain, but never improves one. So it is enough to
        # refresh the rank of the top cell until it is current.
        while self._cell_heap:
            rank, cell_index = self._cell_heap[0]
            current_rank = self._rank_cell(cell_index)
            if current_rank is None:  # no node of this cell accepts the task any more
                heapq.heappop(self._cell_heap)
            elif current_rank != rank:
                heapq.heapreplace(self._cell_heap, (current_rank, cell_index))
            else:
                _, node = self._cells[cell_index][0]  # the top of the cell's own heap is its best node
                return node
        return None

    def rerank_after_placement(self) -> None:
        """Re-rank the node that `best_node` returned after a task was assigned to it."""
        # That node is first in the best cell. Remove it if it accepts no further task, or else re-sort it.
        _, cell_index = self._cell_heap[0]
        cell = self._cells[cell_index]
        _, node = cell[0]
        if is_refused(node, self._node_filters):
            heapq.heappop(cell)
        else:
            heapq.heapreplace(cell, self._build_entry(node))

        # Do the same for its cell in the heap of cells.
        rank = self._rank_cell(cell_index)
        if rank is None:
            heapq.heappop(self._cell_heap)
        else:
            heapq.heapreplace(self._cell_heap, (rank, cell_index))

    def _make_cells(
        self, nodes: Iterable[SchedulerNode], domain_maps: list[Mapping[NodeId, str]]
    ) -> list[list[_Entry]]:
        """Group the nodes that pass the per-node filters into cells of nodes with the same topology domains."""
        cells: dict[tuple[str, ...], list[_Entry]] = defaultdict(list)
        for node in nodes:
            if not is_refused(node, self._node_filters):
                domains = [domain_by_node[node.id] for domain_by_node in domain_maps]
                cells[tuple(domains)].append(self._build_entry(node))
        return list(cells.values())

    def _build_entry(self, node: SchedulerNode) -> _Entry:
        """Return the node's entry for its cell's heap, ranked by the per-node scores, then by name and id."""
        values = [value(node) for value in self._node_level_scores]
        return (*values, node.name, node.id), node

    def _rank_cell(self, cell_index: int) -> Rank | None:
        """Return the rank of the cell's best node by all scores, or None if no node in the cell accepts the task."""
        cell = self._cells[cell_index]
        if not cell:
            return None
        _, node = cell[0]
        # A per-domain filter gives the same result for all nodes of the cell, so testing one node is enough.
        if is_refused(node, self._domain_filters):
            return None
        values = [scorer.value(node) for scorer in self._scorers]
        return (*values, node.name, node.id)
