"""Resuming and slicing the full tier (`tools/full_tier`). The tests with real pytest processes use a small checkout."""

import json
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from datetime import date, timedelta
from itertools import chain
from pathlib import Path

import pytest

from full_tier import slices
from full_tier.durations import TABLE, Duration, Durations, estimate
from full_tier.record import CHANGING, PATH_VARIABLE, Code, Outcome, Record, Result, select_next
from full_tier.suites import SUITES, Unit
from full_tier.summary import Status, Summary
from lab.cluster import ROOT

PRELUDE = """
import os, pathlib, signal, time
import pytest

pytestmark = [pytest.mark.full]

@pytest.fixture(autouse=True)
def log(request):
    with open("../ran", "a") as file:
        print(request.node.name, file=file)
"""
BROKEN_TEARDOWN = """
@pytest.fixture(scope="module")
def lab():
    yield
    raise RuntimeError

def test_one(lab): ...
"""
DIVIDED = """
pytestmark += [pytest.mark.parts(2)]

@pytest.fixture(scope="module", params=["good", "bad"])
def lab(request): return request.param

def test_one(lab): assert lab == "good"
def test_two(lab): assert lab == "good"
"""
"""Each part has the tests of one lab, since a change of labs is slow."""
FRESH_FIXTURES = """
pytestmark += [pytest.mark.parts(2)]

@pytest.fixture(scope="module")
def changes(): return []

def test_one(changes): assert not changes
def test_last(changes): changes.append("stays")
"""
INTERRUPTING = """
def test_before(): ...

def test_interrupt():
    if not os.path.exists("../interrupted"):
        pathlib.Path("../interrupted").touch()
        os.killpg(0, signal.SIGINT)
        time.sleep(600)
"""


def a_unit(name: str, suite: str = "full", test_count: int = 1) -> Unit:
    return Unit(SUITES[suite], f"tests/test_{name}.py", test_count)


def a_code(digest: str, units: Sequence[Unit]) -> Code:
    return Code(f"commit-{digest}", digest, {unit.module: "module" for unit in units})


def a_result(unit: Unit, outcome: Outcome, digest: str = "new", day: int = 1) -> Result:
    return Result(outcome, *unit.key, 600, f"day {day}", f"commit-{digest}", digest, "module")


@pytest.fixture
def record(tmp_path: Path) -> Record:
    return Record(tmp_path / "record")


@pytest.fixture
def durations(tmp_path: Path) -> Durations:
    return Durations(tmp_path / "durations")


def test_a_fix_repeats_no_pass_and_failures_come_last(record: Record) -> None:
    units = failed, passed, skipped, missing = list(map(a_unit, "abcd"))
    for unit, outcome in ((failed, Outcome.FAILED), (passed, Outcome.PASSED), (skipped, Outcome.SKIPPED)):
        record.add(a_result(unit, outcome, "old"))

    assert select_next(units, Record(record.path), a_code("new", units)) == [[missing], [failed]]


def test_modules_that_have_never_passed_anywhere_come_first(tmp_path: Path) -> None:
    units = measured, unmeasured = list(map(a_unit, "ab"))
    Durations(tmp_path / "durations").refresh(units, {measured: 90})

    assert Durations(tmp_path / "durations").split_unmeasured(units) == [[unmeasured], [measured]]


def test_passes_on_earlier_code_are_repeated_oldest_first_when_nothing_else_is_left(record: Record) -> None:
    units = present, recent, oldest = list(map(a_unit, "abc"))
    record.add(a_result(present, Outcome.PASSED, "new", day=3))
    record.add(a_result(recent, Outcome.PASSED, "old", day=2))
    record.add(a_result(oldest, Outcome.PASSED, "old", day=1))

    assert select_next(units, record, a_code("new", units)) == [[oldest, recent]]


def test_a_pass_counts_neither_for_an_edited_module_nor_for_another_python(record: Record) -> None:
    unit = a_unit("a", "fast-3.12")
    record.add(a_result(unit, Outcome.PASSED))

    assert record.find(unit, a_code("new", [unit])) is not None
    assert record.find(unit, Code("commit", "new", {unit.module: "edited"})) is None
    assert record.find(a_unit("a", "fast-3.14"), a_code("new", [unit])) is None


def test_a_line_that_was_cut_off_loses_no_other_result(record: Record) -> None:
    units = first, second, third = list(map(a_unit, "abc"))
    record.add(a_result(first, Outcome.PASSED))
    record.add(a_result(second, Outcome.PASSED))
    record.path.write_text(record.path.read_text()[:-3])

    resumed = Record(record.path)
    resumed.compact()
    resumed.add(a_result(third, Outcome.PASSED))

    assert select_next(units, Record(record.path), a_code("new", units)) == [[second], []]


