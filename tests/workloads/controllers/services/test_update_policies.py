"""Update policies (order, pacing, monitoring, failure, rollback, canary, blue-green) and revision history."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import StackName
from swarmlet.model.image_cache import repository_hash
from swarmlet.model.objects import DesiredTaskState
from swarmlet.model.observed import Health, Phase, PullProgress
from swarmlet.model.revisions import RevisionOutcome, RolloutState
from swarmlet.model.service.rollout import Canary, FailureAction, RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.spec import ServiceMode, StackSpec
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.services.revision_history import HISTORY_MAX
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import (
    APP,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
    assert_refused,
)

STOP_FIRST = RolloutPolicy(update=UpdatePolicy(order=UpdateOrder.STOP_FIRST, parallelism=1))


def a_cluster(replicas: int, policy: RolloutPolicy, version: str = "1") -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.restarts_of_bad = 5
    deploy(cluster, version, replicas, policy)
    cluster.settle()
    return cluster


def deploy(cluster: FakeCluster, version: str, replicas: int, policy: RolloutPolicy) -> None:
    cluster.deploy(a_stack(a_service(replicas=replicas, template=a_template(version), rollout=policy)))


def images(cluster: FakeCluster) -> list[str]:
    return sorted(task.template.image for task in cluster.running())


def outcomes(cluster: FakeCluster) -> dict[int, RevisionOutcome]:
    return {number: stored.value.outcome for number, stored in sorted(cluster.state.history[APP].items())}


def rollout_state(cluster: FakeCluster) -> RolloutState:
    return cluster.state.rollouts[APP].value.state


def watch(cluster: FakeCluster, look: Callable[[], None], rounds_max: int = 200) -> None:
    """Run until the cluster settles, calling `look` after every step."""
    for _ in range(rounds_max):
        outcome = cluster.reconcile()
        look()
        if not cluster.nodes_act() and not outcome.transactions:
            return
        look()
        cluster.now += 1
    raise AssertionError("does not end")


# Order and pacing


def test_stop_first_starts_nothing_before_the_old_task_is_gone() -> None:
    cluster = a_cluster(3, STOP_FIRST)
    deploy(cluster, "2", 3, STOP_FIRST)
    seen: list[int] = []

    def look() -> None:
        holding = [task for task in cluster.tasks() if not has_stopped(cluster, task.id)]
        assert len(holding) <= 3
        seen.append(len(cluster.ready()))

    watch(cluster, look)
    assert images(cluster) == ["web:2"] * 3
    assert min(seen) == 2, "one at a time"


def has_stopped(cluster: FakeCluster, task_id: str) -> bool:
    task = next(task for task in cluster.tasks() if task.id == task_id)
    status = cluster.status(task)
    return task.desired is DesiredTaskState.STOP and status is not None and status.phase is Phase.STOPPED


def test_stop_first_of_a_global_service_goes_node_by_node() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    for version in ("1", "2"):
        service = a_service(mode=ServiceMode.GLOBAL, template=a_template(version), rollout=STOP_FIRST)
        cluster.deploy(a_stack(service))
        watch(cluster, lambda: None)

    assert images(cluster) == ["web:2"] * 3
    assert {task.node for task in cluster.running()} == {"n1", "n2", "n3"}


def test_stop_first_stops_no_serving_task_while_another_slot_is_unavailable() -> None:
    cluster = a_cluster(3, STOP_FIRST)
    cluster.bad_images.add("web:2")
    deploy(cluster, "2", 3, RolloutPolicy(update=UpdatePolicy(order=UpdateOrder.STOP_FIRST, parallelism=1,
                                                              failure_action=FailureAction.CONTINUE)))  # fmt: skip

    cluster.settle()

    assert images(cluster) == ["web:1", "web:1", "web:2"]


@pytest.mark.parametrize(("parallelism", "beside"), [(1, 1), (2, 2), (0, 6), (None, 2)])
def test_parallelism_is_how_many_start_beside_the_old_ones(parallelism: int | None, beside: int) -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=parallelism))
    cluster = a_cluster(6, policy)
    deploy(cluster, "2", 6, policy)

    cluster.reconcile()

    assert images(cluster).count("web:2") == beside


def test_a_new_task_takes_over_when_it_has_been_ready_for_the_monitor_window() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=1, monitor_s=10))
    cluster = a_cluster(2, policy)
    cluster.now += 10
    cluster.reconcile()
    deploy(cluster, "2", 2, policy)
    cluster.reconcile()
    cluster.nodes_act()
    cluster.nodes_act()

    outcome = cluster.reconcile()
    assert images(cluster) == ["web:1", "web:1", "web:2"]
    assert outcome.wake_at == cluster.now + 10

    cluster.now += 10
    cluster.reconcile()
    assert images(cluster) == ["web:1", "web:2", "web:2"], "and it is the next one's turn"


def test_next_task_is_updated_after_the_delay() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=1, delay_s=30))
    cluster = a_cluster(2, policy)
    deploy(cluster, "2", 2, policy)
    cluster.reconcile()
    cluster.nodes_act()
    cluster.nodes_act()

    cluster.reconcile()
    assert images(cluster) == ["web:1", "web:2"]
    cluster.now += 29
    assert cluster.decide().transactions == []
    cluster.now += 1
    cluster.reconcile()
    assert images(cluster) == ["web:1", "web:2", "web:2"]


# Failure


def test_failed_revision_is_rolled_back_without_stopping_healthy_tasks() -> None:
    cluster = a_cluster(6, RolloutPolicy())
    cluster.bad_images.add("web:2")
    deploy(cluster, "2", 6, RolloutPolicy())
    old = {task.id for task in cluster.running()}

    while rollout_state(cluster) is RolloutState.DONE or not cluster.state.rollouts[APP].value.rollback:
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += 1
        assert len(cluster.ready()) == 6
    cluster.settle()

    assert {task.id for task in cluster.running()} == old
    assert outcomes(cluster) == {
        1: RevisionOutcome.HEALTHY, 2: RevisionOutcome.FAILED, 3: RevisionOutcome.HEALTHY
    }  # fmt: skip
    rollout = cluster.state.rollouts[APP].value
    assert rollout.state is RolloutState.DONE
    assert rollout.reverts == a_template("2").revision()
    assert "2 new tasks of 6 failed" in rollout.reason
    assert "exits at once" in rollout.reason


def test_revision_that_fails_midway_is_fully_rolled_back() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=1))
    cluster = a_cluster(4, policy)
    deploy(cluster, "2", 4, policy)
    for _ in range(8):
        cluster.reconcile()
        cluster.nodes_act()
    assert 0 < images(cluster).count("web:1") < 4

    cluster.bad_images.add("web:2")
    for task in cluster.running():
        if task.template.image == "web:2":
            cluster.publish(task, Phase.BACKOFF, message="no more", restarts=4)
    cluster.now += 60
    cluster.settle()

    assert images(cluster) == ["web:1"] * 4
    assert rollout_state(cluster) is RolloutState.DONE


def test_single_crash_does_not_fail_a_rollout() -> None:
    cluster = a_cluster(3, RolloutPolicy())
    deploy(cluster, "2", 3, RolloutPolicy())
    cluster.reconcile()
    new = next(task for task in cluster.running() if task.template.image == "web:2")
    cluster.publish(new, Phase.BACKOFF, message="too early", restarts=1)

    cluster.now += 30
    cluster.reconcile()
    cluster.settle()

    assert images(cluster) == ["web:2"] * 3
    assert outcomes(cluster)[2] is RevisionOutcome.HEALTHY


def test_a_new_task_that_reports_no_failure_fails_at_its_deadline() -> None:
    policy = RolloutPolicy(deadline_s=100)
    cluster = a_cluster(1, policy)
    deploy(cluster, "2", 1, policy)
    cluster.reconcile()
    (new,) = (task for task in cluster.running() if task.template.image == "web:2")
    cluster.publish(new, Phase.RUNNING)

    cluster.now += 99
    assert cluster.decide().transactions == []
    cluster.now += 1
    cluster.reconcile()

    assert "is not ready after 100 s" in cluster.state.rollouts[APP].value.reason


def test_a_pull_that_advances_does_not_count_against_the_deadline() -> None:
    policy = RolloutPolicy(deadline_s=100)
    cluster = a_cluster(1, policy)
    deploy(cluster, "2", 1, policy)
    cluster.reconcile()
    (new,) = (task for task in cluster.running() if task.template.image == "web:2")
    cluster.publish(new, Phase.PULLING, never_ready=True)
    pulls = {repository_hash("docker.io/library/web"): PullProgress(done_bytes=1, total_bytes=2)}
    cluster.nodes[new.node] = replace(cluster.nodes[new.node], pulls=pulls)

    cluster.now += 500
    assert cluster.decide().transactions == []
    cluster.publish(new, Phase.RUNNING, never_ready=True, pull_s=500)
    cluster.now += 99
    assert cluster.decide().transactions == []
    cluster.now += 1
    cluster.reconcile()

    assert "is not ready after 100 s" in cluster.state.rollouts[APP].value.reason


def test_repeated_start_attempts_do_not_reset_the_deadline() -> None:
    """The node's disk is full, and each attempt changes the task's phase."""
    policy = RolloutPolicy(deadline_s=100)
    cluster = a_cluster(1, policy)
    deploy(cluster, "2", 1, policy)
    cluster.reconcile()
    (new,) = (task for task in cluster.running() if task.template.image == "web:2")
    for _ in range(10):
        for phase in (Phase.STARTING, Phase.PENDING):
            cluster.publish(new, phase, message="no space left on device", never_ready=True)
            cluster.now += 5
            cluster.reconcile()

    assert "no space left on device" in cluster.state.rollouts[APP].value.reason


def test_unschedulable_revision_is_rolled_back_at_the_deadline() -> None:
    policy = RolloutPolicy(deadline_s=100)
    cluster = a_cluster(1, policy)
    cluster.deploy(a_stack(a_service(template=a_template("2", memory_mib=9000), rollout=policy)))
    cluster.reconcile()

    cluster.now += 100
    cluster.reconcile()
    cluster.settle()

    assert images(cluster) == ["web:1"]
    assert "no progress for 100 s: there is no capacity for new tasks" in cluster.state.history[APP][2].value.reason


def test_failures_within_max_failure_ratio_are_tolerated_until_the_deadline() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=4, failure_ratio_max=0.25), deadline_s=100)
    cluster = a_cluster(4, policy)
    deploy(cluster, "2", 4, policy)
    cluster.reconcile()
    new = [task for task in cluster.running() if task.template.image == "web:2"]
    for task in new:
        cluster.publish(task, Phase.RUNNING, Health.HEALTHY)
    cluster.publish(new[0], Phase.BACKOFF, message="no", restarts=5)

    cluster.now += 50
    cluster.reconcile()
    assert images(cluster) == ["web:1", *["web:2"] * 4]
    assert rollout_state(cluster) is RolloutState.RUNNING

    cluster.now += 50
    cluster.reconcile()
    assert cluster.state.rollouts[APP].value.rollback, "but not for ever: that would be a mix of revisions"


def test_failure_action_pause_waits_for_a_manual_resume() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(failure_action=FailureAction.PAUSE))
    cluster = a_cluster(3, policy)
    cluster.bad_images.add("web:2")
    deploy(cluster, "2", 3, policy)
    cluster.settle()
    cluster.now += 30
    cluster.settle()

    assert rollout_state(cluster) is RolloutState.PAUSED
    assert len(cluster.ready()) == 3
    cluster.bad_images.clear()
    cluster.commit(revision_history.resume_rollout(cluster.state, APP, cluster.now))
    cluster.settle()
    assert images(cluster) == ["web:2"] * 3
    assert rollout_state(cluster) is RolloutState.DONE


def test_a_rollback_is_not_rolled_back() -> None:
    cluster = a_cluster(3, RolloutPolicy())
    cluster.bad_images |= {"web:1", "web:2"}
    deploy(cluster, "2", 3, RolloutPolicy())
    for task in cluster.running():
        cluster.publish(task, Phase.BACKOFF, restarts=9)
    for _ in range(5):
        cluster.settle()
        cluster.now += 700

    rollout = cluster.state.rollouts[APP].value
    assert (rollout.rollback, rollout.state) == (True, RolloutState.PAUSED)
    assert len(cluster.state.history[APP]) == 3


def test_failed_first_revision_is_retried_since_there_is_no_rollback_target() -> None:
    cluster = FakeCluster.of("n1")
    cluster.restarts_of_bad = 5
    cluster.bad_images.add("web:1")
    deploy(cluster, "1", 1, RolloutPolicy())
    cluster.settle()
    cluster.now += 30

    message = cluster.settle().problems[APP].message
    assert "exits at once" in message and "no healthy revision to roll back to" in message
    cluster.bad_images.clear()
    cluster.settle()
    assert outcomes(cluster) == {1: RevisionOutcome.HEALTHY}


# Canary


def test_a_canary_goes_in_steps_and_holds_each() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=0), canary=Canary(steps=(10, 50), hold_s=30))
    cluster = a_cluster(10, policy)
    deploy(cluster, "2", 10, policy)

    for new in (1, 5):
        cluster.settle()
        assert images(cluster).count("web:2") == new
        cluster.now += 30
    cluster.settle()

    assert images(cluster) == ["web:2"] * 10
    assert rollout_state(cluster) is RolloutState.DONE


def test_a_canary_without_tasks_goes_through_its_steps() -> None:
    policy = RolloutPolicy(canary=Canary(steps=(10, 50), hold_s=30))
    cluster = a_cluster(2, policy)
    deploy(cluster, "2", 0, policy)

    for _ in range(2):
        assert cluster.settle().problems == {}
        cluster.now += 30
    cluster.settle()

    assert rollout_state(cluster) is RolloutState.DONE


def test_briefly_ready_canary_is_not_promoted() -> None:
    """The hold requires continuous health and restarts after any lapse, even one that no leader observed."""
    policy = RolloutPolicy(
        update=UpdatePolicy(failure_action=FailureAction.CONTINUE), canary=Canary(steps=(25,), hold_s=300)
    )
    cluster = a_cluster(4, policy)
    deploy(cluster, "2", 4, policy)
    cluster.settle()
    (canary,) = (task for task in cluster.ready() if task.template.image == "web:2")

    cluster.publish(canary, Phase.RUNNING, Health.UNHEALTHY)
    cluster.reconcile()
    cluster.now += 295
    cluster.publish(canary, Phase.RUNNING, Health.HEALTHY)
    for _ in range(2):  # the second time, no pass runs while it is unhealthy
        cluster.reconcile()
        cluster.now += 290
        assert images(cluster).count("web:2") == 1
        cluster.publish(canary, Phase.RUNNING, Health.UNHEALTHY)
        cluster.publish(canary, Phase.RUNNING, Health.HEALTHY)
        cluster.now += 20
        cluster.reconcile()
        assert images(cluster).count("web:2") == 1

    cluster.now += 300
    cluster.settle()
    assert images(cluster) == ["web:2"] * 4


@pytest.mark.parametrize(("lapses", "image"), [(range(1, 61), "web:1"), ([4], "web:2"), ([4, 8], "web:2")])
def test_a_canary_fails_only_if_it_keeps_restarting_its_hold(lapses: range | list[int], image: str) -> None:
    """`lapses` are the minutes in which it is briefly unready."""
    policy = RolloutPolicy(canary=Canary(steps=(25,), hold_s=300))
    cluster = a_cluster(4, policy)
    deploy(cluster, "2", 4, policy)
    cluster.settle()
    (canary,) = (task for task in cluster.ready() if task.template.image == "web:2")

    for minute in range(1, 61):
        cluster.now += 60
        if minute in lapses and canary in cluster.ready():
            cluster.publish(canary, Phase.RUNNING, Health.UNHEALTHY)
            cluster.publish(canary, Phase.RUNNING, Health.HEALTHY)
        cluster.settle()

    assert images(cluster) == [image] * 4


def test_manually_held_canary_continues_when_resumed() -> None:
    policy = RolloutPolicy(canary=Canary(steps=(10,)))
    cluster = a_cluster(4, policy)
    deploy(cluster, "2", 4, policy)
    cluster.settle()
    cluster.now += 10_000
    outcome = cluster.settle()
    assert images(cluster).count("web:2") == 1
    assert outcome.problems[APP].message.endswith("waits at 10 % until it is resumed")

    cluster.commit(revision_history.resume_rollout(cluster.state, APP, cluster.now))
    cluster.settle()

    assert images(cluster) == ["web:2"] * 4


def test_a_canary_that_fails_is_rolled_back() -> None:
    policy = RolloutPolicy(canary=Canary(steps=(10,)))
    cluster = a_cluster(4, policy)
    deploy(cluster, "2", 4, policy)
    cluster.settle()
    canary = next(task for task in cluster.running() if task.template.image == "web:2")

    cluster.publish(canary, Phase.BACKOFF, message="slowly dying", restarts=3)
    cluster.now += 60
    cluster.reconcile()
    cluster.settle()

    assert images(cluster) == ["web:1"] * 4
    assert outcomes(cluster)[2] is RevisionOutcome.FAILED


# Blue-green


def test_blue_green_switches_when_all_new_tasks_are_ready_then_stops_old_ones() -> None:
    policy = RolloutPolicy(blue_green=True)
    cluster = a_cluster(3, policy)
    blue, green = a_template("1").revision(), a_template("2").revision()
    deploy(cluster, "2", 3, policy)

    cluster.reconcile()
    assert images(cluster) == ["web:1"] * 3 + ["web:2"] * 3
    assert cluster.state.rollouts[APP].value.serving == blue
    new = [task for task in cluster.running() if task.revision == green]
    for task in new[:2]:
        cluster.publish(task, Phase.RUNNING, Health.HEALTHY)
    cluster.reconcile()
    assert cluster.state.rollouts[APP].value.serving == blue
    assert images(cluster).count("web:1") == 3

    cluster.publish(new[2], Phase.RUNNING, Health.HEALTHY)
    first = cluster.decide().transactions[0]
    assert cluster.commit(first)
    assert cluster.state.rollouts[APP].value.serving in (green, "")
    cluster.settle()
    assert images(cluster) == ["web:2"] * 3
    assert rollout_state(cluster) is RolloutState.DONE


def test_a_green_that_fails_never_gets_the_traffic() -> None:
    policy = RolloutPolicy(blue_green=True)
    cluster = a_cluster(3, policy)
    old = {task.id for task in cluster.running()}
    deploy(cluster, "2", 3, policy)
    cluster.reconcile()
    new = [task for task in cluster.running() if task.template.image == "web:2"]
    for task in new:
        cluster.publish(task, Phase.RUNNING, Health.HEALTHY)
    cluster.publish(new[0], Phase.BACKOFF, message="no", restarts=5)

    cluster.now += 30
    cluster.reconcile()

    assert cluster.state.rollouts[APP].value.rollback
    assert cluster.state.rollouts[APP].value.serving == a_template("1").revision()
    cluster.settle()
    assert {task.id for task in cluster.running()} == old


# Manual control


def test_a_paused_rollout_begins_nothing_new_and_goes_on_when_resumed() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=1))
    cluster = a_cluster(3, policy)
    deploy(cluster, "2", 3, policy)
    cluster.reconcile()
    cluster.commit(revision_history.pause_rollout(cluster.state, APP))

    outcome = cluster.settle()
    assert images(cluster) == ["web:1", "web:1", "web:2"]
    assert outcome.problems[APP].message.endswith("is paused: by hand")

    cluster.commit(revision_history.resume_rollout(cluster.state, APP, cluster.now))
    cluster.settle()
    assert images(cluster) == ["web:2"] * 3


def test_aborted_rollout_is_rolled_back() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=1))
    cluster = a_cluster(3, policy)
    deploy(cluster, "2", 3, policy)
    cluster.reconcile()
    cluster.commit(revision_history.abort_rollout(cluster.state, APP, cluster.now))

    cluster.settle()

    assert images(cluster) == ["web:1"] * 3
    assert outcomes(cluster)[2] is RevisionOutcome.ABORTED
    with assert_refused("no-rollout"):
        revision_history.abort_rollout(cluster.state, APP, cluster.now)


def test_rollback_targets_last_healthy_or_given_revision_and_keeps_replicas() -> None:
    cluster = a_cluster(1, RolloutPolicy())
    for version in ("2", "3"):
        deploy(cluster, version, 2, RolloutPolicy())
        cluster.settle()
    cluster.commit(stacks.build_scale(cluster.state, APP, 5))
    cluster.settle()

    cluster.commit(revision_history.roll_back_service(cluster.state, APP, None, cluster.now))
    cluster.settle()
    assert images(cluster) == ["web:2"] * 5
    cluster.commit(revision_history.roll_back_service(cluster.state, APP, 1, cluster.now))
    cluster.settle()
    assert images(cluster) == ["web:1"] * 5
    assert "back to revision 1: requested" in cluster.state.history[APP][5].value.reason

    with assert_refused("unknown-revision", match="available: 1, 2, 3, 4, 5"):
        revision_history.roll_back_service(cluster.state, APP, 9, cluster.now)
    with assert_refused("already-at-revision"):
        revision_history.roll_back_service(cluster.state, APP, 1, cluster.now)


def test_rollback_is_rejected_after_a_single_deploy() -> None:
    cluster = a_cluster(1, RolloutPolicy())

    with assert_refused("no-healthy-revision"):
        revision_history.roll_back_service(cluster.state, APP, None, cluster.now)


def test_automatic_rollback_also_restores_the_replica_count() -> None:
    cluster = a_cluster(2, RolloutPolicy())
    cluster.bad_images.add("web:2")
    deploy(cluster, "2", 4, RolloutPolicy())
    cluster.settle()
    cluster.now += 30

    cluster.settle()

    assert images(cluster) == ["web:1"] * 2


def test_rollback_to_an_exclusive_revision_leaves_one_task() -> None:
    alone = a_template("1").model_copy(update={"exclusive": True})
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(a_stack(a_service(replicas=1, template=alone, rollout=STOP_FIRST)))
    cluster.settle()
    deploy(cluster, "2", 3, RolloutPolicy())
    cluster.settle()

    cluster.commit(revision_history.roll_back_service(cluster.state, APP, None, cluster.now))
    cluster.settle()

    assert images(cluster) == ["web:1"]
    assert cluster.state.rollouts[APP].value.state is RolloutState.DONE


@pytest.mark.parametrize("automatic", [False, True])
def test_rolled_back_pod_member_keeps_the_pod_replica_count(automatic: bool) -> None:
    def a_pod(version: str, replicas: int) -> StackSpec:
        templates = {"app": a_template(version), "proxy": a_template()}
        return a_stack(
            *(
                a_service(name, replicas, template=template.model_copy(update={"pod": "p"}))
                for name, template in templates.items()
            )
        )

    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.restarts_of_bad = 5
    cluster.deploy(a_pod("1", 2))
    cluster.settle()
    if automatic:
        cluster.bad_images.add("web:2")
    cluster.deploy(a_pod("2", 3))
    cluster.forget_earlier_deployments()
    cluster.settle()
    if automatic:
        cluster.now += 30
    else:
        cluster.commit(revision_history.roll_back_service(cluster.state, APP, None, cluster.now))
    cluster.settle()

    assert images(cluster) == ["web:1"] * 3
    assert {stored.value.spec.replicas for stored in cluster.state.services.values()} == {3}


def test_rollback_policy_stops_applying_once_the_rollback_is_done() -> None:
    """A policy chosen for a fast rollback must not govern later drains."""
    in_haste = UpdatePolicy(order=UpdateOrder.STOP_FIRST, parallelism=0)
    cluster = a_cluster(3, RolloutPolicy(rollback=in_haste))
    deploy(cluster, "2", 3, RolloutPolicy(rollback=in_haste))
    cluster.settle()
    cluster.commit(revision_history.roll_back_service(cluster.state, APP, None, cluster.now))
    cluster.settle()

    cluster.commit(nodes.build_node_drain(cluster.state, "n1", cluster.now, None))
    cluster.reconcile()
    assert len(cluster.ready()) == 3
    cluster.settle()

    assert len(cluster.ready()) == 3
    assert not [task for task in cluster.running() if task.node == "n1"]


# History


def test_a_revision_without_tasks_is_not_healthy_before_one_of_them_works() -> None:
    cluster = a_cluster(1, RolloutPolicy())
    deploy(cluster, "2", 0, RolloutPolicy())
    cluster.settle()
    assert rollout_state(cluster) is RolloutState.DONE
    assert outcomes(cluster) == {1: RevisionOutcome.HEALTHY, 2: RevisionOutcome.ROLLING}

    cluster.commit(stacks.build_scale(cluster.state, APP, 1))
    cluster.settle()
    assert outcomes(cluster) == {1: RevisionOutcome.HEALTHY, 2: RevisionOutcome.HEALTHY}


def test_later_tasks_of_a_revision_use_the_digest_of_its_first_pull() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    (first,) = cluster.running()
    cluster.publish(first, Phase.RUNNING, Health.HEALTHY, image_digest="sha256:aa")
    cluster.reconcile()

    cluster.commit(stacks.build_scale(cluster.state, APP, 2))
    cluster.settle()
    second = next(task for task in cluster.running() if task.id != first.id)
    assert second.image_digest == "sha256:aa"

    cluster.deploy(a_stack(a_service(template=a_template("2"), replicas=2)))
    cluster.settle()
    assert {task.image_digest for task in cluster.running()} == {""}, "each revision looks for itself"
    cluster.commit(revision_history.roll_back_service(cluster.state, APP, None, cluster.now))
    cluster.settle()
    assert {task.image_digest for task in cluster.running()} == {"sha256:aa"}


def test_the_history_is_bounded_and_keeps_the_last_healthy_revision() -> None:
    cluster = a_cluster(1, RolloutPolicy())
    for version in range(2, HISTORY_MAX + 5):
        deploy(cluster, str(version), 1, RolloutPolicy())
        cluster.reconcile()

    history = outcomes(cluster)
    assert len(history) == HISTORY_MAX + 1
    assert history[1] is RevisionOutcome.HEALTHY
    assert list(history.values())[1:-1] == [RevisionOutcome.SUPERSEDED] * (HISTORY_MAX - 1)


def test_rollouts_and_history_are_deleted_with_their_service() -> None:
    cluster = a_cluster(1, RolloutPolicy())

    cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    cluster.settle()

    assert cluster.state.rollouts == {}
    assert cluster.state.history == {}


def test_missing_statuses_do_not_fail_a_rollout() -> None:
    cluster = a_cluster(3, RolloutPolicy())
    deploy(cluster, "2", 3, RolloutPolicy())
    cluster.reconcile()
    new = next(task for task in cluster.running() if task.template.image == "web:2")
    cluster.publish(new, Phase.BACKOFF, message="no", restarts=9)

    cluster.forget_statuses()
    cluster.now += 5_000

    assert cluster.decide().transactions == []


def test_revision_records_the_policy_and_nodes_with_which_it_became_healthy() -> None:
    cluster = a_cluster(1, STOP_FIRST)
    (first,) = cluster.running()

    deploy(cluster, "1", 3, STOP_FIRST)
    cluster.settle()

    then = cluster.state.history[APP][1].value.baseline
    assert (then.policy, then.nodes) == ({"level": "privileged"}, (cluster.state.nodes[first.node].value.name,))
