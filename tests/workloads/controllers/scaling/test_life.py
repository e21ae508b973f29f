"""Randomized simulation of autoscaling with changing load, deploys, node failures, missing metrics and stale leaders.

Invariants at every step: the replica count is within bounds, the stored state stays small, and no stale leader
overwrites committed state. At the end, a steady load must converge to the matching replica count.
"""

import hypothesis.strategies as st
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from swarmlet.model.observed import Liveness
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.scaling.autoscale import CHANGES_KEPT_MAX
from swarmlet.workloads.controllers.scaling.stabilization import RATE_HISTORY_MAX, RECOMMENDATIONS_MAX
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import APP
from tests.workloads.controllers.scaling_builders import LOOK_S, ScaledCluster, a_scaled_stack, by_cpu

NODES = ("n1", "n2", "n3")
WINDOW_S = 30
TARGET_MILLI = 50


class AutoscaledLife(RuleBasedStateMachine):
    @initialize()
    def start(self) -> None:
        self.least, self.most = 1, 6
        self.cluster = ScaledCluster.with_service(by_cpu(self.most, self.least, stabilization_s=WINDOW_S))
        self.stale: list[Transaction] = []

    @rule(seconds=st.integers(1, 60), load=st.integers(0, 1_000))
    def live(self, seconds: int, load: int) -> None:
        self.cluster.live(seconds, load)

    @rule(least=st.integers(1, 4), more=st.integers(0, 6), version=st.sampled_from("123"))
    def deploy(self, least: int, more: int, version: str) -> None:
        self.least, self.most = least, least + more
        scaling = by_cpu(self.most, self.least, stabilization_s=WINDOW_S)
        self.cluster.deploy(a_scaled_stack(scaling, version=version, replicas=least))

    @rule(name=st.sampled_from(NODES), liveness=st.sampled_from(Liveness))
    def a_node_changes(self, name: str, liveness: Liveness) -> None:
        self.cluster.set_liveness(name, liveness)

    @rule(random=st.randoms(use_true_random=False))
    def figures_go_missing(self, random: object) -> None:
        tasks = sorted(task.id for task in self.cluster.running())
        self.cluster.silent = {task for task in tasks if random.random() < 0.3}  # type: ignore[attr-defined]

    @rule()
    def a_leader_looks_and_is_gone_before_it_commits(self) -> None:
        self.cluster.measure(lambda ready: 200 / max(ready, 1))
        self.stale += self.cluster.decide().transactions

    @precondition(lambda self: self.stale)
    @rule()
    def what_it_proposed_arrives_late(self) -> None:
        transaction = self.stale.pop(0)
        before = {stored.key: stored.modified_revision for stored in self.cluster.store.scan("")}
        accepted = self.cluster.commit(transaction)
        fits = all(before.get(compare.key, 0) == compare.revision for compare in transaction.compares)
        assert accepted == fits

    @rule(seconds=st.integers(60, 2_000))
    def nobody_leads(self, seconds: int) -> None:
        self.cluster.now += seconds

    @invariant()
    def the_number_is_within_the_bounds(self) -> None:
        assert self.least <= self.cluster.replicas <= self.most

    @invariant()
    def what_is_remembered_stays_small(self) -> None:
        if APP in self.cluster.state.autoscaling:
            record = self.cluster.record
            assert 1 <= len(record.levels) <= RECOMMENDATIONS_MAX
            assert len(record.moves) <= RATE_HISTORY_MAX
            assert len(record.changes) <= CHANGES_KEPT_MAX
            assert [level.since for level in record.levels] == sorted(level.since for level in record.levels)

    def teardown(self) -> None:
        for name in NODES:
            self.cluster.set_liveness(name, Liveness.ALIVE)
        self.cluster.silent = set()
        expected = 3
        load = expected * TARGET_MILLI - 10  # margin, because per-task usage is rounded
        self.cluster.live(60 + WINDOW_S * 4 + 20 * LOOK_S, load)
        assert self.cluster.replicas == max(self.least, min(expected, self.most))
        assert len(self.cluster.ready()) == self.cluster.replicas


AutoscaledLife.TestCase.settings = settings(max_examples=scaled(15), stateful_step_count=10)
TestAutoscaledLife = AutoscaledLife.TestCase
