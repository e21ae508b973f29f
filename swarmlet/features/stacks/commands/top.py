"""`swarmlet top`: resource usage per task."""

import typer

from swarmlet.api.schema.services import TaskView
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.targets import list_target_tasks
from swarmlet.features.projects.commands.default_stack import AllStacksOption, choose_listed_target
from swarmlet.features.stacks.commands.task_tables import TASK_COLUMNS, NodeOption, TargetArgument
from swarmlet.model.quantities import format_size

NEAR_LIMIT_FRACTION = 0.8
"""The fraction of a resource limit that triggers a warning. A throttled task averages slightly below its limit."""
app = typer.Typer()


@app.command()
@listing_command
def top(target: TargetArgument = None, node: NodeOption = None, all_stacks: AllStacksOption = False) -> None:
    """Show CPU and memory usage per task. With --watch, the table is refreshed."""
    client = connect()
    target = choose_listed_target(client, target, all_stacks or node is not None)
    tasks = list_target_tasks(client, target, node=node)
    measured = [task for task in tasks if task.cpus_used is not None]
    measured.sort(key=lambda task: (-(task.cpus_used or 0), -(task.memory_used_bytes or 0), task.id))
    show_table(
        measured,
        "cpu=cpus_used memory=memory_used_bytes service node *task=id problem | restarts image",
        problem=_format_limit_warnings,
        empty="no task metrics yet: see 'swarmlet ps'",
        **TASK_COLUMNS,
    )


def _format_limit_warnings(task: TaskView) -> str:
    """Return a warning if a task is near its CPU or memory limit, which its absolute usage does not show."""
    warnings = []
    if task.cpus_limit and (task.cpus_used or 0) >= NEAR_LIMIT_FRACTION * task.cpus_limit:
        warnings.append(f"near its CPU limit of {task.cpus_limit:g}")
    if task.memory_limit_bytes and (task.memory_used_bytes or 0) >= NEAR_LIMIT_FRACTION * task.memory_limit_bytes:
        warnings.append(f"near its memory limit of {format_size(task.memory_limit_bytes)}")
    return "; ".join(warnings)
