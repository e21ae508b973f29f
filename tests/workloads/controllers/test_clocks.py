"""Timestamps written by a leader whose clock was far ahead block nothing once the clock is correct again."""

import pytest

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.job import RunState
from swarmlet.model.service.rollout import Canary, FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.workloads.controllers.changes.clock_skew import AHEAD_MAX_S
from swarmlet.workloads.controllers.nodes import commands as nodes
from tests.workloads.controllers.controllers_builders import APP, START, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.job_builders import WORK, JobCluster, a_job

TWO_YEARS_S = 2 * 365 * 86_400.0


def ahead(cluster: FakeCluster, seconds: int = 8, lead_s: float = TWO_YEARS_S) -> None:
    """Run the cluster with the leader's clock ahead, then correct the clock."""
    cluster.now += lead_s
    for _ in range(seconds):
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += 1
    cluster.now -= lead_s


@pytest.mark.parametrize(("lead_s", "told_as"), [(TWO_YEARS_S, "730 days"), (3600.0, "60 min")])
def test_schedule_resumes_at_its_next_time_after_the_clock_is_corrected(lead_s: float, told_as: str) -> None:
    cluster = JobCluster()
    cluster.add_node("n1")
    cluster.deploy(a_job(schedule="*/20 * * * * *"))
    for _ in range(30):
        cluster.tick()
    ahead(cluster, 30, lead_s)

    (reported, *_) = cluster.decide().transactions
    began = cluster.now
    for _ in range(45):
        cluster.tick()

    assert reported.reason == f"timestamps up to {told_as} in the future were reset to now: a leader's clock was wrong"
    assert sum(began < run.scheduled_at <= cluster.now for run in cluster.runs()) == 2


def test_a_leader_whose_clock_is_behind_runs_nothing_a_second_time() -> None:
    cluster = JobCluster()
    cluster.add_node("n1")
    cluster.deploy(a_job(schedule="*/20 * * * * *", history=2))
    moments: dict[int, float] = {}
    messages: list[int] = []
    for second in range(600):
        if second == 300:
            cluster.now -= 200
        if problem := cluster.decide().problems.get(WORK):
            assert problem.message.startswith("no run starts before the leader's clock reaches 1970-01-12 13:51:20 UTC")
            messages.append(second)
        cluster.tick()
        moments |= {run.number: run.scheduled_at for run in cluster.runs()}

    began = sorted(moments.values())
    assert began == [began[0] + 20 * number for number in range(19)]
    assert messages == list(range(301, messages[-1] + 1)), "at once, after a pass that takes back what it can"
    assert 400 < messages[-1] < 500, "and no longer than it is so"


def test_job_retry_backoff_recovers_from_a_future_timestamp() -> None:
    cluster = JobCluster(failures={1: 1})
    cluster.add_node("n1")
    cluster.now += TWO_YEARS_S
    cluster.deploy(a_job(retries=1, backoff_s=2))
    for _ in range(4):
        cluster.tick()
    cluster.now = START

    for _ in range(20):
        cluster.tick()

    assert cluster.run().state is RunState.SUCCEEDED


@pytest.mark.parametrize("breaks", [False, True])
def test_rollout_started_with_a_future_clock_finishes_or_rolls_back_on_time(breaks: bool) -> None:
    update = UpdatePolicy(monitor_s=5, failure_action=FailureAction.ROLLBACK)
    policy = RolloutPolicy(update=update, canary=Canary(steps=(30,), hold_s=20))
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(a_stack(a_service(replicas=3, rollout=policy)))
    cluster.settle()
    cluster.now += 20
    cluster.settle()
    cluster.bad_images, cluster.restarts_of_bad = {"web:2"} if breaks else set(), 5
    cluster.deploy(a_stack(a_service(replicas=3, rollout=policy, template=a_template("2"))))
    ahead(cluster)

    for _ in range(120):
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += 1

    assert cluster.state.rollouts[APP].value.state is RolloutState.DONE
    assert [task.template.image for task in cluster.ready()] == ["web:1" if breaks else "web:2"] * 3


def test_node_grace_period_recovers_from_a_future_timestamp() -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(a_stack(a_service(replicas=3)))
    cluster.settle()
    cluster.set_liveness("n1", Liveness.LEFT)
    ahead(cluster)

    for _ in range(70):
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += 1

    assert {task.node for task in cluster.ready()} == {"n2", "n3"}
    assert len(cluster.ready()) == 3


def test_small_clock_skew_is_not_corrected() -> None:
    cluster = FakeCluster.of("n1")
    cluster.now += AHEAD_MAX_S
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    assert cluster.commit(nodes.build_node_drain(cluster.state, "n1", cluster.now, None))
    cluster.now -= AHEAD_MAX_S

    assert not any("reset to now" in transaction.reason for transaction in cluster.decide().transactions)
    assert cluster.state.nodes[NodeId("n1")].value.status_since > START
