"""Services whose tasks have exited successfully, and tasks that start slowly."""

from swarmlet.model.observed import Health, Liveness, Phase
from swarmlet.model.spec import ServiceMode
from swarmlet.workloads.controllers.nodes.commands import build_node_deletion, build_node_drain
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template


def test_finished_task_does_not_run_again_after_its_node_is_lost() -> None:
    cluster = FakeCluster.of("a", "b")
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    [task] = cluster.running()
    cluster.publish(task, Phase.EXITED, exit_code=0)
    cluster.settle()

    cluster.forget_statuses()
    cluster.set_liveness(task.node, Liveness.DEAD)
    cluster.settle()
    cluster.deploy(a_stack(a_service()))
    cluster.settle()

    assert [stored.id for stored in cluster.tasks()] == [task.id]


def test_only_the_deadline_fails_a_new_task_that_has_never_been_healthy() -> None:
    cluster = FakeCluster.of("a")
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    cluster.deploy(a_stack(a_service(template=a_template("2"))))
    cluster.reconcile()
    cluster.publish(cluster.running()[-1], Phase.RUNNING, Health.UNHEALTHY, never_ready=True)

    cluster.now += 599
    cluster.reconcile()
    assert not cluster.state.rollouts[APP].value.rollback

    cluster.now += 2
    cluster.reconcile()
    assert cluster.state.rollouts[APP].value.rollback


def a_finished_service(mode: ServiceMode) -> FakeCluster:
    cluster = FakeCluster.of("a", "b")
    cluster.deploy(a_stack(a_service(mode=mode)))
    cluster.settle()
    for task in cluster.running():
        cluster.publish(task, Phase.EXITED, exit_code=0)
    cluster.settle()
    return cluster


def test_node_with_a_finished_task_can_be_forgotten_without_repeating_the_task() -> None:
    cluster = a_finished_service(ServiceMode.REPLICATED)
    [task] = cluster.tasks()
    cluster.set_liveness(task.node, Liveness.DEAD)
    cluster.settle()

    assert cluster.commit(build_node_deletion(cluster.state, task.node))
    del cluster.nodes[task.node]
    cluster.settle()

    assert cluster.tasks() == [task]


def test_finished_global_task_does_not_run_again_when_its_node_returns() -> None:
    cluster = a_finished_service(ServiceMode.GLOBAL)
    finished = cluster.tasks()

    for liveness in (Liveness.DEAD, Liveness.ALIVE):
        cluster.set_liveness("a", liveness)
        cluster.settle()

    assert cluster.tasks() == finished


def test_new_revision_of_a_finished_global_service_avoids_a_drained_node() -> None:
    cluster = a_finished_service(ServiceMode.GLOBAL)
    assert cluster.commit(build_node_drain(cluster.state, "a", cluster.now, None))

    cluster.deploy(a_stack(a_service(template=a_template("2"), mode=ServiceMode.GLOBAL)))
    cluster.settle()

    assert [task.node for task in cluster.tasks() if task.template.image == "web:2"] == ["b"]
    assert [task.node for task in cluster.running() if task.node == "a"] == []
