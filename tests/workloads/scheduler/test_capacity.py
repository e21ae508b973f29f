"""`ClusterCapacity`: batch placement matches placing tasks one at a time, and nothing is counted twice."""

import copy

import hypothesis.strategies as st
from hypothesis import given, settings

from swarmlet.model.ids import NodeId
from swarmlet.model.service.placement import Placement, PlacementStrategy
from swarmlet.workloads.scheduler import (
    ClusterCapacity,
    PlacementRequest,
    SchedulerNode,
    SuccessfulPlacement,
    Unplaceable,
)
from swarmlet.workloads.scheduler.rules import NodeFilter, SchedulerRules
from swarmlet.workloads.scheduler.scores import SCORES
from tests.tiers import scaled
from tests.workloads.scheduler.scheduler_builders import (
    MIB,
    a_constraint,
    a_node,
    a_request,
    an_affinity,
    an_anti_affinity,
    has_overbooked,
    nodes_of,
    place,
)

services = st.sampled_from(["a.x", "a.y", "b.x"])
wishes = st.sampled_from(
    [
        (),
        (an_anti_affinity("a.x"),),
        (an_anti_affinity("a.y", "node.labels.zone"),),
        (an_affinity("a.y", "node.labels.zone"),),
        (an_affinity("b.x"),),
        (an_anti_affinity("a.x", "node.labels.zone", required=False), an_affinity("b.x", required=False)),
        (
            an_anti_affinity("a.x", required=False),
            an_anti_affinity("a.x", "node.labels.zone", required=False),
            an_affinity("a.y"),
        ),
    ]
)
placements = st.builds(
    Placement,
    constraints=st.sampled_from([(), (a_constraint("node.labels.disk==ssd"),)]),
    spread=st.sampled_from([(), ("node.labels.zone",), ("node.labels.zone", "node.labels.disk")]),
    per_node_max=st.sampled_from([0, 2]),
    affinities=wishes,
    strategy=st.sampled_from(PlacementStrategy),
)
requests = st.builds(
    a_request,
    services,
    cpus=st.sampled_from([0, 0.5, 1]),
    memory_mib=st.sampled_from([0, 100, 700]),
    placement=placements,
    devices=st.sampled_from([{}, {"gpu": 1}]),
    host_ports=st.sampled_from([(), (80,)]),
    image=st.sampled_from(["", "web:1"]),
)
rows = st.lists(st.tuples(requests, st.integers(1, 6)), max_size=8).map(
    lambda parts: [request for request, count in parts for _ in range(count)]
)
"""Runs of equal requests, as the scheduler receives them."""
sizes = st.tuples(
    st.sampled_from([1, 2, 4]),
    st.sampled_from([512, 1024, 4096]),
    st.sampled_from(["a", "b", ""]),
    st.sampled_from(["ssd", "hdd"]),
    st.sampled_from([frozenset[str](), frozenset(["web:1"])]),
)


def a_cluster(drawn: list[tuple[int, int, str, str, frozenset[str]]]) -> list[SchedulerNode]:
    return [
        a_node(f"n{i}", cpus, memory, labels={"zone": zone, "disk": disk}, devices={"gpu": i}, images=images)
        for i, (cpus, memory, zone, disk, images) in enumerate(drawn)
    ]


clusters = st.lists(sizes, min_size=1, max_size=7).map(a_cluster)


@settings(max_examples=scaled(300))
@given(nodes=clusters, desired=rows)
def test_batch_placement_matches_single_placements(nodes: list[SchedulerNode], desired: list[PlacementRequest]) -> None:
    one_by_one = copy.deepcopy(nodes)
    ledger = ClusterCapacity(nodes)

    for request in desired:
        expected = place(request, one_by_one)
        if isinstance(expected, SuccessfulPlacement):
            next(node for node in one_by_one if node.id == expected.node).update_reservations(request)
        assert ledger.place(request) == expected


