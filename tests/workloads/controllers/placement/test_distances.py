"""A stack's services are placed near its data and near each other, and a stack on distant nodes gets a warning."""

from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.features.deployments.plan.distance_warnings import forecast_distance_warnings
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.spec import DependencyCondition, ServiceMode
from swarmlet.workloads.controllers import ReconcileInput
from swarmlet.workloads.controllers.placement.allocations import explain_task_placement
from swarmlet.workloads.controllers.placement.rebalance import plan_rebalance
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import deploy, on, stateful, where

CACHE = ServiceId("web.cache")
DATABASE = stateful(name="db", placement=on("west1"))


def measure_distances(cluster: FakeCluster) -> FakeCluster:
    """Put 100 ms between the nodes whose names begin differently."""
    for id_, node in cluster.nodes.items():
        cluster.nodes[id_] = replace(node, distances_ms={other: 100 for other in cluster.nodes if other[0] != id_[0]})
    cluster.settle()
    return cluster


def two_sites() -> FakeCluster:
    return measure_distances(FakeCluster.of("east1", "east2", "west1", "west2"))


def list_sites(cluster: FakeCluster, *services: ServiceId) -> set[str]:
    return {node[:-1] for service in services for node in where(cluster, service)}


async def list_warnings(cluster: FakeCluster) -> list[str]:
    snapshot = ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now)
    return await forecast_distance_warnings(snapshot, StackName("web"))


def test_services_follow_the_data_even_if_more_of_the_stack_runs_elsewhere() -> None:
    cluster = two_sites()
    pinned = [a_service(name).model_copy(update={"placement": on("east1")}) for name in ("a", "ab", "ac")]

    deploy(cluster, DATABASE, *pinned)
    deploy(cluster, DATABASE, *pinned, a_service(), a_service("cache"))

    assert list_sites(cluster, APP, CACHE) == {"west"}


def test_new_stack_stays_in_one_site_although_a_global_service_runs_everywhere() -> None:
    cluster = two_sites()
    names = ("app", "cache", "queue", "worker")

    deploy(cluster, a_service("agent", mode=ServiceMode.GLOBAL), *map(a_service, names))

    assert len(list_sites(cluster, *(ServiceId(f"web.{name}") for name in names))) == 1


def test_replicas_fill_the_near_nodes_first_but_never_share_one_for_proximity() -> None:
    cluster = two_sites()

    deploy(cluster, DATABASE, a_service(replicas=2), a_service("cache", replicas=4))

    assert sorted(where(cluster)) == ["west1", "west2"]
    assert sorted(where(cluster, CACHE)) == ["east1", "east2", "west1", "west2"]


def test_task_that_fits_only_far_away_goes_there() -> None:
    cluster = FakeCluster.of("west1", memory_mib=100)
    cluster.add_node("east1")

    deploy(measure_distances(cluster), DATABASE, a_service(template=a_template(memory_mib=1000)))

    assert where(cluster) == ["east1"]


def test_explanation_names_the_scores() -> None:
    cluster = two_sites()
    deploy(cluster, DATABASE, a_service())

    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now)
    verdicts = explain_task_placement(inputs, APP, a_template())

    texts = {(node.name, rule.rule): rule.text for node in verdicts.nodes for rule in node.rules}
    assert texts["east1", "data-proximity"] == "100 ms from its stack's data"
    assert texts["west2", "stack-proximity"] == "near web.db"


def test_rebalancing_brings_a_task_to_its_data_and_leaves_it_there() -> None:
    cluster = FakeCluster.of("east1", "west1")
    deploy(cluster, DATABASE, a_service(), a_service("cache"), a_service("queue"))
    measure_distances(cluster)

    assert cluster.commit(plan_rebalance(ReconcileInput(cluster.state, cluster.observed, cluster.now)).transaction)
    cluster.settle()

    assert list_sites(cluster, APP, CACHE) == {"west"}
    assert not plan_rebalance(ReconcileInput(cluster.state, cluster.observed, cluster.now)).moves


async def test_deploy_warns_before_the_distant_task_is_placed() -> None:
    cluster = two_sites()
    cluster.deploy(a_stack(DATABASE, a_service(replicas=3)))

    (warning,) = await list_warnings(cluster)

    assert "web.app on east1 is 100 ms from the nearest task of web.db" in warning


async def test_distant_init_service_gets_no_warning() -> None:
    cluster = two_sites()
    migrate = a_service("migrate").model_copy(update={"placement": on("east1")})
    cluster.deploy(a_stack(DATABASE, migrate, a_service(depends_on={"migrate": DependencyCondition.COMPLETED})))

    assert await list_warnings(cluster) == []


async def test_stack_with_every_service_in_each_site_gets_no_warning() -> None:
    cluster = two_sites()
    cluster.deploy(a_stack(a_service(replicas=4), a_service("cache", replicas=4)))

    assert await list_warnings(cluster) == []
