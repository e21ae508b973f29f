"""Dry runs predict what a deploy would do and change nothing."""

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import DesiredTaskState
from swarmlet.model.observed import Liveness
from swarmlet.model.service.placement import Constraint, Placement
from swarmlet.model.service.rollout import Canary, RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.spec import DependencyCondition, RestartCondition, RestartPolicy, ServiceMode, StackSpec
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks import dry_run
from swarmlet.workloads.controllers.stacks.dry_run import PASSES_MAX, DryRun, simulate_deploy
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.job_builders import a_job


def a_foresight(cluster: FakeCluster, spec: StackSpec) -> DryRun:
    state = cluster.state
    watched = {
        *stacks.services_of_stack(state, StackName(spec.name)),
        *(ServiceId(f"{spec.name}.{n}") for n in spec.services),
    }
    return simulate_deploy(state, cluster.observed, stacks.build_deploy(state, spec, cluster.now), watched, cluster.now)


def test_dry_run_predicts_the_placement_of_a_new_stack() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    spec = a_stack(
        a_service("db", 2),
        a_service("app", 5, depends_on={"db": DependencyCondition.HEALTHY}),
        a_service("each", mode=ServiceMode.GLOBAL),
    )

    played = a_foresight(cluster, spec)
    cluster.deploy(spec)
    cluster.settle()

    assert played.settled
    for name in spec.services:
        service = ServiceId(f"web.{name}")
        foreseen = {(task.slot, task.node) for task in played.surviving_tasks.values() if task.service == service}
        assert foreseen == {(task.slot, task.node) for task in cluster.running(service)}


def test_dry_run_predicts_moves_caused_by_a_changed_constraint() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    spec = a_service(replicas=3, rollout=RolloutPolicy(update=UpdatePolicy(order=UpdateOrder.STOP_FIRST)))
    cluster.deploy(a_stack(spec))
    cluster.settle()
    here = Placement(constraints=(Constraint(attribute="node.hostname", value="n1"),))

    played = a_foresight(cluster, a_stack(spec.model_copy(update={"placement": here})))

    assert played.settled
    assert [task.node for task in played.surviving_tasks.values()] == ["n1"] * 2
    assert {task.stop_reason for task in played.stopped.values()} == {
        f"{name}: node.hostname==n1 is not satisfied: it is {name}" for name in ("n2", "n3")
    }


def test_dry_run_does_not_change_the_cluster() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(a_service(replicas=2)))
    cluster.settle()
    before, observed = cluster.state, cluster.observed

    a_foresight(cluster, a_stack(a_service(replicas=4, template=a_template("2"))))

    assert cluster.state == before
    assert cluster.observed == observed


def test_dry_run_does_not_mutate_its_input_state() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    state = cluster.state

    played = simulate_deploy(
        state, cluster.observed, stacks.build_stack_removal(state, StackName("web")), [APP], cluster.now
    )

    assert APP in state.services and APP not in played.after.services
    assert state == cluster.state


def test_dry_run_simulates_a_rollout_to_completion() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(a_stack(a_service(replicas=6)))
    cluster.settle()
    old = {task.id for task in cluster.running()}

    played = a_foresight(cluster, a_stack(a_service(replicas=6, template=a_template("2"))))

    assert played.settled
    assert played.stopped.keys() == old
    assert {task.stop_reason for task in played.stopped.values()} == {"replaced by a new revision"}
    assert len(played.surviving_tasks) == 6


def test_dry_run_reports_unschedulable_tasks_with_reasons_per_node() -> None:
    cluster = FakeCluster.of("n1", "n2", memory_mib=1024)

    played = a_foresight(cluster, a_stack(a_service(replicas=3, template=a_template(memory_mib=800))))

    assert not played.settled
    assert len(played.surviving_tasks) == 2
    problem = played.problems[APP]
    assert "1 of 3 tasks" in problem.message
    assert problem.per_node == {name: "needs 800 MiB of memory, 224 MiB free" for name in ("n1", "n2")}


def test_dry_run_predicts_the_rollback_of_an_unschedulable_update() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(a_service(replicas=2)))
    cluster.settle()

    played = a_foresight(cluster, a_stack(a_service(replicas=2, template=a_template("2", memory_mib=9_000))))

    problem = played.problems[APP]
    assert not played.settled and not played.surviving_tasks and not played.stopped
    assert "no capacity" in problem.message and "then it would be rolled back: no progress" in problem.message
    assert problem.per_node.keys() == {"n1", "n2"}
    assert played.after.services[APP].value.spec.template.image == "web:2", "told is the deploy, not what undoes it"


