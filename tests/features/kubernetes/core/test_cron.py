"""Exported cron schedules mean the same in Kubernetes, or a note explains the difference."""

from datetime import UTC, datetime, timedelta
from itertools import takewhile

import pytest
from cronsim import CronSim
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.features.kubernetes.core.document import ExportNotes
from swarmlet.features.kubernetes.core.jobs import SCHEDULE_KEY, convert_cron_schedule
from tests.tiers import scaled

MONDAY = datetime(2024, 1, 1, tzinfo=UTC)


def converted(schedule: str) -> tuple[str, list[str]]:
    notes = ExportNotes("web")
    found = convert_cron_schedule(schedule, notes)
    assert {key for _, key, _ in notes.entries} <= {SCHEDULE_KEY}
    return found, [message for _, _, message in notes.entries]


@pytest.mark.parametrize(
    ("written", "weekday"),
    [
        ("7", "0"),
        ("0", "0"),
        ("5-7", "0,5,6"),
        ("1-7/3", "0,1,4"),
        ("mon/2", "0,1,3,5"),
        ("4/2", "4/2"),
        ("MON-FRI,7", "MON-FRI,0"),
        ("*/7", "*/7"),
        ("*", "*"),
    ],
)
def test_weekday_seven_is_converted_to_zero(written: str, weekday: str) -> None:
    assert converted(f"30 2 * * {written}") == (f"30 2 * * {weekday}", [])


@pytest.mark.parametrize("days", ["L * *", "LW * *", "l * *", "* * 5L", "* * 1#2"])
def test_unsupported_cron_syntax_is_noted(days: str) -> None:
    found, (message,) = converted(f"30 2 {days}")

    assert found == f"30 2 {days}"
    assert "L and #" in message


def test_seconds_field_is_dropped_and_macros_are_normalized() -> None:
    assert converted("5 30 2 * * 7") == (
        "30 2 * * 0",
        ["seconds are not supported: it runs at the start of the minute"],
    )
    assert converted(" @Daily ") == ("@daily", [])


def test_differing_day_and_weekday_semantics_are_noted() -> None:
    assert converted("0 0 13 * 5") == ("0 0 13 * 5", [])
    assert converted("0 0 */2 * *")[1] == []
    assert converted("0 0 */2 * 7") == (
        "0 0 */2 * 0",
        ["days must match both '*/2' and '7' in swarmlet, but only one of them in Kubernetes"],
    )


def days_there(day: str, weekday: str) -> set[int]:
    """Return the days, numbered 0 to 59, on which robfig/cron's ParseStandard would run the schedule."""
    dom, dom_any = bits(day, 1, 31)
    dow, dow_any = bits(weekday, 0, 6)
    found = set()
    for number in range(60):
        at = MONDAY + timedelta(days=number)
        matches = at.day in dom, at.isoweekday() % 7 in dow
        if all(matches) if dom_any or dow_any else any(matches):
            found.add(number)
    return found


def bits(field: str, least: int, most: int) -> tuple[set[int], bool]:
    days: set[int] = set()
    is_any = False
    for term in field.split(","):
        span, _, step = term.partition("/")
        first, _, last = span.partition("-")
        if first == "*":
            start, end, is_any = least, most, is_any or step in ("", "1")
        else:
            start = int(first)
            end = int(last) if last else most if step else start
        assert least <= start <= end <= most, f"{term} would be refused"
        days |= set(range(start, end + 1, int(step or 1)))
    return days, is_any


def fields(least: int, most: int) -> st.SearchStrategy[str]:
    number, step = st.integers(least, most), st.sampled_from(["", "/1", "/2", "/3"])
    spans = st.tuples(number, number).map(sorted).filter(lambda two: two[0] < two[1])
    terms = st.one_of(
        st.builds("*{}".format, step),
        st.builds("{}{}".format, number, step),
        st.builds(lambda span, step: f"{span[0]}-{span[1]}{step}", spans, step),
    )
    return st.lists(terms, min_size=1, max_size=3).map(",".join)


@settings(max_examples=scaled(100))
@given(fields(1, 28), fields(0, 7))
def test_days_are_the_same_unless_it_is_noted(day: str, weekday: str) -> None:
    found, messages = converted(f"0 0 {day} * {weekday}")
    *_, new_day, _, new_weekday = found.split()
    there = days_there(new_day, new_weekday)

    moments = CronSim(f"0 0 {day} * {weekday}", MONDAY - timedelta(seconds=1))
    here = {(at - MONDAY).days for at in takewhile(lambda at: at < MONDAY + timedelta(days=60), moments)}

    assert here == there or messages
