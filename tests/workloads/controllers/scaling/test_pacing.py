"""The stabilization window and the rate limit, which turn a recommendation into a replica count."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.model.service.autoscale import (
    ReplicaRecommendation,
)
from swarmlet.workloads.controllers.scaling.stabilization import (
    RECOMMENDATIONS_MAX,
    SLICES_PER_WINDOW,
    append_recommendation,
    apply_rate_limit,
    apply_stabilization_window,
)
from tests.tiers import scaled

WINDOW_S = 300


def levels(*pairs: tuple[float, int]) -> tuple[ReplicaRecommendation, ...]:
    return tuple(ReplicaRecommendation(since=since, replicas=replicas) for since, replicas in pairs)


def test_scale_down_waits_for_the_highest_recommendation_to_leave_the_window() -> None:
    past = levels((0, 8), (100, 5), (200, 3))

    held = apply_stabilization_window(WINDOW_S, past, current=8, desired=3, now=250)
    assert held[0] == 8
    assert held[1] == "the highest recommendation of the last 300 s applies"
    assert held[2] == 400, "8 held until 100"
    assert apply_stabilization_window(WINDOW_S, past, current=8, desired=3, now=400)[0] == 5
    assert apply_stabilization_window(WINDOW_S, past, current=5, desired=3, now=500) == (3, "", None)


def test_scale_up_has_no_window() -> None:
    past = levels((0, 2), (100, 6))

    assert apply_stabilization_window(WINDOW_S, past, current=2, desired=6, now=100) == (6, "", None)


def test_earlier_high_recommendation_does_not_reverse_a_scale_down() -> None:
    past = levels((0, 9), (100, 3))

    assert apply_stabilization_window(WINDOW_S, past, current=5, desired=3, now=150)[0] == 5, (
        "9 was wanted, 3 is: it stays at 5"
    )


def test_recommendations_are_recorded_only_when_they_change() -> None:
    first = append_recommendation((), 4, now=0, window_s=300)
    same = append_recommendation(first, 4, now=1_000, window_s=300)
    other = append_recommendation(same, 2, now=1_005, window_s=300)

    assert first == same == levels((0, 4))
    assert other == levels((0, 4), (1_005, 2)), "4 held up to now, however long ago it began"
    assert append_recommendation(other, 2, now=1_305, window_s=300) == levels((1_005, 2))


@given(st.lists(st.tuples(st.integers(1, 30), st.integers(1, 9)), max_size=200), st.integers(0, 3_600))
def test_recommendation_history_stays_bounded_and_covers_the_window(
    steps: list[tuple[int, int]], window_s: int
) -> None:
    kept: tuple[ReplicaRecommendation, ...] = ()
    now, seen = 0, []
    for gap_s, replicas in steps:
        now += gap_s
        kept = append_recommendation(kept, replicas, now, window_s)
        seen.append((now, replicas))
        assert len(kept) <= RECOMMENDATIONS_MAX
        within = [value for at, value in seen if at > now - window_s]
        assert max([level.replicas for level in kept]) >= max(within, default=0)


@settings(max_examples=scaled(100))
@given(
    st.lists(st.integers(1, 30), min_size=100, max_size=300),
    st.dictionaries(st.integers(0, 250), st.integers(1, 9), max_size=4),
    st.integers(60, 1_800),
    st.integers(1, 9),
)
def test_recommendation_counts_for_at_most_the_window_plus_one_slice(
    gaps_s: list[int], peaks: dict[int, int], window_s: int, current: int
) -> None:
    """Compare with a model that keeps the full history, while the recommendation alternates between 4 and 5."""
    kept: tuple[ReplicaRecommendation, ...] = ()
    all_of_them: tuple[ReplicaRecommendation, ...] = ()
    now = 0.0
    longer_s = window_s * (1 + 1 / SLICES_PER_WINDOW)
    for number, gap_s in enumerate(gaps_s):
        now += gap_s
        replicas = peaks.get(number, 4 + number % 2)
        kept = append_recommendation(kept, replicas, now, window_s)
        if not all_of_them or all_of_them[-1].replicas != replicas:
            all_of_them += levels((now, replicas))

        chosen = apply_stabilization_window(window_s, kept, current, replicas, now)[0]
        bounds = [
            apply_stabilization_window(span_s, all_of_them, current, replicas, now)[0]
            for span_s in (window_s, longer_s)
        ]
        assert min(bounds) <= chosen <= max(bounds)


def test_an_old_peak_is_forgotten_however_often_the_recommendation_changes() -> None:
    kept = append_recommendation((), 20, now=0, window_s=600)
    for now in range(5, 700, 5):
        kept = append_recommendation(kept, 5 + now // 5 % 2, now, window_s=600)

    assert apply_stabilization_window(600, kept, current=20, desired=5, now=700)[0] == 6


def test_rate_limit_allows_twice_the_tasks_or_four_more_per_period() -> None:
    assert apply_rate_limit([], current=2, desired=50, now=0)[0] == 6, "4 more"
    assert apply_rate_limit([], current=10, desired=50, now=0)[0] == 20, "twice as many"
    assert apply_rate_limit([(0, 10)], current=20, desired=50, now=10)[:1] == (20,), "the period's share is used up"
    assert apply_rate_limit([(0, 10)], current=20, desired=50, now=15)[0] == 40
    assert apply_rate_limit([(0, 10)], current=20, desired=50, now=10)[2] == 15


@pytest.mark.parametrize("desired", [1, 10, 100])
def test_rate_limit_never_moves_away_from_the_target(desired: int) -> None:
    used_up = [(0.0, 30), (1.0, -30)]

    number = apply_rate_limit(used_up, current=10, desired=desired, now=2)[0]

    assert min(10, desired) <= number <= max(10, desired)


def test_scale_down_has_no_rate_limit() -> None:
    assert apply_rate_limit([(0, -50)], current=50, desired=1, now=1) == (1, "", None)
