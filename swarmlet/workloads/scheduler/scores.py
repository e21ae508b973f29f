"""Scheduler scores. Each takes a task's request and yields functions that rate a node for it; lower is better.

User preferences rank before spreading, and spreading before optimizations such as proximity and cached images.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence

from swarmlet.model.ids import stack_of
from swarmlet.model.service.placement import NODE_ID, ZONE, NodePreference, PlacementStrategy, ServiceAffinity
from swarmlet.workloads.scheduler.filters import build_affinity_counter, describe_domain
from swarmlet.workloads.scheduler.nodes import ClusterTopology, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.rules import NodeScorer

FLAPPING_FAILURES_MIN = 3
"""The number of recent failures from which a node counts as flapping. One reboot plus one incident stay below it."""

NodeScorers = Iterator[NodeScorer]


def node_stability(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Avoid flapping nodes unless no stable node can take the task."""

    def explain(node: SchedulerNode) -> str:
        if not node.recent_failures:
            return "did not go down recently"
        history = f"went down {node.recent_failures} times recently"
        return f"{history}: avoided" if node.recent_failures >= FLAPPING_FAILURES_MIN else history

    is_any_node_flapping = cluster.recent_failures_max >= FLAPPING_FAILURES_MIN
    if is_any_node_flapping:
        yield NodeScorer(lambda node: float(node.recent_failures >= FLAPPING_FAILURES_MIN), explain)


# Preferences, which add up


