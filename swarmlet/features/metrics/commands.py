"""`swarmlet cluster metrics`: the metrics history as sparklines."""

import math
from collections.abc import Iterator
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli.arguments import parse_duration_s
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.output import format_time, print_result
from swarmlet.features.metrics.endpoints import GET_METRICS_HISTORY, HistoryQuery
from swarmlet.features.metrics.schema import MetricsHistoryView
from swarmlet.features.stacks.commands.task_tables import TargetArgument
from swarmlet.model.quantities import format_size

BARS = "▁▂▃▄▅▆▇█"
CHART_WIDTH = 30
DEPLOYS_SHOWN = 5

app = typer.Typer()


@app.command()
def metrics(
    target: TargetArgument = None,
    node: Annotated[
        str | None, typer.Option(help="Show only this node.", autocompletion=complete_names(LIST_NODES))
    ] = None,
    since: Annotated[str, typer.Option(metavar="DURATION", help="How far to look back, up to 7d.")] = "1h",
) -> None:
    """Show the history of resource usage and requests.

    Without a stack or service, show whole hosts.
    """
    # A target with a dot, such as shop.web, is a service.
    stack, service = (None, target) if target and "." in target else (target, None)
    range_s = math.ceil(parse_duration_s(since))
    history = connect().call(
        GET_METRICS_HISTORY, query=HistoryQuery(stack=stack, service=service, node=node, range_s=range_s)
    )
    print_result(history, format_history(history))


def format_history(history: MetricsHistoryView) -> Iterator[str]:
    """Yield a line for each metric, followed by the latest deploys and the missing nodes."""
    yield f"{'METRIC':16}  {'NOW':>12}  {'PEAK':>12}  SINCE {format_time(history.timestamps[0])}"
    for name, values in history.series:
        title = name.removesuffix("_per_s").removesuffix("_s").removesuffix("_bytes").replace("_", " ")
        now = _format_value(name, values[-1])
        peak = _format_value(name, _find_peak(values))
        yield f"{title:16}  {now:>12}  {peak:>12}  {_draw_sparkline(values)}".rstrip()

    for deploy in history.deploys[-DEPLOYS_SHOWN:]:
        yield f"deployed: {deploy.service} revision {deploy.revision} at {format_time(deploy.at)}"
    for missing in history.missing:
        yield f"incomplete: {missing.node}: {missing.reason}"


def _find_peak(values: list[float | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)


def _draw_sparkline(values: list[float | None]) -> str:
    """Draw the peak of each group of steps on a scale from zero. Gaps are blank."""
    group_size = math.ceil(len(values) / CHART_WIDTH)
    scale_max = _find_peak(values) or 1
    chart = ""
    for start in range(0, len(values), group_size):
        peak = _find_peak(values[start : start + group_size])
        if peak is None:
            chart += " "
        else:
            height = round(peak / scale_max * (len(BARS) - 1))
            chart += BARS[height]
    return chart


def _format_value(name: str, value: float | None) -> str:
    if value is None:
        return "-"
    if name.startswith("latency"):
        return f"{value * 1000:.0f} ms"
    number = format_size(round(value)) if "bytes" in name else f"{value:.2f}"
    return f"{number}/s" if name.endswith("_per_s") else number