@pytest.mark.parametrize(
    ("outcome", "digest", "status", "line"),
    [
        (Outcome.PASSED, "new", Status.PASSED, "All these modules have run on the present code"),
        (Outcome.PASSED, "old", Status.PASSED_ON_EARLIER_CODE, "On earlier code: 1 at commit-old."),
        (Outcome.PASSED, CHANGING, Status.PASSED_ON_EARLIER_CODE, "now repeats these, in about 10 min."),
        (Outcome.SKIPPED, "new", Status.PASSED, "Skipped in part on the present code: tests/test_a.py (full)"),
        (Outcome.FAILED, "old", Status.INCOMPLETE, "FAILED on earlier code (commit-old): tests/test_a.py (full)"),
        (None, "", Status.INCOMPLETE, "runs the rest, in about 1 min (a guess for 1 of 1 modules)."),
    ],
)
def test_the_summary_tells_present_from_earlier_code(
    outcome: Outcome | None, digest: str, status: Status, line: str, record: Record, durations: Durations
) -> None:
    unit = a_unit("a")
    if outcome is not None:
        record.add(a_result(unit, outcome, digest))

    summary = Summary([unit], record, a_code("new", [unit]))

    assert summary.status == status
    assert line in summary.format(durations, lambda _: 3)


def test_the_table_takes_new_measurements_and_ignores_noise(tmp_path: Path, durations: Durations) -> None:
    steady, slower, unrepeated, removed, unmeasured = map(a_unit, "abcde")
    measured_s = dict.fromkeys([steady, slower, unrepeated, removed], 100)
    durations.refresh(list(measured_s), measured_s)

    durations.refresh([steady, slower, unrepeated, unmeasured], {steady: 110, slower: 200})

    table = Durations(tmp_path / "durations")
    assert [table.find(unit) for unit in (steady, slower, unrepeated)] == [Duration(s, True) for s in (100, 200, 100)]
    assert [table.find(unit) for unit in (removed, unmeasured)] == [estimate(removed), estimate(unmeasured)]


def test_the_days_of_a_rotation_cover_each_unit_once_within_the_limit(durations: Durations) -> None:
    measured_s = {a_unit(str(index), "full" if index % 5 else "load"): index * 37 % 400 for index in range(100)}
    units = [*measured_s, a_unit("unmeasured", test_count=20)]
    durations.refresh(units, measured_s)
    all_slices = slices.cut_slices(units, durations)
    visits: Counter[Unit] = Counter()

    for offset in range(len(all_slices)):
        lanes = all_slices[slices.select_index(date.min + timedelta(days=offset), len(all_slices))]
        assert slices.shorten(lanes, durations, slices.LIMIT_S) == lanes
        assert len(lanes) <= (1 if lanes[0][0].suite.is_alone else slices.LANE_COUNT)
        for lane in lanes:
            assert sum(durations.find(unit).seconds for unit in lane) <= slices.LANE_S
            visits.update(lane)

    assert visits == Counter(units)


def test_a_unit_that_fits_no_slice_is_named_and_has_its_own_lane(durations: Durations) -> None:
    units = long, short = list(map(a_unit, "ab"))
    durations.refresh(units, {long: 2 * slices.LIMIT_S, short: 1})

    assert slices.cut_slices(units, durations) == [[[long], [short]]]
    assert slices.list_oversized(units, durations) == [long]


def test_a_lower_limit_starts_only_the_units_that_fit(durations: Durations) -> None:
    units = long, medium, short = list(map(a_unit, "abc"))
    durations.refresh(units, {long: 400, medium: 300, short: 30})

    assert slices.shorten([[long], [medium, short]], durations, 60) == [[short]]


def test_the_paths_of_the_suites_exist() -> None:
    paths = chain.from_iterable(suite.paths + suite.excluded_paths for suite in SUITES.values())

    assert [path for path in paths if not (ROOT / path).exists()] == []


class Checkout:
    """A Git repository with this project's configuration and a few test modules."""

    def __init__(self, directory: Path, **sources: str) -> None:
        self.root = directory / "checkout"
        self.record_path = directory / "record"
        (self.root / "tests").mkdir(parents=True)
        for name in ("pyproject.toml", ".gitignore", "tests/__init__.py", "tests/tiers.py"):
            shutil.copy(ROOT / name, self.root / name)
        (self.root / "tools").symlink_to(ROOT / "tools")
        for name, source in sources.items():
            (self.root / f"tests/test_{name}.py").write_text(PRELUDE + source)
        script = "git init -q && git add . && git -c user.name=a -c user.email=a@example.org commit -q -m Begin"
        subprocess.run(["sh", "-c", script], cwd=self.root, check=True)

    def run(self, *arguments: str) -> tuple[int, list[str], str]:
        """Run a Python module, and return its exit status, the tests that it has started, and its output."""
        log = self.root.parent / "ran"
        log.write_text("")
        environment = os.environ | {"PYTHONPATH": "tools", PATH_VARIABLE: str(self.record_path)}
        process = subprocess.run(
            [sys.executable, "-m", *arguments],
            cwd=self.root,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
            start_new_session=True,
        )
        return process.returncode, log.read_text().split(), process.stdout + process.stderr

    def report(self, names: Sequence[str], *options: str) -> dict[str, str]:
        """Run units in pytest alone, and return their outcomes."""
        path = self.root.parent / "outcomes"
        units = [f"--units=tests/test_{name}" for name in names]
        output = self.run("pytest", "-p", "full_tier.plugin", "--suite=full", f"--outcomes={path}", *units, *options)[2]
        assert path.exists(), output
        rows = map(json.loads, path.read_text().splitlines())
        return {name.removeprefix("tests/test_"): outcome for name, outcome, _ in rows}


