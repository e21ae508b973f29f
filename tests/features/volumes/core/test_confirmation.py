"""The output gate in a simulation of one primary, its replicas and the leader, and the planted bugs that it finds."""

import random
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from swarmlet.features.volumes.core import confirmation
from swarmlet.features.volumes.core.confirmation import ReplicaTracker
from swarmlet.features.volumes.core.operations import build_success, start_operation
from swarmlet.model import gated_volumes
from swarmlet.model.ids import NodeId
from swarmlet.model.transaction import Transaction, put
from swarmlet.model.volumes import OperationKind, Volume, VolumeOptions
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import FakeCluster

PRIMARY = NodeId("primary")
NODES = (NodeId("a"), NodeId("b"), NodeId("c"))
STEP_COUNT = 600
SEARCHED_SEEDS = range(300)
VOLUME = Volume(
    name="data", id="1", stack="shop", node=PRIMARY, created_at=0, options=VolumeOptions(replicas=3), replica_nodes=()
)


class Violation(Exception):
    pass


class Round(NamedTuple):
    node: NodeId
    began_at: float
    write_count: int


class Simulation:
    """Every message may be lost or arbitrarily late. The primary goes on after a failover, as after a pause."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.cluster = FakeCluster.of()
        first = VOLUME.model_copy(update={"replica_nodes": NODES[: self.chance.randint(1, 2)]})
        self.cluster.commit(Transaction((), (put(first.key, first),)))
        self.state = self.cluster.state
        self.committed = first
        self.now = 0.0
        self.history = [first]
        """The committed records that the primary may see next. It has applied the first."""
        self.tracker = ReplicaTracker(first, self.now)
        self.write_count = self.acknowledged_count = 0
        self.waiting: list[tuple[float, int]] = []
        self.sent_rounds: list[Round] = []
        self.receipts: list[Round] = []
        self.changes: list[tuple[int, tuple[NodeId, ...]]] = []
        self.replicas: dict[NodeId, int] = {}
        """The number of writes in each complete replica."""
        self.staged: tuple[NodeId, int] | None = None
        """The target of a failover, and the writes that it would promote."""

    @property
    def seen(self) -> Volume:
        return self.history[0]

    def run(self) -> None:
        work = (self.write, self.begin_round, self.store_round, self.confirm_round, self.plan, self.lead, self.apply)
        faults = (self.stall, self.lose_message, self.restart_agent, self.reassign, self.fail_over)
        weights = [self.chance.uniform(2, 10) for _ in work] + [self.chance.uniform(0, 1) for _ in faults]
        for step in self.chance.choices((*work, *faults), weights, k=STEP_COUNT):
            self.take(step)
        if self.committed.node != PRIMARY:
            return

        self.staged = None
        for _ in range(STEP_COUNT // 10):
            for step in work[1:]:
                self.take(step)
            self.now += 0.2
        if self.waiting or set(self.committed.synced_replicas) != set(self.committed.replica_nodes):
            raise Violation("it has not recovered")

    def take(self, step: Callable[[], None]) -> None:
        self.now += 0.01
        step()
        for requested_at, number in list(self.waiting):
            if self.seen.node == PRIMARY and self.tracker.is_confirmed(self.seen, requested_at):
                self.waiting.remove((requested_at, number))
                self.acknowledged_count = max(self.acknowledged_count, number)

        counts = [self.replicas[node] for node in self.list_promotable()]
        if self.committed.node != PRIMARY and self.staged:
            counts = [self.staged[1]]
        if any(count < self.acknowledged_count for count in counts):
            raise Violation("a promotable replica lacks an acknowledged write")

    def list_promotable(self) -> list[NodeId]:
        nodes = gated_volumes.list_promotable_nodes(self.state, self.committed)
        return [node for node in nodes if node in self.replicas]

    def pop(self, messages: list[Any]) -> Any:
        return messages.pop(self.chance.randrange(len(messages))) if messages else None

    def commit(self, transaction: Transaction | None) -> None:
        if transaction and self.cluster.commit(transaction):
            self.state = self.cluster.state
            self.committed = self.state.volumes[VOLUME.name].value
            self.history.append(self.committed)

    def write(self) -> None:
        self.write_count += 1
        self.tracker.request(self.seen, self.now)
        self.waiting.append((self.now, self.write_count))

    def begin_round(self) -> None:
        busy_nodes = {round_.node for round_ in (*self.sent_rounds, *self.receipts)}
        for node in self.seen.replica_nodes:
            if node not in busy_nodes and self.tracker.find_round_time(self.seen, node) <= self.now:
                self.sent_rounds.append(Round(node, self.now, self.write_count))

    def store_round(self) -> None:
        round_ = self.pop(self.sent_rounds)
        if round_ and not (self.staged and self.staged[0] == round_.node):
            self.replicas[round_.node] = round_.write_count
            self.receipts.append(round_)

    def confirm_round(self) -> None:
        if round_ := self.pop(self.receipts):
            self.tracker.record_round(self.seen, round_.node, round_.began_at, self.now)

    def plan(self) -> None:
        alive, fetching = (self.chance.sample(NODES, self.chance.choice((2, 3, 3))) for _ in range(2))
        nodes = self.tracker.plan_change(self.seen, self.now, alive=alive, fetching=fetching)
        if nodes is not None and (self.seen.sync_generation, nodes) not in self.changes:
            self.changes.append((self.seen.sync_generation, nodes))

    def lead(self) -> None:
        if change := self.pop(self.changes):
            self.commit(confirmation.build_sync_change(self.state, PRIMARY, VOLUME.ref, *change))

    def apply(self) -> None:
        del self.history[: min(1, len(self.history) - 1)]

    def stall(self) -> None:
        self.now += self.chance.choice((1, 3, 20))

    def lose_message(self) -> None:
        self.pop(self.chance.choice((self.sent_rounds, self.receipts, self.changes)))

    def restart_agent(self) -> None:
        del self.history[:-1]
        self.tracker = ReplicaTracker(self.seen, self.now)
        self.sent_rounds.clear()
        self.receipts.clear()
        self.waiting = [(self.now, number) for _, number in self.waiting]
        self.tracker.request(self.seen, self.now)

    def reassign(self) -> None:
        if self.staged is None:
            nodes = tuple(self.chance.sample(NODES, self.chance.randint(1, 2)))
            self.commit(self.state.volumes[VOLUME.name].build_update(replica_nodes=nodes))

    def fail_over(self) -> None:
        """Begin a failover, or else commit or abandon it."""
        if self.committed.node != PRIMARY:
            return
        promotable = self.list_promotable()
        if self.staged is None:
            node = self.pop(promotable)
            self.staged = node and (node, self.replicas[node])
        elif self.staged[0] in promotable and self.chance.random() < 0.2:
            fields = {"node": self.staged[0], "epoch": 2, "synced_replicas": ()}
            self.commit(self.state.volumes[VOLUME.name].build_update(**fields))
        else:
            self.staged = None


@pytest.mark.scaled
def test_no_response_is_released_for_a_write_that_a_promotable_replica_lacks() -> None:
    simulations = [Simulation(seed) for seed in range(scaled(100))]
    for simulation in simulations:
        simulation.run()
    assert any(simulation.committed.node != PRIMARY and simulation.acknowledged_count for simulation in simulations)


def release_before_the_commit(patch: pytest.MonkeyPatch) -> None:
    plan_change = ReplicaTracker.plan_change

    def plan_and_believe(tracker: ReplicaTracker, *arguments: Any, **options: Any) -> Any:
        nodes = plan_change(tracker, *arguments, **options)
        if nodes == ():
            tracker._began_at = dict.fromkeys(NODES, arguments[1])
        return nodes

    patch.setattr(ReplicaTracker, "plan_change", plan_and_believe)


def accept_a_delayed_change(patch: pytest.MonkeyPatch) -> None:
    build = confirmation.build_sync_change

    def ignore_generation(state: Any, caller: NodeId, ref: Any, _generation: int, nodes: Any) -> Any:
        return build(state, caller, ref, state.volumes[ref.name].value.sync_generation, nodes)

    patch.setattr(confirmation, "build_sync_change", ignore_generation)


def await_only_recorded_replicas(patch: pytest.MonkeyPatch) -> None:
    def is_confirmed(tracker: ReplicaTracker, volume: Volume, requested_at: float) -> bool:
        return all(tracker._began_at.get(node, -1) >= requested_at for node in volume.synced_replicas)

    patch.setattr(ReplicaTracker, "is_confirmed", is_confirmed)


def forget_changes_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    initialize = ReplicaTracker.__init__

    def start_without_candidates(tracker: ReplicaTracker, volume: Volume, now: float) -> None:
        initialize(tracker, volume.model_copy(update={"replica_nodes": ()}), now)

    patch.setattr(ReplicaTracker, "__init__", start_without_candidates)


def promote_a_replica_out_of_sync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(gated_volumes, "list_promotable_nodes", lambda _state, volume: volume.replica_nodes)


def count_a_round_that_began_too_early(patch: pytest.MonkeyPatch) -> None:
    record = ReplicaTracker.record_round
    patch.setattr(
        ReplicaTracker, "record_round", lambda tracker, volume, node, _at, now: record(tracker, volume, node, now, now)
    )


@pytest.mark.parametrize(
    "plant",
    [
        release_before_the_commit,
        accept_a_delayed_change,
        await_only_recorded_replicas,
        forget_changes_at_a_restart,
        promote_a_replica_out_of_sync,
        count_a_round_that_began_too_early,
    ],
)
def test_a_planted_bug_is_found(plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)

    with pytest.raises(Violation, match="lacks an acknowledged write"):
        for seed in SEARCHED_SEEDS:
            Simulation(seed).run()


@pytest.mark.parametrize("kinds", [["move"], ["failover"], ["restore"], ["move", "move"]])
def test_writes_are_followed_only_through_one_move(kinds: list[str]) -> None:
    cluster = FakeCluster.of()
    cluster.commit(Transaction((), (put(VOLUME.key, VOLUME),)))
    for kind, target in zip(kinds, NODES, strict=False):
        volumes = [cluster.state.volumes["data"].value]
        started = start_operation(cluster.state, OperationKind(kind), volumes, 0, target=target)
        assert cluster.commit(started.transaction)
        assert cluster.commit(build_success(cluster.state, started.operation, 0))

    asked = confirmation.group_by_primary(cluster.state, [VOLUME.ref])

    assert asked == ({PRIMARY: [], "a": [cluster.state.volumes["data"].value.ref]} if kinds == ["move"] else None)


@pytest.mark.parametrize(
    ("max_lag_s", "round_at", "now", "change"),
    [(60, 10, 36, None), (60, 10, 38, ()), (60, None, 14, None), (60, None, 16, ()), (35, 10, 500, None)],
)
def test_replica_without_rounds_leaves_the_record_although_no_write_waits(max_lag_s, round_at, now, change) -> None:
    options = VolumeOptions(replicas=2, max_lag_s=max_lag_s)
    volume = VOLUME.model_copy(update={"options": options, "replica_nodes": NODES[:1], "synced_replicas": NODES[:1]})
    tracker = ReplicaTracker(volume, 0)
    if round_at:
        tracker.record_round(volume, NODES[0], round_at, round_at)

    assert tracker.plan_change(volume, now, alive=NODES, fetching=()) == change
