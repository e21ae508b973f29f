"""The pytest plugin that lists the full tier's units, runs some of them, and reports each one's outcome as it ends.

A unit's size is counted before `-k` or anything else deselects tests, and it passes only when that many have passed.
So a unit that was narrowed or cut off has no outcome, unless one of its tests has failed.
"""

import json
from collections import defaultdict
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from full_tier.record import Outcome
from full_tier.suites import SUITES, Suite, find_module
from tests.tiers import OUT_OF_TIME, WORK_UNIT, list_tiers

UNIT = pytest.StashKey[tuple[str, int]]()
"""The name and the number of tests of a test's unit."""
MODULES = pytest.StashKey[set[str]]()
"""The modules of the units to run."""


@dataclass
class Progress:
    """The reports of one unit so far."""

    ended_tests: set[str] = field(default_factory=set)
    """The tests that have a verdict. A test that the time limit has skipped has none."""
    outcome: Outcome = Outcome.PASSED
    duration_s: float = 0


class Reporter:
    """Appends a line of JSON to a file when a unit ends, and at once when one of its tests fails."""

    def __init__(self, path: Path, names: Sequence[str]) -> None:
        self._path = path
        self._unfinished = {name: Progress() for name in names}
        self._unit_of_test: dict[str, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not hasattr(report, "unit"):  # pytest-xdist reports a worker's crash
            self._fail(report.nodeid)
            return
        name, test_count = report.unit
        self._unit_of_test[report.nodeid] = name
        progress = self._unfinished[name]
        progress.duration_s += report.duration
        if report.failed:
            self._fail(report.nodeid)
        elif report.skipped and isinstance(report.longrepr, tuple):
            if report.longrepr[2].endswith(OUT_OF_TIME):
                progress.ended_tests.discard(report.nodeid)
                return
            if progress.outcome is Outcome.PASSED:
                progress.outcome = Outcome.SKIPPED
        if report.when == "call" or not report.passed:
            progress.ended_tests.add(report.nodeid)
        # The last teardown includes that of the module's fixtures, which may still fail.
        if report.when == "teardown" and len(progress.ended_tests) == test_count:
            self._write(name, self._unfinished.pop(name))

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._fail(report.nodeid)

    def _fail(self, node_id: str) -> None:
        """Fail a test's unit, or all unfinished units of its module if the test has not begun."""
        known_name = self._unit_of_test.get(node_id)
        for name, progress in self._unfinished.items():
            if find_module(name) == find_module(node_id) and known_name in (None, name):
                progress.outcome = Outcome.FAILED
                self._write(name, progress)

    def _write(self, name: str, progress: Progress) -> None:
        with self._path.open("a") as file:
            print(json.dumps([name, progress.outcome, progress.duration_s]), file=file)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("swarmlet")
    group.addoption("--list-units", metavar="FILE", help="write the units of all suites to this file")
    group.addoption("--suite", choices=SUITES, help="the suite of --units")
    group.addoption("--units", action="append", default=[], help="run these in order on one worker (repeatable)")
    group.addoption("--outcomes", metavar="FILE", help="append the outcome of each unit to this file")


def pytest_configure(config: pytest.Config) -> None:
    names = list(_assign_work_units(config))
    config.stash[MODULES] = set(map(find_module, names))
    if config.option.outcomes and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Reporter(Path(config.option.outcomes), names))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare every worker from importing the modules of other units."""
    if not config.option.suite or not collection_path.match("test_*.py"):
        return None
    module = collection_path.relative_to(config.rootpath).as_posix()
    return None if module in config.stash[MODULES] else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the units' tests, after pytest has grouped tests by their fixtures' parameters and before `-k` applies."""
    if config.option.list_units:
        _write_units(Path(config.option.list_units), items)
    if not config.option.suite:
        return
    units = _divide(items, SUITES[config.option.suite])
    selected = []
    for name, work_unit in _assign_work_units(config).items():
        for item in units.get(name, ()):
            item.stash[UNIT] = name, len(units[name])
            item.stash[WORK_UNIT] = work_unit
            selected.append(item)
    items[:] = selected


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Remove a module's fixtures after each part, so that no part's outcome or duration depends on another part."""
    if nextitem is not None and nextitem.path == item.path and nextitem.stash[UNIT] != item.stash[UNIT]:
        directory = item.getparent(pytest.Module).parent
        item.session._setupstate.teardown_exact(directory)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    report.unit = item.stash[UNIT]  # pytest-xdist sends a report's attributes along
    return report


def _assign_work_units(config: pytest.Config) -> dict[str, str]:
    """Return pytest-xdist's work unit for each unit to run, in the order in which they start."""
    work_units = {}
    for index, names in enumerate(config.option.units):
        work_units |= dict.fromkeys(names.split(","), str(index))
    return work_units


def _write_units(path: Path, items: Sequence[pytest.Item]) -> None:
    rows = []
    for suite in SUITES.values():
        rows += [(suite.name, name, len(tests)) for name, tests in _divide(items, suite).items()]
    path.write_text(json.dumps(rows))


def _divide(items: Sequence[pytest.Item], suite: Suite) -> dict[str, list[pytest.Item]]:
    """Return the tests of each unit of a suite."""
    modules = defaultdict(list)
    for item in items:
        module = find_module(item.nodeid)
        if suite.includes(module, list_tiers(item), item.get_closest_marker("alone") is not None):
            modules[module].append(item)

    units = defaultdict(list)
    for module, tests in modules.items():
        marker = tests[0].get_closest_marker("parts")
        part_count = 1 if marker is None or suite.is_repetition else min(marker.args[0], len(tests))
        for position, item in enumerate(tests):
            part = position * part_count // len(tests) + 1
            units[module if part_count == 1 else f"{module}:{part}/{part_count}"].append(item)
    return units
