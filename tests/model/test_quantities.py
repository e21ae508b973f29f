"""Durations and sizes: Compose's own examples, what is refused, and properties."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.model.quantities import (
    BadQuantity,
    format_duration,
    format_name_list,
    format_size,
    format_time,
    parse_duration_s,
    parse_size_bytes,
)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("2.5s", 2.5),
        ("10s", 10),
        ("1m30s", 90),
        ("2h32m", 9120),
        ("5h34m56s", 20096),
        ("0", 0),
        ("0s", 0),
        ("100ms", 0.1),
        ("1us", 1e-6),
        ("1µs", 1e-6),
        ("1ns", 1e-9),
        (".5s", 0.5),
        ("1.s", 1),
    ],
)
def test_durations_are_parsed(text: str, seconds: float) -> None:
    assert parse_duration_s(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "s", "5", "1 s", "-1s", "+1s", "1d", "1s1", "1e3s", "1M", "٣s", "9000h", "1s" * 90]
)
def test_invalid_duration_is_rejected_with_a_fix(text: str) -> None:
    with pytest.raises(BadQuantity, match=", use "):
        parse_duration_s(text)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("0", 0),
        ("2b", 2),
        ("1024", 1024),
        ("1024kb", 2**20),
        ("2048k", 2**21),
        ("300m", 300 * 2**20),
        ("1gb", 2**30),
        ("1GiB", 2**30),
        ("1.5g", 3 * 2**29),
        ("2 MB", 2**21),
        ("1t", 2**40),
    ],
)
def test_sizes_are_parsed(text: str, size: int) -> None:
    assert parse_size_bytes(text) == size


@pytest.mark.parametrize("text", ["", "m", "-1m", "1x", "1mm", "1 0m", "1e3", "99999p", "0x10", "٣m", "9" * 50])
def test_invalid_size_is_rejected_with_a_fix(text: str) -> None:
    with pytest.raises(BadQuantity, match=", use "):
        parse_size_bytes(text)


@given(st.integers(0, 8000), st.integers(0, 59), st.integers(0, 59), st.integers(0, 999))
def test_a_duration_is_the_sum_of_its_parts(hours: int, minutes: int, seconds: int, milliseconds: int) -> None:
    expected = (hours * 3_600_000 + minutes * 60_000 + seconds * 1000 + milliseconds) / 1000

    assert parse_duration_s(f"{hours}h{minutes}m{seconds}s{milliseconds}ms") == expected


@given(st.integers(0, 2**50), st.sampled_from(["", "b", "k", "kb", "K", "kib"]))
def test_units_are_powers_of_1024_in_any_case(number: int, unit: str) -> None:
    assert parse_size_bytes(f"{number}{unit}") == number * (1024 if "k" in unit.lower() else 1)


@given(st.text(alphabet="0123456789.hmsuµnkgbi -", max_size=12))
def test_any_text_is_a_quantity_or_refused(text: str) -> None:
    for parse in (parse_duration_s, parse_size_bytes):
        try:
            assert parse(text) >= 0
        except BadQuantity as error:
            assert ", use " in str(error)


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [(0, "0 B"), (1023, "1023 B"), (4 << 30, "4 GiB"), (1280 << 20, "1.25 GiB"), (30_000_000, "28.6 MiB")],
)
def test_size_has_up_to_three_digits(size_bytes: int, text: str) -> None:
    assert format_size(size_bytes) == text


@pytest.mark.parametrize(
    ("duration_s", "text"), [(-1, "0 s"), (0.42, "0.4 s"), (119.2, "119 s"), (5_400, "90 min"), (259_200, "3 days")]
)
def test_duration_has_the_largest_unit_of_which_there_are_two(duration_s: float, text: str) -> None:
    assert format_duration(duration_s) == text


def test_time_names_its_zone_unless_it_is_a_date() -> None:
    assert (format_time(90), format_time(90, "day")) == ("1970-01-01 00:01 UTC", "1970-01-01")


@pytest.mark.parametrize(
    ("names", "total_count", "text"),
    [
        ("", 0, ""),
        ("ab", 0, "a, b"),
        ("abcde", 0, "a, b and 3 more"),
        ("a", 1201, "a and 1,200 more"),
        ("abc", 4, "a, b and 2 more"),
    ],
)
def test_long_list_of_names_ends_with_a_count(names: str, total_count: int, text: str) -> None:
    assert format_name_list(list(names), 2, total_count=total_count) == text
