"""`swarmlet stack source` and `diff`."""

import difflib
from collections.abc import Iterator
from http import HTTPStatus
from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.output import print_result
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.deployments.endpoints import (
    DIFF_DEPLOYMENTS,
    GET_SOURCE,
    DiffQuery,
    SourceQuery,
    SourceView,
    StackDiffView,
)
from swarmlet.features.projects.commands.compose_files import StackArgument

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
