"""Starts pytest for units of the full tier, and records their results while it runs.

pytest only reports outcomes to a scratch file. This process adds the code that they ran on and writes the record,
which pytest could not reach from another release's root directory.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path
from typing import BinaryIO

from full_tier.record import CHANGING, Code, Outcome, Record, Result, read_code
from full_tier.slices import Lane
from full_tier.suites import SUITES, Unit
from lab import distribution

PLUGIN = ("-p", "full_tier.plugin")
POLL_S = 2
CLEANUP_S = 60
"""How long pytest may remove its labs after Ctrl-C, before it is assumed not to have received the signal."""
NO_TESTS = 5
"""pytest's exit status."""


class CollectionFailed(Exception):
    """pytest cannot list the tests. The message is its output."""


def list_units() -> list[Unit]:
    """Collect all tests, and return the units of all suites. Raises `CollectionFailed`."""
    with tempfile.NamedTemporaryFile() as listing:
        options = ["--collect-only", "-qq", "--strict-skips", f"--list-units={listing.name}"]
        command = [sys.executable, "-m", "pytest", *PLUGIN, *options]
        process = subprocess.run(command, env=_build_environment(), capture_output=True, text=True, check=False)
        if process.returncode not in (0, NO_TESTS):
            errors = re.sub(r"(?m)^\S+\.py: \d+\n", "", process.stdout)  # without the modules' numbers of tests
            raise CollectionFailed(errors + process.stderr)
        return [Unit(SUITES[suite], name, test_count) for suite, name, test_count in json.load(listing)]


class Runner:
    """Runs pytest processes one after the other, until a signal interrupts it."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self.is_interrupted = False
        self._interrupt_pytest_at: float | None = None
        self.results: dict[Unit, Result] = {}
        """The results of this run."""
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self._note_signal)

    def run(self, lanes: Sequence[Lane], worker_count: int, options: Sequence[str]) -> int:
        """Run units of one suite, each lane on one worker, and return pytest's exit status."""
        units = {unit.name: unit for unit in chain.from_iterable(lanes)}
        suite = lanes[0][0].suite
        # The other release sees the cache, under another path.
        directory = distribution.find_cache() if suite.release else Path(tempfile.gettempdir())
        directory.mkdir(parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=directory, prefix="outcomes-") as outcomes:
            path = Path(distribution.CACHE_INSIDE if suite.release else directory, Path(outcomes.name).name)
            command = [*suite.build_command(), *PLUGIN, "--quiet", "--durations=15", *options]
            command += [f"--suite={suite.name}", f"--outcomes={path}"]
            command.append(f"--numprocesses={0 if suite.is_alone else min(worker_count, len(lanes))}")
            for lane in lanes:
                command.append("--units=" + ",".join(unit.name for unit in lane))
            status = self._follow(command, outcomes, units)

        # pytest may still fail after its last test, for example for a leaked resource. That must not be forgotten.
        results = [self.results.get(unit) for unit in units.values()]
        is_clean = all(result and result.outcome is not Outcome.FAILED for result in results)
        if status != 0 and is_clean and not self.is_interrupted:
            last_unit = max(units.values(), key=lambda unit: self.results[unit].ended_at)
            self._add(last_unit, replace(self.results[last_unit], outcome=Outcome.FAILED))
        return status

    def _follow(self, command: Sequence[str], outcomes: BinaryIO, units: dict[str, Unit]) -> int:
        code = read_code()
        unread = b""
        with subprocess.Popen(command, env=_build_environment()) as process:
            while process.returncode is None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(POLL_S)
                *lines, unread = (unread + outcomes.read()).split(b"\n")
                # Workers keep the code that they have imported, so an edit taints all later results of this process.
                if lines and code.digest != CHANGING and read_code().digest != code.digest:
                    code = replace(code, commit=code.commit.rstrip("+") + "+", digest=CHANGING)
                for line in lines:
                    name, outcome, duration_s = json.loads(line)
                    self._note_outcome(units[name], Outcome(outcome), duration_s, code)
                if self._interrupt_pytest_at is not None and time.monotonic() >= self._interrupt_pytest_at:
                    self._interrupt_pytest_at = None
                    process.send_signal(signal.SIGINT)
        return process.returncode

    def _note_outcome(self, unit: Unit, outcome: Outcome, duration_s: float, code: Code) -> None:
        # The signal also reaches the tests' agents, so a failure around it may mean nothing. The unit then has no pass.
        if outcome is Outcome.FAILED and self.is_interrupted and self._record.find(unit, code) is None:
            return
        ended_at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        module_digest = code.file_digests.get(unit.module, CHANGING)
        self._add(
            unit, Result(outcome, *unit.key, round(duration_s, 1), ended_at, code.commit, code.digest, module_digest)
        )

    def _add(self, unit: Unit, result: Result) -> None:
        self.results[unit] = result
        self._record.add(result)

    def _note_signal(self, number: int, _frame: object) -> None:
        # Ctrl-C has reached pytest too, and a second one would abort its removal of the labs.
        self.is_interrupted = True
        self._interrupt_pytest_at = time.monotonic() + (CLEANUP_S if number == signal.SIGINT else 0)


def _build_environment() -> dict[str, str]:
    """Return the environment without a user's selection of tests, and without the path to this package."""
    return {name: value for name, value in os.environ.items() if name not in ("PYTEST_ADDOPTS", "PYTHONPATH")}
