"""`swarmlet stack history`, `diff`, `source` and `rollback`, and how a deploy follows its revision."""

import difflib
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import Annotated

import typer

from swarmlet.cli.arguments import parse_timestamp
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import NotConverged, RolloutEnded, summarize_health, wait_converged
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, format_age, format_time, print_result
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, TimeoutOption, poll_until_timeout
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed, SwarmletError, escape_unprintable
from swarmlet.features.diagnosis.commands.failed_rollouts import diagnose_on_failure
from swarmlet.features.projects.commands.compose_files import StackArgument
from swarmlet.features.revisions.endpoints import (
    DIFF_REVISIONS,
    GET_SOURCE,
    LIST_REVISIONS,
    PREVIEW_ROLLBACK,
    ROLL_BACK_STACK,
    DiffQuery,
    RollbackQuery,
    SourceQuery,
    SourceView,
    StackDiffView,
    StackRevisionView,
    StackRollbackRequest,
)
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.features.volumes.commands.operations import confirm_data_loss

VERDICT_TIMEOUT_S = 10.0
"""How long the leader may take to decide about a stack after one of its services has failed."""
SIGNS = {"add": "+", "change": "~", "remove": "-"}

app = typer.Typer()
AtOption = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="TIME",
        help="Use the data and the revision of that time, like '10 minutes ago' or 2026-01-31T12:00.",
    ),
]


@app.command()
@listing_command
def history(stack: StackArgument) -> None:
    """List a stack's deploys and rollbacks, newest first."""
    show_table(
        connect().call(LIST_REVISIONS, stack),
        "revision=number outcome created=created_at author commit changed snapshot=snapshots remarks=reason "
        "| *number images",
        revision=lambda view: f"{view.number}{' *' if view.is_current else ''}",
        created=lambda view: format_age(view.created_at),
        author=lambda view: view.author or "(the cluster)",
        commit=lambda view: view.commit[:8],
        changed=lambda view: ", ".join(view.changed),
        snapshot=lambda view: ", ".join(view.snapshots),
        remarks=lambda view: "; ".join(
            filter(None, (_describe_rollback(view), view.progress, view.reason, *view.notes))
        ),
        images=lambda view: " ".join(view.images.values()),
    )


@app.command()
def source(
    stack: StackArgument,
    revision: Annotated[int | None, typer.Argument(min=1, help="The revision. Default: the current one.")] = None,
    reveal: Annotated[bool, typer.Option("--reveal", help="Also print values that look like credentials.")] = False,
    file: Annotated[str | None, typer.Option("--file", "-f", metavar="NAME", help="Print only this file.")] = None,
) -> None:
    """Print the Compose files and variables that a revision was deployed from."""
    view = connect().call(GET_SOURCE, stack, query=SourceQuery(revision=revision, reveal=reveal))
    if file is None:
        files = _list_source_files(view)
        print_result(view, (line for name, text in files.items() for line in (f"# {name}", *text.splitlines())))
    elif file in view.files:
        print_result(view.model_copy(update={"files": {file: view.files[file]}}), view.files[file].splitlines())
    else:
        raise typer.BadParameter(f"choose from {', '.join(view.files)}", param_hint="--file")


@app.command()
def diff(
    stack: StackArgument,
    old: Annotated[int | None, typer.Argument(min=1, help="The older revision. Default: the previous one.")] = None,
    new: Annotated[int | None, typer.Argument(min=1, help="The newer revision. Default: the current one.")] = None,
) -> None:
    """Compare the services and the Compose files of two revisions."""
    client = connect()
    view = client.call(DIFF_REVISIONS, stack, query=DiffQuery(old=old, new=new))
    print_result(view, _format_diff(client, stack, view))


