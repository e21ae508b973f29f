"""Exclusive services: granting leases, replacing tasks, and the guarantee that two tasks never run at once."""

from collections import Counter

import pytest

from swarmlet.cluster.transport.dial import CONNECT_TIMEOUT_S
from swarmlet.cluster.transport.redial import BACKOFF_MAX_S
from swarmlet.model.exclusive import (
    DRIFT_MAX,
    EXPIRY_GRACE_S,
    KILL_S,
    LEADER_WAIT_FACTOR,
    LEASE_MIN_S,
    LEASE_S,
    RENEWALS_PER_LEASE,
    STOP_AHEAD_S,
    STOPPING_SLACK_S,
    ExclusiveTaskLeases,
)
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Liveness, ObservedState, Phase
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.workloads.controllers import ReconcileInput, reconcile
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.services import lease_table
from swarmlet.workloads.controllers.services.lease_table import LeaseTable
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.tiers import scaled
from tests.workloads.controllers import lease_simulation
from tests.workloads.controllers.controllers_builders import APP, START, FakeCluster, a_stack, assert_refused
from tests.workloads.controllers.lease_simulation import TwoAtOnce, World

RUNS_ON = START + 1_000.0
WAIT_S = LEASE_S * LEADER_WAIT_FACTOR


def a_spec(version: str = "1", replicas: int = 1) -> ServiceSpec:
    template = TaskTemplate(image=f"web:{version}", exclusive=True, stop_grace_period_s=10.0)
    return ServiceSpec(name="app", template=template, replicas=replicas)


def a_cluster() -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2", "n3")
    cluster.deploy(a_stack(a_spec()))
    cluster.settle()
    return cluster


def the_task(cluster: FakeCluster) -> Task:
    (task,) = cluster.running()
    return task


def look(cluster: FakeCluster, leases: ExclusiveTaskLeases) -> list[str]:
    """Commit one reconcile pass and return its problem messages."""
    outcome = cluster.decide(leases=leases)
    for transaction in outcome.transactions:
        assert cluster.commit(transaction)
    return [problem.message for problem in outcome.problems.values()]


# Timings


def test_leader_waits_longer_than_any_lease_under_maximum_clock_drift() -> None:
    shortest_wait = WAIT_S / (1 + DRIFT_MAX)
    longest_lease = LEASE_S / (1 - DRIFT_MAX)

    assert shortest_wait >= longest_lease


def test_a_node_has_the_time_to_stop_a_task_before_its_guard_kills_it() -> None:
    drain_s = 1.0

    assert drain_s + EXPIRY_GRACE_S < STOP_AHEAD_S
    assert LEASE_MIN_S - KILL_S - STOP_AHEAD_S > 3 * LEASE_MIN_S / RENEWALS_PER_LEASE, "two renewals may be lost"


def test_the_default_lease_outlasts_an_outage_of_15_s_that_begins_just_before_a_renewal() -> None:
    reconnection_s = CONNECT_TIMEOUT_S + BACKOFF_MAX_S

    assert LEASE_S / RENEWALS_PER_LEASE + 15 + 2 * reconnection_s < LEASE_S - KILL_S - STOP_AHEAD_S


# The lease table


def test_lease_is_granted_only_to_the_assigned_node() -> None:
    cluster, book = a_cluster(), LeaseTable()
    task = the_task(cluster)
    book.begin_term(1, 100.0)

    assert book.grant(task.node, [task.id], cluster.state, 101.0) == [task.id]
    other = next(NodeId(name) for name in ("n1", "n2") if name != task.node)
    assert book.grant(other, [task.id], cluster.state, 101.0) == [], "it is another node's"
    assert book.expiry_times(cluster.state.tasks, 105.0, START).ends == {task.id: START - 4.0 + WAIT_S}


def test_new_leader_assumes_all_leases_were_granted_at_its_election() -> None:
    cluster, book = a_cluster(), LeaseTable()
    task = the_task(cluster)
    book.begin_term(1, 100.0)
    book.grant(task.node, [task.id], cluster.state, 101.0)

    book.begin_term(2, 200.0)

    assert book.expiry_times(cluster.state.tasks, 200.0, START).ends[task.id] == START + WAIT_S


