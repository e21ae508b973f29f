"""Stopping, starting and restarting services: the order, what is kept, and what does not run again."""

import pytest

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.job import JobPolicy, OneOffOverrides, RunState
from swarmlet.model.spec import DependencyCondition, ServiceMode, StackSpec
from swarmlet.workloads.controllers.jobs.one_off import start_one_off_run
from swarmlet.workloads.controllers.jobs.triggers import start_requested_run
from swarmlet.workloads.controllers.stacks.commands import build_deploy, build_scale
from swarmlet.workloads.controllers.stacks.stopping import StackAction, build_action, build_dependency_start
from tests.workloads.controllers.controllers_builders import (
    APP,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
    assert_refused,
)
from tests.workloads.controllers.dependencies.test_init_services import (
    DB,
    MIGRATE,
    a_migrated_stack,
    end_migration,
    images,
)

STOP, START, RESTART = StackAction
HEALTHY = DependencyCondition.HEALTHY


def a_shop(version: str = "1") -> StackSpec:
    """Return a stack in which `app` needs `db` only by way of the init service `migrate`."""
    services = a_migrated_stack(version).services
    return a_stack(
        services["app"], services["migrate"].model_copy(update={"depends_on": {"db": HEALTHY}}), a_service("db")
    )


def running(stack: StackSpec) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(stack)
    if "migrate" in stack.services:
        end_migration(cluster)
    cluster.settle()
    return cluster


def request(cluster: FakeCluster, action: StackAction, *names: str) -> None:
    assert cluster.commit(build_action(cluster.state, cluster.observed, StackName("web"), action, names, cluster.now))


def apply(cluster: FakeCluster, action: StackAction, *names: str) -> None:
    request(cluster, action, *names)
    cluster.settle()


def record_phases(cluster: FakeCluster) -> list[str]:
    """Settle the cluster, and return when each service's tasks began to stop, stopped, and began to start."""
    events: dict[str, None] = {}
    for _ in range(30):
        before = {task.id: cluster.status(task) for task in all_tasks(cluster)}
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += 1
        for task in all_tasks(cluster):
            if (status := cluster.status(task)) and status != before.get(task.id):
                events[f"{task.service.removeprefix('web.')} {status.phase}"] = None
    return list(events)


def all_tasks(cluster: FakeCluster) -> list[Task]:
    return [stored.value for stored in cluster.state.tasks.values()]


STOPPING = ["app stopping", "app stopped", "db stopping", "db stopped"]
STARTING = ["db starting", "db running", "app starting", "app running"]


def test_dependents_stop_first_and_start_last_and_the_init_service_does_not_run_again() -> None:
    cluster = running(a_shop())

    request(cluster, STOP)
    assert record_phases(cluster) == STOPPING
    assert cluster.settle().problems == {}
    request(cluster, START)
    assert record_phases(cluster) == STARTING
    assert [task.resumptions for task in cluster.tasks(MIGRATE)] == [0]


@pytest.mark.parametrize("actions", [(RESTART,), (STOP, START)])
def test_a_restart_keeps_both_orders(actions: tuple[StackAction, ...]) -> None:
    cluster = running(a_shop())

    for action in actions:
        request(cluster, action)

    assert record_phases(cluster) == STOPPING + STARTING


def test_stopping_a_dependency_leaves_its_dependents_running() -> None:
    cluster = running(a_shop())
    apply(cluster, STOP, "db")

    assert (len(cluster.running(DB)), len(cluster.ready())) == (0, 2)


def test_starting_a_service_starts_its_dependencies() -> None:
    cluster = running(a_shop())
    apply(cluster, STOP)
    apply(cluster, START, "app")

    assert (len(cluster.ready(DB)), len(cluster.ready()), len(cluster.tasks(MIGRATE))) == (1, 2, 1)


def test_a_completed_service_runs_again_if_it_is_named() -> None:
    cluster = running(a_shop())
    apply(cluster, START, "migrate")

    assert [(task.resumptions, task.final_exit_code) for task in cluster.running(MIGRATE)] == [(1, None)]


def test_stopping_an_unfinished_init_service_does_not_release_its_dependents() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_shop())
    cluster.settle()
    request(cluster, STOP, "migrate")

    assert cluster.settle().problems[APP].message == "waits for migrate, which is stopped"
    assert cluster.tasks() == []


def test_a_release_that_was_rolled_back_for_its_init_service_can_be_restarted() -> None:
    cluster = running(a_migrated_stack())
    cluster.deploy(a_migrated_stack("2"))
    end_migration(cluster, exit_code=1)
    cluster.settle()
    apply(cluster, RESTART, "app")

    assert images(cluster) == {"web:1"}


def test_a_deploy_starts_a_stopped_stack_without_running_the_old_release_during_the_migration() -> None:
    cluster = running(a_shop())
    apply(cluster, STOP)
    cluster.deploy(a_shop("2"))
    cluster.settle()
    assert cluster.running() == []

    end_migration(cluster)
    cluster.settle()
    assert images(cluster) == {"web:2"}


