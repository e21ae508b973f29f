"""The measurements that allow or forbid the cluster's own restore, with simulated nodes."""

import pytest

from swarmlet.features.deployments.undo.traffic import Examination
from swarmlet.features.deployments.witnesses import parse_examination
from swarmlet.model.deployments import WatchStep
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.observed import Health, Phase
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.traffic import TrafficReport
from swarmlet.model.volumes import VolumeOptions
from swarmlet.node.traffic import NOT_WATCHING
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from swarmlet.workloads.controllers.stacks.deployments import list_deployment_problems
from tests.features.deployments.deployment_builders import Releases, service
from tests.features.deployments.test_snapshots import DATABASE, OFFER, StatefulReleases, app, mounting
from tests.workloads.controllers.controllers_builders import a_stack
from tests.workloads.controllers.volume_builders import PATH, SHARE, VOLUME

N1 = NodeId("n1")
APP = ServiceId("web.app")
DB = ServiceId("web.postgres")


@pytest.fixture
def cluster() -> StatefulReleases:
    cluster = StatefulReleases.of("n1")
    cluster.restarts_of_bad = 3
    cluster.bad_images.add("app:bad")
    return cluster


def run_to(cluster: StatefulReleases, step: WatchStep) -> None:
    for _ in range(120):
        watch = cluster.stored(2).value.watch
        if watch is not None and watch.step is step:
            return
        cluster.run(1)
    raise AssertionError(f"the watch is not {step}")


def assert_only_offered(cluster: StatefulReleases, cause: str) -> None:
    assert (cluster.history()[1].status, cluster.epoch()) == ("rolled back", 1)
    assert "app:1" in cluster.images()
    (problem,) = list_deployment_problems(cluster.state, lambda _stack: True)
    assert OFFER in problem and cause in problem, problem


@pytest.mark.parametrize("is_reached", [True, False])
def test_traffic_decides_about_a_task_that_never_becomes_ready(cluster: StatefulReleases, is_reached: bool) -> None:
    shared = {"proxy": ()}
    edge = a_stack(service("caddy:2", networks=shared), name="edge")
    assert cluster.commit(build_deploy(cluster.state, edge, cluster.now))
    cluster.deploy_services(app("1", networks=shared), DATABASE)
    cluster.stuck_images.add("app:2")
    cluster.activate(app("2", networks=shared), DATABASE, takes_snapshot=True)
    cluster.run(15)
    (task,) = cluster.running(APP)
    assert cluster.provision(task)
    Releases.publish(cluster, task, Phase.RUNNING, Health.UNHEALTHY, never_ready=True, address="10.210.0.9")
    cluster.has_busy_neighbours = is_reached

    while cluster.running(APP) == [task]:
        cluster.now += 10
        cluster.run(1)
    cluster.stuck_images.clear()
    cluster.run()

    if is_reached:
        assert_only_offered(cluster, "web.app has exchanged data with 10.210.0.77")
    else:
        assert (cluster.statuses(), cluster.epoch()) == (["healthy", "rolled back", "healthy"], 2)


@pytest.mark.parametrize("step", [WatchStep.RUNNING, WatchStep.CHECKED], ids=["early", "during the restore"])
@pytest.mark.parametrize(
    ("report", "cause"),
    [
        (TrafficReport(peers={DB: ["10.210.0.1"]}), "web.postgres has exchanged data with 10.210.0.1"),
        (TrafficReport(has_had_session=True), "exec, cp or a port forward"),
        (TrafficReport(gap=NOT_WATCHING), "its agent has restarted"),
        (None, "n1 has not said"),
    ],
)
def test_foreign_or_unknown_traffic_prevents_the_restore(
    cluster: StatefulReleases, step: WatchStep, report: TrafficReport | None, cause: str
) -> None:
    cluster.deploy_services(app("1"), DATABASE)
    cluster.activate(app("bad"), DATABASE, takes_snapshot=True)
    run_to(cluster, step)

    cluster.traffic[N1] = report
    cluster.run(120)

    assert_only_offered(cluster, cause)


