"""Resolve the names of stacks and services that commands take. In a project's directory, `web` means `PROJECT.web`.

A name is expanded only if the project's deployed stack has such a service, and never if it has another meaning too.
A trailing dot selects that other meaning. The project's own name means its stack wherever a stack is allowed.
Elsewhere names are passed on unchanged, and the cluster is asked about them only after a command has failed.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from swarmlet.cli.options import CONTEXT
from swarmlet.errors import ActionFailed, SwarmletError

if TYPE_CHECKING:
    from swarmlet.features.projects.commands.compose_files import ComposeProject

_UNRESOLVED: ContextVar[tuple[str, ...]] = ContextVar("names without a stack", default=())
_LITERAL_NAME = re.compile(r"(\w.*)\.")
_SLOT_SUFFIX = re.compile(r"\.[0-9]+$")
SUGGESTIONS_MAX = 3


def may_be_project() -> bool:
    """Return whether the current directory looks like a project's, without reading its files."""
    # `.env` counts because it can set COMPOSE_FILE.
    return "COMPOSE_FILE" in os.environ or any(Path().glob("*compose.y*ml")) or Path(".env").exists()


def find_project() -> str | None:
    """Return the name under which `swarmlet deploy` would deploy the current directory, or None if it would not."""
    project = _read_project()
    return project.stack if project else None


def _read_project() -> "ComposeProject | None":
    if not may_be_project():
        return None  # importing the Compose parser would double the run time of most commands
    from swarmlet.features.projects.commands.compose_files import find_default_compose_files, read_compose_files

    try:
        return read_compose_files(find_default_compose_files(), is_name_enough=True)
    except (SwarmletError, typer.BadParameter):
        return None


def resolve_name(name: str, *, takes_stack: bool = False) -> str:
    """Return the full name of a service or replica. `takes_stack` says whether the command accepts stacks too.

    Raises:
        ActionFailed: If the name could mean a service of the project as well as something else.
    """
    # A trailing dot means that the name must not be expanded with the project's stack.
    if literal := _LITERAL_NAME.fullmatch(name):
        return literal[1]

    project = find_project()
    if takes_stack and name == project:
        return name  # also if a service has this name, as is common: printed commands name the stack this way
    if project is not None:
        services = _list_services()
        full_name = f"{project}.{name}"
        if _is_listed(full_name, services):
            stacks = {service.partition(".")[0] for service in services} if takes_stack else ()
            has_other_meaning = name in stacks or _is_listed(name, services)
            if has_other_meaning:
                remedy = f"write '{full_name}' for this project's service, or '{name}.' for the other"
                raise ActionFailed("AmbiguousName", f"'{name}' has two meanings here: {remedy}")
            return full_name
    # Remember the name, so that `suggest_full_names` can offer alternatives if the command does not find it.
    _UNRESOLVED.set((*_UNRESOLVED.get(), name))
    return name


def resolve_stack(name: str | None) -> str | None:
    """Return the name for a command that takes only a stack, where Compose's takes services.

    Raises:
        ActionFailed: If it names a service of the deployed project. `deploy web` would start a second stack.
    """
    if name is None:
        return None
    if literal := _LITERAL_NAME.fullmatch(name):
        return literal[1]
    project = find_project()
    if project not in (None, name) and f"{project}.{name}" in _list_services():
        remedy = f"leave it out for the stack {project}, or write '{name}.' for another stack with this name"
        raise ActionFailed("AmbiguousName", f"'{name}' is a service, but this command takes a whole stack: {remedy}")
    return name


def resolve_service(context: typer.Context, name: str) -> str:
    """Resolve an argument that names a service, a job, a replica, or the ID of a task or run."""
    is_shell_completion = context.resilient_parsing
    return name if is_shell_completion else resolve_name(name)


def resolve_target(context: typer.Context, name: str | None) -> str | None:
    """Resolve an argument that may also name a stack."""
    is_shell_completion = context.resilient_parsing
    if is_shell_completion or name is None:
        return name
    return resolve_name(name, takes_stack=True)


def require_project(remedy: str = "name a stack") -> str:
    """Return the stack for a command that was given none. `remedy` says how else to choose one."""
    return _require_files(remedy).stack


def _require_files(remedy: str) -> "ComposeProject":
    if (project := _read_project()) is None:
        raise typer.BadParameter(f"{remedy}, or run this command in a directory with a valid compose.yaml")
    return project


def require_own_project(remedy: str = "name a stack") -> str:
    """Like `require_project`, for a command that changes the stack.

    Raises:
        ActionFailed: If the stack of that name has none of this directory's services, and so is another project's.
    """
    from swarmlet.compose import check_stack

    project, inputs = _require_files(remedy)
    deployed = {service.partition(".")[2] for service in _list_services() if service.startswith(f"{project}.")}
    declared = check_stack(project, inputs).parsed_services
    if deployed and declared and deployed.isdisjoint(declared):
        cause = f"the stack {project} has none of this directory's services, so it may belong to another project"
        raise ActionFailed("OtherProject", f"{cause}: {remedy} if you mean it")
    return project


@contextmanager
def suggest_full_names() -> Iterator[None]:
    """Replace an error about an unknown name with the full names of the services that are called so."""
    _UNRESOLVED.set(())
    try:
        yield
    except SwarmletError as error:
        short_names = [name for name in _UNRESOLVED.get() if "." not in name]
        if not short_names or not _is_about_unknown_name(error):
            raise
        services = _list_services()
        stacks = {service.partition(".")[0] for service in services}
        for name in short_names:
            if name in stacks:
                continue  # the user may well have meant the stack
            matches = [f"'{service}'" for service in sorted(services) if service.partition(".")[2] == name]
            if matches:
                suggestions = " or ".join(matches[:SUGGESTIONS_MAX])
                message = f"'{name}' is not a service of this directory's project: write {suggestions}"
                raise ActionFailed("ShortName", message) from error
        raise


def _is_about_unknown_name(error: SwarmletError) -> bool:
    from swarmlet.client import ApiError

    if isinstance(error, ApiError):
        return error.problem.status in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN)
    return isinstance(error, ActionFailed) and error.kind in ("BadTarget", "NoSuchTasks")


def _list_services() -> set[str]:
    from swarmlet.api.common_endpoints import LIST_SERVICES
    from swarmlet.client import ApiClient

    client = ApiClient.from_environment(CONTEXT.get())
    return {service.id for service in client.call(LIST_SERVICES)}


def _is_listed(name: str, services: set[str]) -> bool:
    """Return whether a name is one of the services, or a replica of one, such as `shop.web.2`."""
    return name in services or _SLOT_SUFFIX.sub("", name) in services
