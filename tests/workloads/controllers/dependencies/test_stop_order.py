"""The order in which drains and operations on volumes stop the tasks of services with `depends_on`."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Health, Liveness, Phase
from swarmlet.model.spec import DependencyCondition, ServiceSpec
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import OperationKind, OperationStep
from swarmlet.workloads.controllers.dependency_status import ORDER_WAIT_S, REPORT_WAIT_S
from swarmlet.workloads.controllers.nodes import commands as nodes
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_template
from tests.workloads.controllers.volume_builders import VOLUME, begin_move, deployed, finish_move, stateful, where

DB = ServiceId("web.db")
NEEDS_DB = {"db": DependencyCondition.HEALTHY}
OWN_VOLUME = VOLUME.model_copy(update={"source": "web_uploads"})
BOTH_VOLUMES = ("web_data", "web_uploads")


def with_two_volumes(depends_on: dict[str, DependencyCondition] = NEEDS_DB) -> FakeCluster:
    return deployed(stateful(name="db"), stateful(OWN_VOLUME, depends_on=depends_on))


def in_pod(name: str, depends_on: dict[str, DependencyCondition] | None = None) -> ServiceSpec:
    return a_service(name, template=a_template().model_copy(update={"pod": "main"}), depends_on=depends_on)


def drain(cluster: FakeCluster, deadline_s: float | None = None) -> None:
    assert cluster.commit(nodes.build_node_drain(cluster.state, "n2", cluster.now, deadline_s))


def list_stopped(cluster: FakeCluster) -> list[str]:
    """Run two passes, and return the names of the services that have a task which was told to stop."""
    cluster.reconcile()
    cluster.reconcile()
    tasks = [stored.value for stored in cluster.state.tasks.values()]
    return sorted({task.service.removeprefix("web.") for task in tasks if task.desired is DesiredTaskState.STOP})


def finish_stop(cluster: FakeCluster, service: ServiceId) -> None:
    for task in cluster.tasks(service):
        if task.desired is DesiredTaskState.STOP:
            cluster.publish(task, Phase.STOPPED)


@pytest.mark.parametrize("kind", [OperationKind.MOVE, OperationKind.RESTORE])
def test_operation_stops_a_dependency_after_its_dependent(kind: OperationKind) -> None:
    cluster = with_two_volumes()

    begin_move(cluster, BOTH_VOLUMES, kind=kind)

    assert list_stopped(cluster) == ["app"]
    assert cluster.reconcile().problems[DB].message == "keeps running until app has stopped"
    finish_stop(cluster, APP)
    assert list_stopped(cluster) == ["app", "db"]


def test_services_without_depends_on_stop_together() -> None:
    cluster = with_two_volumes(depends_on={})

    begin_move(cluster, BOTH_VOLUMES)
    cluster.reconcile()

    assert not cluster.running(APP) and not cluster.running(DB)


def test_dependent_that_need_not_stop_keeps_running_and_is_not_awaited() -> None:
    cluster = with_two_volumes()

    begin_move(cluster)

    assert list_stopped(cluster) == ["db"]


def test_dependent_that_never_stops_is_awaited_for_its_own_time() -> None:
    cluster = with_two_volumes()
    begin_move(cluster, BOTH_VOLUMES)
    assert list_stopped(cluster) == ["app"]
    gone_at = cluster.now + a_template().stop_timeout_s + REPORT_WAIT_S

    assert cluster.reconcile().wake_at == gone_at
    cluster.now = gone_at

    assert list_stopped(cluster) == ["app", "db"]


def test_long_grace_period_holds_up_a_move_only_for_a_limited_time() -> None:
    template = stateful(OWN_VOLUME).template.model_copy(update={"stop_grace_period_s": 3600.0})
    cluster = deployed(stateful(name="db"), stateful(template=template, depends_on=NEEDS_DB))
    begin_move(cluster, BOTH_VOLUMES)
    assert list_stopped(cluster) == ["app"]

    cluster.now += ORDER_WAIT_S - 1
    assert list_stopped(cluster) == ["app"]
    cluster.now += 1
    assert list_stopped(cluster) == ["app", "db"]


def test_nothing_waits_on_a_silent_node() -> None:
    cluster = with_two_volumes()
    cluster.set_liveness("n2", Liveness.SUSPECT)

    begin_move(cluster, BOTH_VOLUMES)

    assert list_stopped(cluster) == ["app", "db"]


def begin_drain_while_database_moves() -> tuple[FakeCluster, Task]:
    """Return a cluster whose app has a ready replacement just as its database stops, and the app's old task."""
    cluster = deployed(stateful(name="db"), a_service(depends_on=NEEDS_DB))
    (old_task,) = cluster.running(APP)
    drain(cluster)
    begin_move(cluster)
    cluster.settle()
    assert len(cluster.ready(APP)) == 2
    return cluster, old_task


