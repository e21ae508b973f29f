"""A stack's limits on tasks and stored bytes stop its growth, and nothing else."""

from typing import Any

import pytest

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.observed import Liveness
from swarmlet.model.service.autoscale import Autoscale
from swarmlet.model.service.job import JobPolicy, OneOffOverrides
from swarmlet.model.spec import ServiceMode, ServiceSpec
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission.limits import check_stored_bytes, measure_stored_bytes
from swarmlet.workloads.admission.policies.commands import configure_policy
from swarmlet.workloads.controllers.jobs.one_off import start_one_off_run
from swarmlet.workloads.controllers.stacks import commands
from tests.workloads.controllers.controllers_builders import (
    APP,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
    assert_refused,
)


def a_cluster(*services: ServiceSpec, **limits: int) -> FakeCluster:
    cluster = FakeCluster.of("a", "b", "c")
    cluster.deploy(a_stack(*services))
    cluster.settle()
    assert cluster.commit(configure_policy(cluster.state, "web", **limits))
    return cluster


def with_label(length: int, version: str = "1", name: str = "app") -> ServiceSpec:
    return a_service(name, template=a_template(version).model_copy(update={"labels": {"a": "a" * length}}))


@pytest.mark.parametrize(
    ("fields", "count"),
    [
        ({"replicas": 3}, 5),
        ({"mode": ServiceMode.GLOBAL}, 5),
        ({"autoscale": Autoscale(replicas_max=3, cpu_percent=50)}, 5),
        ({"job": JobPolicy(completions=3, parallelism=1)}, 5),
        ({"job": JobPolicy(schedule="@daily", concurrency="allow")}, 12),
    ],
)
def test_every_kind_of_service_counts_with_its_most_tasks(fields: dict[str, Any], count: int) -> None:
    cluster = a_cluster(a_service(replicas=2), tasks_max=4)
    stack = a_stack(a_service(replicas=2), a_service("more").model_copy(update=fields))
    message = f"up to {count} tasks, and its limit is 4. .* swarmlet policy set --stack web --max-tasks N"

    with assert_refused("stack-limit", match=message):
        cluster.deploy(stack)

    cluster.deploy(stack.model_copy(update={"name": "other"}))
    assert cluster.commit(configure_policy(cluster.state, "web", tasks_max=count))
    cluster.deploy(stack)


def test_one_off_tasks_and_scaling_share_the_limit() -> None:
    cluster = a_cluster(a_service(replicas=2), tasks_max=3)
    assert cluster.commit(start_one_off_run(cluster.state, APP, "first", OneOffOverrides(), 60, cluster.now))

    with assert_refused("stack-limit"):
        start_one_off_run(cluster.state, APP, "second", OneOffOverrides(), 60, cluster.now)
    with assert_refused("stack-limit"):
        commands.build_scale(cluster.state, APP, 3)


def test_concurrent_requests_cannot_both_take_the_rest() -> None:
    cluster = a_cluster(a_service(), a_service("other"), tasks_max=4)

    first, second = (commands.build_scale(cluster.state, ServiceId(id_), 3) for id_ in (APP, "web.other"))

    assert cluster.commit(first) and not cluster.commit(second)


def test_tasks_that_a_rollback_would_restore_are_not_given_away() -> None:
    cluster = a_cluster(a_service(replicas=3), a_service("other"), tasks_max=4)
    cluster.bad_images.add("web:2")
    cluster.deploy(a_stack(a_service(template=a_template("2")), a_service("other")))

    with assert_refused("stack-limit"):
        commands.build_scale(cluster.state, ServiceId("web.other"), 3)


def test_large_services_get_fewer_tasks() -> None:
    cluster = a_cluster(with_label(100_000), tasks_max=10)

    with assert_refused("stack-limit", match="2 tasks with 196.* KiB of settings"):
        commands.build_scale(cluster.state, APP, 2)


def test_a_stack_over_its_limit_still_heals_rolls_out_and_shrinks() -> None:
    cluster = a_cluster(a_service(replicas=4), tasks_max=1)

    cluster.set_liveness("c", Liveness.DEAD)
    cluster.deploy(a_stack(a_service(replicas=4, template=a_template("2"))))
    cluster.settle()

    assert [task.template.image for task in cluster.ready()] == ["web:2"] * 4
    assert cluster.commit(commands.build_restart(cluster.state, APP, "salt"))
    assert cluster.commit(commands.build_scale(cluster.state, APP, 3))


def test_a_stack_over_its_stored_bytes_can_do_all_but_grow() -> None:
    cluster = a_cluster(with_label(10_000), state_bytes_max=5_000)
    state, now = cluster.state, cluster.now

    def check(transaction: Transaction) -> None:
        check_stored_bytes(state, cluster.store, transaction)

    assert 10_000 < measure_stored_bytes(state, cluster.store, "web") < 20_000, "the template counts once"
    for larger in ([with_label(11_000)], [with_label(10_000), with_label(1_000, name="more")]):
        with assert_refused("stack-limit", match=r"limit is 4.88 KiB. .* policy set --stack web --max-state SIZE"):
            check(commands.build_deploy(state, a_stack(*larger), now))
    check(commands.build_deploy(state, a_stack(with_label(10_000, "2")), now))
    check(commands.build_deploy(state, a_stack(with_label(11_000), name="other"), now))
    check(commands.build_scale(state, APP, 0))
    check(commands.build_restart(state, APP, "salt"))
    check(commands.build_stack_removal(state, StackName("web")))
