"""Options that commands get without declaring them: `--output`, `--context` and the options of listings."""

import re
from functools import cache, partial
from inspect import unwrap
from typing import Annotated, Any, Literal

import typer
from typer.core import TyperGroup

from swarmlet.cli.completion import complete_context_names
from swarmlet.cli.listing import run_listing
from swarmlet.cli.options import CONTEXT
from swarmlet.cli.output import OutputFormat, set_output_format

CONTEXT_HELP = "The cluster to use; see 'swarmlet context'."
LISTING_PANEL = "Listing"
WITHOUT_OUTPUT = {
    "exec", "run", "task attach", "task debug", "task port-forward", "agent example-config", "secret reveal",
    "network cert authority", "cluster restore", "cluster recover",
    "cluster ca recover", "image sbom", "uninstall", "machine cloud-init", "dashboard", "mcp",
}  # fmt: skip
"""Commands with only one output format. All others have `--output`."""
WITHOUT_CONTEXT = (
    "init", "join", "agent", "context", "config", "cluster restore", "cluster recover", "cluster ca recover",
    "cluster backup verify", "uninstall",
)  # fmt: skip
"""Commands and groups that contact no cluster. All others have `--context`."""
METAVARS = {"int": "N", "float": "NUMBER", "path": "FILE", "file": "FILE"}
"""Help placeholders by option type. A string option uses its own name."""


def _set_output(requested: str) -> None:
    set_output_format(OutputFormat(requested))


def _set_context(name: str | None) -> None:
    if name is not None:
        CONTEXT.set(name)


def _option_declarations(
    _output: Annotated[
        Literal["table", "json", "yaml"],
        typer.Option(
            "--output", "-o", metavar="FORMAT", callback=_set_output, help="Output format: table, json or yaml."
        ),
    ] = "table",
    _context: Annotated[
        str | None,
        typer.Option(
            "--context", metavar="NAME", callback=_set_context, autocompletion=complete_context_names, help=CONTEXT_HELP
        ),
    ] = None,
    _format: Annotated[
        OutputFormat,
        typer.Option(
            "--output",
            "-o",
            metavar="FORMAT",
            callback=_set_output,
            help="Output format: table, wide, name, json or yaml.",
        ),
    ] = OutputFormat.TABLE,
    _sort: Annotated[
        str | None, typer.Option("--sort", metavar="COLUMN,…", help="Sort by columns; -COLUMN reverses.")
    ] = None,
    _filter: Annotated[
        list[str] | None,
        typer.Option("--filter", metavar="CONDITION", help="COLUMN=PATTERN, or !=, <, >. Repeatable: all must match."),
    ] = None,
    _watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every 2 s until Ctrl-C.")] = False,
) -> None:
    """Declare the shared options as parameters for Typer to parse. This function is never called."""


@cache
def _build_options() -> dict[str | None, Any]:
    """Build the shared option objects by letting Typer parse the signature of `_option_declarations`."""
    parser = typer.Typer(add_completion=False)
    parser.command()(_option_declarations)
    options: list[Any] = typer.main.get_command(parser).params
    for option in options:
        # An option with a callback stores its value in a context variable, so the command does not receive it.
        option.expose_value = option.callback is None
        # Such options are processed first, because resolving an abbreviated name in another argument needs `--context`,
        # and may print an error in the `--output` format.
        option.is_eager = not option.expose_value
        option.rich_help_panel = None if option.name in ("_output", "_context") else LISTING_PANEL
    return {option.name: option for option in options}


def add_shared_options(command: Any, path: str) -> None:
    """Add the shared options to a command, or to all commands in a group. `path` is its full name, like 'job ls'."""
    if isinstance(command, TyperGroup):
        for name, subcommand in command.commands.items():
            add_shared_options(subcommand, f"{path} {name}")
    else:
        if hasattr(unwrap(command.callback), "is_listing"):
            command.params += [_build_options()[name] for name in ("_format", "_sort", "_filter", "_watch")]
            command.callback = partial(run_listing, command.callback)
        elif path not in WITHOUT_OUTPUT:
            command.params.append(_build_options()["_output"])
        # The trailing spaces make a prefix match only whole words.
        is_offline = any(f"{path} ".startswith(f"{prefix} ") for prefix in WITHOUT_CONTEXT)
        if not is_offline:
            command.params.append(_build_options()["_context"])
    tidy_help(command, typer.Context(command))


def tidy_help(command: Any, context: Any) -> None:
    """Replace Python's type names in the help with placeholders like FILE, and let its paragraphs wrap freely."""
    # Join the lines of each paragraph.
    command.help = command.help and re.sub(r"(?<!\n)\n(?!\n)", " ", command.help)
    for param in command.get_params(context):
        # Reduce the type's name to its core, such as "int" for "<list[int]>". Choices look like "a|b".
        label = param.display_type(context).strip("<>").removeprefix("list[").removesuffix("]").removesuffix(" range")
        if param.param_type_name == "argument":
            # Show a positional argument as NAME, [NAME] or NAME..., with a type only if it has choices.
            param.metavar = param.metavar or param.name.upper()
            param.display_type_rich = lambda ctx, label=label: label if "|" in label else None
            placeholder = param.metavar.rstrip(".…")
            usage = placeholder if param.required else f"[{placeholder}]"
            if param.nargs != 1:
                usage += "..."
            if param.metavar.startswith("[") and placeholder.endswith("]"):
                usage = param.metavar  # it has its own brackets
            param.get_usage_pieces = lambda ctx, usage=usage: [usage]
        elif param.is_flag:
            param.metavar = ""
        elif param.metavar is None:
            # An option's placeholder is its choices, a word for its type, or the last word of its name.
            placeholder = "SECONDS" if param.name == "timeout" else METAVARS.get(label.lower())
            last_word = param.opts[0].rpartition("-")[2]
            has_choices = "|" in label
            param.metavar = label if has_choices else placeholder or last_word.upper()
