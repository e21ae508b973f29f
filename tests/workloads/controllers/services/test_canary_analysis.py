"""A canary step passes, waits or fails based on the request counts that the nodes report."""

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import CanaryCounts, Health, Phase
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.rollout import Canary, CanaryAnalysis, FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.services.canary_analysis import active_canary_analyses
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template

HOLD_S = 30
CANARY = Canary(steps=(25, 50), hold_s=HOLD_S, analysis=CanaryAnalysis(latency_s_max=0.5))


def at_first_step(action: FailureAction = FailureAction.ROLLBACK, replicas: int = 4) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2", "n3")
    policy = RolloutPolicy(update=UpdatePolicy(failure_action=action), canary=CANARY)
    for version, count in (("1", replicas or 1), ("2", replicas)):
        cluster.deploy(a_stack(a_service(replicas=count, template=a_template(version), rollout=policy)))
        cluster.settle()
    return cluster


def report(cluster: FakeCluster, node: str, requests: int, errors: int = 0, slow: int = 0) -> None:
    counts = CanaryCounts(window=active_canary_analyses(cluster.state)[APP].window).plus(requests, errors, slow)
    cluster.nodes[NodeId(node)] = replace(cluster.nodes[NodeId(node)], canaries={APP: counts})
    cluster.settle()


def hold(cluster: FakeCluster) -> str:
    """Let the hold time pass and return the messages of the problems that block the rollout."""
    cluster.now += HOLD_S
    return "".join(problem.message for problem in cluster.settle().problems.values())


def resume(cluster: FakeCluster) -> None:
    assert cluster.commit(revision_history.resume_rollout(cluster.state, APP, cluster.now))
    cluster.settle()


def updated(cluster: FakeCluster) -> int:
    return sum(task.template.image == "web:2" for task in cluster.running())


def test_a_canary_at_its_limits_passes_each_step_after_the_hold() -> None:
    cluster = at_first_step()

    for tasks in (1, 2):
        report(cluster, "n1", 1_000, errors=10, slow=10)
        assert updated(cluster) == tasks
        hold(cluster)

    assert (updated(cluster), cluster.state.rollouts[APP].value.state) == (4, RolloutState.DONE)
    assert active_canary_analyses(cluster.state) == {}


@pytest.mark.parametrize("replicas", [1, 4])
@pytest.mark.parametrize(
    ("errors", "slow", "reason"),
    [
        (6, 0, "6 of 120 requests to the canary failed (5 %, the limit is 1 %)"),
        (0, 3, "3 of 120 requests to the canary took longer than 0.5 s (2.5 %, the limit is 1 %)"),
    ],
)
def test_counts_summed_over_all_nodes_roll_a_canary_back(errors: int, slow: int, reason: str, replicas: int) -> None:
    cluster = at_first_step(replicas=replicas)
    report(cluster, "n1", 60, errors, slow)
    assert updated(cluster) == 1, "too few requests"

    report(cluster, "n2", 60)

    rollout = cluster.state.rollouts[APP].value
    assert (updated(cluster), rollout.state) == (0, RolloutState.DONE)
    assert reason in rollout.reason


def test_step_waits_for_its_own_requests_or_a_manual_resume() -> None:
    cluster = at_first_step()
    report(cluster, "n1", 1_000)
    hold(cluster)
    report(cluster, "n2", 7)
    cluster.now += 3_600

    assert hold(cluster) == "the rollout waits at 50 %: the canary has received 7 of the 100 requests that it needs"
    resume(cluster)
    assert updated(cluster) == 4


@pytest.mark.parametrize("replicas", [1, 4])
def test_a_paused_canary_counts_from_zero_when_it_is_resumed(replicas: int) -> None:
    cluster = at_first_step(FailureAction.PAUSE, replicas)
    report(cluster, "n1", 100, errors=50)
    assert "is paused: 50 of 100 requests" in hold(cluster)

    resume(cluster)

    assert "has received 0 of the 100" in hold(cluster)


def test_failure_action_continue_does_not_promote_a_bad_canary() -> None:
    cluster = at_first_step(FailureAction.CONTINUE)

    report(cluster, "n1", 100, errors=50)

    assert "waits at 25 %: 50 of 100 requests" in hold(cluster)


def test_a_service_without_tasks_waits_for_no_requests() -> None:
    assert at_first_step(replicas=0).state.rollouts[APP].value.state is RolloutState.DONE


def lapse(cluster: FakeCluster) -> None:
    """Make the canary unready for a moment, if it still runs."""
    canaries = [task for task in cluster.ready() if task.template.image == "web:2"]
    for health in (Health.UNKNOWN, Health.HEALTHY):
        for task in canaries:
            cluster.publish(task, Phase.RUNNING, health, unready=health is Health.UNKNOWN)
        cluster.reconcile()


def test_a_canary_with_enough_requests_fails_if_it_keeps_restarting_its_hold() -> None:
    cluster = at_first_step()
    lapse(cluster)
    report(cluster, "n1", 1_000)

    for _ in range(60):
        cluster.now += HOLD_S - 5
        lapse(cluster)
    cluster.settle()

    assert updated(cluster) == 0
    assert "does not stay ready" in cluster.state.rollouts[APP].value.reason


def test_one_lapse_does_not_fail_a_canary_that_has_waited_long_for_requests() -> None:
    cluster = at_first_step()
    cluster.now += 8 * 3600
    lapse(cluster)

    report(cluster, "n1", 1_000)
    hold(cluster)

    assert updated(cluster) == 2
