"""Arguments and columns that `ps` and `top` share."""

from typing import Annotated, Any

import typer

from swarmlet.cli.completion import names_of
from swarmlet.cli.output import megabytes

TargetArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="STACK|STACK.SERVICE",
        help="Show only this stack or service.",
        autocompletion=names_of("stacks", "services"),
    ),
]
NodeOption = Annotated[str | None, typer.Option(help="Show only tasks on this node.", autocompletion=names_of("nodes"))]
TASK_COLUMNS: dict[str, Any] = {
    "service": lambda task: f"{task.service}.{task.slot}",
    "cpu": lambda task: "-" if task.cpus_used is None else f"{task.cpus_used:.2f}",
    "memory": lambda task: megabytes(task.memory_used_bytes),
}


def with_verdict(verdict: str, symptom: str) -> str:
    """Prefix a symptom with its diagnosis, if there is one."""
    return ": ".join(filter(None, (verdict, symptom)))
