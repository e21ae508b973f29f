"""Scores rank the nodes that pass the filters. Earlier scores decide and later ones break ties."""

import copy

from swarmlet.model.service.placement import NodePreference, Placement, PlacementStrategy
from swarmlet.workloads.scheduler import (
    ClusterCapacity,
    ClusterTopology,
    PlacementRequest,
    SchedulerNode,
    SuccessfulPlacement,
    explain_node_verdicts,
)
from tests.workloads.scheduler.scheduler_builders import (
    a_constraint,
    a_node,
    a_request,
    an_affinity,
    an_anti_affinity,
    nodes_of,
    place,
)

ZONE = "node.labels.zone"
BINPACK = Placement(strategy=PlacementStrategy.BINPACK)


def chosen(request: PlacementRequest, *nodes: SchedulerNode) -> str:
    answer = place(request, nodes)
    assert isinstance(answer, SuccessfulPlacement), str(answer)
    assert ClusterCapacity(copy.deepcopy(nodes)).place(request) == answer
    return answer.node


def test_flapping_node_is_avoided_while_another_fits() -> None:
    flapping, busy, small = a_node("a", recent_failures=3), a_node("b", recent_failures=2), a_node("c", memory_mib=10)
    busy.update_reservations(a_request())

    assert chosen(a_request(memory_mib=100), flapping, busy, small) == "b"
    assert chosen(a_request(memory_mib=100), flapping, small) == "a"


def test_preferred_nodes_come_first_and_avoided_ones_last() -> None:
    ssd = NodePreference(constraint=a_constraint("node.labels.disk==ssd"))
    new = NodePreference(constraint=a_constraint("node.labels.age!=old"))
    request = a_request(placement=Placement(preferences=(ssd, new)))
    plain, fast, aged = a_node("a"), a_node("b", labels={"disk": "ssd"}), a_node("0", labels={"age": "old"})

    assert chosen(request, plain, fast, aged) == "b"
    assert chosen(request, plain, aged) == "a"


def test_preferred_affinities_rank_nodes_but_exclude_none() -> None:
    near = a_request(placement=Placement(affinities=(an_affinity("web.db", required=False),)))
    far = a_request(placement=Placement(affinities=(an_anti_affinity("web.db", ZONE, required=False),)))
    first, second = a_node("a", labels={"zone": "x"}), a_node("b", labels={"zone": "y"})
    second.update_reservations(a_request("web.db"))

    assert chosen(near, first, second) == "b"
    assert chosen(far, second, first) == "a"
    assert chosen(far, second) == "b"


def test_preferences_add_up() -> None:
    db, cache, log = (an_affinity(name, required=False) for name in ("web.db", "web.cache", "web.log"))
    fast = NodePreference(constraint=a_constraint("node.labels.disk==ssd"))
    with_log, with_two = a_node("a"), a_node("b", labels={"disk": "ssd"})
    with_log.update_reservations(a_request("web.log"))
    with_two.update_reservations(a_request("web.db"))
    with_two.update_reservations(a_request("web.cache"))

    assert chosen(a_request(placement=Placement(affinities=(log, db, cache))), with_log, with_two) == "b"
    liked = Placement(affinities=(log, db), preferences=(fast,))
    assert chosen(a_request(placement=Placement(affinities=(log, db))), with_log, with_two) == "a", "a tie"
    assert chosen(a_request(placement=liked), with_log, with_two) == "b"


def test_a_spread_over_domains_comes_before_the_spread_over_nodes() -> None:
    request = a_request(placement=Placement(spread=(ZONE,)))
    nodes = [a_node("a1", labels={"zone": "a"}), a_node("a2", labels={"zone": "a"}), a_node("b1", labels={"zone": "b"})]
    nodes[0].update_reservations(request)
    nodes[2].update_reservations(request)
    nodes[1].update_reservations(request)

    assert chosen(request, *nodes) == "b1"


def test_zones_only_break_ties_by_default() -> None:
    nodes = [a_node("a1", labels={"zone": "a"}), a_node("a2", labels={"zone": "a"}), a_node("b1", labels={"zone": "b"})]
    nodes[0].update_reservations(a_request())
    assert chosen(a_request(), *nodes) == "b1"

    nodes[2].update_reservations(a_request())

    assert chosen(a_request(), *nodes) == "a2"


def test_an_image_breaks_ties() -> None:
    bare, image = a_node("a"), a_node("b", images=frozenset(["web:1"]))

    assert chosen(a_request(image="web:1"), bare, image) == "b"
    image.update_reservations(a_request("other.app"))
    assert chosen(a_request(image="web:1"), bare, image) == "a", "an even load comes first"


def test_bin_packing_fills_one_node_after_the_other() -> None:
    ledger = ClusterCapacity([a_node(f"n{i}", memory_mib=1000) for i in range(4)])

    for _ in range(5):
        assert isinstance(ledger.place(a_request(memory_mib=400, placement=BINPACK)), SuccessfulPlacement)

    assert sorted(node.task_count for node in nodes_of(ledger)) == [0, 1, 2, 2]
    for _ in range(3):
        ledger.place(a_request("other.app", placement=BINPACK))
    assert sorted(node.task_count for node in nodes_of(ledger)) == [0, 1, 2, 5], (
        "what reserves nothing goes where most are"
    )


def test_bin_packing_takes_the_tightest_gap() -> None:
    roomy, tight = a_node("a", memory_mib=1000), a_node("b", memory_mib=500)

    assert chosen(a_request(memory_mib=400, placement=BINPACK), roomy, tight) == "a", "both are empty"
    tight.update_reservations(a_request("other.app", memory_mib=50))
    assert chosen(a_request(memory_mib=400, placement=BINPACK), roomy, tight) == "b"


def test_scores_explain_their_numbers() -> None:
    request = a_request(
        placement=Placement(
            spread=(ZONE,),
            preferences=(NodePreference(constraint=a_constraint("node.labels.zone==a")),),
            affinities=(an_anti_affinity("web.db", required=False),),
        )
    )
    (verdict,) = explain_node_verdicts(request, ClusterTopology([a_node("a", labels={"zone": "a"}, recent_failures=4)]))

    assert {rule.rule: rule.text for rule in verdict.rules if rule.value is not None} == {
        "node-stability": "went down 4 times recently: avoided",
        "preferred-affinity": "preferred: node.labels.zone==a, 0 of web.db there, to be away",
        "topology-spread": "0 tasks of web.app where node.labels.zone is a",
        "fewest-tasks-of-service": "0 tasks of web.app",
        "fewest-tasks": "0 tasks in total",
        "least-allocated": "0% reserved",
    }
