"""One-off commands: a single task made from a service's template, which is not one of its replicas."""

import pytest

from swarmlet.model.ids import StackName
from swarmlet.model.objects import Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.policy import SecurityLevel, SecurityPolicy
from swarmlet.model.service.job import JobPolicy, OneOffOverrides, OneOffRun, RunState
from swarmlet.model.service.placement import Placement
from swarmlet.model.spec import HealthCheck, Mount, MountKind, RestartCondition, ServiceMode, ServiceSpec, TcpProbe
from swarmlet.model.transaction import build_write
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.jobs import one_off
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import (
    APP,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
    assert_refused,
)

VOLUME = Mount(kind=MountKind.VOLUME, source="web_data", target="/data")
TIMEOUT_S = 600.0
MIGRATE = OneOffOverrides(command=("migrate",))


def deployed(service: ServiceSpec) -> FakeCluster:
    cluster = FakeCluster.of("n2")
    cluster.deploy(a_stack(service))
    cluster.settle()
    cluster.add_node("n1")
    cluster.settle()
    return cluster


def with_volume() -> ServiceSpec:
    return a_service(template=a_template(memory_mib=3_000).model_copy(update={"mounts": (VOLUME,)}))


def start(cluster: FakeCluster, name: str = "a") -> None:
    assert cluster.commit(one_off.start_one_off_run(cluster.state, APP, name, MIGRATE, TIMEOUT_S, cluster.now))
    cluster.settle()


def the_run(cluster: FakeCluster) -> OneOffRun:
    (stored,) = cluster.state.one_off_runs.values()
    return stored.value


def its_tasks(cluster: FakeCluster) -> list[Task]:
    return [task for task in cluster.tasks() if task.is_one_off]


def test_the_task_is_the_services_template_with_the_command_and_without_ports_probes_or_restarts() -> None:
    fields = {"environment": {"A": "1"}, "health_check": HealthCheck(probe=TcpProbe(port=80))}
    cluster = deployed(a_service(template=a_template(ports=[8080]).model_copy(update=fields)))
    replicas = cluster.state.tasks_of(APP)

    start(cluster)
    start(cluster)

    (template,) = (task.template for task in its_tasks(cluster))
    assert (template.image, template.environment, template.command) == ("web:1", {"A": "1"}, ("migrate",))
    assert (template.ports, template.health_check, template.restart.condition) == ((), None, RestartCondition.NEVER)
    assert cluster.state.tasks_of(APP) == replicas, "routing, scaling and rollouts see only these"


@pytest.mark.parametrize(
    "fields",
    [{}, {"replicas": 0}, {"mode": ServiceMode.GLOBAL}, {"job": JobPolicy()}],
    ids=["replicated", "scaled to 0", "global", "job"],
)
@pytest.mark.parametrize("exit_code", [0, 3])
def test_command_runs_once_and_its_exit_code_is_recorded(fields: dict[str, object], exit_code: int) -> None:
    cluster = deployed(a_service().model_copy(update=fields))
    start(cluster)
    (task,) = its_tasks(cluster)

    cluster.publish(task, Phase.EXITED, exit_code=exit_code)
    cluster.now += 60
    cluster.settle()

    assert (the_run(cluster).exit_code, the_run(cluster).state.is_active) == (exit_code, False)
    assert [task.id for task in its_tasks(cluster)] == [task.id]


def test_command_runs_on_the_data_node_even_when_a_replica_fills_it() -> None:
    cluster = deployed(with_volume().model_copy(update={"placement": Placement(per_node_max=1)}))
    start(cluster)

    assert [task.node for task in its_tasks(cluster)] == ["n2"]


def test_command_waits_for_the_data_node_without_a_service_problem() -> None:
    cluster = deployed(with_volume())
    assert cluster.commit(nodes.build_node_update(cluster.state, "n2", cordoned=True))
    start(cluster)
    assert "swarmlet machine uncordon n2" in the_run(cluster).reason
    assert (its_tasks(cluster), cluster.settle().problems) == ([], {})

    assert cluster.commit(nodes.build_node_update(cluster.state, "n2", cordoned=False))
    cluster.settle()
    assert (the_run(cluster).state, the_run(cluster).reason) == (RunState.RUNNING, "")