def test_traffic_within_the_stack_allows_the_restore(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"), DATABASE)
    cluster.traffic[N1] = TrafficReport(peers={DB: ["10.210.0.9"]}, own_addresses=["10.210.0.9"])

    cluster.deploy_services(app("bad"), DATABASE)
    cluster.run()

    assert (cluster.statuses(), cluster.epoch()) == (["healthy", "rolled back", "healthy"], 2)


@pytest.mark.parametrize("step", [None, WatchStep.RUNNING], ids=["before the snapshot", "after it"])
@pytest.mark.parametrize(
    ("output", "cause"),
    [
        ("volatile the unlogged table shop.carts\nexamined", "would lose the unlogged table shop.carts"),
        ("volatile its keys, which it never saves\nexamined", "would lose its keys"),
        ("writer the program cron\nexamined", "through the program cron"),
        ("error it runs no PostgreSQL, MySQL or Redis server", "it runs no PostgreSQL"),
        ("", "could not be examined"),
    ],
)
def test_name_of_a_database_does_not_allow_the_restore(
    cluster: StatefulReleases, step: WatchStep | None, output: str, cause: str
) -> None:
    cluster.deploy_services(app("1"), DATABASE)
    cluster.activate(app("bad"), DATABASE, takes_snapshot=True)
    if step is not None:
        run_to(cluster, step)

    cluster.examination = parse_examination(output)
    cluster.run(120)

    assert_only_offered(cluster, cause)


def test_examination_without_findings_is_clean() -> None:
    assert parse_examination("WARNING: a remark of the client\nexamined\n") == Examination()


def with_options(version: str, **options: object) -> ServiceSpec:
    template = TaskTemplate(image=f"app:{version}", mounts=(VOLUME,), options=ContainerOptions.model_validate(options))
    return service(template.image, template=template)


CACHE = VOLUME.model_copy(update={"source": "web_inbox", "target": "/inbox"})
NO_SNAPSHOT = {"web_inbox": VolumeOptions(has_snapshots=False)}


@pytest.mark.parametrize(
    ("failing", "cause"),
    [
        (with_options("bad", network=NetworkMode.HOST), "the host's network"),
        (with_options("bad", privileged=True), "the host's devices"),
        (mounting("app:bad", VOLUME, PATH.model_copy(update={"target": "/inbox"})), "/srv/data"),
        (mounting("app:bad", VOLUME, SHARE.model_copy(update={"source": "web_nfs", "target": "/in"})), "web_nfs"),
        (mounting("app:bad", VOLUME, CACHE, volume_options=NO_SNAPSHOT), "web_inbox, which has no snapshot"),
    ],
)
def test_way_out_that_is_not_measured_prevents_the_restore(
    cluster: StatefulReleases, failing: ServiceSpec, cause: str
) -> None:
    working = failing.template.model_copy(update={"image": "app:1"})
    cluster.deploy_services(failing.model_copy(update={"template": working}))

    cluster.deploy_services(failing)
    cluster.run()

    (problem,) = list_deployment_problems(cluster.state, lambda _stack: True)
    assert cluster.epoch() == 1 and OFFER in problem and cause in problem


def test_migration_that_was_ready_and_that_nobody_reached_is_undone(cluster: StatefulReleases) -> None:
    cluster.deploy_services(mounting("migrate:1", VOLUME), service("app:1", after="migrate", replicas=0))

    cluster.deploy_services(mounting("migrate:bad", VOLUME), service("app:1", after="migrate", replicas=1))
    cluster.run()

    assert (cluster.history()[1].status, cluster.epoch()) == ("rolled back", 2)


def test_nothing_is_restored_unasked_while_older_nodes_are_members() -> None:
    cluster = StatefulReleases.of("n1")
    cluster.level = FIRST_LEVEL
    cluster.restarts_of_bad = 3
    cluster.bad_images.add("app:bad")
    cluster.deploy_services(app("1"))

    cluster.deploy_services(app("bad"))

    assert_only_offered(cluster, "may have changed the data")
