"""The committed table of the units' durations, and the estimate for a unit that has not been measured.

A duration is the time on one worker, fixtures included, beside the tier's other workers.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from full_tier.suites import Unit

TABLE = Path("tests/durations.tsv")
HEADER = (
    "# Seconds for each unit of the full tier, by which CI's slices are cut. `scripts/test --full` rewrites this.\n"
)
MEASURED, ESTIMATED = "measured", "estimated"
NOISE = 0.2
"""A measurement replaces an earlier one only if it differs by more than this share, to keep the diffs small."""


@dataclass(frozen=True)
class Duration:
    seconds: float
    is_measured: bool


class Durations:
    """The table. It has no rows for the repetitions on other releases and Pythons, which are in no slice."""

    def __init__(self, path: Path = TABLE) -> None:
        self._path = path
        self._rows: dict[tuple[str, str], Duration] = {}
        lines = path.read_text().splitlines() if path.exists() else []
        for line in lines[1:]:
            suite, name, seconds, source = line.split("\t")
            self._rows[suite, name] = Duration(int(seconds), source == MEASURED)

    def find(self, unit: Unit) -> Duration:
        return self._rows.get(unit.key) or estimate(unit)

    def split_unmeasured(self, units: Sequence[Unit]) -> list[list[Unit]]:
        """Return the units that have never been measured, and then the others.

        Only a pass is measured, and the table is committed. So even a new checkout knows which have never passed.
        """
        unmeasured = [unit for unit in units if not self.find(unit).is_measured]
        measured = [unit for unit in units if self.find(unit).is_measured]
        return [unmeasured, measured]

    def refresh(self, units: Sequence[Unit], measured_s: Mapping[Unit, float]) -> None:
        """Rewrite the table with the new measurements, and with a row for each of `units` and no other."""
        rows = {}
        for unit in units:
            if not unit.suite.is_repetition:
                rows[unit.key] = self._revise(unit, measured_s.get(unit))
        self._rows = rows
        lines = [HEADER]
        for (suite, name), duration in sorted(rows.items()):
            source = MEASURED if duration.is_measured else ESTIMATED
            lines.append(f"{suite}\t{name}\t{math.ceil(duration.seconds)}\t{source}\n")
        self._path.write_text("".join(lines))

    def _revise(self, unit: Unit, measured_s: float | None) -> Duration:
        known = self.find(unit)
        if measured_s is None:
            return known if known.is_measured else estimate(unit)
        is_noise = known.is_measured and math.isclose(measured_s, known.seconds, rel_tol=NOISE, abs_tol=2)
        return known if is_noise else Duration(measured_s, is_measured=True)


def estimate(unit: Unit) -> Duration:
    """Guess a unit's duration from the kind and the number of its tests."""
    if unit.module.startswith("tests/system/"):
        setup_s, test_s = 40, 25
    elif unit.module.startswith("tests/e2e/"):
        setup_s, test_s = 10, 10
    elif unit.suite.is_repetition:
        setup_s, test_s = 0, 0.15
    else:
        setup_s, test_s = 5, 3
    return Duration(setup_s + test_s * unit.test_count, is_measured=False)
