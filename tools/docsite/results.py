"""Generate the tables and charts of the benchmarks page from the recorded results.

Both are committed, so that they are readable in a checkout. Every missed target of every benchmark is listed.
"""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from msgspec import json

from benchmarks.report import RESULTS, Row
from docsite.charts import BLUE, GREY, ORANGE, Bar, draw_bar_chart

BENCHMARKS_PAGE = Path(__file__).parents[2] / "docs/reference/benchmarks.md"
MAIN_BENCHMARKS = (
    "deploy",
    "edit",
    "logs",
    "start",
    "boot",
    "deploys",
    "safety",
    "fleet",
    "syncs",
    "volumes",
    "confirm",
    "confirm-soak",
    "undo",
    "adopt",
    "rehearsal",
    "images",
    "registry",
    "ingress",
    "diagnose-public-reports-2",
    "machines",
)

Results = Mapping[str, list[Row]]


def update_benchmarks_page() -> None:
    """Rewrite the page's result tables, and the charts beside the results."""
    results = {path.stem: json.decode(path.read_bytes(), type=list[Row]) for path in sorted(RESULTS.glob("*.json"))}
    BENCHMARKS_PAGE.write_text(with_results(BENCHMARKS_PAGE.read_text(), results))
    for name, chart in _draw_charts(results).items():
        (RESULTS / f"{name}.svg").write_text(chart)


def with_results(page: str, results: Results) -> str:
    """Return the page with the rows of its two result tables regenerated."""
    others = [name for name in results if name not in MAIN_BENCHMARKS]
    tables = {
        "Main targets": [(name, row) for name in MAIN_BENCHMARKS for row in results.get(name, []) if row.bar],
        "Other missed targets": [(name, row) for name in others for row in results[name] if row.bar and not row.met],
    }
    for heading, rows in tables.items():
        (table,) = re.finditer(rf"(?ms)^### {heading}\n.*?^\|[-|]+\n((?:\|[^\n]*\n)*)", page)
        page = page[: table.start(1)] + "".join(_format_row(name, row) for name, row in rows) + page[table.end(1) :]
    return page


def _format_row(benchmark: str, row: Row) -> str:
    measured = _format_value(row.value, row.unit)
    if row.bar.endswith("×") and row.peer_value and row.peer not in row.name:
        measured = f"{_format_value(row.value / row.peer_value, '×')} {row.peer}"
    verdict = {True: "met", False: "**missed**", None: "not measured"}[row.met]
    cells = f"`{benchmark}`", row.name.strip(), measured, row.bar.strip(), verdict, str(len(row.samples) or 1)
    return f"| {' | '.join(cells)} |\n"


def _format_value(value: float, unit: str) -> str:
    return f"{value:{',.0f' if value >= 100 else '.3g'}} {unit}".strip().replace(" /", "/")


def _draw_charts(results: Results) -> dict[str, str]:
    times = [row for name in ("deploy", "volumes", "images", "registry") for row in results[name] if row.unit == "s"]
    outages = [row for name in ("deploy", "volumes") for row in results[name] if row.unit == "s" and row.bar]
    requests = [row for row in results["ingress"] if re.fullmatch("requests[^,]*", row.name)]
    return {
        "recovery": draw_bar_chart(
            "Failures and moves (shorter is better)", {row.name: [_compare_with_target(row)] for row in outages}
        ),
        "durations": draw_bar_chart(
            "Deploys and transfers (shorter is better; each pair has its own scale)",
            _compare_with_baselines(times),
            share_scale=False,
        ),
        "ingress": draw_bar_chart("Ingress on one thread (longer is better)", _compare_with_baselines(requests)),
    }


def _compare_with_target(row: Row) -> Bar:
    label = f"{_format_value(row.value, row.unit)} ({'' if row.met else 'missed: '}target {row.bar})"
    return Bar(row.value, label, BLUE if row.met else ORANGE)


def _compare_with_baselines(rows: Iterable[Row]) -> dict[str, list[Bar]]:
    groups: dict[str, list[Bar]] = {}
    for row in rows:
        if row.peer_value is not None:
            ours = Bar(row.value, f"{_format_value(row.value, row.unit)} swarmlet", BLUE)
            baseline = Bar(row.peer_value, f"{_format_value(row.peer_value, row.unit)} {row.peer}", GREY)
            groups.setdefault(row.name, [ours]).append(baseline)
    return groups
