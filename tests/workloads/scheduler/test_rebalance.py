"""Rebalancing evens out a cluster in few moves and leaves a balanced one alone."""

import hypothesis.strategies as st
from hypothesis import given, settings

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.service.placement import NodePreference, Placement
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest
from swarmlet.workloads.scheduler.rebalance import TaskMove, find_rebalancing_moves
from tests.tiers import scaled
from tests.workloads.scheduler.scheduler_builders import (
    a_constraint,
    a_node,
    a_request,
    an_anti_affinity,
    has_overbooked,
    nodes_of,
    refusal,
)

ZONE = "node.labels.zone"
Counts = list[int]
Services = list[tuple[PlacementRequest, dict[NodeId, list[TaskId]]]]

placements = st.sampled_from(
    [
        Placement(),
        Placement(spread=(ZONE,)),
        Placement(constraints=(a_constraint("node.labels.disk==ssd"),)),
        Placement(preferences=(NodePreference(constraint=a_constraint("node.labels.disk==ssd")),)),
        Placement(affinities=(an_anti_affinity("s0.x", required=False),)),
    ]
)
services = st.lists(
    st.tuples(placements, st.sampled_from([0, 100, 400]), st.lists(st.integers(0, 5), min_size=5, max_size=5)),
    min_size=1,
    max_size=4,
)


def a_cluster(drawn: list[tuple[Placement, int, Counts]], zones: bool = True) -> tuple[ClusterCapacity, Services]:
    nodes = []
    for number in range(5):
        labels = {"disk": "ssd" if number < 3 else "hdd", "zone": "ab"[number % 2] if zones else "a"}
        nodes.append(a_node(f"n{number}", memory_mib=2000, labels=labels))
    ledger = ClusterCapacity(nodes)
    found: Services = []
    for number, (placement, size, counts) in enumerate(drawn):
        request = a_request(f"s{number}.x", memory_mib=size, placement=placement)
        movable: dict[NodeId, list[TaskId]] = {}
        for at, count in enumerate(counts):
            for task in range(count):
                node = NodeId(f"n{at}")
                if refusal(ledger, node, request) is None:
                    ledger.assign(node, request)
                    movable.setdefault(node, []).append(TaskId(f"{number}-{at}-{task}"))
        found.append((request, movable))
    return ledger, found


def moved(found: Services, done: list[TaskMove]) -> Services:
    after = [(request, {node: list(tasks) for node, tasks in movable.items()}) for request, movable in found]
    for move in done:
        for _, movable in after:
            if move.task in movable.get(move.source, ()):
                movable[move.source].remove(move.task)
                movable.setdefault(move.target, []).append(move.task)
    return after


@settings(max_examples=scaled(150))
@given(drawn=services)
def test_rebalancing_terminates_and_moves_no_task_back(drawn: list[tuple[Placement, int, Counts]]) -> None:
    ledger, found = a_cluster(drawn)
    total = sum(node.task_count for node in nodes_of(ledger))

    for _ in range(30):
        done = find_rebalancing_moves(ledger, found, 100)
        assert len({move.task for move in done}) == len(done), "within one go each task moves once"
        assert all(move.source != move.target for move in done)
        found = moved(found, done)
        if not done:
            break
    else:
        raise AssertionError("it never ends")

    assert sum(node.task_count for node in nodes_of(ledger)) == total
    assert not has_overbooked(ledger)
    for request, movable in found:
        for node in (node for node, tasks in movable.items() if tasks):
            ledger.release(node, request)
            assert refusal(ledger, node, request) is None, "nobody is where he may not be"
            ledger.assign(node, request)


@settings(max_examples=scaled(100))
@given(counts=st.lists(st.integers(0, 9), min_size=5, max_size=5))
def test_single_service_is_balanced_with_the_minimum_of_moves(counts: Counts) -> None:
    ledger, found = a_cluster([(Placement(), 0, counts)], zones=False)
    low, rest = divmod(sum(counts), 5)
    ideal = sorted([low + 1] * rest + [low] * (5 - rest), reverse=True)
    needed = sum(max(have - want, 0) for have, want in zip(sorted(counts, reverse=True), ideal, strict=True))

    done = find_rebalancing_moves(ledger, found, 100)

    after = [node.task_count for node in nodes_of(ledger)]
    assert max(after) - min(after) <= 1
    assert len(done) == needed


def test_move_names_the_deciding_score() -> None:
    ledger, found = a_cluster([(Placement(), 0, [3, 0, 1, 1, 1])], zones=False)

    (move,) = find_rebalancing_moves(ledger, found, 10)

    assert (move.task, move.source, move.target) == ("0-0-2", "n0", "n1")
    assert move.why == "fewest-tasks-of-service: 0 tasks of s0.x there, 2 tasks of s0.x here without it"


def test_move_limit_is_respected() -> None:
    ledger, found = a_cluster([(Placement(), 0, [9, 0, 0, 0, 0])])

    assert len(find_rebalancing_moves(ledger, found, 2)) == 2


def test_image_locality_or_spare_capacity_causes_no_move() -> None:
    ledger = ClusterCapacity([a_node("n1", memory_mib=500), a_node("n2", images=frozenset(["web:1"]))])
    request = a_request(memory_mib=400, image="web:1")
    ledger.assign(NodeId("n1"), request)

    assert find_rebalancing_moves(ledger, [(request, {NodeId("n1"): [TaskId("t")]})], 10) == []
