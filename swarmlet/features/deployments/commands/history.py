"""`swarmlet history`: list a stack's deployments, or show one with its log."""

import math
import sys
import time
from collections.abc import Iterator, Sequence
from http import HTTPStatus
from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import (
    ProgressPrinter,
    format_age,
    format_time,
    is_machine_readable,
    print_document,
    print_text,
)
from swarmlet.cli.plan_output import format_risks
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.deployments.commands.arguments import resolve_deployment
from swarmlet.features.deployments.commands.deploy_output import format_rehearsal
from swarmlet.features.deployments.commands.sources import print_diff, print_source
from swarmlet.features.deployments.commands.watching import describe_rollback
from swarmlet.features.deployments.core.log import LogLine
from swarmlet.features.deployments.endpoints import (
    GET_DEPLOYMENT,
    GET_TIMELINE,
    LIST_DEPLOYMENTS,
    READ_LOG,
    DeploymentView,
    LogQuery,
    TimelineQuery,
)
from swarmlet.features.projects.commands.default_stack import DefaultStackArgument
from swarmlet.model.deployments import DeploymentStatus, Origin
from swarmlet.model.probation import ProbationStatus
from swarmlet.model.quantities import format_duration

app = typer.Typer()


@app.command()
@listing_command
def history(
    stack: DefaultStackArgument = None,
    number: Annotated[int | None, typer.Argument(metavar="N", min=1, help="Show this deployment and its log.")] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Print the log until the deployment ends. Default: the newest.")
    ] = False,
    source: Annotated[
        bool, typer.Option("--source", help="Print the Compose files and variables. Default: the current deployment's.")
    ] = False,
    file: Annotated[str | None, typer.Option(metavar="NAME", help="With --source: print only this file.")] = None,
    reveal: Annotated[
        bool, typer.Option("--reveal", help="With --source: also print the values that are hidden.")
    ] = False,
    diff: Annotated[
        bool, typer.Option("--diff", help="Show what it changed in the services and the Compose files.")
    ] = False,
    old_number: Annotated[
        int | None, typer.Option("--from", metavar="M", min=1, help="With --diff: compare with this deployment.")
    ] = None,
) -> None:
    """List every attempt to deploy a stack or to roll it back, or show one with its log, files or changes."""
    if sum((follow, source, diff)) > 1:
        raise typer.BadParameter("choose only one of --follow, --source and --diff")
    if (file or reveal) and not source:
        raise typer.BadParameter("--file and --reveal need --source")
    if old_number and not diff:
        raise typer.BadParameter("--from needs --diff")

    stack, number = resolve_deployment(stack, number)
    client = connect()
    if source:
        print_source(client, stack, number, file, reveal=reveal)
        return
    if diff:
        print_diff(client, stack, old_number, number)
        return
    if number is not None:
        _show_deployment(client, stack, number, follows=follow)
        return
    views = client.call(LIST_DEPLOYMENTS, stack)
    if follow and views:
        _show_deployment(client, stack, views[0].number, follows=True)
        return
    restorable_numbers = set() if is_machine_readable() else _find_restorable_numbers(client, stack)
    show_table(
        views,
        "deployment=number status age=created_at duration author commit message restore=snapshots remarks=reason "
        "| *number origin changed snapshot=snapshots images",
        empty=f"{stack} has no deployment yet",
        deployment=lambda view: f"{view.number}{' *' if view.is_current else ''}",
        status=_name_status,
        age=lambda view: format_age(view.created_at),
        duration=_format_duration,
        author=_name_author,
        commit=lambda view: view.commit[:8],
        restore=lambda view: f"--before {view.number}" if view.number in restorable_numbers else "",
        remarks=lambda view: "; ".join(_list_remarks(view)),
        changed=lambda view: ", ".join(view.changed),
        snapshot=lambda view: ", ".join(view.snapshots),
        images=lambda view: " ".join(view.images.values()),
    )


def _find_restorable_numbers(client: ApiClient, stack: str) -> set[int]:
    """Return the deployments whose earlier data can still be restored."""
    try:
        points = client.call(GET_TIMELINE, stack, query=TimelineQuery())
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:  # the stack does not exist before its first activation
            raise
        return set()
    return {point.before_deployment for point in points if not point.unavailable}


