"""Place tasks on nodes, or explain why each node rejects them.

`ClusterCapacity` is the ledger for a series of placements and updates the node accounts incrementally. For a request's
first task the rules narrow the nodes down one by one. Only if an identical request follows are the candidates ordered,
and that order is kept until anything else changes. Results of static filters are cached across requests.
`explain_node_verdicts` gives every rule's verdict on every node.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.service.placement import Constraint, Toleration
from swarmlet.workloads.scheduler.candidates import CandidateNodeQueue
from swarmlet.workloads.scheduler.devices import allocate_devices
from swarmlet.workloads.scheduler.filters import FILTERS
from swarmlet.workloads.scheduler.nodes import ClusterTopology, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.rules import PreparedRules, Rank, SchedulerRules, is_refused, rule_display_name
from swarmlet.workloads.scheduler.scores import SCORES

NO_NODE = "no-node"
"""The rule name that is reported when no filter rejected a node, because there was no node to try."""
RULES = SchedulerRules(FILTERS, SCORES, allocators=(allocate_devices,))


class SuccessfulPlacement(Struct, frozen=True):
    """A successful placement: the chosen node and the resources reserved on it."""

    node: NodeId
    request: PlacementRequest
    """The request with the devices that were allocated to it. Pass this one to `release`."""


class Unplaceable(Struct, frozen=True):
    """A failed placement, with each node's reason for rejecting the task."""

    reasons: Mapping[NodeId, str]
    rule: str = NO_NODE
    """The name of the filter that rejected the nodes which came closest to fitting."""


class RuleVerdict(Struct, frozen=True):
    """The result of one filter or score for one node."""

    rule: str
    refused: bool
    text: str
    value: float | None = None
    """The score (lower is better), or None for a filter."""


class NodeVerdict(Struct, frozen=True):
    """The results of all scheduler rules for one node."""

    node: NodeId
    name: str
    accepted: bool
    rules: tuple[RuleVerdict, ...]


def explain_node_verdicts(request: PlacementRequest, cluster: ClusterTopology) -> list[NodeVerdict]:
    """Evaluate every applicable rule on every node, listing the best node first and rejected ones last."""
    prepared = PreparedRules.for_request(request, cluster, RULES)

    def sort_key(node: SchedulerNode) -> tuple[bool, Rank]:
        return prepared.rejection_reason(node) is not None, prepared.rank(node)

    return [_evaluate_node(prepared, node) for node in sorted(cluster.nodes.values(), key=sort_key)]


def _evaluate_node(prepared: PreparedRules, node: SchedulerNode) -> NodeVerdict:
    """Evaluate every filter and score on one node, without stopping at the first rejection."""
    rules = []
    for rule, node_filter in prepared.filters:
        reason = node_filter.refusal(node)
        rules.append(RuleVerdict(rule_display_name(rule), refused=reason is not None, text=reason or "fits"))
    for score, scorer in prepared.scores:
        name = rule_display_name(score)
        rules.append(RuleVerdict(name, refused=False, text=scorer.explain(node), value=scorer.value(node)))
    is_accepted = not any(rule.refused for rule in rules)
    return NodeVerdict(node.id, node.name, is_accepted, tuple(rules))


def collect_rejections(prepared: PreparedRules, nodes: Iterable[SchedulerNode]) -> Unplaceable:
    """Collect each node's first reason for rejecting the task."""
    reasons: dict[NodeId, str] = {}
    furthest_position = -1
    for node in nodes:
        for position, (_rule, node_filter) in enumerate(prepared.filters):
            reason = node_filter.refusal(node)
            if reason is not None:
                reasons[node.id] = reason
                furthest_position = max(furthest_position, position)
                break
    if not reasons:
        return Unplaceable(reasons, rule=NO_NODE)  # no filter is to blame

    # Name one filter as the overall cause: the one that rejected the nodes which had passed the most filters.
    deciding_rule, _ = prepared.filters[furthest_position]
    return Unplaceable(reasons, rule_display_name(deciding_rule))


_StaticFilterKey = tuple[tuple[Constraint, ...], str, tuple[str, ...] | None, tuple[Toleration, ...], bool]
"""The fields of a request that static filters read: constraints, platform, architectures, tolerations, is_global."""


