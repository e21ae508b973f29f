"""Signals by name and by number."""

import pytest

from swarmlet.model.signals import signal_name, signal_number


@pytest.mark.parametrize(
    ("written", "number"),
    [
        ("15", 15),
        ("SIGTERM", 15),
        ("int", 2),
        ("SIGRTMIN+3", 37),
        ("RTMAX-2", 62),
        ("", None),
        ("0", None),
        ("65", None),
        ("9" * 5_000, None),
    ],
)
def test_signal_is_parsed_from_name_or_number(written: str, number: int | None) -> None:
    assert signal_number(written) == number


@pytest.mark.parametrize(("number", "name"), [(9, "SIGKILL"), (37, "SIGRTMIN+3"), (32, "signal 32")])
def test_signal_number_has_a_canonical_name(number: int, name: str) -> None:
    assert signal_name(number) == name
