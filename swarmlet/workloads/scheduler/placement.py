"""The answer to a task that wants a place: the node that it got, or why each node refuses it.

`explain` gives the verdict of every rule on every node, for people.

`ClusterCapacity` is the ledger for many placements in a row: every node's account, and the candidates by rank.

Nothing is counted twice: the nodes' accounts are kept as placements are made. For the first task of a request the rules
narrow the nodes down one after the other, which asks the later ones about few. Only with a second, equal request right
after it are candidates brought into an order, which is kept for as long as nothing but its own placements happens. The
answers of fixed filters are kept for all requests that ask the same of the nodes.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.service.placement import Constraint, Toleration
from swarmlet.workloads.scheduler.candidates import Candidates
from swarmlet.workloads.scheduler.devices import own_devices
from swarmlet.workloads.scheduler.filters import FILTERS
from swarmlet.workloads.scheduler.nodes import Cluster, NodeAccount, PlacementRequest
from swarmlet.workloads.scheduler.rules import Prepared, Rank, Rules, name_of
from swarmlet.workloads.scheduler.scores import SCORES

NO_NODE = "no-node"
RULES = Rules(FILTERS, SCORES, allocators=(own_devices,))


class Placed(Struct, frozen=True):
    node: NodeId
    request: PlacementRequest
    """As it is counted there: with what was allocated to the task."""


class Unplaceable(Struct, frozen=True):
    reasons: Mapping[NodeId, str]
    rule: str = NO_NODE
    """The name of the filter that refuses those which are closest to taking the task: no earlier one refuses them."""


class RuleVerdict(Struct, frozen=True):
    rule: str
    refused: bool
    text: str
    value: float | None = None
    """Of a score, lower is better; None for a filter."""


class NodeVerdict(Struct, frozen=True):
    node: NodeId
    name: str
    accepted: bool
    rules: tuple[RuleVerdict, ...]


def explain(request: PlacementRequest, cluster: Cluster) -> list[NodeVerdict]:
    """Every rule's word on every node, the best node first and the refused ones last.

    Rules that have nothing to do with such a task are not mentioned.
    """
    prepared = Prepared.of(request, cluster, RULES)

    def order(node: NodeAccount) -> tuple[bool, Rank]:
        return prepared.refusal(node) is not None, prepared.rank(node)

    return [_verdict(prepared, node) for node in sorted(cluster.nodes.values(), key=order)]


def _verdict(prepared: Prepared, node: NodeAccount) -> NodeVerdict:
    rules = []
    for rule, refusing in prepared.filters:
        reason = refusing.refusal(node)
        rules.append(RuleVerdict(name_of(rule), reason is not None, reason or "fits"))
    for score, ranking in prepared.scores:
        rules.append(RuleVerdict(name_of(score), False, ranking.explain(node), ranking.value(node)))
    return NodeVerdict(node.id, node.name, not any(rule.refused for rule in rules), tuple(rules))


def refused_by(prepared: Prepared, nodes: Iterable[NodeAccount]) -> Unplaceable:
    """The reason of each node that refuses the task."""
    reasons: dict[NodeId, str] = {}
    closest = -1
    for node in nodes:
        for number, (_rule, refusing) in enumerate(prepared.filters):
            if (reason := refusing.refusal(node)) is not None:
                reasons[node.id] = reason
                closest = max(closest, number)
                break
    return Unplaceable(reasons, name_of(prepared.filters[closest][0]) if reasons else NO_NODE)


_Asked = tuple[tuple[Constraint, ...], str, tuple[Toleration, ...], bool]
"""All that fixed filters look at of a request."""


class ClusterCapacity:
    def __init__(self, nodes: Iterable[NodeAccount], rules: Rules = RULES) -> None:
        self.cluster = Cluster(nodes)
        self._rules = rules
        self._open: dict[_Asked, list[NodeAccount]] = {}
        self._request: PlacementRequest | None = None
        self._candidates: Candidates | None = None

    def assign(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> None:
        """Count a task that is there already. Tasks on nodes that the ledger does not know are no one's load."""
        if found := self.cluster.nodes.get(node):
            self.cluster.book(found, request, 1, leaving)
            self._candidates = None

    def release(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> None:
        if found := self.cluster.nodes.get(node):
            assert found.tasks > 0, f"released more tasks than were assigned to {found.name}"
            self.cluster.book(found, request, -1, leaving)
            self._candidates = None

    def place(self, request: PlacementRequest) -> Placed | Unplaceable:
        """Find the best node for one task and assign the task to it."""
        if placed := self.take_best(request):
            return placed
        nodes = sorted(self.cluster.nodes.values(), key=lambda each: (each.name, each.id))
        return refused_by(self.filters(request), nodes)

    def take_best(self, request: PlacementRequest) -> Placed | None:
        """`place` for who does not ask why there is no room: to say so takes longer than to find out."""
        if self._request is not request and self._request != request:
            self._candidates = None
            best = self._first(request)
        else:
            best = self._ordered(request).best()
        self._request = request
        if best is None:
            return None
        placed = self._reserve(best, request)
        if self._candidates is not None:
            self._candidates.best_got_the_task()
        return placed

    def place_on(self, node: NodeId, request: PlacementRequest) -> Placed | Unplaceable:
        """The same for a task whose node is given (one task on every node): filters still hold."""
        found = self.cluster.nodes.get(node)
        if found is None:
            return Unplaceable({node: "is not a member"})
        answer = refused_by(self.filters(request), [found])
        if answer.reasons:
            return answer
        self._candidates = None
        return self._reserve(found, request)

    def reserve(self, node: NodeId, request: PlacementRequest, *, leaving: bool = False) -> PlacementRequest:
        """Keep a place on a node, whatever the filters say of it now. To be released as what is returned."""
        self._candidates = None
        return self._reserve(self.cluster.nodes[node], request, leaving).request

    def _reserve(self, node: NodeAccount, request: PlacementRequest, leaving: bool = False) -> Placed:
        """Allocate what is to be the task's own on the node that was chosen for it, and count the task there."""
        found = [allocated(request, node, self.cluster) for allocated in self._rules.allocators]
        if any(found):
            request = replace(request, allocated={kind: ids for each in found for kind, ids in each.items()})
        self.cluster.book(node, request, 1, leaving)
        return Placed(node.id, request)

    def filters(self, request: PlacementRequest) -> Prepared:
        """To ask many nodes, or one again after some of those that are counted now were released or came back."""
        return Prepared.of(request, self.cluster, Rules(self._rules.filters, ()))

    def _first(self, request: PlacementRequest) -> NodeAccount | None:
        prepared = Prepared.of(request, self.cluster, self._rules)
        nodes = self._open_nodes(request, prepared)
        for _, refusing in prepared.filters:
            if not refusing.fixed:
                refusal = refusing.refusal
                nodes = [node for node in nodes if refusal(node) is None]
        for _, ranking in prepared.scores:
            if len(nodes) < 2:
                break
            values = [ranking.value(node) for node in nodes]
            least = min(values)
            if values.count(least) < len(values):
                nodes = [node for node, value in zip(nodes, values, strict=True) if value == least]
        return nodes[0] if nodes else None

    def _ordered(self, request: PlacementRequest) -> Candidates:
        if self._candidates is None:
            prepared = Prepared.of(request, self.cluster, self._rules)
            self._candidates = Candidates(prepared, self._open_nodes(request, prepared), self.cluster)
        return self._candidates

    def _open_nodes(self, request: PlacementRequest, prepared: Prepared) -> list[NodeAccount]:
        """Those that no fixed filter refuses, by name and id."""
        wanted = request.placement
        asked = (wanted.constraints, wanted.platform, wanted.tolerations, request.on_every_node)
        if asked not in self._open:
            refusals = [refusing.refusal for _, refusing in prepared.filters if refusing.fixed]
            self._open[asked] = [
                node
                for node in sorted(self.cluster.nodes.values(), key=lambda node: (node.name, node.id))
                if not any(refusal(node) is not None for refusal in refusals)
            ]
        return self._open[asked]
