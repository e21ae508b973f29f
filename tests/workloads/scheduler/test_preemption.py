"""A higher-priority task preempts lower-priority tasks, and never more than necessary."""

from itertools import combinations

import hypothesis.strategies as st
from hypothesis import given, settings

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.service.placement import Placement
from swarmlet.workloads.scheduler import ClusterCapacity, PlacementRequest
from swarmlet.workloads.scheduler.preemption import Preemption, PreemptionCandidate
from tests.tiers import scaled
from tests.workloads.scheduler.scheduler_builders import a_node, a_request, an_anti_affinity, nodes_of, refusal

Residents = dict[NodeId, list[PreemptionCandidate]]

tasks = st.builds(
    a_request,
    st.sampled_from(["a.x", "a.y", "b.x"]),
    cpus=st.sampled_from([0, 0.5, 1]),
    memory_mib=st.sampled_from([0, 100, 300, 700]),
    priority=st.integers(0, 4),
    host_ports=st.sampled_from([(), (), (80,)]),
    devices=st.sampled_from([{}, {}, {"gpu": 1}]),
)
shy = Placement(affinities=(an_anti_affinity("a.y"),))
shy_per_zone = Placement(affinities=(an_anti_affinity("a.y", "node.labels.zone"),))
important = st.builds(
    a_request,
    st.just("vip.x"),
    cpus=st.sampled_from([0.5, 1, 2]),
    memory_mib=st.sampled_from([300, 900]),
    priority=st.integers(1, 4),
    host_ports=st.sampled_from([(), (80,)]),
    devices=st.sampled_from([{}, {"gpu": 1}]),
    placement=st.sampled_from([Placement(), shy, shy_per_zone]),
)


def a_full_cluster(drawn: list[list[PlacementRequest]]) -> tuple[ClusterCapacity, Residents]:
    """Assign each node those of its tasks that fit. Equal tasks share one request object, as in a service."""
    ledger = ClusterCapacity(
        a_node(f"n{i}", cpus=2, memory_mib=1000, devices={"gpu": 1}, labels={"zone": "ab"[i % 2]})
        for i in range(len(drawn))
    )
    residents: Residents = {}
    alike: dict[str, PlacementRequest] = {}
    for number, requests in enumerate(drawn):
        node = NodeId(f"n{number}")
        for at, other_request in enumerate(requests):
            request = alike.setdefault(repr(other_request), other_request)
            if refusal(ledger, node, request) is None:
                ledger.assign(node, request)
                residents.setdefault(node, []).append(PreemptionCandidate(TaskId(f"{node}-{at}"), request))
    return ledger, residents


full_clusters = st.lists(st.lists(tasks, max_size=7), min_size=1, max_size=4).map(a_full_cluster)


def fits_without(
    ledger: ClusterCapacity, node: NodeId, gone: tuple[PreemptionCandidate, ...], request: PlacementRequest
) -> bool:
    for resident in gone:
        ledger.release(node, resident.request)
    fits = refusal(ledger, node, request) is None
    for resident in gone:
        ledger.assign(node, resident.request)
    return fits


@settings(max_examples=scaled(300))
@given(cluster=full_clusters, request=important)
def test_victim_set_is_minimal(cluster: tuple[ClusterCapacity, Residents], request: PlacementRequest) -> None:
    ledger, residents = cluster
    before = {node.id: (node.task_count, node.reserved_memory_bytes) for node in nodes_of(ledger)}

    found = Preemption(ledger, residents).find_victims(request)

    assert {node.id: (node.task_count, node.reserved_memory_bytes) for node in nodes_of(ledger)} == before
    if found is None:
        return
    assert all(victim.request.priority < request.priority for victim in found.victims)
    assert fits_without(ledger, found.node, found.victims, request)
    for spared in found.victims:
        rest = tuple(victim for victim in found.victims if victim is not spared)
        assert not fits_without(ledger, found.node, rest, request), "one fewer would have done"