@settings(max_examples=scaled(50))
@given(nodes=st.integers(1, 8), tasks=st.integers(0, 60))
def test_tasks_per_node_differ_by_at_most_one(nodes: int, tasks: int) -> None:
    ledger = ClusterCapacity([a_node(f"n{i}", cpus=i + 1) for i in range(nodes)])

    for _ in range(tasks):
        ledger.place(a_request())

    counts = [node.task_count for node in nodes_of(ledger)]
    assert max(counts) - min(counts) <= 1


@settings(max_examples=scaled(50))
@given(zones=st.lists(st.sampled_from("abc"), min_size=1, max_size=8), tasks=st.integers(0, 60))
def test_tasks_per_zone_differ_by_at_most_one(zones: list[str], tasks: int) -> None:
    ledger = ClusterCapacity([a_node(f"n{i}", labels={"zone": zone}) for i, zone in enumerate(zones)])
    request = a_request(placement=Placement(spread=("node.labels.zone",)))

    for _ in range(tasks):
        ledger.place(request)

    counts = {
        zone: [node.task_count for node in nodes_of(ledger) if node.labels["zone"] == zone] for zone in set(zones)
    }
    in_zones = [sum(of_zone) for of_zone in counts.values()]
    assert max(in_zones) - min(in_zones) <= 1
    assert all(max(of_zone) - min(of_zone) <= 1 for of_zone in counts.values())


@settings(max_examples=scaled(50))
@given(nodes=clusters, desired=rows)
def test_no_node_is_overcommitted(nodes: list[SchedulerNode], desired: list[PlacementRequest]) -> None:
    ledger = ClusterCapacity(nodes)

    for request in desired:
        ledger.place(request)

    assert not has_overbooked(ledger)


def test_released_capacity_is_reusable() -> None:
    ledger = ClusterCapacity([a_node("n1", memory_mib=512)])
    request = a_request(memory_mib=512)
    assert ledger.place(request) == SuccessfulPlacement(NodeId("n1"), request)
    assert isinstance(ledger.place(request), Unplaceable)

    ledger.release(NodeId("n1"), request)

    assert ledger.place(request) == SuccessfulPlacement(NodeId("n1"), request)


def test_a_task_whose_node_is_given_still_has_to_fit() -> None:
    ledger = ClusterCapacity([a_node("n1", memory_mib=512), a_node("n2")])
    request = a_request(memory_mib=512)

    assert ledger.place_on(NodeId("n1"), request) == SuccessfulPlacement(NodeId("n1"), request)
    refused = ledger.place_on(NodeId("n1"), request)
    assert isinstance(refused, Unplaceable)
    assert dict(refused.reasons) == {"n1": "needs 512 MiB of memory, 0 B free"}
    assert ledger.place_on(NodeId("n9"), request) == Unplaceable({NodeId("n9"): "is not a member"})


def test_tasks_on_unknown_nodes_are_not_counted() -> None:
    ledger = ClusterCapacity([a_node("n1")])

    ledger.assign(NodeId("n9"), a_request())

    assert nodes_of(ledger)[0].task_count == 0
    assert ledger.cluster.nodes.get(NodeId("n9")) is None


def test_ten_thousand_tasks_of_a_hundred_services_visit_each_node_twice_per_service() -> None:
    """Count filter calls instead of timing: about 2·N + T per service for N nodes and T tasks, not N·T."""
    asked = 0

    def counting(node: SchedulerNode) -> str | None:
        nonlocal asked
        asked += 1
        return None

    ledger = ClusterCapacity(
        [a_node(f"n{i:04}") for i in range(1000)], SchedulerRules((lambda *_: [NodeFilter(counting)],), SCORES)
    )
    for service in range(100):
        request = a_request(f"s{service}.x", memory_mib=1)
        for _ in range(100):
            assert isinstance(ledger.place(request), SuccessfulPlacement)

    assert asked <= 2 * 100 * 1000 + 2 * 10_000
    assert {node.task_count for node in nodes_of(ledger)} == {10}
    assert sum(node.reserved_memory_bytes for node in nodes_of(ledger)) == 10_000 * MIB
