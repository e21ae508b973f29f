"""What the API shows, and what a rollout does, when a service has no ready task."""

from swarmlet.api.schema.services import ServiceState, ServiceView
from swarmlet.api.service_views import service_view
from swarmlet.features.stacks.routes.stacks import stack_view
from swarmlet.model.ids import StackName
from swarmlet.model.observed import Health, Phase
from swarmlet.model.service.rollout import RolloutPolicy, UpdateOrder, UpdatePolicy
from tests.features.volumes.test_views import snapshot_of
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template

EVIDENCE = "listens on 8080, but its route needs port 80"
STOP_FIRST = RolloutPolicy(update=UpdatePolicy(order=UpdateOrder.STOP_FIRST))


def view_of(cluster: FakeCluster) -> ServiceView:
    return service_view(snapshot_of(cluster), cluster.state.services[APP].value)


def a_starting_release(*, is_first: bool) -> FakeCluster:
    cluster = FakeCluster.of("n1")
    if not is_first:
        cluster.deploy(a_stack(a_service("app", 1, a_template("1"))))
        cluster.settle()
    cluster.deploy(a_stack(a_service("app", 1, a_template("2"), rollout=STOP_FIRST)))
    for _ in range(10):
        cluster.reconcile()
        if [task.template.image for task in cluster.running()] == ["web:2"]:
            break
        cluster.nodes_act()
    cluster.publish(cluster.running()[0], Phase.RUNNING, Health.UNKNOWN, never_ready=True)
    return cluster


def report_evidence(cluster: FakeCluster) -> None:
    (task,) = cluster.running()
    cluster.publish(task, Phase.RUNNING, Health.UNKNOWN, never_ready=True, is_misconfigured=True, message=EVIDENCE)
    cluster.reconcile()


def test_a_stop_first_update_is_down_after_a_normal_gap_and_keeps_its_deadline() -> None:
    cluster = a_starting_release(is_first=False)
    assert view_of(cluster).status == "updating"

    cluster.now += 300
    cluster.reconcile()

    assert (view_of(cluster).state, view_of(cluster).status) == (ServiceState.PROGRESSING, "down")
    assert stack_view(snapshot_of(cluster), StackName("web")).state is ServiceState.DOWN
    assert not cluster.state.rollouts[APP].value.rollback


def test_evidence_rolls_an_update_back_before_its_deadline() -> None:
    cluster = a_starting_release(is_first=False)
    cluster.now += 40

    report_evidence(cluster)

    rollout = cluster.state.rollouts[APP].value
    assert rollout.rollback
    assert EVIDENCE in rollout.reason


def test_a_first_deploy_is_starting_until_there_is_evidence() -> None:
    cluster = a_starting_release(is_first=True)
    cluster.now += 300
    assert view_of(cluster).status == "starting"

    report_evidence(cluster)

    view = view_of(cluster)
    assert (view.state, view.status) == (ServiceState.FAILING, "down")
    assert EVIDENCE in view.problem


def test_a_held_service_is_not_down() -> None:
    cluster = a_starting_release(is_first=False)
    cluster.commit(cluster.state.services[APP].build_update(hold="its data is being restored"))
    cluster.now += 300

    assert not view_of(cluster).is_down
