"""The listings of the repositories are paced by what they cost."""

import pytest

from swarmlet.features.backups.upkeep import pace_listings_s


@pytest.mark.parametrize(("stack_count", "interval_s"), [(0, 900), (5, 900), (50, 6000), (5000, 6 * 3600)])
def test_many_stacks_are_listed_less_often(stack_count, interval_s) -> None:
    assert pace_listings_s([0.6] * stack_count) == pytest.approx(interval_s)