class ClusterCapacity:
    """The scheduler's ledger of node resources, updated as tasks are placed and released."""

    def __init__(self, nodes: Iterable[SchedulerNode], rules: SchedulerRules = RULES) -> None:
        self.cluster = ClusterTopology(nodes)
        self._rules = rules
        self._eligible_nodes_cache: dict[_StaticFilterKey, list[SchedulerNode]] = {}
        """The nodes that pass the static filters, whose results do not change as tasks are placed."""
        self._previous_request: PlacementRequest | None = None
        """The request that `try_place` saw last, to recognize a series of identical tasks."""
        self._candidate_queue: CandidateNodeQueue | None = None
        """The ranked nodes for such a series. Any reservation or release from outside the series discards it."""

    def assign(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> None:
        """Reserve the resources of an existing task on its node, without running filters. Unknown nodes are ignored.

        A `leaving` task is stopping or about to be replaced. It occupies resources but does not count for spreading.
        """
        if scheduler_node := self.cluster.nodes.get(node):
            self.cluster.update_reservations(scheduler_node, request, count=1, leaving=leaving)
            self._candidate_queue = None

    def release(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> None:
        """Release a task's reserved resources on its node."""
        if scheduler_node := self.cluster.nodes.get(node):
            assert scheduler_node.task_count > 0, f"released more tasks than were assigned to {scheduler_node.name}"
            self.cluster.update_reservations(scheduler_node, request, count=-1, leaving=leaving)
            # The queue assumes that scores only get worse. A release improves them, so the queue must be rebuilt.
            self._candidate_queue = None

    def place(self, request: PlacementRequest) -> SuccessfulPlacement | Unplaceable:
        """Reserve a task's resources on the best node, or return each node's reason for rejecting it."""
        if placed := self.try_place(request):
            return placed
        nodes = sorted(self.cluster.nodes.values(), key=lambda candidate: (candidate.name, candidate.id))
        return collect_rejections(self.prepare_filters(request), nodes)

    def try_place(self, request: PlacementRequest) -> SuccessfulPlacement | None:
        """Place a task on the best node, or return None. Faster than `place`, which collects reasons."""
        # Building a queue of ranked nodes pays off only from the second identical task on. The identity check spares
        # the field-by-field comparison in the common case.
        is_new_request = self._previous_request is not request and self._previous_request != request
        if is_new_request:
            self._candidate_queue = None
            best = self._find_best_node(request)
        else:
            best = self._ensure_queue(request).best_node()
        self._previous_request = request
        if best is None:
            return None
        placed = self._reserve(best, request)
        if self._candidate_queue is not None:  # the node came from the queue, where its rank is now outdated
            self._candidate_queue.rerank_after_placement()
        return placed

    def place_on(self, node: NodeId, request: PlacementRequest) -> SuccessfulPlacement | Unplaceable:
        """Place a task on the given node if it passes the filters."""
        scheduler_node = self.cluster.nodes.get(node)
        if scheduler_node is None:
            return Unplaceable({node: "is not a member"})
        rejection = collect_rejections(self.prepare_filters(request), [scheduler_node])
        if rejection.reasons:
            return rejection
        self._candidate_queue = None
        return self._reserve(scheduler_node, request)

    def reserve(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> PlacementRequest:
        """Allocate devices and reserve resources for a new task on a node, without running filters.

        Returns the request with its allocated devices, which must later be passed to `release`.
        """
        self._candidate_queue = None
        return self._reserve(self.cluster.nodes[node], request, leaving).request

    def _reserve(self, node: SchedulerNode, request: PlacementRequest, leaving: bool = False) -> SuccessfulPlacement:
        """Allocate the task's devices on the node and reserve its resources there."""
        allocated: dict[str, tuple[str, ...]] = {}
        for allocate in self._rules.allocators:
            allocated.update(allocate(request, node, self.cluster))
        if allocated:
            request = replace(request, allocated=allocated)
        self.cluster.update_reservations(node, request, count=1, leaving=leaving)
        return SuccessfulPlacement(node.id, request)

    def prepare_filters(self, request: PlacementRequest) -> PreparedRules:
        """Prepare a task's filters for repeated use. Each check sees the reservations as they are at that time."""
        return PreparedRules.for_request(request, self.cluster, SchedulerRules(self._rules.filters, ()))

    def _find_best_node(self, request: PlacementRequest) -> SchedulerNode | None:
        """Return the best node for a single task, or None. For one task this is cheaper than building a queue."""
        prepared = PreparedRules.for_request(request, self.cluster, self._rules)
        nodes = self._find_eligible_nodes(request, prepared)
        for _, node_filter in prepared.filters:
            if not node_filter.is_static:
                refusal = node_filter.refusal
                nodes = [node for node in nodes if refusal(node) is None]

        # Apply the scores by importance. Each keeps only the nodes that tie for its best value.
        for _, scorer in prepared.scores:
            if len(nodes) < 2:
                break
            values = [scorer.value(node) for node in nodes]
            best_value = min(values)
            do_all_tie = values.count(best_value) == len(values)
            if not do_all_tie:
                nodes = [node for node, value in zip(nodes, values, strict=True) if value == best_value]
        # The nodes are still ordered by name and id, so ties are broken as in `CandidateNodeQueue`.
        return nodes[0] if nodes else None

    def _ensure_queue(self, request: PlacementRequest) -> CandidateNodeQueue:
        """Return the queue of ranked nodes for the request, building it if there is none."""
        if self._candidate_queue is None:
            prepared = PreparedRules.for_request(request, self.cluster, self._rules)
            self._candidate_queue = CandidateNodeQueue(
                prepared, self._find_eligible_nodes(request, prepared), self.cluster
            )
        return self._candidate_queue

    def _find_eligible_nodes(self, request: PlacementRequest, prepared: PreparedRules) -> list[SchedulerNode]:
        """Return the nodes that pass all static filters, ordered by name and id. The result is cached."""
        placement = request.placement
        # The cache key must contain every field that a static filter reads. Otherwise two requests that differ in the
        # missing field would share one list of nodes.
        requirements = (
            placement.constraints,
            placement.platform,
            placement.architectures,
            placement.tolerations,
            request.is_global,
        )
        if requirements not in self._eligible_nodes_cache:
            static_filters = [node_filter for _, node_filter in prepared.filters if node_filter.is_static]
            nodes = sorted(self.cluster.nodes.values(), key=lambda node: (node.name, node.id))
            self._eligible_nodes_cache[requirements] = [node for node in nodes if not is_refused(node, static_filters)]
        return self._eligible_nodes_cache[requirements]
