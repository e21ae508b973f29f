"""Scores: each gives a node a number, lower is better; a later score decides only what earlier ones leave equal.

So what people wish comes before evenness, evenness before what merely saves time. `SCORES` has them all.
"""

from collections.abc import Callable, Collection, Iterator

from swarmlet.model.service.placement import NODE_ID, ZONE, NodePreference, ServiceAffinity, Strategy
from swarmlet.workloads.scheduler.filters import neighbours, place_text
from swarmlet.workloads.scheduler.nodes import Cluster, NodeAccount, PlacementRequest
from swarmlet.workloads.scheduler.rules import Ranking

FLAPPING_DOWNS = 3
"""So often down within the time that `NodeAccount.downs` counts: more than a reboot and a mishap."""

Rankings = Iterator[Ranking]


def steady_nodes(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """A node that flaps is avoided: it gets tasks only when no steady one can take them."""

    def explain(node: NodeAccount) -> str:
        times = f"went down {node.downs} times of late" if node.downs else "did not go down of late"
        return f"{times}: avoided" if node.downs >= FLAPPING_DOWNS else times

    if cluster.downs_max >= FLAPPING_DOWNS:
        yield Ranking(lambda node: float(node.downs >= FLAPPING_DOWNS), explain)


# What people wish without requiring it: the weights of all wishes add up


def most_wished(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """`affinity` and `anti_affinity` that are not required, to nodes and to services."""
    placement = request.placement
    wishes = [_of_nodes(wish) for wish in placement.preferences]
    wishes += [_of_services(wish, cluster) for wish in placement.affinities if not wish.required]
    if wishes:
        own = [wish.value for wish in wishes if wish.per == (NODE_ID,)]
        yield Ranking(
            lambda node: sum([wish.value(node) for wish in wishes]),
            lambda node: ", ".join(filter(None, (wish.explain(node) for wish in wishes))) or "nothing is wished here",
            tuple({NODE_ID, *(per for wish in wishes for per in wish.per)}),
            lambda node: sum([value(node) for value in own]),
        )


def _of_nodes(wish: NodePreference) -> Ranking:
    liked, weight = wish.constraint, wish.weight if wish.away else -wish.weight
    said = f"{'avoided' if wish.away else 'preferred'}: {wish.constraint}"

    def is_met(node: NodeAccount) -> bool:
        return liked.holds(node.attribute(liked.attribute))

    return Ranking(lambda node: weight * is_met(node), lambda node: said if is_met(node) else "")


def _of_services(wish: ServiceAffinity, cluster: Cluster) -> Ranking:
    """Beside: that there is a task; away: how many there are."""
    count, how = neighbours(wish, cluster), "away" if wish.away else "beside"

    def value(node: NodeAccount) -> float:
        return wish.weight * count(node) if wish.away else -wish.weight * (count(node) > 0)

    def explain(node: NodeAccount) -> str:
        return f"{count(node)} of {wish.service} {place_text(wish.per, node)}, to be {how}"

    return Ranking(value, explain, (wish.per,))


# Spread: the loss of one node, or of one failure domain, should cost a service as little as possible


def even_over_domains(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """`placement.preferences`: the fewest tasks of the service in the node's domain, label by label."""
    for per in request.placement.spread:
        yield _over(request, per, cluster)


def fewest_tasks_of_service(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """The fewest tasks of the service on the node itself."""
    service = request.service
    if request.placement.strategy is Strategy.SPREAD:
        yield _tasks(lambda node: node.tasks_of.get(service, 0), lambda _: f"of {service}")


def even_over_zones(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Nobody has to ask for it: of nodes equal so far, one in the zone with the fewest tasks of the service."""
    is_spread = request.placement.strategy is Strategy.SPREAD and ZONE not in request.placement.spread
    if is_spread and len(set(cluster.values(ZONE).values())) > 1:
        yield _over(request, ZONE, cluster)


def _over(request: PlacementRequest, per: str, cluster: Cluster) -> Ranking:
    count = cluster.tasks(per, request.service).count
    return _tasks(count, lambda node: f"of {request.service} {place_text(per, node)}", per)


def _tasks(count: Callable[[NodeAccount], int], which: Callable[[NodeAccount], str], per: str = NODE_ID) -> Ranking:
    """The fewer the better."""

    def explain(node: NodeAccount) -> str:
        number = count(node)
        return f"{number} task{'' if number == 1 else 's'} {which(node)}"

    return Ranking(count, explain, (per,))


# What a node has already


def volumes_are_there(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Of nodes that are even so far, the one that has the data. Paths come second: several services may share one."""
    if not any(node.volumes for node in cluster.nodes.values()):
        return
    if request.volumes:
        yield _most_of(request.volumes, "volumes")
    if request.paths:
        yield _most_of(request.paths, "paths")


def data_of_single_task(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Before all wishes: people wish for a node by deploying from it, and the data stays where it is."""
    if request.is_single:
        yield from volumes_are_there(request, cluster)


def _most_of(keys: Collection[str], what: str) -> Ranking:
    def count(node: NodeAccount) -> int:
        return sum(key in node.volumes for key in keys)

    return Ranking(lambda node: -count(node), lambda node: f"{count(node)} of its {len(keys)} {what}")


def image_is_there(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Of nodes with equally many tasks, one that need not fetch the image."""
    image = request.image
    if image and any(node.images for node in cluster.nodes.values()):
        yield Ranking(
            lambda node: float(image not in node.images),
            lambda node: "has the image" if image in node.images else "has to fetch the image",
        )


# Load: even over the nodes, or as few nodes as will do, as the service chose


def tightest_fit(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Bin-packing: the node that has the least left (processors and memory in shares of its own)."""
    if request.placement.strategy is Strategy.BINPACK:
        yield Ranking(
            lambda node: 2.0 - sum(_reserved(node, 0.0)), lambda node: f"{1 - sum(_reserved(node, 0.0)) / 2:.0%} free"
        )


def most_tasks(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Bin-packing of tasks that reserve nothing: where most are already."""
    if request.placement.strategy is Strategy.BINPACK:
        yield Ranking(lambda node: -node.tasks, _ALL_TASKS.explain)


def fewest_tasks(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Of the nodes that are as good for the service, the one with the fewest tasks of all."""
    if request.placement.strategy is Strategy.SPREAD:
        yield _ALL_TASKS


def least_reserved(request: PlacementRequest, cluster: Cluster) -> Rankings:
    """Most room: the share of its scarcer resource (CPU or memory) that is reserved already."""
    if request.placement.strategy is Strategy.SPREAD:
        yield Ranking(lambda node: max(_reserved(node, 1.0)), lambda node: f"{max(_reserved(node, 1.0)):.0%} reserved")


_ALL_TASKS = _tasks(lambda node: node.tasks, lambda _: "in all")


def _reserved(node: NodeAccount, unknown: float) -> tuple[float, float]:
    """The shares of its processors and of its memory; `unknown` where its facts have not arrived."""
    capacity = node.capacity
    if capacity is None:
        return unknown, unknown
    cpus = node.reserved_cpus / capacity.cpus if capacity.cpus else 0.0
    return cpus, node.reserved_memory_bytes / capacity.memory_bytes if capacity.memory_bytes else 0.0


LASTING = (steady_nodes, most_wished, even_over_domains, fewest_tasks_of_service, even_over_zones, fewest_tasks)
"""For whose sake a task that runs may be moved: what people wish, and evenness."""

SCORES = (
    LASTING[0],
    data_of_single_task,
    *LASTING[1:-1],
    volumes_are_there,
    tightest_fit,
    most_tasks,
    LASTING[-1],
    image_is_there,
    least_reserved,
)