def test_evicted_dependent_keeps_running_until_its_dependency_is_back() -> None:
    cluster, old_task = begin_drain_while_database_moves()
    assert cluster.reconcile().problems[APP].message == "keeps running until db is back"

    cluster.now += 100
    (move,) = cluster.state.volume_operations.values()
    finish_move(cluster, "n1")
    finished_move = move.value.model_copy(update={"step": OperationStep.DONE, "step_since": cluster.now})
    assert cluster.commit(build_write(finished_move, None))
    cluster.reconcile()
    (database,) = cluster.running(DB)
    cluster.publish(database, Phase.RUNNING)
    assert list_stopped(cluster) == ["db"]
    cluster.publish(database, Phase.RUNNING, Health.HEALTHY)
    cluster.reconcile()

    assert old_task.id not in [task.id for task in cluster.running(APP)]


def test_evicted_dependent_stops_if_its_dependency_does_not_return() -> None:
    cluster, _ = begin_drain_while_database_moves()

    cluster.now += ORDER_WAIT_S
    cluster.settle()

    assert where(cluster) in (["n1"], ["n3"])


def test_deadline_of_a_drain_stops_dependents_first() -> None:
    cluster = with_two_volumes()

    drain(cluster, deadline_s=0)

    assert list_stopped(cluster) == ["app"]
    finish_stop(cluster, APP)
    assert list_stopped(cluster) == ["app", "db"]


def test_pod_leaves_a_drained_node_with_its_dependents_first() -> None:
    cluster = deployed(in_pod("db"), in_pod("app", NEEDS_DB))

    drain(cluster)

    assert list_stopped(cluster) == ["app"]
    cluster.settle()
    assert where(cluster) == where(cluster, DB) != ["n2"]


def test_pod_member_without_volumes_stops_before_the_member_whose_volume_moves() -> None:
    cluster = deployed(stateful(name="db", pod="main"), in_pod("app", NEEDS_DB))

    begin_move(cluster)

    assert list_stopped(cluster) == ["app"]
    cluster.settle()
    assert not cluster.running(APP) and not cluster.running(DB)
    finish_move(cluster, "n1")
    cluster.settle()
    assert where(cluster) == where(cluster, DB) == ["n1"]


@st.composite
def stacks(draw: st.DrawFn) -> list[ServiceSpec]:
    """Draw stateless services that start first, stop first or share a pod, and may depend on earlier ones."""
    services: list[ServiceSpec] = []
    replicas = draw(st.integers(1, 2))
    for index in range(draw(st.integers(2, 4))):
        names = [service.name for service in services if draw(st.booleans())]
        depends_on = dict.fromkeys(names, DependencyCondition.HEALTHY)
        plain = a_service(f"s{index}", depends_on=depends_on)
        stop_first = plain.model_copy(update={"rollout": plain.rollout.with_stop_first_order()})
        service = draw(st.sampled_from([plain, stop_first, in_pod(plain.name, depends_on)]))
        services.append(service.model_copy(update={"replicas": replicas}))
    return services


@pytest.mark.full
@settings(max_examples=100, deadline=None)
@given(stacks(), st.sampled_from([None, 0.0, 3.0]), st.randoms(use_true_random=True))
def test_any_drain_ends_and_stops_no_task_while_a_dependent_stops(
    services: list[ServiceSpec], deadline_s: float | None, random: Random
) -> None:
    cluster = deployed(*services)
    drain(cluster, deadline_s)

    for _ in range(25):
        wanted_ids = {stored.value.id for stored in cluster.state.tasks.values() if stored.value.may_start}
        cluster.reconcile()
        tasks = [stored.value for stored in cluster.state.tasks.values()]
        stopping = [task for task in tasks if not task.may_start and is_up(cluster, task)]
        needed_ids = set()
        for task in stopping:
            needed_ids.update(f"web.{name}" for name in cluster.state.services[task.service].value.spec.depends_on)
        assert not [task for task in stopping if task.id in wanted_ids and task.service in needed_ids]
        cluster.nodes_act(task.id for task in tasks if random.random() < 0.7)
        cluster.now += 1

    cluster.settle()
    for service in services:
        ready_nodes = [task.node for task in cluster.ready(ServiceId(f"web.{service.name}"))]
        assert len(ready_nodes) == service.replicas and "n2" not in ready_nodes


def is_up(cluster: FakeCluster, task: Task) -> bool:
    status = cluster.status(task)
    return status is not None and status.phase in (Phase.RUNNING, Phase.STOPPING)
