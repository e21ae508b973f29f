"""Which commands there are, and where. Each is loaded when it is called: loading takes most of them longest.

Each reads from any peer, prints a table or JSON, and exits with 0 only when what was asked is so.
"""

import os
import signal
import sys
from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from inspect import signature
from typing import Annotated, Any, cast

import typer
from typer.core import TyperGroup

import swarmlet
from swarmlet.cli.completion import context_names, mend_zsh_script
from swarmlet.cli.entry import FAILURE_STATUS, USAGE_STATUS
from swarmlet.cli.failures import say_failure, usage_errors_in_one_line
from swarmlet.cli.options import CONTEXT, DRY_RUN
from swarmlet.cli.output import Output, choose
from swarmlet.cli.shared_options import CONTEXT_HELP, add_shared_options, tidy_help
from swarmlet.errors import SwarmletError

PANELS = {
    "What runs": (
        "stacks.deploy", "stacks.plan", "compose.compose_app", "stacks.remove", "services.scale", "services.restart",
        "services.retry", "services.rollout_app", "services.history", "services.rollback", "jobs.job_app",
        "compose.export_app", "secrets.secret_app", "policies.policy_app",
    ),
    "How it is": (
        "diagnose.diagnose",
        "status.status", "services.services", "services.tasks", "logs.logs", "explain.inspect", "explain.explain",
        "explain.trace", "services.top", "services.networks", "ingress.ingress_app", "nodes.proxy", "status.events",
        "stacks.stacks", "deaths.deaths",
    ),
    "Who is told": ("alerts.alerts", "alerts.receiver_app", "alerts.silence_app"),
    "Into a task": (
        "sessions.exec_", "run.run", "sessions.attach", "sessions.debug", "sessions.cp", "sessions.port_forward",
    ),
    "Where it runs": ("nodes.nodes", "nodes.node_app", "nodes.rebalance", "nodes.voters"),
    "Who may use it": (
        "login.login", "login.logout", "access.whoami", "audit.audit", "contexts.context_app", "access.access_app",
        "login.oidc_app",
    ),
    "The cluster": (
        "identity.token_app", "identity.ca_app",
        "certificates.cert_app", "kv.kv_app",
        "backup.backup_app", "host.restore", "host.recover",
    ),
    "This host": (
        "install.init", "install.join", "host.agent", "doctor.doctor", "secrets.config_app",
        "host.version",
    ),
}  # fmt: skip
"""Where the commands are below `commands`, in groups for `swarmlet --help`, in the order in which people come to need
them. A function is a command of its name, and `NAME_app` the commands below `swarmlet NAME`."""
SESSIONS = {"attach", "debug", "exec", "port-forward", "run"}
PLAIN = {*SESSIONS, "agent", "authority", "example", "get", "recover", "restore", "reveal"}
"""Commands that print the same for everybody. All others have `--output`."""
ON_THIS_HOST = {"agent", "compose", "context", "init", "join", "recover", "restore", "version"}
"""Commands that ask no cluster. All others have `--context`."""
OUTPUTS = {(): Output.TABLE, ("-o", "json"): Output.JSON, ("--output", "json"): Output.JSON}
INTERRUPTED_STATUS = 128 + signal.SIGINT
PLACES = {
    place.partition(".")[2].removesuffix("_app").rstrip("_").replace("_", "-"): (panel, place)
    for is_group in (False, True)
    for panel, places in PANELS.items()
    for place in places
    if place.endswith("_app") is is_group
}
"""By the commands' names, groups behind the others."""
HINTS = {
    **dict.fromkeys(("ps", "task"), "`swarmlet tasks`"),
    **dict.fromkeys(("ls", "list", "service"), "`swarmlet services`"),
    "stack": "`swarmlet stacks`",
    **dict.fromkeys(("up", "apply"), "`swarmlet deploy STACK compose.yaml`"),
    "start": "`swarmlet scale STACK.SERVICE 1`",
    "stop": "`swarmlet scale STACK.SERVICE 0`",
    **dict.fromkeys(("down", "rm", "delete"), "`swarmlet remove STACK`"),
    **dict.fromkeys(
        ("update", "edit"),
        "`swarmlet deploy STACK compose.yaml` with the changed file; "
        "`swarmlet inspect STACK --settings` shows what is deployed",
    ),
    "get": "`swarmlet services`, `swarmlet tasks` or `swarmlet nodes`",
    "stats": "`swarmlet top`",
    "describe": "`swarmlet inspect`",
    "info": "`swarmlet status`",
    "drain": "`swarmlet node drain NODE`",
}
"""What people type who know other tools, and what it is called here: hidden commands that name the right one."""
ALIASES = {"network": "networks"}


