"""Options shared by many commands: `--context`, `--dry-run` and `--yes`.

`confirm` is for questions that a script may skip. Destructive commands use `losses` instead, which needs `--yes` there.
"""

import sys
from contextvars import ContextVar
from typing import Annotated

import typer

from swarmlet.errors import ActionFailed, escape_unprintable

CONTEXT: ContextVar[str | None] = ContextVar("--context", default=None)
DRY_RUN: ContextVar[bool] = ContextVar("--dry-run", default=False)


def _set_dry_run(requested: bool) -> bool:
    DRY_RUN.set(requested)
    return requested


DryRunOption = Annotated[
    bool,
    typer.Option("--dry-run", callback=_set_dry_run, help="Show what would happen without changing anything."),
]
"""Makes the command print the plan of its first write and exit; see `connection`."""
AcceptRiskOption = Annotated[
    list[str] | None,
    typer.Option(
        "--accept-risk",
        metavar="RISK",
        help="Approve the risk with this id, as a dry run shows it. Repeatable.",
    ),
]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")]


def is_interactive() -> bool:
    """Return whether there is a terminal on which to ask the user."""
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def confirm(question: str, yes: bool, *, in_cluster: bool = True) -> None:
    """Ask for confirmation on a terminal, and raise `ActionFailed` if the user declines.

    The prompt names the context, in case the wrong cluster is selected.
    """
    if yes or DRY_RUN.get() or not is_interactive():
        return
    from swarmlet.client.contexts import select_context

    context_name = select_context(CONTEXT.get()) if in_cluster else None
    where = f"[context {context_name}] " if context_name else ""
    print(escape_unprintable(f"{where}{question} [y/N] "), end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise ActionFailed("NotConfirmed", "nothing was changed: answer y, or pass --yes")
