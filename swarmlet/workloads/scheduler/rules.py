"""The scheduler's plugin types: filters reject nodes, scores rank them and allocators assign exclusive devices.

A rule is prepared once per request, like `PreFilter` and `PreScore` in Kubernetes, and yields per-node functions. A
rule that does not apply yields nothing and costs nothing.

`ClusterCapacity` relies on these invariants:

- Placing another task of the same request never makes a filter accept a node that it rejected.
- A rule's result for a node changes only when a task is placed on that node or, if `topology_key` names an attribute,
  in its topology domain. The result is then the same for all nodes of the domain.
- A per-domain result never improves when a task of the same request is placed.
"""

from collections.abc import Callable, Iterable, Sequence

from msgspec import Struct

from swarmlet.model.service.placement import NODE_ID
from swarmlet.workloads.scheduler.nodes import AllocatedDevices, ClusterTopology, PlacementRequest, SchedulerNode


class NodeFilter(Struct, frozen=True):
    """A scheduling filter prepared for one task, to be evaluated per node."""

    refusal: Callable[[SchedulerNode], str | None]
    """Returns a human-readable reason for rejecting the node, or None."""
    topology_key: str = NODE_ID
    """The node attribute, such as the zone, whose nodes all get the same result. By default each node has its own."""
    is_static: bool = False
    """Whether the result stays the same as tasks are placed, so that it can be cached."""


class NodeScorer(Struct, frozen=True):
    """A scheduling score prepared for one task, to be evaluated per node."""

    value: Callable[[SchedulerNode], float]
    """Returns the node's score; lower is better."""
    explain: Callable[[SchedulerNode], str]
    """Returns a human-readable explanation of the value."""
    topology_keys: tuple[str, ...] = (NODE_ID,)
    """The node attributes, such as the zone, by which the score groups nodes when it counts their tasks."""
    node_level_value: Callable[[SchedulerNode], float] | None = None
    """For a score that mixes per-node and per-zone terms: returns only the terms that depend on the node itself."""


Filter = Callable[[PlacementRequest, ClusterTopology], Iterable[NodeFilter]]
"""A rule that prepares the per-node checks for one task. It yields none if it does not apply to the task."""
Score = Callable[[PlacementRequest, ClusterTopology], Iterable[NodeScorer]]
"""A rule that prepares the per-node scores for one task. It yields none if it does not apply to the task."""
Allocator = Callable[[PlacementRequest, SchedulerNode, ClusterTopology], AllocatedDevices]
"""Chooses the ids of the devices that a task gets on a node. They stay reserved until the task is gone."""


class SchedulerRules(Struct, frozen=True):
    """A set of scheduler filters, scores and allocators."""

    filters: Sequence[Filter]
    """In evaluation order: the first rejection is reported."""
    scores: Sequence[Score]
    """In priority order: a later score only breaks ties."""
    allocators: Sequence[Allocator] = ()


def rule_display_name(rule: Filter | Score) -> str:
    """Return a rule's user-visible name, derived from its function name."""
    return rule.__name__.replace("_", "-")


def is_refused(node: SchedulerNode, filters: Iterable[NodeFilter]) -> bool:
    """Return whether any of the filters rejects the node."""
    return any(node_filter.refusal(node) is not None for node_filter in filters)


Rank = tuple[float | str, ...]
"""The sort key of a node: its scores, then name and id."""


class PreparedRules(Struct, frozen=True):
    """The filters and scores that apply to one placement request."""

    filters: Sequence[tuple[Filter, NodeFilter]]
    """The per-node checks in evaluation order, each with the rule that produced it, whose name is shown to users."""
    scores: Sequence[tuple[Score, NodeScorer]]

    @classmethod
    def for_request(cls, request: PlacementRequest, cluster: ClusterTopology, rules: SchedulerRules) -> "PreparedRules":
        """Prepare each scheduling filter and score for one task's placement request."""
        filters = []
        for filter_rule in rules.filters:
            for node_filter in filter_rule(request, cluster):
                filters.append((filter_rule, node_filter))
        scores = []
        for score_rule in rules.scores:
            for scorer in score_rule(request, cluster):
                scores.append((score_rule, scorer))
        return cls(filters, scores)

    @property
    def depends_on_other_nodes(self) -> bool:
        """Whether any filter's result for a node depends on tasks on other nodes."""
        return any(node_filter.topology_key != NODE_ID for _rule, node_filter in self.filters)

    def rejection_reason(self, node: SchedulerNode) -> str | None:
        """Return the first filter's reason for rejecting the node, or None."""
        for _rule, node_filter in self.filters:
            reason = node_filter.refusal(node)
            if reason is not None:
                return reason
        return None

    def rank(self, node: SchedulerNode) -> Rank:
        """Return the node's sort key; lower is better."""
        return (*[scorer.value(node) for _rule, scorer in self.scores], node.name, node.id)
