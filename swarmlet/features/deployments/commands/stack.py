"""`swarmlet stack source`, `diff` and `rollback`."""

import difflib
import sys
from collections.abc import Iterator
from http import HTTPStatus
from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, format_age, format_time, print_result
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import escape_unprintable
from swarmlet.features.deployments.commands.watching import Watcher, describe_rollback, require_success
from swarmlet.features.deployments.endpoints import (
    DIFF_DEPLOYMENTS,
    GET_SOURCE,
    PREVIEW_ROLLBACK,
    ROLL_BACK_STACK,
    DiffQuery,
    RollbackQuery,
    SourceQuery,
    SourceView,
    StackDiffView,
    StackRollbackRequest,
)
from swarmlet.features.projects.commands.compose_files import StackArgument
from swarmlet.features.stacks.commands.past_times import AtOption, parse_past_time
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.features.volumes.commands.operations import confirm_data_loss

SIGNS = {"add": "+", "change": "~", "remove": "-"}

app = typer.Typer()


@app.command()
def source(
    stack: StackArgument,
    deployment: Annotated[int | None, typer.Argument(min=1, help="The deployment. Default: the current one.")] = None,
    reveal: Annotated[bool, typer.Option("--reveal", help="Also print values that look like credentials.")] = False,
    file: Annotated[str | None, typer.Option("--file", "-f", metavar="NAME", help="Print only this file.")] = None,
) -> None:
    """Print the Compose files and variables that a deployment was deployed from."""
    view = connect().call(GET_SOURCE, stack, query=SourceQuery(deployment=deployment, reveal=reveal))
    if file is None:
        files = _list_source_files(view)
        lines = []
        for name, text in files.items():
            lines += [f"# {name}", *text.splitlines()]
        print_result(view, lines)
    elif file in view.files:
        print_result(view.model_copy(update={"files": {file: view.files[file]}}), view.files[file].splitlines())
    else:
        raise typer.BadParameter(f"choose from {', '.join(view.files)}", param_hint="--file")


@app.command()
def diff(
    stack: StackArgument,
    first: Annotated[
        int | None, typer.Argument(metavar="N", min=1, help="A deployment. Default: the current one.")
    ] = None,
    second: Annotated[
        int | None, typer.Argument(metavar="M", min=1, help="A later deployment to compare N with.")
    ] = None,
) -> None:
    """Show how a deployment has changed the services and the Compose files, or compare two deployments."""
    client = connect()
    query = DiffQuery(old=first, new=second) if second else DiffQuery(new=first)
    view = client.call(DIFF_DEPLOYMENTS, stack, query=query)
    print_result(view, _format_diff(client, stack, view))


@app.command()
def rollback(
    stack: StackArgument,
    to: Annotated[
        int | None, typer.Option("--to", min=1, help="The deployment number. Default: the previous healthy deployment.")
    ] = None,
    with_data: Annotated[
        bool, typer.Option("--with-data", help="Also restore the volumes as that deployment left them.")
    ] = False,
    at: AtOption = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Return all services of a stack to an earlier deployment, and on request its data too.

    Migrations that have run are not run again. With --with-data or --at, all services restart and later writes are
    undone. The replaced data is kept, so another rollback with --with-data brings it back.
    """
    if to is not None and at is not None:
        raise typer.BadParameter("pass --to or --at, not both")
    client = connect()
    time_ = parse_past_time(at)
    preview = client.latest.call(PREVIEW_ROLLBACK, stack, query=RollbackQuery(to=to, with_data=with_data, at=time_))
    for note in preview.notes if preview.changes_services or preview.volumes else ():
        print(f"warning: {escape_unprintable(note)}", file=sys.stderr)
    if preview.volumes:
        losses = (
            f"{volume} loses all writes since {format_time(taken_at, 'second')} ({format_age(taken_at)} ago)"
            for volume, taken_at in preview.volumes.items()
        )
        question = f"Restart {stack} at deployment {preview.to} with that data? The present data is kept as snapshots."
        confirm_data_loss(losses, question, yes)
    request = StackRollbackRequest(to=preview.to if at is None else None, with_data=with_data, at=time_)
    progress = ProgressPrinter()
    reply = retry_after_remedies(client, stack, lambda: client.call(ROLL_BACK_STACK, stack, body=request))
    if detach:
        print_result(reply, f"{stack}: rolling back to deployment {preview.to}; see 'swarmlet history {stack}'")
        return
    view = Watcher(client, stack, reply.number, progress).wait(timeout)
    require_success(client, view)
    stack_view = client.latest.call(GET_STACK, stack)
    print_result(stack_view, f"{stack}: {describe_rollback(view)}, {summarize_health(stack_view.services, progress)}")


def _list_source_files(view: SourceView) -> dict[str, str]:
    variables = {**view.variables, **({"COMPOSE_PROFILES": ",".join(view.profiles)} if view.profiles else {})}
    assignments = "\n".join(f"{name}={value}" for name, value in sorted(variables.items()))
    return {**view.files, **({"(variables)": assignments} if assignments else {})}


def _format_diff(client: ApiClient, stack: str, view: StackDiffView) -> Iterator[str]:
    yield f"{stack}: deployment {view.old} to {view.new}" + ("" if view.services else ", no service differs")
    for service in view.services:
        yield f"{SIGNS[service.action]} {service.name}"
        yield from (
            f"    {field.key}: {field.before or '(unset)'} -> {field.after or '(unset)'}" for field in service.fields
        )
    try:
        old = client.call(GET_SOURCE, stack, query=SourceQuery(deployment=view.old))
        new = client.call(GET_SOURCE, stack, query=SourceQuery(deployment=view.new))
    except ApiError as error:
        if error.problem.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
            raise
        yield f"the files are not compared: {error}"
        return
    before = _list_source_files(old)
    after = _list_source_files(new)
    for name in before | after:
        old_lines = before.get(name, "").splitlines()
        new_lines = after.get(name, "").splitlines()
        yield from difflib.unified_diff(old_lines, new_lines, f"{name}@{view.old}", f"{name}@{view.new}", lineterm="")