def test_a_shortened_lease_does_not_shorten_the_wait_for_the_task_that_holds_the_old_one() -> None:
    cluster, book = a_cluster(), LeaseTable()
    old, spec = the_task(cluster), a_spec()
    book.begin_term(1, 100.0)
    shortened = spec.template.model_copy(update={"lease_s": LEASE_MIN_S})

    cluster.deploy(a_stack(spec.model_copy(update={"template": shortened})))

    assert book.expiry_times(cluster.state.tasks, 100.0, START).ends == {old.id: START + WAIT_S}
    assert cluster.state.services[APP].value.revision != old.revision


def test_stopping_task_gets_leases_for_its_grace_period() -> None:
    cluster, book = a_cluster(), LeaseTable()
    task = the_task(cluster)
    book.begin_term(1, 100.0)
    book.grant(task.node, [task.id], cluster.state, 100.0)
    assert cluster.commit(stacks.build_scale(cluster.state, APP, 0))
    look(cluster, ExclusiveTaskLeases({task.id: RUNS_ON}))

    assert book.grant(task.node, [task.id], cluster.state, 101.0) == [task.id]
    assert book.grant(task.node, [task.id], cluster.state, 101.0 + 10 + STOPPING_SLACK_S) == []


def test_stopping_task_with_an_expired_lease_gets_no_new_lease() -> None:
    cluster, book = a_cluster(), LeaseTable()
    task = the_task(cluster)
    book.begin_term(1, 100.0)
    assert cluster.commit(stacks.build_scale(cluster.state, APP, 0))
    look(cluster, ExclusiveTaskLeases({task.id: RUNS_ON}))
    assert book.expiry_times(cluster.state.tasks, 100.0 + WAIT_S, START).ends[task.id] <= START

    assert book.grant(task.node, [task.id], cluster.state, 101.0 + WAIT_S) == []


def test_task_that_should_run_gets_a_lease_even_after_expiry() -> None:
    cluster, book = a_cluster(), LeaseTable()
    task = the_task(cluster)
    book.begin_term(1, 100.0)
    book.expiry_times(cluster.state.tasks, 1_000.0, START)

    assert book.grant(task.node, [task.id], cluster.state, 1_000.0) == [task.id]


# The controllers


def test_a_lost_nodes_task_is_replaced_when_its_lease_is_over_and_not_before() -> None:
    cluster = a_cluster()
    lost = the_task(cluster)
    cluster.set_liveness(lost.node, Liveness.DEAD)

    (reported,) = look(cluster, ExclusiveTaskLeases({lost.id: cluster.now + 11}))
    assert reported == f"waits for {lost.node} to respond, until its lease has expired"
    cluster.now += 10.9
    look(cluster, ExclusiveTaskLeases({lost.id: cluster.now + 0.1}))
    assert cluster.tasks() == [lost]

    cluster.now += 0.1
    look(cluster, ExclusiveTaskLeases({lost.id: cluster.now}))
    assert [task.desired for task in cluster.tasks()] == [DesiredTaskState.STOP]
    look(cluster, ExclusiveTaskLeases({lost.id: cluster.now}))

    assert the_task(cluster).node != lost.node


def test_task_of_a_crashed_agent_is_replaced_when_its_lease_expires() -> None:
    cluster = a_cluster()
    before = the_task(cluster)
    cluster.set_liveness(before.node, Liveness.DEAD)
    cluster.hosts_there.add(before.node)

    assert look(cluster, ExclusiveTaskLeases({before.id: cluster.now + 5})) == []
    assert the_task(cluster).id == before.id, "its agent may be back in time"
    outcome = cluster.decide(leases=ExclusiveTaskLeases({before.id: cluster.now + 5}))
    assert outcome.wake_at == cluster.now + 5

    cluster.now += 5
    over = ExclusiveTaskLeases({before.id: cluster.now})
    look(cluster, over)
    look(cluster, over)
    assert the_task(cluster).node != before.node


