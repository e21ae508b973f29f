"""The Compose files of a deployment, for `swarmlet history --source` and `--diff`."""

import difflib
from collections.abc import Iterator
from http import HTTPStatus

import typer

from swarmlet.cli.output import print_exact_result, print_result
from swarmlet.client import ApiClient, ApiError
from swarmlet.compose import format_env_line
from swarmlet.errors import escape_unprintable
from swarmlet.features.deployments.endpoints import (
    DIFF_DEPLOYMENTS,
    GET_SOURCE,
    DiffQuery,
    SourceQuery,
    SourceView,
    StackDiffView,
)

SIGNS = {"add": "+", "change": "~", "remove": "-"}


def print_source(client: ApiClient, stack: str, deployment: int | None, file: str | None, *, reveal: bool) -> None:
    """Print the Compose files and variables of a deployment, by default the current one, or only one `file`."""
    view = client.call(GET_SOURCE, stack, query=SourceQuery(deployment=deployment, reveal=reveal))
    if file is None:
        listing = ""
        for name, text in _list_source_files(view).items():
            listing += f"# {escape_unprintable(name)}\n" + text.removesuffix("\n") + "\n"
        print_exact_result(view, listing)
    elif file in view.files:
        print_exact_result(view.model_copy(update={"files": {file: view.files[file]}}), view.files[file])
    else:
        raise typer.BadParameter(f"choose from {', '.join(view.files)}", param_hint="--file")


def print_diff(client: ApiClient, stack: str, old: int | None, new: int | None) -> None:
    """Print how two deployments differ. `new` defaults to the current one, and `old` to the one before `new`."""
    view = client.call(DIFF_DEPLOYMENTS, stack, query=DiffQuery(old=old, new=new))
    print_result(view, _format_diff(client, stack, view))


def _list_source_files(view: SourceView) -> dict[str, str]:
    variables = {**view.variables, **({"COMPOSE_PROFILES": ",".join(view.profiles)} if view.profiles else {})}
    assignments = "\n".join(format_env_line(name, value) for name, value in sorted(variables.items()))
    return {**view.files, **({"(variables)": assignments} if assignments else {})}


def _format_diff(client: ApiClient, stack: str, view: StackDiffView) -> Iterator[str]:
    yield f"{stack}: deployment {view.old} to {view.new}" + ("" if view.services else ", no service differs")
    for service in view.services:
        yield f"{SIGNS[service.action]} {service.name}"
        for field in service.fields:
            yield escape_unprintable(f"    {field.key}: {field.before or '(unset)'} -> {field.after or '(unset)'}")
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
