"""Arguments and columns that `ps` and `top` share."""

from typing import Annotated, Any

import typer

from swarmlet.api.common_endpoints import LIST_NODES, LIST_SERVICES, LIST_STACKS
from swarmlet.cli.completion import complete_names
from swarmlet.features.projects.commands.names import resolve_target
from swarmlet.model.quantities import format_size

TargetArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="STACK|STACK.SERVICE",
        callback=resolve_target,
        help="Show only this stack or service.",
        autocompletion=complete_names(LIST_STACKS, LIST_SERVICES),
    ),
]
NodeOption = Annotated[
    str | None, typer.Option(help="Show only tasks on this node.", autocompletion=complete_names(LIST_NODES))
]
TASK_COLUMNS: dict[str, Any] = {
    "service": lambda task: f"{task.service} (one-off)" if task.is_one_off else f"{task.service}.{task.slot}",
    "cpu": lambda task: "-" if task.cpus_used is None else f"{task.cpus_used:.2f}",
    "memory": lambda task: "-" if task.memory_used_bytes is None else format_size(task.memory_used_bytes),
}


def prefix_with_diagnosis(verdict: str, symptom: str) -> str:
    """Prefix a symptom with its diagnosis, if there is one."""
    return ": ".join(filter(None, (verdict, symptom)))
