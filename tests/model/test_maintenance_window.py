"""Maintenance windows."""

from datetime import datetime

import pytest

from swarmlet.model.maintenance_window import parse_window


@pytest.mark.parametrize(
    ("window", "time", "is_inside"),
    [
        ("02:00-05:00", "2026-01-05T02:00:00Z", True),
        ("02:00-05:00", "2026-01-05T04:59:59Z", True),
        ("02:00-05:00", "2026-01-05T05:00:00Z", False),
        ("02:00-05:00", "2026-01-05T01:59:59Z", False),
        ("00:00-24:00", "2026-01-05T23:59:59Z", True),
        ("sun 22:00-04:00", "2026-01-05T03:00:00Z", True),  # a Monday
        ("sun 22:00-04:00", "2026-01-04T03:00:00Z", False),
        ("sat,sun 22:00-04:00", "2026-01-05T23:00:00Z", False),
        ("02:00-05:00 Europe/Berlin", "2026-01-05T01:00:00Z", True),
        ("02:00-05:00 Europe/Berlin", "2026-07-06T03:30:00Z", False),
        ("02:00-05:00 Europe/Berlin", "2026-03-29T01:00:00Z", True),  # the clocks have just skipped 02:00
    ],
)
def test_a_window_follows_the_local_clock(window: str, time: str, is_inside: bool) -> None:
    assert parse_window(window).contains(datetime.fromisoformat(time).timestamp()) is is_inside


@pytest.mark.parametrize("text", ["", "2-5", "02:00-02:00", "24:00-01:00", "sunday 02:00-05:00", "02:00-05:00 ../etc"])
def test_a_bad_window_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(ValueError, match="Europe/Berlin"):
        parse_window(text)