def _show_deployment(client: ApiClient, stack: str, number: int, *, follows: bool) -> None:
    """Print a deployment's log, and then its summary."""
    lines: list[LogLine] = []

    def poll() -> tuple[DeploymentView, Sequence[LogLine]]:
        # The deployment is read first, so that the log of one that has ended is complete.
        view = client.latest.call(GET_DEPLOYMENT, stack, str(number))
        return view, _read_log(client, view, after=lines[-1].number if lines else 0)

    for view, new_lines in poll_until_timeout(poll, None, ProgressPrinter()):
        HEARTBEAT.status = _describe_wait(view)
        if not is_machine_readable():
            for text in _format_log(view, new_lines, lines[-1].number if lines else 0):
                print_text(text)
            sys.stdout.flush()
        lines += new_lines
        if view.ended_at or not follows:
            break
    if is_machine_readable():
        print_document({**view.model_dump(), "log": lines})
    else:
        print_text("\n".join(_format_summary(view)))


def _describe_wait(view: DeploymentView) -> str:
    """Say what a followed deployment is waiting for, since a held one does not continue by itself."""
    if view.status is DeploymentStatus.HELD:
        return f"it is held until someone runs 'swarmlet approve {view.stack} {view.number}'"
    return f"it is {view.status}"


def _read_log(client: ApiClient, view: DeploymentView, after: int) -> Sequence[LogLine]:
    """Return the next lines of a log. A viewer, who may not read it, gets none."""
    try:
        return client.latest.call(READ_LOG, view.stack, str(view.number), query=LogQuery(after=after)).lines
    except ApiError as error:
        if error.problem.status != HTTPStatus.FORBIDDEN:
            raise
        return ()


def _format_log(view: DeploymentView, lines: Sequence[LogLine], previous_number: int) -> Iterator[str]:
    """Yield each line with its time since the request. `previous_number` is that of the last line printed before."""
    for line in lines:
        # A long log drops lines from its middle, which leaves a gap in the numbers.
        if dropped_count := line.number - previous_number - 1:
            yield f"{'':10}[{dropped_count:,} lines are left out]"
        previous_number = line.number
        yield f"{max(0.0, line.at - view.created_at):6.1f} s  {line.text}"


def _format_summary(view: DeploymentView) -> Iterator[str]:
    current = ", current" if view.is_current else ""
    yield f"deployment {view.number} of {view.stack}: {_name_status(view)} ({_format_duration(view)}{current})"
    yield f"  requested by {view.author or 'the cluster'} at {format_time(view.created_at, 'second')}"
    if view.commit:
        by = f" by {view.commit_author}" if view.commit_author else ""
        yield f"  commit {view.commit[:8]}{by}: {view.message}".removesuffix(": ")
    if view.changed:
        yield f"  new tasks for {', '.join(view.changed)}"
    if view.snapshots:
        yield f"  snapshot of {', '.join(view.snapshots)}"
    yield from (f"  {remark}" for remark in _list_remarks(view))
    yield from (f"  {line}" for line in format_risks(view.risks))
    if view.rehearsal is not None:
        yield from format_rehearsal(view.stack, view.rehearsal, is_brief=False)


def _list_remarks(view: DeploymentView) -> list[str]:
    promotion = f"from deployment {view.promoted_number} of {view.promoted_from}" if view.promoted_from else ""
    remarks = [describe_rollback(view), promotion, view.progress, view.reason, *view.notes, _describe_probation(view)]
    if view.status is DeploymentStatus.HELD:
        risk_ids = ", ".join(risk.id for risk in view.risks if not risk.approved_by)
        remarks.append(f"{risk_ids}: see 'swarmlet approve {view.stack} {view.number}'")
    elif view.is_only_rehearsal and view.risks:
        remarks.append(f"found {', '.join(risk.id for risk in view.risks)}")
    return [remark for remark in remarks if remark]


def _describe_probation(view: DeploymentView) -> str:
    probation = view.probation
    if probation is None or view.status is not DeploymentStatus.HEALTHY:
        return ""
    if probation.regression is not None:
        parts = (probation.regression.summary, probation.regression.log_line, probation.regression.advice)
        return " ".join(filter(None, parts))
    if view.probation_status is ProbationStatus.OPEN:
        return f"on probation until {format_time(probation.ends_at, 'minute')}"
    return view.probation_status or ""


def _name_status(view: DeploymentView) -> str:
    """Return the word for a deployment's status. Tasks that pass their checks do not make a harmful release healthy."""
    has_regressed = view.status is DeploymentStatus.HEALTHY and view.probation_status is ProbationStatus.REGRESSED
    return ProbationStatus.REGRESSED if has_regressed else view.status


def _name_author(view: DeploymentView) -> str:
    """Return who has made the change: for a commit its author, and otherwise whoever requested the deployment."""
    is_commit = view.origin is Origin.GIT and view.commit_author
    return view.commit_author if is_commit else view.author or "(the cluster)"


def _format_duration(view: DeploymentView) -> str:
    ended_at = view.ended_at or time.time()
    return format_duration(math.ceil(max(0.0, ended_at - view.created_at)))
