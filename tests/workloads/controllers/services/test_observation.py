"""How rollouts use the nodes' reports about observation windows, and how later crash loops change the history."""

import pytest

from swarmlet.model.objects import Task
from swarmlet.model.observed import Health, Phase
from swarmlet.model.revisions import RevisionOutcome, Rollout, RolloutState
from swarmlet.model.service.rollout import RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import DependencyCondition, StackSpec
from swarmlet.workloads.controllers.services.revision_history import roll_back_service
from swarmlet.workloads.controllers.services.rollout import observation_window_s
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template


def a_release(version: str, replicas: int = 1, monitor_s: float | None = None) -> StackSpec:
    policy = RolloutPolicy(update=UpdatePolicy(monitor_s=monitor_s))
    return a_stack(a_service(replicas=replicas, template=a_template(version), rollout=policy))


def an_update(before: StackSpec | None, after: StackSpec) -> FakeCluster:
    cluster = FakeCluster.of("a", "b", "c")
    if before is not None:
        cluster.deploy(before)
        cluster.settle()
    cluster.now += 1
    cluster.deploy(after)
    cluster.reconcile()
    return cluster


def tasks_at(cluster: FakeCluster, version: str) -> list[Task]:
    return [task for task in cluster.running() if task.template.image == f"web:{version}"]


def report_ready(cluster: FakeCluster, version: str, **status: object) -> None:
    """Report every task of a version as ready, for as many batches as the leader starts."""
    for _ in range(8):
        for task in tasks_at(cluster, version):
            cluster.publish(task, Phase.RUNNING, Health.HEALTHY, **status)
        cluster.reconcile()


def rollout_of(cluster: FakeCluster) -> Rollout:
    return cluster.state.rollouts[APP].value


def test_windows_overlap_across_batches_and_the_last_old_tasks_stay() -> None:
    cluster = an_update(a_release("1", 9), a_release("2", 9))

    report_ready(cluster, "2", in_observation=True)

    assert (len(tasks_at(cluster, "1")), len(tasks_at(cluster, "2"))) == (3, 9)
    report_ready(cluster, "2")
    assert not tasks_at(cluster, "1") and rollout_of(cluster).state is RolloutState.DONE


@pytest.mark.parametrize("monitor_s", [None, 5.0])
def test_silence_does_not_end_the_window(monitor_s: float | None) -> None:
    cluster = an_update(a_release("1"), a_release("2", monitor_s=monitor_s))
    report_ready(cluster, "2", in_observation=True)

    cluster.now += 300
    cluster.reconcile()

    assert tasks_at(cluster, "1") and rollout_of(cluster).state is RolloutState.RUNNING


@pytest.mark.parametrize("in_observation", [True, False])
def test_one_crash_in_the_window_rolls_back_even_if_the_leader_hears_of_it_late(in_observation: bool) -> None:
    cluster = an_update(a_release("1"), a_release("2"))
    [old] = tasks_at(cluster, "1")

    report_ready(cluster, "2", in_observation=in_observation, early_crashes=1, restarts=1, exit_code=1)

    assert "exited with status 1 within its observation window" in rollout_of(cluster).reason
    assert cluster.running() == [old]


def test_first_deploy_survives_a_crash_but_must_pass_a_window() -> None:
    cluster = an_update(None, a_release("1"))

    report_ready(cluster, "1", in_observation=True, early_crashes=1, restarts=1)
    assert rollout_of(cluster).state is RolloutState.RUNNING

    report_ready(cluster, "1", early_crashes=1, restarts=1)
    assert rollout_of(cluster).state is RolloutState.DONE


def test_crashes_are_tolerated_twice_while_a_dependency_is_replaced() -> None:
    def with_database(version: str) -> StackSpec:
        app = a_service(template=a_template(version), depends_on={"db": DependencyCondition.STARTED})
        return a_stack(app, a_service("db", template=a_template(version)))

    cluster = an_update(with_database("1"), with_database("2"))
    cluster.now += 20

    report_ready(cluster, "2", in_observation=True, early_crashes=2, restarts=2)
    assert not rollout_of(cluster).rollback

    report_ready(cluster, "2", in_observation=True, early_crashes=3, restarts=3)
    assert rollout_of(cluster).rollback


def test_failed_update_never_skips_the_revision_that_was_in_a_crash_loop() -> None:
    cluster = an_update(a_release("1"), a_release("2"))
    cluster.settle()

    report_ready(cluster, "2", crash_looping=True, restarts=4)
    assert cluster.state.history[APP][2].value.outcome is RevisionOutcome.FAILED

    cluster.deploy(a_release("3"))
    cluster.reconcile()
    report_ready(cluster, "3", in_observation=True, early_crashes=1, restarts=1)
    assert rollout_of(cluster).rollback and rollout_of(cluster).revision == cluster.state.history[APP][2].value.revision


def test_revision_that_was_rolled_back_for_a_crash_loop_is_no_rollback_target() -> None:
    cluster = an_update(a_release("1"), a_release("2"))
    cluster.settle()
    report_ready(cluster, "2", crash_looping=True, restarts=4)

    assert cluster.commit(roll_back_service(cluster.state, APP, None, cluster.now))
    cluster.settle()

    assert cluster.state.last_healthy_revision(APP, rollout_of(cluster).revision) is None


def test_crash_looped_revision_whose_rollback_has_kept_its_baseline_is_no_rollback_target() -> None:
    cluster = an_update(a_release("1"), a_release("2"))
    cluster.settle()
    report_ready(cluster, "2", crash_looping=True, restarts=4)
    baseline = cluster.state.history[APP][2].value.baseline
    assert cluster.commit(roll_back_service(cluster.state, APP, None, cluster.now))

    # Version 4 has stored it so.
    assert cluster.commit(cluster.state.history[APP][2].build_update(baseline=baseline))

    assert cluster.state.last_healthy_revision(APP, rollout_of(cluster).revision) is None


def test_revision_is_healthy_again_when_its_crash_loop_ends() -> None:
    cluster = an_update(a_release("1"), a_release("2"))
    cluster.settle()
    report_ready(cluster, "2", crash_looping=True, restarts=4)

    report_ready(cluster, "2", restarts=4)

    assert cluster.state.history[APP][2].value.outcome is RevisionOutcome.HEALTHY


def test_restarted_agent_observes_its_tasks_again_only_during_their_rollout() -> None:
    cluster = an_update(None, a_release("1"))
    [task] = cluster.running()
    assert observation_window_s(cluster.state, task, 5.0, predates_agent=True) == 5.0

    cluster.settle()

    assert observation_window_s(cluster.state, task, 5.0, predates_agent=True) == 0.0
    assert observation_window_s(cluster.state, task, 5.0, predates_agent=False) == 5.0
