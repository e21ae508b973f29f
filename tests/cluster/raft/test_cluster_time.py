"""Choosing the cluster time when the voters' clocks disagree."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.cluster.raft.cluster_time import (
    COMPARE_INTERVAL_S,
    CORRECTED_COMPARE_INTERVAL_S,
    MAJORITY_TIMEOUT_S,
    TOLERANCE_S,
    ClusterTime,
    majority_confirms_clock,
)

HOUR, YEAR = 3600.0, 365 * 86_400.0
NOON = 1_700_000_000.0


def a_time(*others_ahead_s: float, wall: float = NOON, monotonic: float = 100.0) -> ClusterTime:
    found = ClusterTime(wall, monotonic)
    assert found.compare(others_ahead_s, 1 + len(others_ahead_s), wall, monotonic)
    return found


@pytest.mark.parametrize(
    ("others_ahead_s", "correction_s"),
    [
        ((), 0.0),
        ((0.3, -20.0), 0.0),
        ((0.0, 2 * YEAR), 0.0),
        ((-2 * YEAR, -2 * YEAR + 1), -2 * YEAR),
        ((HOUR, HOUR, 0.0, 0.0), 0.0),
        ((HOUR, HOUR, HOUR, 0.0), HOUR),
        ((HOUR,), 0.0),
    ],
    ids=["alone", "small differences", "one is wrong", "this one is wrong", "half", "most", "nobody can say"],
)
def test_cluster_time_follows_the_majority_of_clocks(others_ahead_s: tuple[float, ...], correction_s: float) -> None:
    assert a_time(*others_ahead_s).from_local_time(NOON) == NOON + correction_s


@pytest.mark.parametrize("leap_s", [2 * YEAR, HOUR, -HOUR])
def test_of_two_clocks_the_one_that_jumped_is_considered_wrong(leap_s: float) -> None:
    found = a_time(0.1)
    assert not found.is_comparison_due(NOON + 5, 105.0)
    assert found.is_comparison_due(NOON + 5 + leap_s, 105.0)

    found.compare([0.1 - leap_s], 2, NOON + 5 + leap_s, 105.0)

    assert found.from_local_time(NOON + 5 + leap_s) == pytest.approx(NOON + 5, abs=1)
    found.compare([0.1], 2, NOON + 9, 109.0)  # the clock was corrected
    assert found.correction_s == 0.0


@pytest.mark.parametrize("leap_s", [2 * YEAR, -HOUR])
def test_a_clock_jump_is_recorded_only_if_cluster_time_jumped(leap_s: float) -> None:
    with_another, alone, outvoted = a_time(0.0, 0.0), a_time(0.0, 0.0), a_time(0.0, 0.0)

    with_another.compare([0.0, -leap_s], 3, NOON + 5 + leap_s, 105.0)
    alone.compare([-leap_s, -leap_s], 3, NOON + 5 + leap_s, 105.0)
    outvoted.compare([leap_s, leap_s], 3, NOON + 5, 105.0)
    with_another.compare([0.0, -leap_s], 3, NOON + 65 + leap_s, 165.0)

    assert with_another.clock_jumped_at == outvoted.clock_jumped_at == NOON + 5 + leap_s
    assert alone.clock_jumped_at == 0.0


def test_clocks_are_compared_more_often_while_a_correction_applies() -> None:
    outvoted = a_time(HOUR, HOUR)
    later = NOON + CORRECTED_COMPARE_INTERVAL_S, 100.0 + CORRECTED_COMPARE_INTERVAL_S

    assert outvoted.is_comparison_due(*later)
    outvoted.compare([0.0, 0.0], 3, *later)

    assert outvoted.correction_s == 0.0
    assert not outvoted.is_comparison_due(NOON + 30, 130.0)


def test_cluster_time_follows_a_corrected_clock() -> None:
    alone, behind = a_time(), a_time(HOUR)

    alone.compare([], 1, NOON + HOUR, 101.0)
    behind.compare([0.0], 2, NOON + HOUR, 101.0)

    assert alone.from_local_time(NOON + HOUR) == behind.from_local_time(NOON + HOUR) == NOON + HOUR


def test_clocks_are_compared_periodically_and_in_each_term() -> None:
    found = ClusterTime(NOON, 0.0)
    assert found.is_comparison_due(NOON, 0.0)
    found.compare([], 1, NOON, 0.0)
    assert not found.is_comparison_due(NOON + COMPARE_INTERVAL_S - 1, COMPARE_INTERVAL_S - 1)
    assert found.is_comparison_due(NOON + COMPARE_INTERVAL_S, COMPARE_INTERVAL_S)
    found.begin_term()
    assert found.is_comparison_due(NOON + 1, 1.0)


def test_a_local_clock_jump_is_not_trusted_until_a_majority_responds() -> None:
    """The node becomes leader just after the others started, while they are too busy to respond."""
    found = ClusterTime(NOON, 100.0)
    assert not found.compare([], 3, NOON + HOUR + 5, 105.0)
    assert found.is_comparison_due(NOON + HOUR + 6, 106.0)

    assert found.compare([-HOUR], 3, NOON + HOUR + 6, 106.0)

    assert found.from_local_time(NOON + HOUR + 6) == NOON + 6


@pytest.mark.parametrize(("leader_ahead_s", "correction_s"), [(TOLERANCE_S, 0.0), (HOUR, HOUR), (-YEAR, -YEAR)])
def test_follower_adopts_the_leaders_time(leader_ahead_s: float, correction_s: float) -> None:
    follower = ClusterTime(NOON, 100.0)
    assert follower.needs_confirmation(NOON, 100.0)

    follower.follow(NOON + leader_ahead_s, NOON, 100.0)

    assert follower.correction_s == correction_s
    assert not follower.needs_confirmation(NOON, 100.0)


def test_follower_without_a_leader_ignores_a_jump_of_its_clock_and_asks_again_soon() -> None:
    follower = ClusterTime(NOON, 100.0)
    follower.follow(NOON, NOON, 100.0)
    jumped = NOON + 10 - YEAR
    assert follower.needs_confirmation(jumped, 110.0)

    follower.follow(None, jumped, 110.0)

    assert follower.from_local_time(jumped) == NOON + 10
    assert not follower.needs_confirmation(jumped, 110.0)  # so no further request waits for the leader
    assert follower.is_comparison_due(jumped + CORRECTED_COMPARE_INTERVAL_S, 110.0 + CORRECTED_COMPARE_INTERVAL_S)


def test_each_term_waits_again_for_a_majority_of_clocks() -> None:
    found = ClusterTime(NOON, 0.0)
    assert not found.compare([], 3, NOON, 0.0)
    found.begin_term()
    assert not found.compare([], 3, NOON + HOUR, HOUR)


def test_the_previous_correction_is_kept_if_no_majority_responds() -> None:
    found = a_time(-HOUR, -HOUR)
    assert not found.compare([], 3, NOON + 70, 170.0)
    assert found.compare([], 3, NOON + 70 + MAJORITY_TIMEOUT_S, 170.0 + MAJORITY_TIMEOUT_S)
    assert found.correction_s == pytest.approx(-HOUR, abs=1)


@given(
    st.lists(st.floats(-TOLERANCE_S / 2, TOLERANCE_S / 2), min_size=1, max_size=4),
    st.lists(st.floats(-2 * YEAR, 2 * YEAR), max_size=3),
    st.data(),
)
def test_a_minority_of_wrong_clocks_changes_nothing(
    right: list[float], wrong: list[float], data: st.DataObject
) -> None:
    """This holds for any leader and any offsets of the wrong clocks."""
    clocks = [*right, *wrong[: len(right) - 1]]
    leads = data.draw(st.integers(0, len(clocks) - 1))
    others_ahead_s = [clock - clocks[leads] for number, clock in enumerate(clocks) if number != leads]

    found = a_time(*others_ahead_s, wall=NOON + clocks[leads])

    assert abs(found.from_local_time(NOON + clocks[leads]) - NOON) <= 2 * TOLERANCE_S


def test_a_majority_within_tolerance_confirms_the_local_clock() -> None:
    assert majority_confirms_clock([], 1)
    assert not majority_confirms_clock([], 3)
    assert majority_confirms_clock([1.0], 3)
    assert not majority_confirms_clock([1.0, HOUR], 5)