def test_dry_run_stops_at_a_manual_canary_hold() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(a_service(replicas=4)))
    cluster.settle()
    canary = RolloutPolicy(canary=Canary(steps=(25,)))
    update = a_service(replicas=4, template=a_template("2"))

    by_hand = a_foresight(cluster, a_stack(update.model_copy(update={"rollout": canary})))
    timed = canary.model_copy(update={"canary": Canary(steps=(25,), hold_s=3_600.0)})
    by_time = a_foresight(cluster, a_stack(update.model_copy(update={"rollout": timed})))

    assert (by_hand.settled, len(by_hand.stopped)) == (False, 1)
    assert (by_time.settled, len(by_time.stopped)) == (True, 4)


def test_dry_run_assumes_init_services_succeed() -> None:
    init = a_service("init").model_copy(
        update={
            "template": a_template().model_copy(update={"restart": RestartPolicy(condition=RestartCondition.NEVER)})
        }
    )
    app = a_service("app", 2, depends_on={"init": DependencyCondition.COMPLETED})

    played = a_foresight(FakeCluster.of("n1"), a_stack(init, app))

    assert played.settled and len(played.surviving_tasks) == 3


def test_dry_run_of_an_unchanged_stack_predicts_no_changes() -> None:
    cluster = FakeCluster.of("n1", "n2")
    spec = a_stack(a_service(replicas=2))
    cluster.deploy(spec)
    cluster.settle()

    played = a_foresight(cluster, spec)

    assert (played.settled, played.created, played.stopped, played.passes) == (True, {}, {}, 1)


def test_dry_run_reports_a_cluster_without_nodes() -> None:
    played = a_foresight(FakeCluster(), a_stack(a_service(replicas=3)))

    assert not played.settled
    assert "no node" in played.problems[APP].message


def test_dry_run_places_no_tasks_on_suspect_nodes() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(a_service(replicas=2)))
    cluster.settle()
    cluster.set_liveness("n2", Liveness.SUSPECT)

    played = a_foresight(cluster, a_stack(a_service(replicas=4)))

    assert {task.node for task in played.surviving_tasks.values()} == {"n1"}


def test_dry_run_predicts_which_tasks_a_scale_down_stops() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(a_stack(a_service(replicas=6)))
    cluster.settle()

    played = a_foresight(cluster, a_stack(a_service(replicas=3)))
    cluster.deploy(a_stack(a_service(replicas=3)))
    cluster.settle()

    assert played.stopped.keys() == {task.id for task in cluster.tasks() if task.desired is DesiredTaskState.STOP}


def test_dry_run_ends_early_when_it_makes_no_progress() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    cluster.nodes = {id_: replace(node, liveness=Liveness.DEAD) for id_, node in cluster.nodes.items()}

    played = a_foresight(cluster, a_stack(a_service(replicas=2)))

    assert not played.settled
    assert played.passes < PASSES_MAX


def test_dry_run_distinguishes_a_truncated_rollout_from_a_blocked_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dry_run, "PASSES_MAX", 8)
    cluster, one_by_one = FakeCluster.of("n1", "n2"), RolloutPolicy(update=UpdatePolicy(parallelism=1))
    cluster.deploy(a_stack(a_service(replicas=20)))
    cluster.settle()
    new, too_large = a_template("2"), a_template("2", memory_mib=9_000)

    healthy = a_foresight(cluster, a_stack(a_service(replicas=20, template=new, rollout=one_by_one)))
    without_room = a_foresight(cluster, a_stack(a_service(replicas=20, template=too_large, rollout=one_by_one)))

    assert (healthy.settled, healthy.truncated, healthy.passes) == (False, True, 8)
    assert 0 < len(healthy.stopped) < 20
    assert (without_room.settled, without_room.truncated) == (False, False)


def test_dry_run_simulates_a_job_to_completion() -> None:
    cluster = FakeCluster.of("n1", "n2")

    played = a_foresight(cluster, a_job(completions=4, parallelism=2))

    assert played.settled and played.problems == {}
    assert sorted(task.slot for task in played.surviving_tasks.values()) == [1, 2, 3, 4]
    assert a_foresight(cluster, a_job(schedule="@daily")).surviving_tasks == {}
