"""`swarmlet ps`: list tasks."""

import signal
import sys
from contextlib import suppress
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES
from swarmlet.api.schema import services as schema
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import format_age, is_machine_readable
from swarmlet.cli.targets import list_target_tasks
from swarmlet.client import ApiClient
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.projects.commands.default_stack import AllStacksOption, choose_listed_target
from swarmlet.features.stacks.commands.task_tables import (
    TASK_COLUMNS,
    NodeOption,
    TargetArgument,
    prefix_with_diagnosis,
)
from swarmlet.model.clone_purposes import TEMPORARY_PURPOSES

STOP_STATUSES = (128 + signal.SIGTERM, 128 + signal.SIGKILL)
"""The exit codes of a process that SIGTERM or SIGKILL has ended."""

app = typer.Typer()


@app.command()
@listing_command
def ps(
    target: TargetArgument = None,
    node: NodeOption = None,
    all_tasks: Annotated[bool, typer.Option("--all", "-a", help="Include stopped tasks.")] = False,
    all_stacks: AllStacksOption = False,
) -> None:
    """List tasks with their node, state and health.

    In the directory of a deployed project, the default is that project's tasks.
    """
    client = connect()
    target = choose_listed_target(client, target, all_stacks or node is not None)

    show_table(
        list_target_tasks(client, target, node=node, everything=all_tasks),
        "task=id service node phase health restarts cpu=cpus_used memory=memory_used_bytes exit=exit_code "
        "changed=changed_at message | desired image revision",
        empty="no tasks found: see 'swarmlet service ls'" + ("" if all_tasks else ", or add --all for stopped ones"),
        **TASK_COLUMNS,
        exit=_exit_text,
        message=lambda task: prefix_with_diagnosis(task.verdict, task.message),
        changed=lambda task: format_age(task.changed_at),
    )
    if node is None and not is_machine_readable():
        _note_waiting_replicas(client, target)


def _note_waiting_replicas(client: ApiClient, target: str | None) -> None:
    """Print why replicas have no node that can run them, which the table does not show."""
    with suppress(SwarmletError):  # only a hint: the table has been printed
        for service in client.call(LIST_SERVICES):
            is_target = target in (service.stack, service.id) if target else service.purpose not in TEMPORARY_PURPOSES
            if service.unplaceable and is_target:
                print(escape_unprintable(f"note: {service.id}: {service.problem}"), file=sys.stderr)


def _exit_text(task: schema.TaskView) -> str:
    """Format a task's exit code. It is omitted if the task died of its stop signal, which is not a failure."""
    stopped_by_signal = task.phase == "stopped" and task.exit_code in STOP_STATUSES
    return "" if task.exit_code is None or stopped_by_signal else str(task.exit_code)
