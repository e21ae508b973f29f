"""Place tasks on nodes, or explain why each node rejects them.

`ClusterCapacity` is the ledger for a series of placements and updates the node accounts incrementally. For a request's
first task the rules narrow the nodes down one by one. Only if an identical request follows are the candidates ordered,
and that order is kept until anything else changes. Results of fixed filters are cached across requests.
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
RULES = SchedulerRules(FILTERS, SCORES, allocators=(allocate_devices,))


class SuccessfulPlacement(Struct, frozen=True):
    """A successful placement: the chosen node and the resources reserved on it."""

    node: NodeId
    request: PlacementRequest
    """The request as booked, with its allocated devices."""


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

    def order(node: SchedulerNode) -> tuple[bool, Rank]:
        return prepared.rejection_reason(node) is not None, prepared.rank(node)

    return [_verdict(prepared, node) for node in sorted(cluster.nodes.values(), key=order)]


def _verdict(prepared: PreparedRules, node: SchedulerNode) -> NodeVerdict:
    rules = []
    for rule, node_filter in prepared.filters:
        reason = node_filter.refusal(node)
        rules.append(RuleVerdict(rule_display_name(rule), reason is not None, reason or "fits"))
    for score, scorer in prepared.scores:
        rules.append(RuleVerdict(rule_display_name(score), False, scorer.explain(node), scorer.value(node)))
    return NodeVerdict(node.id, node.name, not any(rule.refused for rule in rules), tuple(rules))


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
        return Unplaceable(reasons, NO_NODE)

    # The nodes that passed the most filters came closest to fitting.
    deciding_rule, _ = prepared.filters[furthest_position]
    return Unplaceable(reasons, rule_display_name(deciding_rule))


_FixedFilterKey = tuple[tuple[Constraint, ...], str, tuple[str, ...] | None, tuple[Toleration, ...], bool]
"""The parts of a request that fixed filters depend on."""


class ClusterCapacity:
    """The scheduler's ledger of node resources, updated as tasks are placed and released."""

    def __init__(self, nodes: Iterable[SchedulerNode], rules: SchedulerRules = RULES) -> None:
        self.cluster = ClusterTopology(nodes)
        self._rules = rules
        self._open_nodes_cache: dict[_FixedFilterKey, list[SchedulerNode]] = {}
        self._request: PlacementRequest | None = None
        self._candidates: CandidateNodeQueue | None = None

    def assign(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> None:
        """Reserve an existing task's resources on its node. Unknown nodes are ignored."""
        if account := self.cluster.nodes.get(node):
            self.cluster.update_reservations(account, request, 1, leaving)
            self._candidates = None

    def release(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> None:
        """Release a task's reserved resources on its node."""
        if account := self.cluster.nodes.get(node):
            assert account.tasks > 0, f"released more tasks than were assigned to {account.name}"
            self.cluster.update_reservations(account, request, -1, leaving)
            # A release improves scores, which the queue's lazy re-ranking would not notice.
            self._candidates = None

    def place(self, request: PlacementRequest) -> SuccessfulPlacement | Unplaceable:
        """Find the best node for one task and assign the task to it."""
        if placed := self.try_place(request):
            return placed
        nodes = sorted(self.cluster.nodes.values(), key=lambda candidate: (candidate.name, candidate.id))
        return collect_rejections(self.prepare_filters(request), nodes)

    def try_place(self, request: PlacementRequest) -> SuccessfulPlacement | None:
        """Place a task on the best node, or return None. Faster than `place`, which collects reasons."""
        if self._request is not request and self._request != request:
            self._candidates = None
            best = self._find_best_node(request)
        else:
            best = self._ensure_queue(request).best_node()
        self._request = request
        if best is None:
            return None
        placed = self._reserve(best, request)
        if self._candidates is not None:
            self._candidates.rerank_after_placement()
        return placed

    def place_on(self, node: NodeId, request: PlacementRequest) -> SuccessfulPlacement | Unplaceable:
        """Place a task on the given node if it passes the filters."""
        account = self.cluster.nodes.get(node)
        if account is None:
            return Unplaceable({node: "is not a member"})
        rejection = collect_rejections(self.prepare_filters(request), [account])
        if rejection.reasons:
            return rejection
        self._candidates = None
        return self._reserve(account, request)

    def reserve(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> PlacementRequest:
        """Reserve a task's resources on a node without running filters, and return the request to pass to `release`."""
        self._candidates = None
        return self._reserve(self.cluster.nodes[node], request, leaving).request

    def _reserve(self, node: SchedulerNode, request: PlacementRequest, leaving: bool = False) -> SuccessfulPlacement:
        """Allocate the task's devices on the node and book it there."""
        allocated: dict[str, tuple[str, ...]] = {}
        for allocate in self._rules.allocators:
            allocated.update(allocate(request, node, self.cluster))
        if allocated:
            request = replace(request, allocated=allocated)
        self.cluster.update_reservations(node, request, 1, leaving)
        return SuccessfulPlacement(node.id, request)

    def prepare_filters(self, request: PlacementRequest) -> PreparedRules:
        """Prepare a task's scheduling filters for repeated checks, which reflect later reservations."""
        return PreparedRules.for_request(request, self.cluster, SchedulerRules(self._rules.filters, ()))

    def _find_best_node(self, request: PlacementRequest) -> SchedulerNode | None:
        """Narrow the nodes down rule by rule. For a single task, that is cheaper than building a queue."""
        prepared = PreparedRules.for_request(request, self.cluster, self._rules)
        nodes = self._open_nodes(request, prepared)
        for _, node_filter in prepared.filters:
            if not node_filter.fixed:
                refusal = node_filter.refusal
                nodes = [node for node in nodes if refusal(node) is None]
        for _, scorer in prepared.scores:
            if len(nodes) < 2:
                break
            values = [scorer.value(node) for node in nodes]
            best_value = min(values)
            if values.count(best_value) < len(values):
                nodes = [node for node, value in zip(nodes, values, strict=True) if value == best_value]
        # The nodes are still ordered by name and id, so ties are broken as in `CandidateNodeQueue`.
        return nodes[0] if nodes else None

    def _ensure_queue(self, request: PlacementRequest) -> CandidateNodeQueue:
        if self._candidates is None:
            prepared = PreparedRules.for_request(request, self.cluster, self._rules)
            self._candidates = CandidateNodeQueue(prepared, self._open_nodes(request, prepared), self.cluster)
        return self._candidates

    def _open_nodes(self, request: PlacementRequest, prepared: PreparedRules) -> list[SchedulerNode]:
        """Return the nodes that pass all fixed filters, ordered by name and id."""
        placement = request.placement
        # This key must have every field that a fixed filter reads, or a request would get another one's nodes.
        requirements = (
            placement.constraints,
            placement.platform,
            placement.architectures,
            placement.tolerations,
            request.is_global,
        )
        if requirements not in self._open_nodes_cache:
            fixed_filters = [node_filter for _, node_filter in prepared.filters if node_filter.fixed]
            nodes = sorted(self.cluster.nodes.values(), key=lambda node: (node.name, node.id))
            self._open_nodes_cache[requirements] = [node for node in nodes if not is_refused(node, fixed_filters)]
        return self._open_nodes_cache[requirements]
