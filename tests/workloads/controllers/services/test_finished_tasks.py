"""Services whose tasks have exited successfully, and tasks that start slowly."""

from swarmlet.model.observed import Health, Liveness, Phase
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
