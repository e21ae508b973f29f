"""Options, a web server and result rows shared by the three-host network benchmarks."""

import argparse
from typing import Any

from benchmarks.report import Row
from lab.hosts import why_no_namespaces
from lab.tasks import VOLUMES, a_service

WEB_PORT = 80


def options(name: str, description: str, **sizes: int) -> argparse.Namespace:
    """Parse the options. `sizes` are the benchmark's own, with the defaults to which its targets apply."""
    parser = argparse.ArgumentParser(prog=f"scripts/bench {name}", description=description)
    for option, value in sizes.items():
        parser.add_argument(f"--{option.replace('_', '-')}", type=int, default=value, help=f"default: {value}")
    given = parser.parse_args()
    if (reason := why_no_namespaces()) is not None:
        parser.error(reason)
    return given


def nginx(**keys: Any) -> dict[str, Any]:
    """Return a service whose tasks respond with their own address and serve the files in their /tmp."""
    command = "/usr/sbin/nginx", "-e", "stderr", "-c", "/programs/nginx.conf"
    return a_service(*command, volumes=[*VOLUMES, "/etc/group:/etc/group:ro"], **keys)


def zero_count_row(name: str, count: int) -> Row:
    return Row(name, count, "", bar="0", met=count == 0)


def control_row(name: str, value: float, at_least: float, unit: str = "") -> Row:
    """Return a positive control, which shows that the run could have detected a failure."""
    return Row(f"  control: {name}", round(value, 3), unit, bar=f"≥ {at_least:g}", met=value >= at_least)


def slowest_row(name: str, samples_s: list[float], at_most_s: float) -> Row:
    worst, shown = max(samples_s), [round(sample, 3) for sample in samples_s]
    return Row(name, round(worst, 3), "s", bar=f"≤ {at_most_s:g} s", met=worst <= at_most_s, samples=shown)
