"""Clock jumps during a rollout: skipped time does not count toward deadlines or holds."""

import pytest

from swarmlet.model.observed import Phase
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.rollout import Canary, RolloutPolicy, UpdatePolicy
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template

HOUR, YEAR = 3600.0, 365 * 86_400.0


def rolling_out(policy: RolloutPolicy, replicas: int) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2", "n3")
    for version in ("1", "2"):
        cluster.settle()
        cluster.deploy(a_stack(a_service(replicas=replicas, rollout=policy, template=a_template(version))))
    cluster.reconcile()
    return cluster


@pytest.mark.parametrize("leaps_s", [(2 * YEAR,), (2 * YEAR, -2 * YEAR), (-HOUR, HOUR)])
def test_task_deadline_restarts_after_a_clock_jump_and_survives_a_leader_change(leaps_s: tuple[float, ...]) -> None:
    cluster = rolling_out(RolloutPolicy(deadline_s=100), replicas=1)
    (new,) = (task for task in cluster.running() if task.template.image == "web:2")
    cluster.publish(new, Phase.RUNNING)

    for leap_s in leaps_s:
        cluster.leap(leap_s)
        cluster.reconcile()
        cluster.reconcile()
    cluster.leapt_at = 0.0  # the next leader started after the jump
    cluster.now += 99
    cluster.reconcile()
    assert cluster.state.rollouts[APP].value.state is RolloutState.RUNNING
    cluster.now += 1
    cluster.reconcile()

    assert "is not ready after 100 s" in cluster.state.rollouts[APP].value.reason


def test_clock_jump_does_not_promote_a_canary() -> None:
    policy = RolloutPolicy(update=UpdatePolicy(parallelism=0), canary=Canary(steps=(10,), hold_s=30))
    cluster = rolling_out(policy, replicas=10)
    cluster.settle()

    cluster.leap(HOUR)
    cluster.settle()
    assert [task.template.image for task in cluster.running()].count("web:2") == 1

    cluster.now += 30
    cluster.settle()
    assert cluster.state.rollouts[APP].value.state is RolloutState.DONE


def test_clock_jump_does_not_rewrite_a_finished_rollout() -> None:
    cluster = rolling_out(RolloutPolicy(), replicas=1)
    cluster.settle()
    done = cluster.state.rollouts[APP]

    cluster.leap(HOUR)
    cluster.settle()

    assert cluster.state.rollouts[APP] == done
