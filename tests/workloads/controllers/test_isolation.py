"""Fault isolation: an exception while planning one service skips that service and affects no other."""

from collections.abc import Callable
from importlib import import_module
from typing import Any

import pytest

from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.observed import Liveness
from swarmlet.model.spec import ServiceSpec, StackSpec
from swarmlet.workloads.controllers.isolation import (
    FAILED_PASSES_MAX,
    HANDOVER_INTERVAL_MIN_S,
    RETRY,
    ServiceFault,
    ServiceQuarantine,
    StepDownPolicy,
    next_voter_in_ring,
)
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.job_builders import WORK, JobCluster, a_job

BAD, GOOD = ServiceId("web.bad"), ServiceId("web.good")

OF_PLAN = ("reconcile.finalize_plan", lambda plan: plan.service.id)
PLACES = [
    ("plans.plan_service", lambda _view, service: service.value.id),
    ("view.cluster.find_eviction_reason", lambda task, *_rest: task.service),
    ("reconcile.expire_dead_tasks", lambda _view, plan, *_rest: plan.service.id),
    ("placement.tasks.build_placement_request", lambda service, *_rest: service),
    ("reconcile.add_service_transactions", lambda _view, plan, *_rest: plan.service.id),
    OF_PLAN,
]
Whose = Callable[..., ServiceId]


def plant(patch: pytest.MonkeyPatch, place: str, whose: Whose, *services: ServiceId) -> None:
    """Patch the function at `place` to raise an unexpected exception for these services."""
    file, _, name = place.rpartition(".")
    module = import_module(f"swarmlet.workloads.controllers.{file}")
    real = getattr(module, name)

    def decide(*args: Any, **more: Any) -> Any:
        if whose(*args, **more) in services:
            raise KeyError("nobody foresaw this")
        return real(*args, **more)

    patch.setattr(module, name, decide)


def both(version: str, replicas: int = 3, pod: str = "") -> StackSpec:
    def declared(name: str) -> ServiceSpec:
        template = a_template(version).model_copy(update={"pod": pod if name != "good" else ""})
        return a_service(name, replicas, template)

    return a_stack(*(declared(name) for name in ("bad", "good", "mate")))


def images(cluster: FakeCluster, service: ServiceId) -> list[str]:
    return sorted(task.template.image for task in cluster.ready(service))


@pytest.mark.parametrize(("place", "whose"), PLACES)
def test_faulty_service_keeps_its_tasks_and_blocks_no_other_service(
    place: str, whose: Whose, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(both("1"))
    cluster.settle()
    cluster.deploy(both("2"))

    with monkeypatch.context() as patch:
        plant(patch, place, whose, BAD)
        outcome = cluster.settle()

        assert images(cluster, GOOD) == ["web:2"] * 3
        assert images(cluster, BAD) == ["web:1"] * 3
        assert "KeyError: 'nobody foresaw this'" in outcome.problems[BAD].message
        assert outcome.problems.keys() == {BAD}

        # The same holds during drains and node failures.
        assert cluster.commit(nodes.build_node_drain(cluster.state, "n1", cluster.now, None))
        cluster.set_liveness("n2", Liveness.DEAD)
        cluster.settle()
        assert {task.node for task in cluster.ready(GOOD)} == {"n3"}
        assert len(cluster.running(BAD)) == 3

    cluster.settle()
    assert images(cluster, BAD) == ["web:2"] * 3
    assert cluster.settle().problems == {}


def test_members_of_a_pod_are_quarantined_together(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(both("1", pod="shared"))
    cluster.settle()
    cluster.deploy(both("2", pod="shared"))
    plant(monkeypatch, *OF_PLAN, BAD)

    outcome = cluster.settle()

    assert images(cluster, GOOD) == ["web:2"] * 3
    assert images(cluster, ServiceId("web.mate")) == ["web:1"] * 3
    assert "reconcile its pod" in outcome.problems[ServiceId("web.mate")].message


@pytest.mark.parametrize(
    ("place", "whose"),
    [
        ("jobs.runs.plan_run", lambda _view, service, *_rest, **_more: service.value.id),
        ("placement.jobs.expire_runs", lambda _view, job: job),
    ],
)
def test_faulty_job_blocks_no_other_service(place: str, whose: Whose, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = JobCluster()
    cluster.add_node("n1")
    cluster.deploy(a_job("1"))
    cluster.reconcile()
    plant(monkeypatch, place, whose, WORK)
    cluster.deploy(a_stack(*a_job("1").services.values(), a_service()))

    outcome = cluster.settle()

    assert len(cluster.ready(APP)) == 1
    assert "KeyError" in outcome.problems[WORK].message


def test_faulty_service_can_be_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(both("1"))
    cluster.settle()
    plant(monkeypatch, *OF_PLAN, BAD)

    assert cluster.commit(stacks.build_stack_removal(cluster.state, both("1").name))
    cluster.settle()

    assert cluster.state.tasks == {}


# State kept by the leader


def test_faulty_service_is_retried_with_backoff_and_immediately_when_changed() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(a_service()))
    faults, now, waits = ServiceQuarantine(), 0.0, []
    for _ in range(8):
        faults.record_fault(APP, "raised", cluster.state, now)
        assert faults.quarantined(cluster.state, now) == {APP: "raised"}
        waits.append(faults.retry_in_s(now))
        now += waits[-1] or 0.0
        assert faults.quarantined(cluster.state, now) == {}
    assert waits == sorted(waits) and waits[0] == RETRY.initial_s and waits[-1] == RETRY.max_s

    faults.record_fault(APP, "raised", cluster.state, now)
    cluster.deploy(a_stack(a_service(template=a_template("2"))))

    assert faults.quarantined(cluster.state, now) == {}
    faults.retain_only(set())
    assert faults.retry_in_s(now) is None


def test_service_that_fails_for_days_is_still_retried() -> None:
    faults, state = ServiceQuarantine(), FakeCluster().state

    for _ in range(2_000):
        faults.record_fault(APP, "raised", state, 0.0)

    assert faults.retry_in_s(0.0) == RETRY.max_s


def test_failing_leader_steps_down_at_most_once_per_interval() -> None:
    tenure = StepDownPolicy()
    assert [tenure.should_step_down_after_failure(0.0) for _ in range(FAILED_PASSES_MAX)] == [False] * (
        FAILED_PASSES_MAX - 1
    ) + [True]
    assert not any(tenure.should_step_down_after_failure(HANDOVER_INTERVAL_MIN_S / 2) for _ in range(100))
    assert tenure.should_step_down_after_failure(HANDOVER_INTERVAL_MIN_S)

    for _ in range(100):
        assert not tenure.should_step_down_after_failure(3 * HANDOVER_INTERVAL_MIN_S)
        tenure.record_success()


def test_leadership_is_handed_to_voters_in_ring_order() -> None:
    voters = frozenset(map(NodeId, "abc"))
    turns = [next_voter_in_ring(own, voters - {own}) for own in sorted(voters)]
    assert turns == ["b", "c", "a"]
    assert next_voter_in_ring(NodeId("a"), frozenset()) is None


def test_fault_message_has_the_exception_type_and_text() -> None:
    assert str(ServiceFault(APP, ValueError("no such thing"))) == "ValueError: no such thing"
