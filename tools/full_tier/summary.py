"""The text that ends a run of the full tier, and the run's exit status."""

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from enum import IntEnum, StrEnum

from full_tier.durations import Durations
from full_tier.record import Code, Outcome, Record, Result
from full_tier.suites import Suite, Unit


class Status(IntEnum):
    """The exit status. It is 0 only if the present code has been tested."""

    PASSED = 0
    INCOMPLETE = 1
    PASSED_ON_EARLIER_CODE = 3
    NO_TESTS = 5


class Standing(StrEnum):
    """A column of the summary."""

    PASSED = "passed"
    SKIPPED = "skipped in part"
    EARLIER = "on earlier code"
    FAILED = "failed"
    MISSING = "not yet run"


class Summary:
    """The standing of some units, according to the record."""

    def __init__(self, units: Sequence[Unit], record: Record, code: Code) -> None:
        self._code = code
        self._results = {unit: record.find(unit, code) for unit in units}
        self._units: dict[Standing, list[Unit]] = defaultdict(list)
        for unit, result in self._results.items():
            self._units[self._classify(result)].append(unit)

    @property
    def status(self) -> Status:
        if not self._results:
            return Status.NO_TESTS
        if self._units[Standing.FAILED] or self._units[Standing.MISSING]:
            return Status.INCOMPLETE
        return Status.PASSED_ON_EARLIER_CODE if self._units[Standing.EARLIER] else Status.PASSED

    def format(self, durations: Durations, count_workers: Callable[[Suite], int]) -> str:
        """Return the counts for each suite, the units that need attention, and the next step."""
        lines = [*self._format_table(), *self._format_details()]
        unfinished = self._units[Standing.MISSING] + self._units[Standing.FAILED]
        earlier = self._units[Standing.EARLIER]
        if unfinished:
            time_left = self._format_time(unfinished, durations, count_workers)
            lines.append(f"Not finished. The same command runs the rest, in {time_left}.")
        elif earlier:
            time_left = self._format_time(earlier, durations, count_workers)
            lines.append(f"No module has failed, but {len(earlier)} ran only on earlier code.")
            lines.append(f"The same command now repeats these, in {time_left}.")
        elif self._results:
            lines.append("All these modules have run on the present code, and none has failed.")
        return "\n".join(lines)

    def _classify(self, result: Result | None) -> Standing:
        if result is None:
            return Standing.MISSING
        if result.outcome is Outcome.FAILED:
            return Standing.FAILED
        if result.code_digest != self._code.digest:
            return Standing.EARLIER
        return Standing.PASSED if result.outcome is Outcome.PASSED else Standing.SKIPPED

    def _format_table(self) -> list[str]:
        lines = ["modules".ljust(12) + "".join(f"  {standing}" for standing in Standing)]
        for suite in dict.fromkeys(unit.suite for unit in self._results):
            line = suite.name.ljust(12)
            for standing in Standing:
                count = sum(unit.suite == suite for unit in self._units[standing])
                line += str(count).rjust(len(standing) + 2)
            lines.append(line)
        return lines

    def _format_details(self) -> list[str]:
        lines = [f"The present code is {self._code.commit} (hash {self._code.digest})."]
        commits = Counter(self._results[unit].commit for unit in self._units[Standing.EARLIER])
        if commits:
            counts = ", ".join(f"{count} at {commit}" for commit, count in commits.most_common())
            lines.append(f"On earlier code: {counts}. A + means uncommitted changes.")
        for outcome, label in ((Outcome.SKIPPED, "Skipped in part"), (Outcome.FAILED, "FAILED")):
            for result in self._results.values():
                if result is not None and result.outcome is outcome:
                    is_present = result.code_digest == self._code.digest
                    code = "the present code" if is_present else f"earlier code ({result.commit})"
                    lines.append(f"{label} on {code}: {result.unit} ({result.suite})")
        return lines

    def _format_time(self, units: Sequence[Unit], durations: Durations, count_workers: Callable[[Suite], int]) -> str:
        seconds_by_suite = defaultdict(list)
        unmeasured_count = 0
        for unit in units:
            result = self._results[unit]
            if result is not None and result.outcome is not Outcome.FAILED:
                seconds_by_suite[unit.suite].append(result.duration_s)
            else:
                duration = durations.find(unit)
                seconds_by_suite[unit.suite].append(duration.seconds)
                unmeasured_count += not duration.is_measured
        total_s = 0
        for suite, seconds in seconds_by_suite.items():
            total_s += max(sum(seconds) / count_workers(suite), *seconds)
        hours, minutes = divmod(max(1, round(total_s / 60)), 60)
        text = f"about {hours} h {minutes} min" if hours else f"about {minutes} min"
        return f"{text} (a guess for {unmeasured_count} of {len(units)} modules)" if unmeasured_count else text
