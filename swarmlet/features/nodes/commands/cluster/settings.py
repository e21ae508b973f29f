"""`swarmlet cluster settings`: list and change the settings that apply to all nodes."""

from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import print_result
from swarmlet.errors import ActionFailed, quote_for_message
from swarmlet.features.nodes.endpoints import CHANGE_SETTINGS, LIST_SETTINGS
from swarmlet.features.nodes.schema.settings import SettingsChange

app = typer.Typer(name="settings", no_args_is_help=True, help="List and change the settings of all nodes.")


@app.command("ls")
@listing_command
def list_settings() -> None:
    """List the cluster's settings with their values and defaults."""
    show_table(connect().call(LIST_SETTINGS), "key value default description | set=is_set")


@app.command("set")
def set_values(
    assignments: Annotated[
        list[str], typer.Argument(metavar="KEY=VALUE", help="A TOML value, or a string without quotes.")
    ],
    _dry_run: DryRunOption = False,
) -> None:
    """Change settings on all nodes, without a restart.

    Setting ingress.acme.email enables Let's Encrypt, and accepts its terms of service.
    """
    values: dict[str, str | None] = {}
    for assignment in assignments:
        key, equals, value = assignment.partition("=")
        if not equals:
            message = f"{quote_for_message(key)} has no value: expected KEY=VALUE, like scheduling.observation=10s"
            raise ActionFailed("BadOption", message)
        values[key.strip()] = value
    print_result(
        connect().call(CHANGE_SETTINGS, body=SettingsChange(values=values)), f"set for all nodes: {', '.join(values)}"
    )


@app.command()
def unset(
    keys: Annotated[list[str], typer.Argument(metavar="KEY", help="A key from 'swarmlet cluster settings ls'.")],
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Return settings to their defaults on all nodes."""
    request = SettingsChange(values=dict.fromkeys(keys))  # the value None asks for the default
    question = f"Return {', '.join(keys)} to the default on all nodes?"
    reply = destroy(connect(), Destruction(CHANGE_SETTINGS, body=request), question, yes=yes)
    print_result(reply, f"at the default for all nodes: {', '.join(keys)}")
