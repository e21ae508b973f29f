"""Scenarios for the order in which a node starts its tasks, and stops them at a shutdown."""

from collections.abc import Collection, Mapping

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Health, Liveness, Phase
from swarmlet.model.spec import DependencyCondition, ServiceSpec
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.order import STOP_SLACK_S, LocalTask, OrderInput, decide_waits
from swarmlet.workloads.controllers.dependency_status import ORDER_WAIT_S, REPORT_WAIT_S
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import begin_move, deployed, finish_move, on, stateful

HERE = NodeId("n2")
DB = ServiceId("web.db")
HEALTHY = DependencyCondition.HEALTHY
SETTINGS = NodeSettings()


def a_member(name: str, *dependencies: str, node: str = HERE, grace_s: float = 10.0) -> ServiceSpec:
    template = a_template().model_copy(update={"stop_grace_period_s": grace_s})
    service = a_service(name, template=template, depends_on=dict.fromkeys(dependencies, HEALTHY))
    return service.model_copy(update={"placement": on(node)})


def a_cluster(*services: ServiceSpec) -> FakeCluster:
    """Return a cluster in which the services have run for an hour."""
    cluster = FakeCluster.of("n1", HERE)
    cluster.deploy(a_stack(*services))
    cluster.settle()
    cluster.now += 3600
    return cluster


def task_of(cluster: FakeCluster, name: str) -> Task:
    return cluster.tasks(ServiceId(f"web.{name}"))[-1]


def inputs_of(cluster: FakeCluster, held_s: float = 0.0) -> OrderInput:
    tasks = []
    for task in cluster.state.tasks_on(HERE):
        status = cluster.status(task)
        is_active = status is not None and status.phase in (Phase.RUNNING, Phase.STOPPING)
        tasks.append(LocalTask(task, status, is_active=is_active, awaits_start=not is_active, held_s=held_s))
    return OrderInput(HERE, tasks, cluster.state, cluster.observed, SETTINGS, cluster.now)


def name_waits(inputs: OrderInput) -> Mapping[str, Collection[str]]:
    services = {local.task.id: local.task.service for local in inputs.tasks}
    return {services[id_].removeprefix("web."): names for id_, names in decide_waits(inputs).items()}


def start_waits(cluster: FakeCluster, held_s: float = 0.0) -> Mapping[str, Collection[str]]:
    return name_waits(inputs_of(cluster, held_s))


def stop_waits(cluster: FakeCluster, shutdown_s: float = 0.0) -> Mapping[str, Collection[str]]:
    return name_waits(replace(inputs_of(cluster), shutdown_s=shutdown_s))


def boot(cluster: FakeCluster) -> FakeCluster:
    for task in cluster.state.tasks_on(HERE):
        if task.may_start:
            cluster.publish(task, Phase.PENDING)
    return cluster


# Starts


def test_chain_starts_from_its_end() -> None:
    cluster = boot(a_cluster(a_member("db"), a_member("api", "db"), a_member("app", "api")))
    assert start_waits(cluster) == {"api": ("db",), "app": ("api",)}

    cluster.publish(task_of(cluster, "db"), Phase.RUNNING, Health.HEALTHY)
    assert start_waits(cluster) == {"app": ("api",)}

    cluster.publish(task_of(cluster, "api"), Phase.RUNNING, Health.HEALTHY)
    assert start_waits(cluster) == {}