def preferred_affinity(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Score nodes by the sum of the preferred node and service affinities and anti-affinities."""
    scorers = [_score_node_preference(preference) for preference in request.placement.preferences]
    for affinity in request.placement.affinities:
        if not affinity.required:
            scorers.append(_score_service_affinity(affinity, cluster))
    if not scorers:
        return

    # Combine the preferences into one score. The candidate queue also needs the sum of the per-node terms alone.
    topology_keys = {NODE_ID}
    node_level_scorers = []
    for scorer in scorers:
        topology_keys.update(scorer.topology_keys)
        if scorer.topology_keys == (NODE_ID,):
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
    """Build a score that subtracts 1 on matching nodes."""
    constraint = preference.constraint
    description = f"preferred: {constraint}"

    def is_met(node: SchedulerNode) -> bool:
        return constraint.is_satisfied_by(node.attribute(constraint.attribute))

    return NodeScorer(
        value=lambda node: -1 if is_met(node) else 0,
        explain=lambda node: description if is_met(node) else "",
    )


def _score_service_affinity(affinity: ServiceAffinity, cluster: ClusterTopology) -> NodeScorer:
    """Build the score of a preferred affinity or anti-affinity to another service.

    An affinity earns 1 if any task of that service is in the node's topology domain. An anti-affinity costs 1 for
    each such task.
    """
    count = build_affinity_counter(affinity, cluster)
    relation = "away" if affinity.anti else "beside"

    def value(node: SchedulerNode) -> float:
        if affinity.anti:
            return count(node)
        return -1 if count(node) > 0 else 0

    def explain(node: SchedulerNode) -> str:
        return f"{count(node)} of {affinity.service} {describe_domain(affinity.per, node)}, to be {relation}"

    return NodeScorer(value, explain, (affinity.per,))


# Spreading, so that losing a node or a failure domain costs a service as little as possible


def topology_spread(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the topology domains with the fewest tasks of the service, for each `placement.preferences` label."""
    for topology_key in request.placement.spread:
        yield _score_spread(request, topology_key, cluster)


def fewest_tasks_of_service(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the nodes with the fewest tasks of the service."""
    service = request.service
    if request.placement.strategy is PlacementStrategy.SPREAD:
        yield _score_task_count(lambda node: node.task_count_by_service.get(service, 0), lambda _: f"of {service}")


def zone_spread(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the zones with the fewest tasks of the service, even without a spread preference."""
    needs_default_spread = (
        request.placement.strategy is PlacementStrategy.SPREAD and ZONE not in request.placement.spread
    )
    if needs_default_spread and len(set(cluster.attribute_by_node(ZONE).values())) > 1:
        yield _score_spread(request, ZONE, cluster)


def _score_spread(request: PlacementRequest, topology_key: str, cluster: ClusterTopology) -> NodeScorer:
    """Build a score that prefers the topology domain, such as the zone, with the fewest tasks of the service."""
    count = cluster.task_counts_by_domain(topology_key, request.service).count
    return _score_task_count(
        count, lambda node: f"of {request.service} {describe_domain(topology_key, node)}", topology_key
    )


def _score_task_count(
    count: Callable[[SchedulerNode], int], describe: Callable[[SchedulerNode], str], topology_key: str = NODE_ID
) -> NodeScorer:
    """Build a score that prefers a low `count` of tasks. `describe` completes the explanation, as in "3 tasks …"."""

    def explain(node: SchedulerNode) -> str:
        number = count(node)
        return f"{number} task{'' if number == 1 else 's'} {describe(node)}"

    return NodeScorer(count, explain, (topology_key,))


# Volumes that should fail over together


def joint_failover(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the nodes with the other replicated volumes of the task's stack."""
    nodes = request.companion_nodes
    if nodes:
        yield NodeScorer(
            lambda node: float(node.id not in nodes),
            lambda node: f"{'has' if node.id in nodes else 'lacks'} its stack's other replicated volumes",
        )


# Proximity, in a cluster whose nodes are far apart


def data_proximity(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the nodes with the lowest network latency to a node that stores a volume of the task's stack."""
    if not cluster.has_distances:
        return
    stack = stack_of(request.service)
    data_nodes = [node for node in cluster.nodes.values() if stack in node.stacks_with_data]
    if data_nodes:
        yield _score_distance({"its stack's data": data_nodes})


def stack_proximity(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the nodes near a task of each other service of the stack."""
    if not cluster.has_distances:
        return
    nodes_by_service = cluster.find_stack_neighbours(request.service)
    if nodes_by_service:
        yield _score_distance({str(service): nodes for service, nodes in nodes_by_service.items()})


def _score_distance(targets: Mapping[str, Sequence[SchedulerNode]]) -> NodeScorer:
    """Build a score that prefers a low total round-trip time to the targets.

    `targets` maps a display name to a group of nodes, of which only the nearest one counts.
    """

    def measure(node: SchedulerNode) -> dict[str, int]:
        distances_ms = {}
        for name, target_nodes in targets.items():
            # Use the times that the target nodes have measured, so that a node cannot attract tasks by claiming to be
            # near. Only distant peers are listed, so a missing entry counts as 0.
            distances_ms[name] = min(target.distances_ms.get(node.id, 0) for target in target_nodes)
        return distances_ms

    def explain(node: SchedulerNode) -> str:
        descriptions = []
        for name, distance_ms in measure(node).items():
            if distance_ms:
                descriptions.append(f"{distance_ms} ms from {name}")
        return ", ".join(descriptions) or f"near {', '.join(targets)}"

    # `bit_length` is a base-2 logarithm, so similar distances get the same score. The nodes of one distant site
    # therefore tie, and the later scores choose among them.
    return NodeScorer(lambda node: sum(measure(node).values()).bit_length(), explain)


# Image locality


def image_locality(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer nodes that already have the image."""
    image = request.image
    if image and any(node.images for node in cluster.nodes.values()):
        yield NodeScorer(
            lambda node: float(image not in node.images),
            lambda node: "has the image" if image in node.images else "has to pull the image",
        )


# Load: spread or bin-pack, as the service specifies


def most_allocated(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the node with the smallest free share of CPU and memory, when bin-packing."""

    def reserved_share_sum(node: SchedulerNode) -> float:
        return sum(_reserved_shares(node, if_unknown=0.0))

    def explain(node: SchedulerNode) -> str:
        mean_reserved_share = reserved_share_sum(node) / 2  # of CPU and memory
        return f"{1 - mean_reserved_share:.0%} free"

    if request.placement.strategy is PlacementStrategy.BINPACK:
        # The CPU and memory shares are each a fraction of 1, so this is the sum of the two free shares.
        yield NodeScorer(lambda node: 2.0 - reserved_share_sum(node), explain)


def most_tasks(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the node with the most tasks, when bin-packing tasks without reservations."""
    if request.placement.strategy is PlacementStrategy.BINPACK:
        yield NodeScorer(lambda node: -node.task_count, _TOTAL_TASKS_SCORER.explain)


def fewest_tasks(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the node with the fewest tasks of all services, when spreading."""
    if request.placement.strategy is PlacementStrategy.SPREAD:
        yield _TOTAL_TASKS_SCORER


def least_allocated(request: PlacementRequest, cluster: ClusterTopology) -> NodeScorers:
    """Prefer the node whose scarcer resource (CPU or memory) is least reserved, when spreading."""

    def largest_share(node: SchedulerNode) -> float:
        return max(_reserved_shares(node, if_unknown=1.0))

    if request.placement.strategy is PlacementStrategy.SPREAD:
        yield NodeScorer(largest_share, lambda node: f"{largest_share(node):.0%} reserved")


_TOTAL_TASKS_SCORER = _score_task_count(lambda node: node.task_count, lambda _: "in total")


def _reserved_shares(node: SchedulerNode, if_unknown: float) -> tuple[float, float]:
    """Return the reserved fractions of the node's CPU and memory; `if_unknown` for both if its capacity is unknown."""
    capacity = node.capacity
    if capacity is None:
        return if_unknown, if_unknown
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
"""The scores that justify moving a running task.

`stack_proximity` is left out, because two services could keep moving towards each other's previous nodes.
"""

SCORES = (
    node_stability,
    preferred_affinity,
    topology_spread,
    fewest_tasks_of_service,
    zone_spread,
    joint_failover,
    data_proximity,
    stack_proximity,
    most_allocated,
    most_tasks,
    fewest_tasks,
    image_locality,
    least_allocated,
)
"""All scores, most important first: a later score only breaks ties. `REBALANCING_SCORES` must have the same order."""