def test_a_stopped_service_keeps_its_replica_count_its_anonymous_volume_and_its_last_logs() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.image_volumes["web:1"] = ("/data",)
    cluster.deploy(a_stack(a_service()))
    assert cluster.commit(build_scale(cluster.state, APP, 2))
    cluster.settle()
    before = {task.slot: (task.node, task.volumes) for task in cluster.ready()}
    apply(cluster, STOP)
    cluster.now += 86_400
    cluster.settle()
    assert (cluster.running(), len(cluster.tasks())) == ([], 2)

    apply(cluster, START)
    assert {task.slot: (task.node, task.volumes) for task in cluster.ready()} == before


def test_a_stopped_global_service_gets_no_task_on_a_new_node() -> None:
    cluster = running(a_stack(a_service(mode=ServiceMode.GLOBAL)))
    apply(cluster, STOP)
    cluster.add_node("n3")
    cluster.settle()
    assert cluster.running() == []

    apply(cluster, START)
    assert len(cluster.ready()) == 3


def test_a_dependent_on_a_lost_node_does_not_hold_up_a_stop() -> None:
    cluster = running(a_shop())
    (database,) = cluster.running(DB)
    request(cluster, STOP)
    cluster.set_liveness("n1" if database.node == "n2" else "n2", Liveness.DEAD)
    cluster.settle()

    assert cluster.running(DB) == []


def test_a_rollout_neither_fails_nor_advances_while_stopped_and_continues_afterwards() -> None:
    cluster = running(a_stack(a_service(replicas=3)))
    cluster.deploy(a_stack(a_service(replicas=3, template=a_template("2"))))
    cluster.reconcile()
    apply(cluster, STOP)
    cluster.now += 86_400
    cluster.settle()
    assert (cluster.running(), cluster.state.rollouts[APP].value.state) == ([], RolloutState.RUNNING)

    apply(cluster, START)
    assert (images(cluster), len(cluster.ready())) == ({"web:2"}, 3)


def test_a_stopped_schedule_starts_no_run_and_misses_none() -> None:
    cluster = running(a_stack(a_service().model_copy(update={"job": JobPolicy(schedule="0 * * * *")})))
    apply(cluster, STOP)
    cluster.now += 86_400
    cluster.settle()
    with assert_refused("stopped"):
        start_requested_run(cluster.state, APP, "token", (), cluster.now)

    apply(cluster, START)
    assert (cluster.state.job_runs_of(APP), cluster.state.jobs[APP].value.missed) == ([], 0)


def test_a_job_that_a_stop_has_interrupted_runs_again_at_the_start() -> None:
    cluster = running(a_stack(a_service().model_copy(update={"job": JobPolicy()})))
    apply(cluster, STOP)
    assert cluster.running() == []

    apply(cluster, START)
    assert [run.value.state for run in cluster.state.job_runs_of(APP)] == [RunState.CANCELLED, RunState.RUNNING]


def test_a_deploy_without_start_stops_no_running_service_and_starts_no_new_one() -> None:
    cluster = running(a_stack(a_service("db")))
    assert cluster.commit(build_deploy(cluster.state, a_stack(a_service("db"), a_service()), cluster.now, starts=False))
    cluster.settle()

    assert (len(cluster.ready(DB)), cluster.tasks()) == (1, [])


def run_one_off(cluster: FakeCluster, service: ServiceId, *, needs_dependencies: bool) -> None:
    assert cluster.commit(build_deploy(cluster.state, a_shop(), cluster.now, starts=False))
    assert cluster.commit(
        start_one_off_run(cluster.state, service, "a", OneOffOverrides(), 600, cluster.now, needs_dependencies)
    )
    if needs_dependencies:
        assert cluster.commit(build_dependency_start(cluster.state, service, cluster.now))
    cluster.settle()


def test_a_one_off_command_starts_the_dependencies_and_waits_for_them() -> None:
    cluster = FakeCluster.of("n1")
    run_one_off(cluster, APP, needs_dependencies=True)
    assert (len(cluster.ready(DB)), cluster.tasks()) == (1, [])

    end_migration(cluster)
    cluster.settle()
    assert [task.is_one_off for task in cluster.ready()] == [True]


def test_a_one_off_command_fails_with_its_init_service() -> None:
    cluster = FakeCluster.of("n1")
    run_one_off(cluster, APP, needs_dependencies=True)
    cluster.publish(cluster.running(MIGRATE)[0], Phase.EXITED, exit_code=1)
    cluster.settle()

    assert [run.value.state for run in cluster.state.one_off_runs_of(APP)] == [RunState.FAILED]


def test_a_one_off_command_can_skip_the_dependencies() -> None:
    cluster = FakeCluster.of("n1")
    run_one_off(cluster, APP, needs_dependencies=False)

    assert [task.is_one_off for task in all_tasks(cluster)] == [True]


@pytest.mark.parametrize(("is_rollback", "expected"), [(True, RolloutState.RUNNING), (False, RolloutState.PAUSED)])
def test_a_restart_resumes_only_a_paused_rollback(is_rollback: bool, expected: RolloutState) -> None:
    cluster = running(a_shop())
    cluster.commit(cluster.state.rollouts[DB].build_update(state=RolloutState.PAUSED, rollback=is_rollback))

    request(cluster, RESTART)

    assert cluster.state.rollouts[DB].value.state is expected