@cache
def _loaded(name: str) -> Any:
    """As typer makes it of a function, or of a group. Raises `KeyError`."""
    alone = typer.Typer(callback=_options)
    if name in HINTS:
        anything = {"ignore_unknown_options": True, "allow_extra_args": True}
        alone.command(name, hidden=True, add_help_option=False, context_settings=anything)(_hint)
        return typer.main.get_group(alone).commands[name]
    panel, found = PLACES[name][0], _found(name)
    if isinstance(found, typer.Typer):
        alone.add_typer(found, name=name, rich_help_panel=panel)
    else:
        settings = {"allow_interspersed_args": name not in ("exec", "run")}  # there, later options are the program's
        alone.command(name, rich_help_panel=panel, context_settings=settings)(found)
    made: Any = typer.main.get_group(alone).commands[name]
    below = getattr(made, "commands", {})
    is_called = not below or made.invoke_without_command
    for command in (*below.values(), *([made] if is_called else [])):
        has_context = not ON_THIS_HOST & {name, command.name}
        add_shared_options(command, has_output=command.name not in PLAIN, has_context=has_context)
    for command in (made, *below.values()):
        tidy_help(command, typer.Context(command))
    return made


def _found(name: str) -> Any:
    module, _, attribute = PLACES[name][1].partition(".")
    return getattr(import_module(f"swarmlet.cli.commands.{module}"), attribute)


def _without_parser(words: Sequence[str]) -> Callable[[], None] | None:
    """A command of which nothing is said but how it is to print: typer's parser takes longer than most of them."""
    name, output = "".join(words[:1]), OUTPUTS.get(tuple(words[1:]))
    if output is None or name not in PLACES or name in PLAIN or isinstance(found := _found(name), typer.Typer):
        return None
    if any(each.default is each.empty for each in signature(found).parameters.values()):
        return None
    choose(output)
    return cast(Callable[[], None], found)


class Tree(TyperGroup):
    """Whoever asks for a command has it loaded, and whoever lists them all of them: help and completion."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = dict.fromkeys([*PLACES, *HINTS])  # type: ignore[assignment]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        tidy_help(self, ctx)
        if {"--install-completion", "--show-completion"} & {*args}:
            mend_zsh_script()
        with usage_errors_in_one_line(ctx):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        with usage_errors_in_one_line(ctx):
            return super().invoke(ctx)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        name = ALIASES.get(cmd_name, cmd_name)
        return _loaded(name) if name in self.commands else None


def _hint(context: typer.Context) -> None:
    name = str(context.info_name)
    print(f"swarmlet: there is no command '{name}': use {HINTS[name]}", file=sys.stderr)
    raise typer.Exit(USAGE_STATUS)


def _print_version(wanted: bool) -> None:
    if wanted:
        print(swarmlet.__version__)
        raise typer.Exit


def _options(
    _version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
    context: Annotated[
        str | None, typer.Option(metavar="NAME", autocompletion=context_names, help=CONTEXT_HELP)
    ] = None,
) -> None:
    """What may stand before the command."""
    CONTEXT.set(context)
    DRY_RUN.set(False)


app = typer.Typer(
    cls=Tree, callback=_options, no_args_is_help=True, pretty_exceptions_enable=False, help=swarmlet.__doc__
)


def main() -> None:
    """The command's entry: every expected error is a line on standard error, or one for each thing that is wrong."""
    try:
        try:
            (_without_parser(sys.argv[1:]) or app)()
        finally:
            print(end="", flush=True)
    except SwarmletError as error:
        say_failure(error)
        config = sys.modules.get("swarmlet.node.config")  # loaded, if that is where the mistake is
        sys.exit(USAGE_STATUS if config and isinstance(error, config.ConfigError) else FAILURE_STATUS)
    except typer.Exit as ended:  # of a command that ran without the parser
        sys.exit(ended.exit_code)
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED_STATUS)
    except OSError as error:
        # Whoever read our output may have seen enough, as `head` does. Else a disk is full, say.
        if not isinstance(error, BrokenPipeError):
            told = f"{error.filename}: {error.strerror}" if error.filename else error
            print(f"swarmlet: {told}", file=sys.stderr)
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        sys.exit(FAILURE_STATUS)
