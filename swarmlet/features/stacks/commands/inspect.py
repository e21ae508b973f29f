"""`swarmlet inspect`: the state and the settings of a stack, a service or a task."""

from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES, LIST_STACKS, LIST_TASKS
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.output import print_document
from swarmlet.cli.targets import is_task_name, require_single_task
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.diagnosis.endpoints import GET_TASK_SNAPSHOT
from swarmlet.features.projects.commands.names import require_project, resolve_target
from swarmlet.features.stacks.commands.deployed_settings import (
    DeployedSettingsOption,
    fetch_deployed_settings,
    show_settings,
)
from swarmlet.features.stacks.endpoints import GET_STACK

app = typer.Typer()


@app.command()
def inspect(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="STACK|STACK.SERVICE|TASK",
            callback=resolve_target,
            help="What to inspect. Default: this directory's stack.",
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES, LIST_TASKS),
        ),
    ] = None,
    settings: DeployedSettingsOption = False,
) -> None:
    """Print the state and the deployed settings of a stack or a service, or the state of a task, as JSON."""
    target = target or require_project()
    client = connect()
    if is_task_name(client, target):
        if settings:
            raise typer.BadParameter("--settings needs a stack or a service, and not a task")
        print_document(_fetch_task_details(client, target))
        return

    if "." in target:
        service = client.call(GET_SERVICE, target)
        state = service.model_dump(exclude_none=True)
        services = [service]
    else:
        stack = client.call(GET_STACK, target)
        state = stack.model_dump(exclude_none=True)
        services = stack.services
    declared = fetch_deployed_settings(client, services)
    if settings:
        show_settings(declared)
    else:
        print_document({**state, "config": declared})


def _fetch_task_details(client: ApiClient, target: str) -> dict[str, object]:
    """Return a task's state, with live details if its node can give them."""
    view = require_single_task(client, target)
    details = view.model_dump(exclude_none=True)
    try:
        details["snapshot"] = client.call(GET_TASK_SNAPSHOT, view.id).record.model_dump(exclude_none=True)
    except ApiError as error:
        details["missing"] = str(error)
    return details