def test_only_a_unit_whose_tests_have_all_passed_is_reported_as_passed(tmp_path: Path) -> None:
    checkout = Checkout(
        tmp_path,
        whole="def test_one(): ...\ndef test_two(): ...",
        narrowed="def test_one(): ...\ndef test_excluded(): ...",
        skipping="def test_one(): ...\ndef test_two(): pytest.skip('this machine is a node')",
        teardown=BROKEN_TEARDOWN,
        divided=DIVIDED,
        fresh=FRESH_FIXTURES,
        unselected="raise RuntimeError",
    )
    names = ["whole.py", "narrowed.py", "skipping.py", "teardown.py", "divided.py:1/2", "divided.py:2/2"]
    names += ["fresh.py:2/2", "fresh.py:1/2"]

    assert checkout.report(names, "-k", "not excluded") == {
        "whole.py": "passed",
        "skipping.py": "skipped",
        "teardown.py": "failed",
        "divided.py:1/2": "passed",
        "divided.py:2/2": "failed",
        "fresh.py:1/2": "passed",
        "fresh.py:2/2": "passed",
    }


@pytest.mark.full
def test_a_unit_that_the_time_limit_cuts_off_has_no_outcome(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path, quick="def test_one(): ...", slow="def test_a(): ...\ndef test_b(): time.sleep(600)")

    assert checkout.report(["quick.py", "slow.py"], "--time-limit=10") == {"quick.py": "passed"}


@pytest.mark.full
def test_a_crash_and_an_import_error_fail_their_units(tmp_path: Path) -> None:
    crash_once = "def test_one():\n    if not os.path.exists('../crash'):\n        os.mkdir('../crash'); os._exit(1)"
    checkout = Checkout(tmp_path, crash=crash_once, broken="raise RuntimeError", good="def test_one(): ...")

    outcomes = checkout.report(["crash.py", "broken.py", "good.py"], "-n1", "--continue-on-collection-errors")

    assert outcomes == {"crash.py": "failed", "broken.py": "failed", "good.py": "passed"}


@pytest.mark.full
def test_the_tier_is_finished_in_several_sittings_with_a_fix_between(tmp_path: Path) -> None:
    alone = "pytestmark += [pytest.mark.alone]\n"
    checkout = Checkout(
        tmp_path,
        good="def test_good(): ...",
        bug="def test_bug(): assert os.path.exists('fix')",
        interrupting=alone + INTERRUPTING,
    )

    status, _, output = checkout.run("full_tier")
    assert status == Status.INCOMPLETE, output
    assert "FAILED on the present code: tests/test_bug.py" in output

    (checkout.root / "fix").touch()
    status, tests, output = checkout.run("full_tier")
    assert (status, tests) == (Status.PASSED_ON_EARLIER_CODE, ["test_before", "test_interrupt", "test_bug"]), output
    assert (checkout.root / TABLE).read_text().count("\tmeasured\n") == 3

    assert checkout.run("full_tier")[:2] == (Status.PASSED, ["test_good"])


@pytest.mark.full
def test_a_pass_during_an_edit_is_not_a_pass_of_the_present_code(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path, editing="def test_edit(): pathlib.Path('edit').touch()")

    checkout.run("full_tier")
    (checkout.root / "edit").unlink()

    assert checkout.run("full_tier", "--dry-run")[:2] == (Status.PASSED_ON_EARLIER_CODE, [])


@pytest.mark.full
def test_nothing_runs_if_a_module_cannot_be_imported(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path, good="def test_good(): ...", broken="import no_such_module")

    status, tests, output = checkout.run("full_tier")

    assert (status, tests) == (1, [])
    assert "no_such_module" in output
    assert "test_good" not in output


@pytest.mark.full
def test_a_slice_fails_with_its_tests_and_names_the_units_that_do_not_fit(tmp_path: Path) -> None:
    checkout = Checkout(tmp_path, bug="def test_bug(): assert False", long="def test_long(): ...")
    (checkout.root / TABLE).write_text("# Header\nfull\ttests/test_long.py\t400\tmeasured\n")

    status, tests, output = checkout.run("full_tier", f"--slice={date.min}", "--time-limit=300")

    assert (status, tests) == (1, ["test_bug"]), output
    assert "Not run to its end within 300 s: tests/test_long.py" in output
