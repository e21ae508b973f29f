"""Randomized rollouts: none loses a healthy task or runs too many tasks, and each one finishes.

The simulation covers deploys under every kind of policy, scaling, rollbacks and other user commands, nodes that fail,
drain and return, and broken versions. Every reconcile pass is checked for the tasks it stops and creates. At the end,
every rollout must reach a final state with the faults still present. Once they are fixed, all replicas must be ready
and on one revision.

Replacing the leader after every transaction must give the same result as keeping it.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from random import Random

import hypothesis.strategies as st
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis.stateful import initialize, rule

from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.objects import DesiredTaskState, NodeStatus, Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.revisions import RevisionOutcome, Rollout, RolloutState
from swarmlet.model.service.rollout import (
    Canary,
    FailureAction,
    RolloutPolicy,
    UpdateOrder,
    UpdatePolicy,
    compute_max_surge,
)
from swarmlet.model.spec import MaxUnavailable, ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.leader_builders import InterruptedLeaders

NODES = ("n1", "n2", "n3", "n4")
VERSIONS = ("1", "2", "3")
DEADLINE_S = 100.0
END_ROUNDS_MAX = 60

updates = st.builds(
    UpdatePolicy,
    order=st.sampled_from(UpdateOrder),
    parallelism=st.sampled_from([None, 0, 1, 2]),
    delay_s=st.sampled_from([0.0, 5.0]),
    monitor_s=st.sampled_from([0.0, 5.0]),
    failure_ratio_max=st.sampled_from([0.0, 0.4]),
    failure_action=st.sampled_from([FailureAction.ROLLBACK, FailureAction.ROLLBACK, FailureAction.PAUSE]),
)
canaries = st.none() | st.builds(
    Canary, steps=st.sampled_from([(10,), (30, 60)]), hold_s=st.sampled_from([None, 0.0, 20.0])
)
policies = st.builds(RolloutPolicy, update=updates, canary=canaries, deadline_s=st.just(DEADLINE_S)) | st.builds(
    RolloutPolicy, update=updates, blue_green=st.just(True), deadline_s=st.just(DEADLINE_S)
)
budgets = st.builds(MaxUnavailable, count=st.integers(1, 3))


def a_spec(version: str, replicas: int, policy: RolloutPolicy, budget: MaxUnavailable) -> ServiceSpec:
    spec = a_service(replicas=replicas, template=a_template(version, memory_mib=100), rollout=policy)
    return spec.model_copy(update={"max_unavailable": budget})


def try_commit(cluster: FakeCluster, make: Callable[[ClusterState], Transaction]) -> None:
    """Commit a user command, ignoring it if it is rejected in the current state."""
    try:
        transaction = make(cluster.state)
    except AdmissionError:
        return
    if transaction.operations:
        assert cluster.commit(transaction)


def serving_slots(cluster: FakeCluster) -> int:
    return len({task.slot for task in cluster.ready()})


def spec_of(cluster: FakeCluster) -> ServiceSpec:
    return cluster.state.services[APP].value.spec


def rollout_of(cluster: FakeCluster) -> Rollout:
    return cluster.state.rollouts[APP].value


def new_slots(tasks: Iterable[Task], cluster: FakeCluster) -> set[int]:
    revision = cluster.state.services[APP].value.revision
    return {task.slot for task in tasks if task.revision == revision}


class RolloutLife(InterruptedLeaders):
    @initialize(replicas=st.integers(1, 7), policy=policies, budget=budgets)
    def start(self, replicas: int, policy: RolloutPolicy, budget: MaxUnavailable) -> None:
        self.cluster = FakeCluster.of(*NODES)
        self.cluster.restarts_of_bad = 5
        self.cluster.deploy(a_stack(a_spec("1", replicas, policy, budget)))
        self.until_quiet()

    # Users

    @rule(version=st.sampled_from(VERSIONS), replicas=st.integers(1, 7), policy=policies, budget=budgets)
    def deploy(self, version: str, replicas: int, policy: RolloutPolicy, budget: MaxUnavailable) -> None:
        self.cluster.deploy(a_stack(a_spec(version, replicas, policy, budget)))

    @rule(replicas=st.integers(0, 8))
    def scale(self, replicas: int) -> None:
        try_commit(self.cluster, lambda state: stacks.build_scale(state, APP, replicas))

    @rule(to=st.none() | st.integers(1, 5))
    def roll_back(self, to: int | None) -> None:
        try_commit(self.cluster, lambda state: revision_history.roll_back_service(state, APP, to, self.cluster.now))

    @rule()
    def pause(self) -> None:
        try_commit(self.cluster, lambda state: revision_history.pause_rollout(state, APP))

    @rule()
    def resume(self) -> None:
        try_commit(self.cluster, lambda state: revision_history.resume_rollout(state, APP, self.cluster.now))

    @rule()
    def abort(self) -> None:
        try_commit(self.cluster, lambda state: revision_history.abort_rollout(state, APP, self.cluster.now))

    @rule(name=st.sampled_from(NODES))
    def drain(self, name: str) -> None:
        if NodeId(name) in self.cluster.state.nodes:
            self.cluster.commit(nodes.build_node_drain(self.cluster.state, name, self.cluster.now, None))

    @rule(name=st.sampled_from(NODES))
    def uncordon(self, name: str) -> None:
        if NodeId(name) in self.cluster.state.nodes:
            change = nodes.build_node_update(self.cluster.state, name, cordoned=False)
            assert not change.operations or self.cluster.commit(change)

    # Faults and recovery

    @rule(image=st.sampled_from([f"web:{version}" for version in VERSIONS]))
    def break_or_mend_an_image(self, image: str) -> None:
        self.cluster.bad_images ^= {image}

    @rule(name=st.sampled_from(NODES), liveness=st.sampled_from(Liveness))
    def change_liveness(self, name: str, liveness: Liveness) -> None:
        self.cluster.set_liveness(name, liveness)

    @rule()
    def statuses_have_not_arrived(self) -> None:
        self.cluster.forget_statuses()

    @rule(seconds=st.sampled_from([1.0, 6.0, 31.0, 120.0]))
    def time_passes(self, seconds: float) -> None:
        self.cluster.now += seconds

    @rule(share=st.floats(0, 1), random=st.randoms(use_true_random=False))
    def some_tasks_move_on(self, share: float, random: Random) -> None:
        self.cluster.nodes_act(only=[task for task in sorted(self.cluster.state.tasks) if random.random() < share])

    # Leaders

    @rule()
    def the_leader_reconciles(self) -> None:
        self.decide()

    def decide(self) -> bool:
        """Run one reconcile pass, check its invariants, and return whether it wrote anything."""
        cluster = self.cluster
        before, with_new, had_new = serving_slots(cluster), new_slots(cluster.running(), cluster), self.had_new()
        stopping, running = self.stopping(), {task.id for task in cluster.running()}
        revision = cluster.state.services[APP].value.revision
        outcome = cluster.reconcile()
        spec, rollout = spec_of(cluster), rollout_of(cluster)
        expected = spec.replicas
        if rollout.revision == cluster.state.services[APP].value.revision and not rollout.rollback:
            self.keeps_its_share(rollout, new_slots(cluster.running(), cluster), with_new, had_new)

        floor = expected - spec.max_unavailable.count_for(expected)
        assert serving_slots(cluster) >= min(before, floor), "by its own doing"
        orders = {spec.rollout.update.order, spec.rollout.effective_update_policy(rollout.rollback).order}
        if orders == {UpdateOrder.START_FIRST}:
            assert serving_slots(cluster) >= min(before, expected), "start-first costs nothing"
        created = {task.slot for task in cluster.running() if task.id not in running}
        counted = self.without_reserves()
        if orders == {UpdateOrder.STOP_FIRST} and created:
            assert not created & stopping, "stop-first starts nothing beside another task"
            assert len({task.slot for task in counted} | stopping) <= expected, "nor of more slots than wanted"
        limit = expected + compute_max_surge(spec.rollout, expected, is_rollback=rollout.rollback)
        if any(node.value.drain for node in cluster.state.nodes.values()):
            limit += spec.rollout.effective_update_policy(rollout.rollback).max_parallel_updates(expected)
        # A rollback, of the service or of its stack, changes the spec. Only the next pass can adapt the tasks to it.
        going_back = cluster.state.services[APP].value.revision != revision
        assert going_back or len(counted) <= limit
        assert len({task.slot for task in counted}) <= expected or going_back
        return bool(outcome.transactions)

    def without_reserves(self) -> list[Task]:
        """Return the tasks that should run, less those on lost nodes, which stay until their replacements serve."""
        return [task for task in self.cluster.running() if not self.is_lost(task.node)]

    def is_lost(self, node: NodeId) -> bool:
        """Return whether a node has failed or left, and has not been seen alive since."""
        liveness = self.cluster.nodes[node].liveness
        stored = self.cluster.state.nodes.get(node)
        if liveness is Liveness.SUSPECT and stored is not None:
            return stored.value.status is not NodeStatus.UP
        return liveness in (Liveness.DEAD, Liveness.LEFT)

    def stopping(self) -> set[int]:
        """Return the slots of stopping tasks that their nodes still report as present."""
        messages = [task for task in self.cluster.tasks() if task.desired is DesiredTaskState.STOP]
        alive = [task for task in messages if self.cluster.nodes[task.node].liveness is Liveness.ALIVE]
        statuses = [(task.slot, self.cluster.status(task)) for task in alive]
        return {slot for slot, status in statuses if status is not None and status.phase is not Phase.STOPPED}

    def had_new(self) -> set[int]:
        """Return the slots whose newest stored task has the current revision."""
        youngest = {task.slot: task for task in sorted(self.cluster.tasks(), key=lambda task: task.generation)}
        return new_slots(youngest.values(), self.cluster)

    def keeps_its_share(self, rollout: Rollout, now: set[int], before: set[int], had: set[int]) -> None:
        """Assert that the new revision has no more slots than the rollout allows, even after a node failure."""
        cluster = self.cluster
        if revision_history.service_at_last_healthy(cluster.state, cluster.state.services[APP].value) is None:
            return
        if rollout.state is RolloutState.PAUSED:
            assert now <= before | had, "nothing new is begun while it is paused"
        canary = spec_of(cluster).rollout.canary
        if rollout.state is RolloutState.RUNNING and canary is not None and rollout.step < len(canary.steps):
            step_max = math.ceil(spec_of(cluster).replicas * canary.steps[rollout.step] / 100)
            assert len(now) <= max(len(before), step_max), "no more than the canary's step"

    def until_quiet(self) -> None:
        for _ in range(END_ROUNDS_MAX):
            moved = self.decide()
            if not (self.cluster.nodes_act() or moved):
                return
            self.cluster.now += 1

    def come_to_an_end(self) -> None:
        """Advance time until the rollout is done, or waits for a user or for a fixed image."""
        for _ in range(END_ROUNDS_MAX):
            self.until_quiet()
            rollout = rollout_of(self.cluster)
            if rollout.state is RolloutState.DONE:
                return
            if rollout.state is RolloutState.PAUSED or rollout.step_reached_at:
                try_commit(self.cluster, lambda state: revision_history.resume_rollout(state, APP, self.cluster.now))
            self.cluster.now += DEADLINE_S
        state = rollout_of(self.cluster).state
        healthy = [
            stored.value.number
            for stored in self.cluster.state.history[APP].values()
            if stored.value.outcome is RevisionOutcome.HEALTHY
            and stored.value.revision != self.cluster.state.services[APP].value.revision
        ]
        broken = self.cluster.state.services[APP].value.spec.template.image in self.cluster.bad_images
        waits = rollout_of(self.cluster).rollback or not healthy or self.policy_pauses()
        assert broken and waits, f"the rollout does not end: {state}"

    def policy_pauses(self) -> bool:
        update = spec_of(self.cluster).rollout.update
        return update.failure_action is FailureAction.PAUSE

    def teardown(self) -> None:
        if not hasattr(self, "cluster"):
            return
        cluster = self.cluster
        for name in NODES:
            cluster.set_liveness(name, Liveness.ALIVE)
            self.until_quiet()
            if NodeId(name) in cluster.state.nodes:
                self.uncordon(name)
        self.come_to_an_end()
        cluster.bad_images.clear()
        self.come_to_an_end()

        assert rollout_of(cluster).state is RolloutState.DONE
        assert len(cluster.ready()) == len(cluster.running()) == spec_of(cluster).replicas
        assert {task.revision for task in cluster.running()} <= {cluster.state.services[APP].value.revision}
        assert cluster.decide().problems == {}


RolloutLife.TestCase.settings = settings(
    max_examples=scaled(40), stateful_step_count=25, suppress_health_check=list(HealthCheck)
)
TestRolloutLife = RolloutLife.TestCase


def test_tasks_stay_in_reserve_while_their_departed_node_is_only_suspect() -> None:
    life = RolloutLife()
    policy = RolloutPolicy(update=UpdatePolicy(order=UpdateOrder.START_FIRST, monitor_s=0.0), blue_green=True)
    life.start(replicas=6, policy=policy, budget=MaxUnavailable(count=1))

    life.change_liveness(name="n2", liveness=Liveness.LEFT)
    life.statuses_have_not_arrived()
    life.the_leader_is_interrupted(kept=3)
    life.scale(replicas=1)
    life.change_liveness(name="n2", liveness=Liveness.SUSPECT)
    life.time_passes(seconds=120.0)

    life.teardown()  # checks the invariants in each pass, until the rollout is done


# Regressions found by the simulation


def a_policy(
    order: UpdateOrder = UpdateOrder.START_FIRST, monitor_s: float = 0.0, *, blue_green: bool = False
) -> RolloutPolicy:
    update = UpdatePolicy(order=order, monitor_s=monitor_s, failure_action=FailureAction.ROLLBACK)
    return RolloutPolicy(update=update, blue_green=blue_green, deadline_s=DEADLINE_S)


def test_reverting_before_a_new_task_serves_keeps_the_old_task() -> None:
    """The old revision is desired again, so the new task in the slot, which is not serving yet, must stop."""
    life, one = RolloutLife(), MaxUnavailable(count=1)
    life.start(2, a_policy(blue_green=True), one)
    life.deploy("2", 1, a_policy(UpdateOrder.STOP_FIRST, blue_green=True), one)
    life.decide()
    serving = {task.id for task in life.cluster.ready()}

    life.deploy("1", 3, a_policy(UpdateOrder.STOP_FIRST, monitor_s=5.0), one)
    life.decide()

    assert serving == {task.id for task in life.cluster.ready()} != set()
    life.teardown()


def test_rollout_finishes_when_blue_green_is_turned_off_midway() -> None:
    life, one = RolloutLife(), MaxUnavailable(count=1)
    life.start(2, a_policy(), one)
    life.deploy("2", 2, a_policy(blue_green=True), one)
    life.decide()

    life.deploy("2", 2, a_policy(), one)
    life.come_to_an_end()

    assert rollout_of(life.cluster).state is RolloutState.DONE
    assert {task.template.image for task in life.cluster.ready()} == {"web:2"}
    life.teardown()


def test_lost_surplus_task_is_given_up_only_when_the_remaining_one_serves() -> None:
    life = RolloutLife()
    life.start(2, a_policy(), MaxUnavailable(count=1))
    kept, lost = sorted(life.cluster.running(), key=lambda task: task.slot)
    life.scale(1)
    life.change_liveness(lost.node, Liveness.DEAD)
    life.cluster.publish(kept, Phase.STARTING)

    life.decide()
    assert {task.id for task in life.cluster.running()} == {kept.id, lost.id}

    life.until_quiet()
    assert [task.id for task in life.cluster.running()] == [kept.id]


# A leader change after every transaction


@dataclass(frozen=True)
class Happening:
    name: str
    does: Callable[[FakeCluster], None] = field(repr=False)


@dataclass(frozen=True)
class Step:
    what: Happening
    seconds: float
    """The delay after the cluster has settled."""


def deploys(version: str, replicas: int, policy: RolloutPolicy, budget: MaxUnavailable) -> Happening:
    stack = a_stack(a_spec(version, replicas, policy, budget))
    return Happening(f"deploy {stack!r}", lambda cluster: cluster.deploy(stack))


def breaks(version: str) -> Happening:
    return Happening(
        f"break {version}", lambda cluster: cluster.bad_images.symmetric_difference_update({f"web:{version}"})
    )


def turns(name: str, liveness: Liveness) -> Happening:
    return Happening(f"{name} is {liveness}", lambda cluster: cluster.set_liveness(name, liveness))


def asks(name: str, make: Callable[[ClusterState, float], Transaction]) -> Happening:
    return Happening(name, lambda cluster: try_commit(cluster, lambda state: make(state, cluster.now)))


happenings = st.one_of(
    st.builds(deploys, st.sampled_from(VERSIONS), st.integers(1, 6), policies, budgets),
    st.builds(breaks, st.sampled_from(VERSIONS)),
    st.builds(turns, st.sampled_from(NODES), st.sampled_from([Liveness.ALIVE, Liveness.DEAD])),
    st.just(asks("drain n1", lambda state, now: nodes.build_node_drain(state, "n1", now, None))),
    st.just(asks("roll back", lambda state, now: revision_history.roll_back_service(state, APP, None, now))),
    st.just(asks("abort", lambda state, now: revision_history.abort_rollout(state, APP, now))),
    st.just(asks("pause", lambda state, _: revision_history.pause_rollout(state, APP))),
    st.just(asks("resume", lambda state, now: revision_history.resume_rollout(state, APP, now))),
    st.just(asks("scale", lambda state, _: stacks.build_scale(state, APP, 4))),
    st.just(asks("remove", lambda state, _: stacks.build_stack_removal(state, StackName("web")))),
)
lives = st.lists(st.builds(Step, happenings, seconds=st.sampled_from([0.0, 10.0, 150.0])), max_size=6)


def live(steps: list[Step], *, is_replaced: bool) -> FakeCluster:
    """Run the steps. With `is_replaced`, each leader commits only the first transaction of its pass."""
    cluster = FakeCluster.of(*NODES)
    cluster.restarts_of_bad = 5

    def rest() -> None:
        """Far enough that what waits for a time has waited."""
        for _ in range(60):
            moved = False
            for _ in range(500):
                found = cluster.decide().transactions
                if not found and not cluster.undo_failed_deployments():
                    break
                moved = True
                for transaction in found[:1] if is_replaced else found:
                    assert cluster.commit(transaction)
            else:
                raise AssertionError("the leader never comes to rest")
            cluster.now += 1 if cluster.nodes_act() or moved else 20

    rest()
    cluster.deploy(a_stack(a_spec("1", 3, RolloutPolicy(deadline_s=DEADLINE_S), MaxUnavailable())))
    rest()
    for step in steps:
        cluster.now += step.seconds
        step.what.does(cluster)
        rest()
    return cluster


def end_of(cluster: FakeCluster) -> object:
    """Return the comparable part of the state, without task ids, which derive from store revisions."""
    state = cluster.state
    return (
        sorted((task.slot, task.revision, cluster.is_ready(task)) for task in cluster.running()),
        {id_: stored.value for id_, stored in state.services.items()},
        {
            id_: stored.value.model_copy(update={"reason": "", "started_at": 0.0})
            for id_, stored in state.rollouts.items()
        },
        {number: stored.value.outcome for number, stored in state.history.get(APP, {}).items()},
        {id_: stored.value for id_, stored in state.nodes.items()},
    )


@pytest.mark.full
@settings(max_examples=scaled(30), suppress_health_check=list(HealthCheck))
@given(steps=lives)
def test_leader_change_after_every_transaction_gives_the_same_result(steps: list[Step]) -> None:
    assert end_of(live(steps, is_replaced=True)) == end_of(live(steps, is_replaced=False))


def test_leader_change_comparison_covers_a_failing_rollout() -> None:
    steps = [Step(breaks("2"), 0.0), Step(deploys("2", 4, RolloutPolicy(), MaxUnavailable()), 10.0)]

    cluster = live(steps, is_replaced=True)

    assert [stored.value.outcome for _, stored in sorted(cluster.state.history[APP].items())] == [
        RevisionOutcome.HEALTHY, RevisionOutcome.FAILED, RevisionOutcome.HEALTHY
    ]  # fmt: skip
    assert not any(cluster.status(task).phase is Phase.BACKOFF for task in cluster.running())  # type: ignore[union-attr]