@settings(max_examples=scaled(200))
@given(cluster=full_clusters, request=important)
def test_lowest_sufficient_priority_is_preempted_whenever_possible(
    cluster: tuple[ClusterCapacity, Residents], request: PlacementRequest
) -> None:
    ledger, residents = cluster
    if any(refusal(ledger, node.id, request) is None for node in nodes_of(ledger)):
        return  # no preemption is needed

    found = Preemption(ledger, residents).find_victims(request)

    possible = [
        max(resident.request.priority for resident in gone)
        for node, there in residents.items()
        for count in range(1, len(there) + 1)
        for gone in combinations(
            [resident for resident in there if resident.request.priority < request.priority], count
        )
        if fits_without(ledger, node, gone, request)
    ]
    highest = max(victim.request.priority for victim in found.victims) if found else None
    assert highest == min(possible, default=None)


rows = st.lists(st.tuples(important, st.integers(1, 4)), min_size=1, max_size=4).map(
    lambda parts: [request for request, count in parts for _ in range(count)]
)
"""Runs of equal requests, as the scheduler receives them."""


@settings(max_examples=scaled(300))
@given(cluster=full_clusters, desired=rows)
def test_batch_preemption_matches_single_preemptions(
    cluster: tuple[ClusterCapacity, Residents], desired: list[PlacementRequest]
) -> None:
    ledger, residents = cluster
    preemption = Preemption(ledger, residents)

    for request in desired:
        found = preemption.find_victims(request)
        assert found == Preemption(ledger, residents).find_victims(request)
        for victim in found.victims if found else ():
            ledger.release(found.node, victim.request)
            residents[found.node].remove(victim)
        if found:
            ledger.assign(found.node, request)


def test_equal_tasks_search_only_the_nodes_where_something_changed() -> None:
    small, large = a_request("a.x", memory_mib=100), a_request("vip.x", memory_mib=100, priority=1)
    nodes = [NodeId(f"n{number}") for number in range(10)]
    ledger = ClusterCapacity([a_node(node, memory_mib=200) for node in nodes])
    residents = {node: [PreemptionCandidate(TaskId(f"{node}-{at}"), small) for at in range(2)] for node in nodes}
    for node in nodes * 2:
        ledger.assign(node, small)
    preemption = Preemption(ledger, residents)

    for _ in range(5):
        found = preemption.find_victims(large)
        assert found is not None
        ledger.release(found.node, small)
        residents[found.node].remove(found.victims[0])
        ledger.assign(found.node, large)

    assert preemption.searched_node_count <= 10 + 4


def test_preemption_prefers_fewer_victims_then_smaller_ones() -> None:
    ledger = ClusterCapacity([a_node("n1", memory_mib=800)])
    residents = []
    for name, size in (("a", 100), ("b", 100), ("c", 100), ("d", 200), ("e", 300)):
        request = a_request(f"{name}.x", memory_mib=size)
        ledger.assign(NodeId("n1"), request)
        residents.append(PreemptionCandidate(TaskId(name), request))

    def victims(size: int) -> list[str]:
        found = Preemption(ledger, {NodeId("n1"): residents}).find_victims(
            a_request("vip.x", memory_mib=size, priority=1)
        )
        return [victim.task for victim in found.victims] if found else []

    assert victims(300) == ["e"]
    assert victims(200) == ["d"]
    assert victims(100) == ["a"]
    assert victims(900) == []


def test_equal_priorities_never_preempt() -> None:
    ledger = ClusterCapacity([a_node("n1", memory_mib=100)])
    lesser = a_request("a.x", memory_mib=100, priority=3)
    ledger.assign(NodeId("n1"), lesser)
    residents = {NodeId("n1"): [PreemptionCandidate(TaskId("a"), lesser)]}

    assert Preemption(ledger, residents).find_victims(a_request("b.x", memory_mib=100, priority=3)) is None
    assert Preemption(ledger, residents).find_victims(a_request("b.x", memory_mib=100, priority=4)) is not None
