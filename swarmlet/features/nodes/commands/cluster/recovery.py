"""`swarmlet cluster recover`, which works on the data directory of a stopped agent."""

import sys
from collections.abc import Sequence
from typing import Annotated

import typer

from swarmlet.cli.config_options import ConfigOption, SettingsOption
from swarmlet.errors import ActionFailed

app = typer.Typer()


@app.command()
def recover(
    config: ConfigOption,
    survivor: Annotated[
        bool, typer.Option("--survivor", help="After a permanent loss of quorum: continue from this node's state.")
    ] = False,
    discard: Annotated[
        bool, typer.Option("--discard", help="Set this node's damaged log aside and fetch it from its peers.")
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="Apply the recovery. Without this, only report the findings.")
    ] = False,
    settings: SettingsOption = None,
) -> None:
    """Recover from a lost quorum or a damaged Raft log.

    Stop the node's agent first.
    """
    from swarmlet.cluster.recovery.recover import discard_damaged_log, recover_from_survivor
    from swarmlet.migrations.directory import load_config

    def show_and_confirm(findings: Sequence[str]) -> bool:
        """Print what the recovery found, and return whether it may change the data directory."""
        print(*findings, sep="\n", file=sys.stderr)
        return yes

    if survivor == discard:  # both options or neither
        message = "pass either --survivor (the quorum is lost) or --discard (this node's log is damaged)"
        raise ActionFailed("ChooseOne", message)
    node_config = load_config(config, settings or [])
    if discard:
        old_log = discard_damaged_log(node_config, show_and_confirm)
        success_message = f"the old log is kept in {old_log}; start the agent to fetch the log from its peers"
    else:
        recover_from_survivor(node_config, show_and_confirm)
        success_message = (
            "this node is the only voter now: start its agent; the other surviving nodes rejoin automatically"
        )
    if not yes:
        message = "nothing was changed: review the output above, then repeat the command with --yes"
        raise ActionFailed("NotConfirmed", message)
    print(success_message)
