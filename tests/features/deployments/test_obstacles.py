"""The causes for which a rehearsal does not blame its release."""

import pytest

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.schema.services import ServiceView
from swarmlet.api.service_views import service_view
from swarmlet.features.deployments.core import obstacles
from swarmlet.model.clones import Clone
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, StackName
from swarmlet.model.observed import Health, Liveness, Phase
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.transaction import build_write
from tests.features.deployments.deployment_builders import STACK, Releases, a_cluster, service
from tests.features.deployments.test_snapshots import mounting
from tests.workloads.controllers.volume_builders import PATH

CLONE = Clone(name=StackName("copy"), parent=STACK, author="ada", created_at=0, data_at=0, step_since=0)


def view_app(cluster: Releases) -> ServiceView:
    snapshot = ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now)
    return service_view(snapshot, cluster.state.services[ServiceId("web.app")].value)


def test_lost_node_counts_only_if_the_clone_has_used_it() -> None:
    cluster = Releases.of("n1", "n2", "n3")
    cluster.run(1)
    cluster.set_liveness("n2", Liveness.DEAD)
    cluster.run()

    assert not obstacles.find_lost_node(cluster.inputs, [NodeId("n1"), NO_NODE])
    assert "n2 was lost" in obstacles.find_lost_node(cluster.inputs, [NodeId("n1"), NodeId("n2")])


def test_destination_is_no_excuse_if_the_same_service_has_worked_without_it() -> None:
    tolerated = {"web": ["updates.example"]}

    assert not obstacles.find_missing_network(tolerated, tolerated)
    assert "reach db.example," in obstacles.find_missing_network({"web": ["updates.example", "db.example"]}, tolerated)
    assert obstacles.find_missing_network({"worker": ["updates.example"]}, tolerated).startswith("worker")


@pytest.mark.parametrize("is_written", [True, False])
def test_host_path_is_an_obstacle_only_if_it_is_written(is_written: bool) -> None:
    cluster = a_cluster()
    cluster.release(mounting("app:1", PATH.model_copy(update={"read_only": not is_written})))
    clone = CLONE.model_copy(update={"uncopied_volumes": tuple(cluster.state.volumes)})

    assert (PATH.source in obstacles.find_uncopied_data(cluster.state, clone)) == is_written


def test_slow_start_is_awaited_and_then_blamed_on_the_deadline() -> None:
    cluster = a_cluster()
    cluster.activate(service("app:1"))
    cluster.reconcile()
    (task,) = cluster.tasks()
    cluster.publish(task, Phase.RUNNING, health=Health.UNHEALTHY, never_ready=True)
    assert obstacles.find_start_failure(cluster.inputs, STACK) is None
    assert not obstacles.find_shortage(cluster.inputs, [view_app(cluster)])

    cluster.now += RolloutPolicy().deadline_s

    assert "was still starting" in obstacles.find_shortage(cluster.inputs, [view_app(cluster)])


def test_crash_is_neither_awaited_nor_excused() -> None:
    cluster = a_cluster()
    cluster.release(service("app:bad"))
    (task,) = cluster.tasks()
    cluster.publish(task, Phase.RUNNING, never_ready=True, restarts=3, crash_looping=True)
    assert obstacles.find_start_failure(cluster.inputs, STACK)

    cluster.now += RolloutPolicy().deadline_s

    assert not obstacles.find_shortage(cluster.inputs, [view_app(cluster)])


def test_preview_without_a_git_source_gets_no_data() -> None:
    cluster = a_cluster()
    cluster.release(service("app:1"))
    assert cluster.commit(build_write(CLONE, None))

    with pytest.raises(obstacles.Obstacle, match="no longer get the data of web"):
        obstacles.require_preview_data(cluster.state, CLONE.name)