@app.command()
def rollback(
    stack: StackArgument,
    to: Annotated[
        int | None, typer.Option("--to", min=1, help="The revision number. Default: the previous healthy revision.")
    ] = None,
    with_data: Annotated[
        bool, typer.Option("--with-data", help="Also restore the volumes as that revision left them.")
    ] = False,
    at: AtOption = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Return all services of a stack to an earlier revision, and on request its data too.

    Migrations that have run are not run again. With --with-data or --at, all services restart and later writes are
    undone. The replaced data is kept, so another rollback with --with-data brings it back.
    """
    if to is not None and at is not None:
        raise typer.BadParameter("pass --to or --at, not both")
    client, time_ = connect(), parse_past_time(at)
    preview = client.latest.call(PREVIEW_ROLLBACK, stack, query=RollbackQuery(to=to, with_data=with_data, at=time_))
    for note in preview.notes if preview.changes_services or preview.volumes else ():
        print(f"warning: {escape_unprintable(note)}", file=sys.stderr)
    if preview.volumes:
        losses = (
            f"{volume} loses all writes since {format_time(taken_at, 'second')} ({format_age(taken_at)} ago)"
            for volume, taken_at in preview.volumes.items()
        )
        question = f"Restart {stack} at revision {preview.to} with that data? The present data is kept as snapshots."
        confirm_data_loss(losses, question, yes)
    request = StackRollbackRequest(to=preview.to if at is None else None, with_data=with_data, at=time_)
    progress = ProgressPrinter()
    reply = retry_after_remedies(client, stack, lambda: client.call(ROLL_BACK_STACK, stack, body=request))
    if detach:
        print_result(reply, f"{stack}: rolling back to revision {preview.to}; see 'swarmlet stack history {stack}'")
        return
    revision = wait_until_started(client, stack, reply.number, timeout, progress)
    with diagnose_on_failure(client, stack):
        view = wait_converged(
            partial(client.latest.call, GET_STACK, stack), timeout, progress, revision.service_revisions
        )
    print_result(view, f"{stack}: {_describe_rollback(revision)}, {summarize_health(view.services, progress)}")


def parse_past_time(argument: str | None) -> float | None:
    """Return the Unix time for an `--at` option."""
    now = time.time()
    at = None if argument is None else parse_timestamp(argument, now)
    if at is not None and at > now:
        raise typer.BadParameter(f"{argument} is in the future, in this machine's time zone", param_hint="'--at'")
    return at


def wait_until_started(
    client: ApiClient, stack: str, number: int, timeout_s: float | None, progress: ProgressPrinter
) -> StackRevisionView:
    """Wait for the snapshot or the restore of a revision. The leader ends one that stalls. Raises `NotConverged`."""
    for views in poll_until_timeout(partial(client.latest.call, LIST_REVISIONS, stack), timeout_s, progress):
        revision = next((view for view in views if view.number == number), None)
        if revision is None:
            raise ActionFailed("Superseded", f"{stack} no longer has revision {number}")
        if revision.outcome == "failed" and not revision.progress and not revision.is_current:
            raise RolloutEnded(revision.reason)
        if not revision.progress:
            return revision
        progress.update(revision.progress)
    raise NotConverged(f"revision {number} has not started yet, and the cluster continues: {progress.status}")


@contextmanager
def report_stack_rollback(client: ApiClient, stack: str, number: int) -> Iterator[None]:
    """If a service of a deploy fails, add what has become of the stack, and what that has not undone."""
    try:
        yield
    except RolloutEnded as ended:
        poll, outcome = partial(client.latest.call, LIST_REVISIONS, stack), ""
        with suppress(SwarmletError):  # the failure matters more than this explanation
            for views in poll_until_timeout(poll, VERDICT_TIMEOUT_S, ProgressPrinter()):
                by_number = {view.number: view for view in views}
                if number not in by_number or by_number[number].outcome != "rolling":
                    outcome = _describe_failure(by_number.get(number), by_number.get(number + 1))
                    break
        raise (NotConverged(outcome) if outcome else ended) from None


def _describe_failure(failed: StackRevisionView | None, successor: StackRevisionView | None) -> str:
    if failed is None or failed.outcome != "failed":
        return ""
    if successor and successor.rollback_to and not successor.author:
        return "; ".join([f"rolled back to revision {successor.rollback_to}: {failed.reason}", *successor.notes])
    return "; ".join([failed.reason, *failed.notes]) if failed.notes else ""


def _describe_rollback(view: StackRevisionView) -> str:
    data = f" with the data of {format_time(view.data_at, 'second')}" if view.data_at else ""
    return f"back to revision {view.rollback_to}{data}" if view.rollback_to else ""


def _list_source_files(view: SourceView) -> dict[str, str]:
    variables = {**view.variables, **({"COMPOSE_PROFILES": ",".join(view.profiles)} if view.profiles else {})}
    assignments = "\n".join(f"{name}={value}" for name, value in sorted(variables.items()))
    return {**view.files, **({"(variables)": assignments} if assignments else {})}


def _format_diff(client: ApiClient, stack: str, view: StackDiffView) -> Iterator[str]:
    yield f"{stack}: revision {view.old} to {view.new}" + ("" if view.services else ", no service differs")
    for service in view.services:
        yield f"{SIGNS[service.action]} {service.name}"
        yield from (
            f"    {field.key}: {field.before or '(unset)'} -> {field.after or '(unset)'}" for field in service.fields
        )
    try:
        old, new = (
            client.call(GET_SOURCE, stack, query=SourceQuery(revision=number)) for number in (view.old, view.new)
        )
    except ApiError as error:
        if error.problem.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
            raise
        yield f"the files are not compared: {error}"
        return
    before, after = _list_source_files(old), _list_source_files(new)
    for name in before | after:
        old_lines, new_lines = (files.get(name, "").splitlines() for files in (before, after))
        yield from difflib.unified_diff(old_lines, new_lines, f"{name}@{view.old}", f"{name}@{view.new}", lineterm="")