def test_command_is_not_rerun_when_its_node_is_lost() -> None:
    cluster = deployed(a_service())
    start(cluster)
    (task,) = its_tasks(cluster)

    cluster.set_liveness(task.node, Liveness.DEAD)
    cluster.settle()

    assert (the_run(cluster).state, the_run(cluster).exit_code) == (RunState.FAILED, None)
    assert [task.id for task in its_tasks(cluster)] == [task.id]


def test_a_deploy_lets_a_command_that_has_started_finish() -> None:
    cluster = deployed(a_service())
    start(cluster)
    before = its_tasks(cluster)

    cluster.deploy(a_stack(a_service(template=a_template("2"))))
    cluster.settle()

    assert (its_tasks(cluster), the_run(cluster).state) == (before, RunState.RUNNING)


def test_a_command_whose_client_has_vanished_is_stopped_and_then_deleted() -> None:
    cluster = deployed(a_service())
    start(cluster)

    cluster.now += TIMEOUT_S
    cluster.settle()
    assert "deadline" in the_run(cluster).reason
    assert not any(task.may_start for task in its_tasks(cluster))

    cluster.now += cluster.settings.dead_kept_s
    cluster.settle()
    assert (its_tasks(cluster), cluster.state.one_off_runs) == ([], {})


@pytest.mark.parametrize("removed", ["command", "stack"])
def test_removing_the_command_or_its_stack_leaves_nothing_behind(removed: str) -> None:
    cluster = deployed(a_service())
    start(cluster)
    state = cluster.state

    assert cluster.commit(
        one_off.remove_one_off_run(state, APP, "a")
        if removed == "command"
        else stacks.build_stack_removal(state, StackName("web"))
    )
    cluster.settle()

    assert (its_tasks(cluster), cluster.state.one_off_runs) == ([], {})


def test_a_replica_never_inherits_the_anonymous_volumes_of_a_one_off_task() -> None:
    anonymous = Mount(kind=MountKind.VOLUME, target="/data")
    cluster = deployed(a_service(template=a_template().model_copy(update={"mounts": (anonymous,)})))
    start(cluster)

    (replica,), (one_off,) = (task.value for task in cluster.state.tasks_of(APP)), its_tasks(cluster)

    assert (list(replica.volumes), one_off.volumes) == (["/data"], {})


def test_exclusive_service_rejects_one_off_commands() -> None:
    cluster = deployed(a_service(replicas=0, template=a_template().model_copy(update={"exclusive": True})))

    with assert_refused("exclusive"):
        start(cluster)


def test_the_number_of_running_commands_is_limited() -> None:
    cluster = deployed(a_service())
    for number in range(one_off.ACTIVE_RUNS_MAX):
        start(cluster, str(number))

    with assert_refused("run-conflict"):
        start(cluster)


def test_policy_tightened_since_the_deploy_rejects_the_command() -> None:
    mount = Mount(kind=MountKind.BIND, source="/srv", target="/srv")
    cluster = deployed(a_service(template=a_template().model_copy(update={"mounts": (mount,)})))
    baseline = FakeCluster(store=cluster.store, is_privileged=False)

    with assert_refused("policy:host-paths"):
        start(baseline)


def test_an_overridden_user_must_pass_the_policy() -> None:
    template = a_template().model_copy(update={"user": "1000:1000", "cap_drop": ("ALL",)})
    cluster = deployed(a_service(template=template))
    policy = SecurityPolicy(scope="web", level=SecurityLevel.RESTRICTED)
    assert cluster.commit(build_write(policy, None))
    start(cluster)

    with pytest.raises(AdmissionError, match="non-root"):
        one_off.start_one_off_run(cluster.state, APP, "b", OneOffOverrides(user="root"), TIMEOUT_S, cluster.now)
