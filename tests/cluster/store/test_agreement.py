from swarmlet.cluster.store import Store
from swarmlet.cluster.store.divergence import (
    CHECKPOINT_SPACINGS,
    HASH_INTERVAL_ENTRIES,
    StateHashComparison,
    StateHashHistory,
    compare_state_hashes,
)
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import StateHash
from tests.cluster.store.store_builders import a_put, a_transaction

A, B, C, D = (NodeId(name) for name in "abcd")
VOTERS = frozenset({A, B, C})


def a_point(state: str, index: int = HASH_INTERVAL_ENTRIES, term: int = 1) -> StateHash:
    return StateHash(index=index, term=term, hash=state)


def a_trail_up_to(index: int) -> StateHashHistory:
    trail = StateHashHistory()
    for passed in range(HASH_INTERVAL_ENTRIES, index + 1, HASH_INTERVAL_ENTRIES):
        trail.record(a_point(f"state {passed}", passed))
    return trail


def test_voters_with_equal_hashes_show_no_divergence() -> None:
    known = {A: [a_point("x"), a_point("y", 128)], B: [a_point("x")], C: [a_point("y", 128)]}

    assert compare_state_hashes(known, VOTERS) == StateHashComparison()


def test_the_minority_hash_is_reported_as_diverged() -> None:
    comparison = compare_state_hashes({A: [a_point("x")], B: [a_point("x")], C: [a_point("other")]}, VOTERS)

    assert comparison.diverged.keys() == {C}
    assert comparison.diverged[C].majority_nodes == {A, B}
    assert comparison.diverged[C].diverged_hash == a_point("other")
    assert not comparison.undecided


def test_learners_are_checked_against_voters_but_do_not_count_as_a_majority() -> None:
    known = {A: [a_point("x")], B: [a_point("x")], D: [a_point("other")]}
    learners = {A: [a_point("x")], B: [a_point("other")], C: [a_point("other")], D: [a_point("other")]}

    assert compare_state_hashes(known, VOTERS).diverged.keys() == {D}
    assert compare_state_hashes(learners, frozenset({A})).diverged.keys() == {B, C, D}


def test_without_a_majority_nobody_is_blamed() -> None:
    two = compare_state_hashes({A: [a_point("x")], B: [a_point("y")]}, frozenset({A, B}))
    three = compare_state_hashes({A: [a_point("x")], B: [a_point("y")], C: [a_point("z")]}, VOTERS)
    third_is_dead = compare_state_hashes({A: [a_point("x")], B: [a_point("y")]}, VOTERS, live_voters=frozenset({A, B}))

    assert not (two.diverged or three.diverged or third_is_dead.diverged)
    assert two.undecided == {HASH_INTERVAL_ENTRIES: {A, B}}
    assert three.undecided == {HASH_INTERVAL_ENTRIES: VOTERS}
    assert third_is_dead.undecided == {HASH_INTERVAL_ENTRIES: {A, B}}


def test_a_voter_that_may_still_decide_is_awaited() -> None:
    known = {A: [a_point("x")], B: [a_point("y")]}

    assert compare_state_hashes(known, VOTERS, live_voters=VOTERS) == StateHashComparison()
    assert compare_state_hashes({**known, C: [a_point("y")]}, VOTERS, live_voters=VOTERS).diverged.keys() == {A}


def test_hashes_at_different_indices_or_terms_are_not_compared() -> None:
    known = {A: [a_point("x", term=1)], B: [a_point("x", term=1)], C: [a_point("y", term=2), a_point("z", 128)]}

    assert compare_state_hashes(known, VOTERS) == StateHashComparison()


def test_the_latest_divergent_index_is_reported() -> None:
    states = {A: "x", B: "x", C: "y"}
    known = {node: [a_point(state, 64), a_point(state, 128)] for node, state in states.items()}

    assert compare_state_hashes(known, VOTERS).diverged[C].diverged_hash.index == 128


def test_the_hash_history_is_bounded_regardless_of_log_length() -> None:
    assert len(a_trail_up_to(3 * CHECKPOINT_SPACINGS[-1]).recent_hashes()) <= 2 * len(CHECKPOINT_SPACINGS)


def test_replicas_at_different_indices_share_a_checkpoint() -> None:
    ahead = {point.index for point in a_trail_up_to(3 * CHECKPOINT_SPACINGS[-1]).recent_hashes()}

    for lag in (0, *CHECKPOINT_SPACINGS, 7 * HASH_INTERVAL_ENTRIES, 5 * CHECKPOINT_SPACINGS[1]):
        behind = {point.index for point in a_trail_up_to(3 * CHECKPOINT_SPACINGS[-1] - lag).recent_hashes()}
        assert ahead & behind, f"{lag} entries behind"


def test_a_cleared_hash_history_is_empty() -> None:
    trail = a_trail_up_to(10 * HASH_INTERVAL_ENTRIES)

    trail.clear()

    assert trail.recent_hashes() == ()


def test_a_lost_a_changed_and_an_added_write_all_show_in_the_hash() -> None:
    stores = [Store() for _ in range(4)]
    for store in stores:
        store.apply(1, a_transaction(a_put("a", b"1"), a_put("b", b"2")))
    assert len({store.state_hash() for store in stores}) == 1

    stores[1].apply(2, a_transaction(a_put("a", b"2")))
    stores[2].apply(2, a_transaction(a_put("c", b"")))
    stores[3].apply(2, a_transaction(a_put("a", b"1")))

    assert len({store.state_hash() for store in stores}) == 4
