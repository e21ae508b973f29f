"""Scheduler scores, listed in `SCORES`. Lower is better, and a later score only breaks ties.

User preferences rank before spreading, and spreading before optimizations such as proximity and cached images.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from swarmlet.model.ids import stack_of
from swarmlet.model.service.placement import NODE_ID, ZONE, NodePreference, PlacementStrategy, ServiceAffinity
from swarmlet.workloads.scheduler.filters import neighbours, place_text
from swarmlet.workloads.scheduler.nodes import ClusterTopology, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.rules import NodeScorer

FLAPPING_DOWNS = 3
"""Recent failures at which a node counts as flapping: more than a reboot plus one incident."""

Rankings = Iterator[NodeScorer]


def node_stability(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Avoid flapping nodes unless no stable node can take the task."""

    def explain(node: SchedulerNode) -> str:
        if not node.recent_failures:
            return "did not go down recently"
        history = f"went down {node.recent_failures} times recently"
        return f"{history}: avoided" if node.recent_failures >= FLAPPING_DOWNS else history

    if cluster.recent_failures_max >= FLAPPING_DOWNS:
        yield NodeScorer(lambda node: float(node.recent_failures >= FLAPPING_DOWNS), explain)


# Preferences, whose weights add up


def preferred_affinity(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Score nodes by the summed weights of preferred node and service affinities and anti-affinities."""
    scorers = [_score_node_preference(preference) for preference in request.placement.preferences]
    for affinity in request.placement.affinities:
        if not affinity.required:
            scorers.append(_score_service_affinity(affinity, cluster))
    if not scorers:
        return

    topology_keys = {NODE_ID}
    node_level_scorers = []
    for scorer in scorers:
        topology_keys.update(scorer.per)
        if scorer.per == (NODE_ID,):
            node_level_scorers.append(scorer)

    def value(node: SchedulerNode) -> float:
        return sum([scorer.value(node) for scorer in scorers])

    def node_level_value(node: SchedulerNode) -> float:
        return sum([scorer.value(node) for scorer in node_level_scorers])

    def explain(node: SchedulerNode) -> str:
        explanations = [scorer.explain(node) for scorer in scorers]
        return ", ".join(filter(None, explanations)) or "no preference"

    yield NodeScorer(value, explain, tuple(topology_keys), node_level_value)


def _score_node_preference(preference: NodePreference) -> NodeScorer:
    constraint = preference.constraint
    weight = preference.weight if preference.anti else -preference.weight
    description = f"{'avoided' if preference.anti else 'preferred'}: {preference.constraint}"

    def is_met(node: SchedulerNode) -> bool:
        return constraint.is_satisfied_by(node.attribute(constraint.attribute))

    return NodeScorer(lambda node: weight * is_met(node), lambda node: description if is_met(node) else "")


def _score_service_affinity(affinity: ServiceAffinity, cluster: ClusterTopology) -> NodeScorer:
    """Score an affinity by whether a task is present, and an anti-affinity by how many are."""
    count = neighbours(affinity, cluster)
    relation = "away" if affinity.anti else "beside"

    def value(node: SchedulerNode) -> float:
        if affinity.anti:
            return affinity.weight * count(node)
        return -affinity.weight * (count(node) > 0)

    def explain(node: SchedulerNode) -> str:
        return f"{count(node)} of {affinity.service} {place_text(affinity.per, node)}, to be {relation}"

    return NodeScorer(value, explain, (affinity.per,))


# Spreading, so that losing a node or a failure domain costs a service as little as possible


def topology_spread(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the topology domains with the fewest tasks of the service, for each `placement.preferences` label."""
    for per in request.placement.spread:
        yield _score_spread(request, per, cluster)


def fewest_tasks_of_service(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the nodes with the fewest tasks of the service."""
    service = request.service
    if request.placement.strategy is PlacementStrategy.SPREAD:
        yield _score_task_count(lambda node: node.tasks_of.get(service, 0), lambda _: f"of {service}")


def zone_spread(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the zones with the fewest tasks of the service, even without a spread preference."""
    is_spread = request.placement.strategy is PlacementStrategy.SPREAD and ZONE not in request.placement.spread
    if is_spread and len(set(cluster.attribute_by_node(ZONE).values())) > 1:
        yield _score_spread(request, ZONE, cluster)


def _score_spread(request: PlacementRequest, per: str, cluster: ClusterTopology) -> NodeScorer:
    count = cluster.task_counts_by_domain(per, request.service).count
    return _score_task_count(count, lambda node: f"of {request.service} {place_text(per, node)}", per)


def _score_task_count(
    count: Callable[[SchedulerNode], int], which: Callable[[SchedulerNode], str], per: str = NODE_ID
) -> NodeScorer:
    """Build a score that prefers fewer tasks."""

    def explain(node: SchedulerNode) -> str:
        number = count(node)
        return f"{number} task{'' if number == 1 else 's'} {which(node)}"

    return NodeScorer(count, explain, (per,))


# Proximity, in a cluster whose nodes are far apart


def data_proximity(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the nodes near a volume of the task's stack."""
    if not cluster.has_distances:
        return
    stack = stack_of(request.service)
    holders = [node for node in cluster.nodes.values() if stack in node.stacks_with_data]
    if holders:
        yield _score_distance({"its stack's data": holders})


def stack_proximity(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the nodes near a task of each other service of the stack."""
    if not cluster.has_distances:
        return
    nodes_by_service = cluster.find_stack_neighbours(request.service)
    if nodes_by_service:
        yield _score_distance({str(service): nodes for service, nodes in nodes_by_service.items()})


def _score_distance(targets: Mapping[str, Sequence[SchedulerNode]]) -> NodeScorer:
    """Build a score that prefers a short distance to the nearest node of each target."""

    def measure(node: SchedulerNode) -> dict[str, int]:
        distances_ms = {}
        for name, target_nodes in targets.items():
            # The targets' measurements count, so that a node cannot attract tasks by claiming to be near.
            distances_ms[name] = min(target.distances_ms.get(node.id, 0) for target in target_nodes)
        return distances_ms

    def explain(node: SchedulerNode) -> str:
        distant = []
        for name, distance_ms in measure(node).items():
            if distance_ms:
                distant.append(f"{distance_ms} ms from {name}")
        return ", ".join(distant) or f"near {', '.join(targets)}"

    # Only a doubling counts, which leaves the choice among the nodes of one distant site to the later scores.
    return NodeScorer(lambda node: sum(measure(node).values()).bit_length(), explain)


# Image locality


def image_locality(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer nodes that already have the image."""
    image = request.image
    if image and any(node.images for node in cluster.nodes.values()):
        yield NodeScorer(
            lambda node: float(image not in node.images),
            lambda node: "has the image" if image in node.images else "has to pull the image",
        )


# Load: spread or bin-pack, as the service specifies


def most_allocated(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the node with the smallest free share of CPU and memory, when bin-packing."""

    def reserved_share_sum(node: SchedulerNode) -> float:
        return sum(_reserved_shares(node, unknown=0.0))

    def explain(node: SchedulerNode) -> str:
        return f"{1 - reserved_share_sum(node) / 2:.0%} free"

    if request.placement.strategy is PlacementStrategy.BINPACK:
        yield NodeScorer(lambda node: 2.0 - reserved_share_sum(node), explain)


def most_tasks(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the node with the most tasks, when bin-packing tasks without reservations."""
    if request.placement.strategy is PlacementStrategy.BINPACK:
        yield NodeScorer(lambda node: -node.tasks, _ALL_TASKS.explain)


def fewest_tasks(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the node with the fewest tasks of all services, when spreading."""
    if request.placement.strategy is PlacementStrategy.SPREAD:
        yield _ALL_TASKS


def least_allocated(request: PlacementRequest, cluster: ClusterTopology) -> Rankings:
    """Prefer the node whose scarcer resource (CPU or memory) is least reserved, when spreading."""

    def largest_share(node: SchedulerNode) -> float:
        return max(_reserved_shares(node, unknown=1.0))

    if request.placement.strategy is PlacementStrategy.SPREAD:
        yield NodeScorer(largest_share, lambda node: f"{largest_share(node):.0%} reserved")


_ALL_TASKS = _score_task_count(lambda node: node.tasks, lambda _: "in total")


def _reserved_shares(node: SchedulerNode, unknown: float) -> tuple[float, float]:
    """Return the node's reserved shares of CPU and memory, or `unknown` if its facts have not arrived."""
    capacity = node.capacity
    if capacity is None:
        return unknown, unknown
    cpu_share = node.reserved_cpus / capacity.cpus if capacity.cpus else 0.0
    memory_share = node.reserved_memory_bytes / capacity.memory_bytes if capacity.memory_bytes else 0.0
    return cpu_share, memory_share


REBALANCING_SCORES = (
    node_stability,
    preferred_affinity,
    topology_spread,
    fewest_tasks_of_service,
    zone_spread,
    data_proximity,
    fewest_tasks,
)
"""The scores that justify moving a running task. Not `stack_proximity`, by which services could chase each other."""

SCORES = (
    *REBALANCING_SCORES[:-1],
    stack_proximity,
    most_allocated,
    most_tasks,
    REBALANCING_SCORES[-1],
    image_locality,
    least_allocated,
)
