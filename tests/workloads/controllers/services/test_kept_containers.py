"""A task keeps its container wherever Compose would, and loses it when its service is changed or removed."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId, StackName, TaskId
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.service.container import FileMount
from swarmlet.model.service.placement import Taint, TaintEffect
from swarmlet.model.spec import MaxUnavailable, Resources, ServiceMode, ServiceSpec
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.scaling.scale_to_zero import build_scale_from_zero
from swarmlet.workloads.controllers.services.kept_containers import can_run_in_container
from swarmlet.workloads.controllers.stacks.commands import build_restart, build_scale, build_stack_removal
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.placement.test_devices import GPUS, offers
from tests.workloads.controllers.placement.test_preemption import sized
from tests.workloads.controllers.scaling.test_sleep import a_sleeper, unused
from tests.workloads.controllers.stacks.test_stopping import RESTART, START, STOP, apply, request
from tests.workloads.controllers.volume_builders import begin_move, finish_move, stateful

A_WEEK_S = 7 * 24 * 3600


def a_cluster(*services: ServiceSpec, memory_mib: int = 4096) -> FakeCluster:
    """Return a cluster whose services started on n2, which the scheduler would not choose again."""
    cluster = FakeCluster.of("n2", memory_mib=memory_mib)
    cluster.deploy(a_stack(*services))
    cluster.settle()
    cluster.add_node("n1")
    cluster.settle()
    return cluster


def containers(cluster: FakeCluster, service: ServiceId = APP) -> set[TaskId]:
    """Return the ready tasks. Each has one container for life."""
    return {task.id for task in cluster.ready(service)}


def wait_a_week(cluster: FakeCluster) -> None:
    cluster.now += A_WEEK_S
    cluster.settle()


def with_template(service: ServiceSpec, **fields: object) -> ServiceSpec:
    return service.model_copy(update={"template": service.template.model_copy(update=fields)})


SERVICES = {
    "replicated": [a_service(replicas=3)],
    "global": [a_service(mode=ServiceMode.GLOBAL)],
    "with a volume": [stateful()],
    "pod": [with_template(a_service(name, replicas=2), pod="web") for name in ("app", "sidecar")],
}


@pytest.mark.parametrize("kind", SERVICES)
def test_a_restart_and_a_long_stop_keep_every_container(kind: str) -> None:
    cluster = a_cluster(*SERVICES[kind])
    before = containers(cluster)

    apply(cluster, RESTART)
    assert containers(cluster) == before
    apply(cluster, STOP)
    wait_a_week(cluster)
    assert not cluster.running()
    apply(cluster, START)

    assert containers(cluster) == before
    assert {task.resumptions for task in cluster.tasks()} == {2}


def test_an_unchanged_deploy_starts_the_stopped_containers() -> None:
    cluster = a_cluster(a_service())
    before = containers(cluster)
    apply(cluster, STOP)

    cluster.deploy(a_stack(a_service(replicas=2), a_service("other")))
    cluster.settle()

    assert len(containers(cluster)) == 2 and before < containers(cluster)


def test_a_replica_with_a_high_index_keeps_its_container() -> None:
    cluster = a_cluster(a_service(replicas=3))
    cluster.publish(next(task for task in cluster.tasks() if task.slot == 1), Phase.STARTING)
    assert cluster.commit(build_scale(cluster.state, APP, 2))
    cluster.settle()
    assert {task.slot for task in cluster.ready()} == {2, 3}
    before = containers(cluster)

    apply(cluster, STOP)
    wait_a_week(cluster)
    apply(cluster, START)

    assert containers(cluster) == before


def change(cluster: FakeCluster) -> None:
    cluster.deploy(a_stack(a_service(template=a_template("2"))))


def replace_tasks(cluster: FakeCluster) -> None:
    assert cluster.commit(build_restart(cluster.state, APP, "another salt"))
    request(cluster, START)


def remove_and_deploy(cluster: FakeCluster) -> None:
    assert cluster.commit(build_stack_removal(cluster.state, StackName("web")))
    cluster.settle()
    cluster.deploy(a_stack(a_service()))


def drain(cluster: FakeCluster) -> None:
    assert cluster.commit(nodes.build_node_drain(cluster.state, "n2", cluster.now, None))
    request(cluster, START)


@pytest.mark.parametrize("discard", [change, replace_tasks, remove_and_deploy, drain])
def test_a_stopped_container_goes_with_its_spec_its_service_or_its_node(discard: Callable[[FakeCluster], None]) -> None:
    cluster = a_cluster(a_service())
    (old,) = containers(cluster)
    apply(cluster, STOP)

    discard(cluster)
    cluster.settle()
    wait_a_week(cluster)

    assert len(containers(cluster)) == 1 and old not in cluster.state.tasks


def test_scaling_down_discards_containers() -> None:
    cluster = a_cluster(a_service())
    before = containers(cluster)
    for replicas in (0, 1):
        assert cluster.commit(build_scale(cluster.state, APP, replicas))
        cluster.settle()

    assert len(containers(cluster) - before) == 1


@pytest.mark.parametrize("is_woken_at_once", [False, True])
def test_a_sleeping_service_wakes_in_its_containers(is_woken_at_once: bool) -> None:
    cluster = a_cluster(a_sleeper())
    before = containers(cluster)
    if is_woken_at_once:
        cluster.unused_s = {APP: A_WEEK_S}
        cluster.reconcile()
        cluster.unused_s = {}
        cluster.reconcile()
    else:
        wait_a_week(unused(cluster))
    assert not cluster.running()

    wake = build_scale_from_zero(cluster.state, APP)
    assert wake is not None and cluster.commit(wake)
    cluster.settle()

    assert containers(cluster) == before


def test_a_stop_that_was_reported_before_a_resumption_does_not_confirm_the_next_stop() -> None:
    cluster = a_cluster(stateful())
    apply(cluster, STOP)
    request(cluster, START)
    cluster.reconcile()  # the node may now be starting the container, but its last report still says "stopped"
    request(cluster, STOP)
    cluster.reconcile()

    cluster.deploy(a_stack(stateful(version="2")))
    cluster.reconcile()

    assert cluster.running() == []


@pytest.mark.parametrize(
    "update", [{"cordoned": True}, {"taints": [Taint(key="busy", effect=TaintEffect.NO_SCHEDULE)]}], ids=str
)
def test_a_node_that_takes_no_new_tasks_still_restarts_its_own(update: dict[str, object]) -> None:
    cluster = a_cluster(a_service())
    before = containers(cluster)
    assert cluster.commit(nodes.build_node_update(cluster.state, "n2", **update))  # type: ignore[arg-type]

    apply(cluster, RESTART)

    assert containers(cluster) == before


def test_a_start_waits_for_room_beside_its_container() -> None:
    cluster = a_cluster(sized(800), memory_mib=1000)
    before = containers(cluster)
    apply(cluster, STOP)
    cluster.deploy(a_stack(sized(800, mode=ServiceMode.GLOBAL), name="other"))
    cluster.settle()

    request(cluster, START)
    assert "waits for room on n2, which has its container" in cluster.settle().problems[APP].message
    assert cluster.commit(build_stack_removal(cluster.state, StackName("other")))
    cluster.settle()

    assert containers(cluster) == before


@pytest.mark.parametrize(("silent_s", "is_kept"), [(5, True), (120, False)])
def test_a_start_waits_for_a_silent_node_as_long_as_a_running_task_would(silent_s: float, is_kept: bool) -> None:
    cluster = a_cluster(a_service())
    cluster.settings = replace(cluster.settings, replace_after_s=60)
    before = containers(cluster)
    apply(cluster, STOP)
    cluster.set_liveness("n2", Liveness.DEAD)
    request(cluster, START)
    cluster.reconcile()
    cluster.now += silent_s
    cluster.reconcile()

    cluster.set_liveness("n2", Liveness.ALIVE)
    cluster.settle()

    assert len(containers(cluster)) == 1 and (containers(cluster) == before) is is_kept


def test_a_global_service_that_is_restarted_while_a_node_is_down_keeps_its_container_there() -> None:
    cluster = a_cluster(a_service(mode=ServiceMode.GLOBAL))
    before = containers(cluster)
    cluster.set_liveness("n2", Liveness.DEAD)
    apply(cluster, RESTART)
    wait_a_week(cluster)

    cluster.set_liveness("n2", Liveness.ALIVE)
    cluster.settle()

    assert containers(cluster) == before


def test_a_task_that_has_lost_its_lease_resumes_when_its_node_returns() -> None:
    cluster = a_cluster(with_template(stateful(), exclusive=True))
    before = containers(cluster)
    cluster.set_liveness("n2", Liveness.DEAD)
    cluster.settle()
    wait_a_week(cluster)
    assert "n2" not in [task.node for task in cluster.running()]

    cluster.set_liveness("n2", Liveness.ALIVE)
    cluster.settle()

    assert containers(cluster) == before


def test_a_preempted_task_resumes_when_its_node_has_room_again() -> None:
    cluster = FakeCluster.of("n1", memory_mib=1000)
    cluster.deploy(a_stack(sized(800)))
    cluster.settle()
    before = containers(cluster)
    cluster.deploy(a_stack(sized(800, priority=10), name="vip"))
    cluster.settle()
    wait_a_week(cluster)
    assert not cluster.running()

    assert cluster.commit(build_stack_removal(cluster.state, StackName("vip")))
    cluster.settle()

    assert containers(cluster) == before


def test_an_abandoned_volume_move_keeps_the_container() -> None:
    cluster = a_cluster(stateful())
    before = containers(cluster)
    begin_move(cluster)
    cluster.settle()
    assert not cluster.running()

    (operation,) = cluster.state.volume_operations.values()
    assert cluster.commit(operation.build_delete().merge(cluster.state.volumes["web_data"].build_update(operation="")))
    cluster.settle()

    assert containers(cluster) == before


def test_a_container_never_runs_on_a_replaced_volume() -> None:
    cluster = a_cluster(stateful())
    before = containers(cluster)
    begin_move(cluster)
    cluster.settle()

    finish_move(cluster, "n2")
    cluster.settle()

    assert len(containers(cluster) - before) == 1


def test_a_resumed_task_gets_its_own_devices() -> None:
    cluster = FakeCluster.of("n1")
    offers(cluster, "n1", *GPUS)
    services = [with_template(a_service(name), reservations=Resources(devices={"gpu": 1})) for name in ("aaa", "app")]
    cluster.deploy(a_stack(*services))
    cluster.settle()
    (before,) = cluster.ready()
    apply(cluster, STOP)

    apply(cluster, START, "app")

    assert [(task.id, task.devices) for task in cluster.ready()] == [(before.id, {"gpu": (GPUS[1],)})]


def a_dependent_stack(version: str, **fields: object) -> list[ServiceSpec]:
    app = a_service(replicas=3, template=a_template("app"), depends_on={"db": "service_healthy"})  # type: ignore[dict-item]
    app = app.model_copy(update={"restarts_with": ("db",), **fields})
    return [a_service("db", template=a_template(version)), app]


def test_a_dependency_s_update_and_its_reversal_restart_the_dependent_s_containers_one_by_one() -> None:
    cluster = a_cluster(*a_dependent_stack("1"))
    before = containers(cluster)

    for version in ("2", "1"):
        cluster.deploy(a_stack(*a_dependent_stack(version)))
        for _ in range(60):
            cluster.reconcile()
            cluster.nodes_act()
            cluster.now += 1
            assert len([task for task in cluster.running() if cluster.is_ready(task)]) >= 2

    assert containers(cluster) == before
    assert {task.resumptions for task in cluster.ready()} == {2}


def test_a_service_that_allows_no_unavailable_replica_gets_new_containers_instead() -> None:
    cluster = a_cluster(*a_dependent_stack("1", max_unavailable=MaxUnavailable(count=0)))
    before = containers(cluster)

    cluster.deploy(a_stack(*a_dependent_stack("2", max_unavailable=MaxUnavailable(count=0))))
    cluster.settle()

    assert len(containers(cluster) - before) == 3


@pytest.mark.parametrize(("path", "is_same_container"), [("", True), ("./settings", False)])
def test_only_a_secret_s_or_config_s_value_can_change_in_a_container(path: str, is_same_container: bool) -> None:
    cluster = a_cluster(a_service())
    (task,) = cluster.tasks()
    old, new = (FileMount(target="/key", content_base64="", value=value, path=path) for value in ("old", "new"))
    task = task.model_copy(update={"template": task.template.model_copy(update={"files": (old,)})})
    service = cluster.state.services[APP].value
    service = service.model_copy(update={"spec": with_template(service.spec, files=(new,)), "revision": "new"})

    assert can_run_in_container(task, service) is is_same_container


def test_a_cluster_with_an_older_node_replaces_containers() -> None:
    cluster = FakeCluster(level=1)
    cluster.add_node("n1")
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    before = containers(cluster)

    apply(cluster, RESTART)

    assert len(containers(cluster) - before) == 1


def test_a_service_that_was_stopped_before_the_upgrade_starts_in_its_container() -> None:
    cluster = FakeCluster(level=1)
    cluster.add_node(NodeId("n1"))
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    before = containers(cluster)
    apply(cluster, STOP)

    cluster.level = 2
    apply(cluster, START)

    assert containers(cluster) == before