@pytest.mark.parametrize(
    ("condition", "report", "waits"),
    [
        (DependencyCondition.STARTED, {"phase": Phase.STARTING}, True),
        (DependencyCondition.STARTED, {"phase": Phase.RUNNING}, False),
        (HEALTHY, {"phase": Phase.RUNNING}, True),
        (HEALTHY, {"phase": Phase.RUNNING, "health": Health.HEALTHY, "is_provisional": True}, True),
        (HEALTHY, {"phase": Phase.RUNNING, "health": Health.HEALTHY, "unready": True}, True),
        (HEALTHY, {"phase": Phase.BACKOFF}, True),
        (HEALTHY, {"phase": Phase.BACKOFF, "crash_looping": True}, False),
        (HEALTHY, {"phase": Phase.RUNNING, "health": Health.UNHEALTHY}, False),
        (HEALTHY, {"phase": Phase.PENDING, "is_image_unavailable": True}, False),
        (HEALTHY, {"phase": Phase.EXITED}, False),
    ],
)
@pytest.mark.parametrize("node", ["n1", HERE])
def test_only_a_dependency_that_is_on_its_way_is_awaited(
    node: str, condition: DependencyCondition, report: dict[str, object], waits: bool
) -> None:
    app = a_member("app").model_copy(update={"depends_on": {"db": condition}})
    cluster = boot(a_cluster(a_member("db", node=node), app))
    cluster.publish(task_of(cluster, "db"), Phase.PENDING)

    cluster.publish(task_of(cluster, "db"), **report)  # type: ignore[arg-type]

    assert ("app" in start_waits(cluster)) == waits


def test_wait_ends_even_if_the_dependency_keeps_changing() -> None:
    cluster = boot(a_cluster(a_member("db"), a_member("app", "db")))

    assert start_waits(cluster, held_s=ORDER_WAIT_S - 1) == {"app": ("db",)}
    assert start_waits(cluster, held_s=ORDER_WAIT_S) == {}


def test_dependency_that_has_long_been_unready_is_not_awaited() -> None:
    cluster = boot(a_cluster(a_member("db"), a_member("app", "db")))
    cluster.publish(task_of(cluster, "db"), Phase.RUNNING)

    cluster.now += ORDER_WAIT_S

    assert start_waits(cluster) == {}


def test_dependency_that_has_long_been_pending_is_awaited_briefly() -> None:
    cluster = boot(a_cluster(a_member("db"), a_member("app", "db")))

    cluster.now += ORDER_WAIT_S

    assert start_waits(cluster) == {"app": ("db",)}
    assert start_waits(cluster, held_s=REPORT_WAIT_S) == {}


def test_stopped_or_removed_dependency_is_not_awaited() -> None:
    cluster = boot(a_cluster(a_member("db"), a_member("app", "db")))

    assert cluster.commit(cluster.state.services[DB].build_update(is_stopped=True))
    assert start_waits(cluster) == {}
    assert cluster.commit(cluster.state.services[DB].build_delete())
    assert start_waits(cluster) == {}


@pytest.mark.parametrize("liveness", [Liveness.DEAD, Liveness.LEFT])
def test_dependency_on_an_absent_node_is_not_awaited(liveness: Liveness) -> None:
    cluster = boot(a_cluster(a_member("db", node="n1"), a_member("app", "db")))

    cluster.set_liveness("n1", liveness)

    assert start_waits(cluster) == {}


def test_node_that_has_not_been_heard_since_the_boot_is_awaited_briefly() -> None:
    cluster = boot(a_cluster(a_member("db", node="n1"), a_member("app", "db")))

    del cluster.nodes[NodeId("n1")]

    assert start_waits(cluster) == {"app": ("db",)}
    assert start_waits(cluster, held_s=REPORT_WAIT_S) == {}


def test_dependency_that_needs_a_quorum_is_awaited_briefly() -> None:
    cluster = boot(a_cluster(a_member("db"), a_member("app", "db")))
    inputs = inputs_of(cluster, held_s=REPORT_WAIT_S)
    assert name_waits(inputs) == {"app": ("db",)}

    tasks = [replace(local, awaits_quorum=local.task.service == DB) for local in inputs.tasks]

    assert name_waits(replace(inputs, tasks=tasks, is_confirmed=False)) == {}


def test_dependencies_of_a_finished_migration_are_awaited() -> None:
    app = a_member("app").model_copy(update={"depends_on": {"migrate": DependencyCondition.COMPLETED}})
    cluster = a_cluster(a_member("db"), a_member("migrate", "db"), app)
    cluster.publish(task_of(cluster, "migrate"), Phase.EXITED, exit_code=0)
    cluster.settle()

    assert start_waits(boot(cluster)) == {"app": ("db",)}


