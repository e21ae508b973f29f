"""Runs the rest of the full tier, or one day's slice. `scripts/test` starts this in the checkout's root."""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from datetime import date
from functools import partial
from itertools import chain
from pathlib import Path

from full_tier import slices
from full_tier.durations import TABLE, Durations
from full_tier.record import Outcome, Record, find_record_path, read_code, select_next
from full_tier.runner import CollectionFailed, Runner, list_units
from full_tier.suites import Suite, Unit
from full_tier.summary import Status, Summary
from tests.tiers import TESTS, areas_of


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="full_tier", description=__doc__)
    parser.add_argument("paths", nargs="*", type=os.path.relpath, help="only these modules or directories")
    parser.add_argument("--area", action="append", default=[], help="only this feature or directory of tests/")
    parser.add_argument("--slice", type=date.fromisoformat, metavar="DATE", help="run that day's slice")
    parser.add_argument("--time-limit", type=float, default=slices.LIMIT_S, metavar="SECONDS", help="for the slice")
    parser.add_argument("--workers", type=int, default=1, help="for the fast tier")
    parser.add_argument("--lab-workers", type=int, default=1, help="for tests that start labs")
    parser.add_argument("--dry-run", action="store_true", help="print the summary or the slice, and run nothing")
    parser.add_argument("-x", dest="stops_at_failure", action="store_true", help="stop at the first failure")
    parser.add_argument("-v", dest="verbosity", action="count", default=0, help="name each test")
    return parser.parse_args()


def resume(all_units: Sequence[Unit], record: Record, arguments: argparse.Namespace) -> int:
    """Run the units that have not passed, refresh the table of durations, and print the summary."""
    durations = Durations()
    units = [unit for unit in all_units if _is_requested(unit, arguments)]
    if not arguments.dry_run:
        # The longest start first, so that no worker is left with one at the end.
        longest_first = sorted(units, key=lambda unit: -durations.find(unit).seconds)
        first_batch, *later_batches = select_next(longest_first, record, read_code())
        _run_batches([*durations.split_unmeasured(first_batch), *later_batches], units, record, arguments)
        durations.refresh(all_units, _list_measurements(all_units, record))

    summary = Summary(units, record, read_code())
    scope = " ".join([*arguments.area, *arguments.paths])
    print(f"=== full tier{f', only {scope}' if scope else ''}: results in {record.path}")
    for unit in slices.list_oversized(units, durations):
        print(f"Too long for a slice, according to {TABLE}: {unit.name}. Split it, or mark it with more `parts`.")
    print(summary.format(durations, partial(_count_workers, arguments=arguments)))
    return summary.status


def run_slice(all_units: Sequence[Unit], record: Record, arguments: argparse.Namespace, began_at: float) -> int:
    """Run a day's slice, whatever the record says, and name the units that did not end."""
    durations = Durations()
    all_slices = slices.cut_slices(all_units, durations)
    index = slices.select_index(arguments.slice, len(all_slices))
    units = list(chain.from_iterable(all_slices[index]))
    print(f"Slice {index + 1} of {len(all_slices)}:")
    for unit in units:
        duration = durations.find(unit)
        print(f"{duration.seconds:6.0f} s  {unit.name}{'' if duration.is_measured else ' (estimated)'}", flush=True)
    if arguments.dry_run:
        return Status.PASSED

    lanes = slices.shorten(all_slices[index], durations, arguments.time_limit)
    runner = Runner(record)
    status = Status.NO_TESTS
    if lanes:
        remaining_s = max(1, arguments.time_limit - (time.monotonic() - began_at))
        options = [f"--time-limit={remaining_s}", "-vv", *_list_pytest_options(arguments)]
        status = runner.run(lanes, arguments.lab_workers, options)
    for unit in units:
        if unit not in runner.results:
            print(f"Not run to its end within {arguments.time_limit:.0f} s: {unit.name}")
    return status


def _run_batches(
    batches: Sequence[Sequence[Unit]], units: Sequence[Unit], record: Record, arguments: argparse.Namespace
) -> None:
    runner = Runner(record)
    for batch in batches:
        for suite in dict.fromkeys(unit.suite for unit in units):
            lanes = [[unit] for unit in batch if unit.suite == suite]
            if not lanes:
                continue
            print(f"=== full tier: {len(lanes)} modules of the suite {suite.name}", flush=True)
            status = runner.run(lanes, _count_workers(suite, arguments), _list_pytest_options(arguments))
            if runner.is_interrupted or (status != 0 and arguments.stops_at_failure):
                return


def _list_measurements(units: Sequence[Unit], record: Record) -> dict[Unit, float]:
    """Return the durations of the units that have passed. A failure may have ended early, or waited for a timeout."""
    code = read_code()
    measured_s = {}
    for unit in units:
        result = record.find(unit, code)
        if result is not None and result.outcome is not Outcome.FAILED:
            measured_s[unit] = result.duration_s
    return measured_s


def _is_requested(unit: Unit, arguments: argparse.Namespace) -> bool:
    if arguments.area and areas_of(TESTS.parent / unit.module).isdisjoint(arguments.area):
        return False
    return not arguments.paths or any(map(Path(unit.module).is_relative_to, arguments.paths))


def _count_workers(suite: Suite, arguments: argparse.Namespace) -> int:
    if suite.is_alone:
        return 1
    return arguments.workers if suite.python else arguments.lab_workers


def _list_pytest_options(arguments: argparse.Namespace) -> list[str]:
    options = ["--verbose"] * arguments.verbosity
    return [*options, "--exitfirst"] if arguments.stops_at_failure else options


def main() -> int:
    began_at = time.monotonic()
    arguments = parse_arguments()
    for path in arguments.paths:
        if not Path(path).exists():
            sys.exit(f"test: {path} does not exist")
    try:
        units = list_units()
    except CollectionFailed as error:
        sys.exit(f"{error}\ntest: nothing has run, because pytest cannot collect the tests")
    record = Record(find_record_path())
    if not arguments.dry_run:
        record.compact()
    if arguments.slice:
        return run_slice(units, record, arguments, began_at)
    return resume(units, record, arguments)


if __name__ == "__main__":
    sys.exit(main())
