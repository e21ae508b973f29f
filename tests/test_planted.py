"""The cases of `scripts/bench diagnose` stay readable, and its scoring is strict."""

import pytest

from planted.case import Case, Sign, all_cases

FAULT = Case("a", "file", "fault", {}, proof=[Sign("db")], cause="disk-full", blames="db")
RIGHT = {"cause": "disk-full", "subject": f"{FAULT.stack}.db"}


def test_each_case_has_its_own_stack_and_names_its_own_services() -> None:
    cases = all_cases()

    assert len({case.stack for case in cases}) == len(cases)
    for case in cases:
        services = {"", *case.services, *(name for step in case.steps for name in step.update)}
        assert {case.ask, *(sign.service for sign in case.proof)} <= services, case.name


@pytest.mark.parametrize("wrong", [{"cause": "unknown"}, {"subject": f"{FAULT.stack}.web"}, {"subject": "other.db"}])
def test_only_the_first_finding_counts_and_must_match_cause_and_subject(wrong: dict[str, str]) -> None:
    assert FAULT.is_answered_by([RIGHT, RIGHT | wrong])
    assert not FAULT.is_answered_by([RIGHT | wrong, RIGHT])


def test_no_findings_is_correct_only_without_a_fault() -> None:
    healthy = Case("b", "file", "healthy", {})

    assert healthy.is_answered_by([]) and not healthy.is_answered_by([RIGHT]) and not FAULT.is_answered_by([])