def test_replacement_waits_for_a_dependency_whose_volume_moves() -> None:
    cluster = deployed(stateful(name="db"), a_member("app", "db"))
    begin_move(cluster)
    cluster.settle()
    cluster.now += 100
    cluster.publish(task_of(cluster, "app"), Phase.PENDING)
    assert start_waits(cluster) == {"app": ("db",)}

    finish_move(cluster, "n1")
    cluster.reconcile()
    assert start_waits(cluster) == {"app": ("db",)}
    cluster.publish(task_of(cluster, "db"), Phase.RUNNING, Health.HEALTHY)
    assert start_waits(cluster) == {}


def test_pod_member_waits_for_the_dependency_in_its_own_instance() -> None:
    template = a_template().model_copy(update={"pod": "main"})
    database = a_service("db", 2, template)
    cluster = boot(deployed(database, a_service("app", 2, template, depends_on={"db": HEALTHY})))
    first_database = next(task for task in cluster.running(DB) if task.slot == 1)

    cluster.publish(first_database, Phase.RUNNING, Health.HEALTHY)

    assert [cluster.state.tasks[id_].value.slot for id_ in decide_waits(inputs_of(cluster))] == [2]


# Shutdowns


def test_chain_stops_from_its_beginning_even_across_another_node() -> None:
    cluster = a_cluster(a_member("db"), a_member("api", "db", node="n1"), a_member("app", "api"), a_member("other"))
    assert stop_waits(cluster) == {"db": ("app",)}

    cluster.publish(task_of(cluster, "app"), Phase.PENDING)

    assert stop_waits(cluster) == {}


def test_dependent_on_another_node_is_awaited_only_while_it_stops() -> None:
    cluster = a_cluster(a_member("db"), a_member("app", "db", node="n1"))
    assert stop_waits(cluster) == {}

    (stored,) = cluster.state.tasks_of(APP)
    assert cluster.commit(stored.build_update(desired=DesiredTaskState.STOP, stopped_at=cluster.now))
    assert stop_waits(cluster) == {"db": ("app",)}

    cluster.set_liveness("n1", Liveness.DEAD)
    assert stop_waits(cluster) == {}


def test_dependent_that_hangs_is_awaited_only_for_its_own_time() -> None:
    cluster = a_cluster(a_member("db"), a_member("app", "db"))
    limit_s = SETTINGS.drain_s + 10.0 + STOP_SLACK_S

    assert stop_waits(cluster, limit_s - 0.1) == {"db": ("app",)}
    assert stop_waits(cluster, limit_s) == {}


@settings(max_examples=scaled(50), deadline=None)
@given(st.lists(st.sampled_from([1, 10, 60, 120, 600]), min_size=2, max_size=4))
def test_shutdown_of_a_chain_keeps_its_order_if_it_can_and_always_leaves_time_to_stop(graces_s: list[int]) -> None:
    services = [a_member("s0", grace_s=graces_s[0])]
    for index, grace_s in enumerate(graces_s[1:], start=1):
        services.append(a_member(f"s{index}", f"s{index - 1}", grace_s=grace_s))
    cluster = a_cluster(*services)
    inputs = inputs_of(cluster)
    needs_s = {f"web.s{index}": grace_s + SETTINGS.drain_s for index, grace_s in enumerate(graces_s)}
    budget_s = SETTINGS.shutdown_timeout_s

    # Every task uses its whole grace period.
    ends_s: dict[str, float] = {}
    for now_s in range(int(budget_s)):
        tasks = [replace(local, is_active=now_s < ends_s.get(local.task.service, budget_s)) for local in inputs.tasks]
        waits = decide_waits(replace(inputs, tasks=tasks, shutdown_s=now_s))
        for local in tasks:
            if local.task.id not in waits:
                ends_s.setdefault(local.task.service, now_s + needs_s[local.task.service])
        if not waits:
            break

    begins_s = {service: end_s - needs_s[service] for service, end_s in ends_s.items()}
    for service, need_s in needs_s.items():
        assert budget_s - begins_s[service] >= min(need_s, budget_s / 2)
    if sum(needs_s.values()) + STOP_SLACK_S * len(needs_s) <= budget_s:
        for index in range(1, len(graces_s)):
            assert begins_s[f"web.s{index - 1}"] == ends_s[f"web.s{index}"]