def test_the_leader_reconciles_again_when_the_lease_is_over() -> None:
    cluster = a_cluster()
    lost = the_task(cluster)
    cluster.set_liveness(lost.node, Liveness.DEAD)
    leases = ExclusiveTaskLeases({lost.id: cluster.now + 11})
    look(cluster, leases)

    observed = ObservedState(dict(cluster.nodes))
    outcome = reconcile(
        ReconcileInput(cluster.state, observed, cluster.now, failed_nodes=frozenset({lost.node}), leases=leases)
    )

    assert outcome.wake_at == cluster.now + 11


def test_stopped_task_is_replaced_without_waiting_for_its_lease() -> None:
    cluster = a_cluster()
    before = the_task(cluster)
    assert cluster.commit(nodes.build_node_drain(cluster.state, before.node, cluster.now, None))
    leases = ExclusiveTaskLeases({before.id: RUNS_ON})
    look(cluster, leases)
    assert cluster.running() == []

    cluster.publish(next(iter(cluster.tasks())), Phase.STOPPED)
    look(cluster, leases)

    assert the_task(cluster).node != before.node


def test_a_removed_service_that_is_deployed_again_waits_for_its_old_task() -> None:
    cluster = a_cluster()
    before = the_task(cluster)
    leases = ExclusiveTaskLeases({before.id: RUNS_ON})
    cluster.set_liveness(before.node, Liveness.DEAD)
    assert cluster.commit(stacks.build_stack_removal(cluster.state, cluster.state.services[APP].value.stack))
    look(cluster, leases)
    look(cluster, leases)

    cluster.deploy(a_stack(a_spec()))
    look(cluster, leases)

    assert cluster.running() == []
    assert [task.id for task in cluster.tasks()] == [before.id]


def test_task_of_a_deleted_node_is_not_replaced_before_its_lease_expires() -> None:
    cluster = a_cluster()
    before = the_task(cluster)
    leases = ExclusiveTaskLeases({before.id: RUNS_ON})
    cluster.set_liveness(before.node, Liveness.DEAD)
    look(cluster, leases)

    assert cluster.commit(nodes.build_node_deletion(cluster.state, before.node))
    look(cluster, leases)

    assert cluster.running() == []


def test_an_exclusive_service_is_not_scaled_beyond_one() -> None:
    with assert_refused("exclusive", match="0 or 1 tasks, not 2"):
        stacks.build_scale(a_cluster().state, APP, 2)


# Simulation


@pytest.mark.scaled
def test_two_tasks_of_an_exclusive_service_never_run_at_once() -> None:
    seen: Counter[str] = Counter()
    for seed in range(scaled(25)):
        world = World(seed)
        world.run(400)
        world.calm_down()
        world.run(60)
        assert sum(len(host.running) for host in world.hosts.values()) == 1, f"seed {seed}: it runs again in the end"
        seen["starts"] += world.starts
        seen["killed by guards"] += world.killed_by_guards
        seen["replaced without a word"] += world.replaced_without_a_word

    assert seen["starts"] > scaled(120), seen
    assert seen["killed by guards"] > scaled(60), seen
    assert seen["replaced without a word"] > scaled(5), seen


@pytest.mark.parametrize(
    ("where", "name", "value"),
    [
        (lease_table, "LEADER_WAIT_FACTOR", 0.6),
        pytest.param(lease_simulation, "OVERRUN_S", 4.0, marks=pytest.mark.full),
    ],
)
def test_simulation_detects_too_long_leases_and_too_short_waits(
    where: object, name: str, value: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(where, name, value)

    with pytest.raises(TwoAtOnce):
        go_on_until_two_run()


@pytest.mark.full
def test_simulation_detects_a_leader_ignoring_leases_of_earlier_terms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaseTable, "begin_term", lambda self, term, now: None)

    with pytest.raises(TwoAtOnce):
        go_on_until_two_run()


@pytest.mark.full
def test_simulation_detects_a_leader_renewing_an_expired_stopping_task(monkeypatch: pytest.MonkeyPatch) -> None:
    def may_run(self: LeaseTable, node: NodeId, task: Task, *_: object) -> bool:
        return task.node == node

    monkeypatch.setattr(LeaseTable, "_may_run", may_run)

    with pytest.raises(TwoAtOnce):
        go_on_until_two_run(first_seed=40)


def go_on_until_two_run(first_seed: int = 0) -> None:
    for seed in range(first_seed, first_seed + 60):
        World(seed).run(400)
