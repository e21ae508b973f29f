"""The root of the command tree: top-level commands, global options and error handling.

Each feature names the modules that hold its commands. They are imported only when the command is used, because imports
take most of a command's run time.
"""

import os
import signal
import sys
from functools import cache
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import swarmlet
from swarmlet.cli.completion import complete_context_names
from swarmlet.cli.failures import FAILURE_STATUS, USAGE_STATUS, print_error, usage_errors_in_one_line
from swarmlet.cli.heartbeat import HEARTBEAT
from swarmlet.cli.options import CONTEXT, DRY_RUN
from swarmlet.cli.remedies import REMEDIES
from swarmlet.cli.shared_options import CONTEXT_HELP, add_shared_options, tidy_help
from swarmlet.cli.terminal import escape_output
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.projects.commands.names import suggest_full_names
from swarmlet.main.features import FEATURES, collect_remedies

HELP_GROUPS = {
    "Start here": ("deploy", "adopt", "template", "status", "dashboard"),
    "Deployments": ("plan", "history", "approve", "cancel", "rollback", "restore", "update", "git", "preview"),
    "Stacks": ("ls", "ps", "logs", "exec", "run", "scale", "start", "stop", "restart", "rm", "env", "config", "backup"),
    "Troubleshooting": ("diagnose", "top", "inspect", "explain", "events", "alert"),
    "Parts of a stack": ("service", "task", "job", "image", "volume", "secret", "network"),
    "Cluster": ("machine", "cluster", "context", "auth", "policy", "mcp", "kubernetes"),
    "On a host": ("init", "join", "doctor", "agent", "uninstall"),
}
"""The order and grouping of `swarmlet --help`. A command that is not named here comes last."""
INTERRUPTED_STATUS = 128 + signal.SIGINT

PANELS: dict[str, str] = {}
"""The help group of each command."""
for _group, _names in HELP_GROUPS.items():
    PANELS.update(dict.fromkeys(_names, _group))

MODULES = {"agent": "swarmlet.main.agent_command"}
"""The module that defines each command."""
for _feature in FEATURES:
    MODULES.update(_feature.commands)

REMEDIES.update(collect_remedies())

COMMANDS = [name for name in PANELS | MODULES if name in MODULES]
"""All command names: first those in `HELP_GROUPS`, in that order, and then the others."""


@cache
def load_command(name: str) -> Any:
    """Import a top-level command and add the shared options to it and its subcommands."""
    command = _import_commands(MODULES[name])[name]
    for feature in FEATURES:
        if name in feature.subcommands:
            command.commands |= _import_commands(feature.subcommands[name])
    command.rich_help_panel = PANELS.get(name)
    add_shared_options(command, name)
    return command


def _import_commands(module: str) -> dict[str, Any]:
    """Return by name the commands that a module's `app` adds to the command line."""
    # Mount the app under a temporary parent. A named app then appears as one group, and an unnamed one as its commands.
    parent = typer.Typer(add_completion=False)
    parent.add_typer(import_module(module).app)
    return dict(typer.main.get_group(parent).commands)


class LazyGroup(TyperGroup):
    """A group that loads each command on first use. Help and completion load all of them."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        # Typer takes the names for listings and suggestions from these keys.
        self.commands = dict.fromkeys(COMMANDS)  # type: ignore[assignment]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, printing usage errors as one line."""
        tidy_help(self, ctx)
        with usage_errors_in_one_line(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand, printing usage errors as one line, and control characters as escapes."""
        with escape_output(), usage_errors_in_one_line(ctx, list(ctx.args)), suggest_full_names():
            return super().invoke(ctx)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        """Import and return a top-level command, or None if the name is unknown."""
        return load_command(cmd_name) if cmd_name in COMMANDS else None


def _print_version(requested: bool) -> None:
    if requested:
        print(swarmlet.__version__)
        raise typer.Exit


def _global_options(
    _version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
    context: Annotated[
        str | None, typer.Option(metavar="NAME", autocompletion=complete_context_names, help=CONTEXT_HELP)
    ] = None,
) -> None:
    CONTEXT.set(context)
    DRY_RUN.set(False)
    HEARTBEAT.begin_command()


app = typer.Typer(
    cls=LazyGroup, callback=_global_options, no_args_is_help=True, pretty_exceptions_enable=False, help=swarmlet.__doc__
)


def main() -> None:
    """Run the command line. Expected errors are printed to standard error, one per line, without a traceback."""
    try:
        try:
            app()
        finally:
            print(end="", flush=True)  # flush now, so that a write error is handled below and not at exit
    except SwarmletError as error:
        print_error(error)
        sys.exit(USAGE_STATUS if error.is_usage_error else FAILURE_STATUS)
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED_STATUS)
    except OSError as error:
        # A broken pipe only means that the reader, such as `head`, has seen enough.
        if not isinstance(error, BrokenPipeError):
            message = f"{error.filename}: {error.strerror}" if error.filename else error
            print(escape_unprintable(f"swarmlet: {message}"), file=sys.stderr)
        # Point standard output at /dev/null, or Python's final flush would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        sys.exit(FAILURE_STATUS)
