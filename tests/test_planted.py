"""The cases of `scripts/bench diagnose` stay readable, and its scoring is strict."""

from urllib.parse import urlsplit

import pytest

from benchmarks.diagnose import PUBLIC_REPORTS, Outcome, is_selected, public_report_rows
from planted.case import Case, Sign, all_cases
from planted.scoring import COLUMNS, SCREEN_ROWS, Score, score_diagnosis

FAULT = Case("a", "file", "fault", {}, proof=[Sign("db")], cause="disk-full", blames="db")
RIGHT = {"cause": "disk-full", "subject": f"{FAULT.stack}.db"}
REPORTED = Case(
    "a", "file", "fault", {}, proof=[Sign("db")], blames="db", report="url", decisive="No space left", causes=["disk-*"]
)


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


@pytest.mark.parametrize("file", PUBLIC_REPORTS)
def test_the_public_reports_are_twenty_faults_and_four_healthy_stacks(file: str) -> None:
    cases = [case for case in all_cases() if is_selected(case, [file], False)]

    assert sorted(case.is_faulty for case in cases) == [False] * 4 + [True] * 20
    for case in cases:
        assert case.report.startswith("https://"), case.name
        services = {*case.services, *(name for step in case.steps for name in step.update)}
        assert not case.is_faulty or set(case.culprits) <= services, case.name


def test_no_two_cases_share_a_host_name_or_a_published_port() -> None:
    urls = [urlsplit(case.url) for case in all_cases() if case.url]
    entrances = [url.port or url.hostname for url in urls]

    assert len(set(entrances)) == len(entrances)


@pytest.mark.parametrize("patterns", [[], ["fault"]])
def test_a_public_report_runs_only_when_it_is_named(patterns: list[str]) -> None:
    assert is_selected(FAULT, patterns, True)
    assert not is_selected(REPORTED, patterns, True)


@pytest.mark.parametrize(
    ("text", "subject", "is_right"),
    [
        ("STACK.db is full", "db", True),
        ("\n\x1b[1mdb\x1b[0m: full", "db", True),
        ("STACK.web cannot reach STACK.db", "web", False),
        ("STACK has a problem\nSTACK.db is full", "db", False),
        ("STACK.db-backup and mariadb are full", "db", False),
        ("x" * COLUMNS + " STACK.db", "db", False),
    ],
)
def test_the_headline_must_name_the_right_service_as_its_subject(text: str, subject: str, is_right: bool) -> None:
    finding = RIGHT | {"subject": f"{REPORTED.stack}.{subject}"}

    score = score_diagnosis(REPORTED, text.replace("STACK", REPORTED.stack), [finding])

    assert score.has_right_headline == is_right


def test_text_without_a_finding_can_show_the_decisive_line_but_has_no_headline() -> None:
    assert score_diagnosis(REPORTED, "db: No space left", []) == Score(False, False, True, "absent")


@pytest.mark.parametrize(
    ("text", "is_shown"),
    [
        ("«No space\n      left»", True),
        ("x" * (COLUMNS - 5) + "No space left", True),
        ("\n" * (SCREEN_ROWS - 1) + "No space left", True),
        ("\n" * SCREEN_ROWS + "No space left", False),
        ("x" * COLUMNS * SCREEN_ROWS + "No space left", False),
        ("No spa…", False),
    ],
)
def test_the_decisive_line_may_wrap_but_must_be_whole_and_on_the_first_screen(text: str, is_shown: bool) -> None:
    assert score_diagnosis(REPORTED, text, [RIGHT]).shows_decisive_line == is_shown


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, "right"),
        ({"cause": "unknown"}, "absent"),
        ({"cause": "application-error", "confidence": "none"}, "absent"),
        ({"cause": "crash-at-start", "subject": "web"}, "absent"),
        ({"cause": "out-of-memory"}, "wrong"),
        ({"subject": f"{REPORTED.stack}.web"}, "wrong"),
    ],
)
def test_a_specific_cause_must_be_accepted_and_in_the_right_service(change: dict[str, str], expected: str) -> None:
    assert score_diagnosis(REPORTED, "", [RIGHT | change, RIGHT]).cause == expected


@pytest.mark.parametrize("excess", [0, 1])
def test_each_target_of_the_public_reports_is_met_up_to_its_limit(excess: int) -> None:
    outcomes = []
    for number in range(20):
        score = Score(True, number >= 4 + excess, number >= 2 + excess, "wrong" if number <= excess else "absent")
        outcomes.append(Outcome(REPORTED, False, "", score=score))
    healthy = Case("b", "file", "healthy", {})
    outcomes.append(Outcome(healthy, False, "", score=Score(bool(excess), False, False, "absent")))
    outcomes += [Outcome(healthy, False, "not diagnosed")] * excess

    assert [row.met for row in public_report_rows(outcomes) if row.bar] == [not excess] * 5
