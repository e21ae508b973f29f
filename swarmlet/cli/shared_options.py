"""What every command gets without declaring it: `--output`, `--context`, a listing's options, and a tidy help."""

from functools import cache, partial
from inspect import unwrap
from typing import Annotated, Any, Literal

import typer

from swarmlet.cli.completion import context_names
from swarmlet.cli.listing import run_listing
from swarmlet.cli.options import CONTEXT
from swarmlet.cli.output import Output, choose

CONTEXT_HELP = "The cluster to ask: see 'swarmlet context'."
LISTING_PANEL = "Listing"
METAVARS = {"int": "N", "float": "NUMBER", "path": "FILE", "file": "FILE"}
"""By the type of an option. That of a text is the option's own name."""


def _choose_output(wanted: str) -> None:
    choose(Output(wanted))


def _choose_context(name: str | None) -> None:
    if name is not None:
        CONTEXT.set(name)


def _declared(
    _output: Annotated[
        Literal["table", "json", "yaml"],
        typer.Option("--output", "-o", metavar="FORMAT", callback=_choose_output, help="table, json or yaml."),
    ] = "table",
    _context: Annotated[
        str | None,
        typer.Option(
            "--context", metavar="NAME", callback=_choose_context, autocompletion=context_names, help=CONTEXT_HELP
        ),
    ] = None,
    _format: Annotated[
        Output,
        typer.Option(
            "--output", "-o", metavar="FORMAT", callback=_choose_output, help="table, wide, name, json or yaml."
        ),
    ] = Output.TABLE,
    _sort: Annotated[
        str | None, typer.Option("--sort", metavar="COLUMN,…", help="Order by these; -COLUMN puts the largest first.")
    ] = None,
    _filter: Annotated[
        list[str] | None,
        typer.Option("--filter", metavar="CONDITION", help="COLUMN=PATTERN, or !=, <, >. Repeat it: all must hold."),
    ] = None,
    _watch: Annotated[bool, typer.Option("--watch", "-w", help="Look again every 2 s, until Ctrl-C.")] = False,
) -> None: ...


@cache
def _made() -> dict[str | None, Any]:
    """As typer makes them of a function's parameters."""
    alone = typer.Typer(add_completion=False)
    alone.command()(_declared)
    options: list[Any] = typer.main.get_command(alone).params
    for option in options:
        option.expose_value = option.callback is None
        option.rich_help_panel = None if option.name in ("_output", "_context") else LISTING_PANEL
    return {option.name: option for option in options}


def add_shared_options(command: Any, *, has_output: bool, has_context: bool) -> None:
    if hasattr(unwrap(command.callback), "is_listing"):
        command.params += [_made()[name] for name in ("_format", "_sort", "_filter", "_watch")]
        command.callback = partial(run_listing, command.callback)
    elif has_output:
        command.params.append(_made()["_output"])
    if has_context:
        command.params.append(_made()["_context"])


def tidy_help(command: Any, context: Any) -> None:
    """Typer would show Python's types: `<bool>` behind a flag, `<list[str]>` behind an option; and `{NAME}`."""
    for each in command.get_params(context):
        label = each.display_type(context).strip("<>").removeprefix("list[").removesuffix("]").removesuffix(" range")
        if each.param_type_name == "argument":
            each.metavar = each.metavar or each.name.upper()
            each.display_type_rich = lambda ctx, label=label: label if "|" in label else None
            word = each.metavar.rstrip(".…")
            usage = (word if each.required else f"[{word}]") + ("" if each.nargs == 1 else "...")
            each.get_usage_pieces = lambda ctx, usage=usage: [usage]
        elif each.is_flag:
            each.metavar = ""
        elif each.metavar is None:
            word = "SECONDS" if each.name == "timeout" else METAVARS.get(label.lower())
            each.metavar = label if "|" in label else word or each.opts[0].rpartition("-")[2].upper()
