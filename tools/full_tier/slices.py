"""The division of the full tier into slices that fit CI's time limit, of which it runs one each day.

A slice has a *lane* for each worker: units that run one after the other. Lanes are filled by first-fit decreasing, so
there are as many slices as the durations need. Every test of the full tier is in exactly one slice. The repetitions
on other releases and Pythons are in none, since their downloads alone may exceed the limit.
"""

from collections.abc import Sequence
from datetime import date

from full_tier.durations import Durations
from full_tier.suites import SUITES, Unit

Lane = list[Unit]
Slice = list[Lane]

LIMIT_S = 540
FILL = 0.75
"""The share of a limit that is planned. The rest is for the start, and for a machine slower than the table's."""
LANE_S = LIMIT_S * FILL
LANE_COUNT = 3
"""The workers on two cores. It is fixed, so that a date names the same slice on every machine."""


def cut_slices(units: Sequence[Unit], durations: Durations) -> list[Slice]:
    """Return all slices. A unit that is too long for any lane has one of its own."""
    slices = []
    for suite in SUITES.values():
        if suite.is_repetition:
            continue
        lanes = _fill_lanes([unit for unit in units if unit.suite == suite], durations)
        width = 1 if suite.is_alone else LANE_COUNT
        slices += [lanes[start : start + width] for start in range(0, len(lanes), width)]
    return slices


def select_index(day: date, slice_count: int) -> int:
    """Return the index of a day's slice. Consecutive days visit all slices."""
    return day.toordinal() % slice_count


def shorten(lanes: Slice, durations: Durations, limit_s: float) -> Slice:
    """Return the part of a slice that fits a lower limit, so that no unit is started only to be cut off."""
    short_lanes = []
    for lane in lanes:
        free_s = limit_s * FILL
        fitting_units = []
        for unit in lane:
            needed_s = min(durations.find(unit).seconds, LANE_S)
            if needed_s <= free_s:
                fitting_units.append(unit)
                free_s -= needed_s
        if fitting_units:
            short_lanes.append(fitting_units)
    return short_lanes


def list_oversized(units: Sequence[Unit], durations: Durations) -> list[Unit]:
    """Return the units that were measured to be too long for a slice."""
    oversized = []
    for unit in units:
        duration = durations.find(unit)
        if duration.is_measured and duration.seconds > LANE_S and not unit.suite.is_repetition:
            oversized.append(unit)
    return oversized


def _fill_lanes(units: Sequence[Unit], durations: Durations) -> list[Lane]:
    lanes: list[Lane] = []
    free_s: list[float] = []
    for unit in sorted(units, key=lambda unit: (-durations.find(unit).seconds, unit.name)):
        needed_s = durations.find(unit).seconds
        index = next((index for index, room_s in enumerate(free_s) if room_s >= needed_s), len(lanes))
        if index == len(lanes):
            lanes.append([])
            free_s.append(LANE_S)
        lanes[index].append(unit)
        free_s[index] -= needed_s
    return lanes
