"""`swarmlet uninstall`: remove swarmlet from this host."""

import os
import sys
from contextlib import suppress
from typing import Annotated

import typer

from swarmlet._util.platform import require_agent_platform
from swarmlet.cli.options import DryRunOption, YesOption, confirm, is_interactive
from swarmlet.errors import ActionFailed

app = typer.Typer()


@app.command()
def uninstall(
    purge: Annotated[
        bool, typer.Option("--purge", help="Also delete the volumes, images, cluster state and configuration.")
    ] = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Remove swarmlet from this host, and keep its data.

    This stops the agent and removes the host's tasks, units, firewall rules, routes and networks, and the program.
    Drain the node first: its tasks and volumes are not moved.
    """
    require_agent_platform()
    if os.geteuid() != 0:
        raise ActionFailed("NeedsRoot", "uninstalling needs root: run 'sudo swarmlet uninstall'")
    from swarmlet.features.machines.install.removal import is_installed, locate_data, uninstall_host

    data = locate_data()
    if not is_installed(data):
        print("There is nothing to uninstall on this host.")
        return
    directories_to_delete = data.purgeable() if purge else []
    print(f"This removes the agent, its tasks and its networks from {os.uname().nodename}.")
    for directory in data.existing():
        keep_reason = ", because it is not named after swarmlet" if purge else ""
        print(
            f"It deletes {directory}." if directory in directories_to_delete else f"It keeps {directory}{keep_reason}."
        )
    sys.stdout.flush()
    if dry_run:
        return
    if not (yes or is_interactive()):
        raise ActionFailed("NotConfirmed", "nothing was changed: pass --yes, because there is no terminal to ask on")
    confirm(
        "Uninstall swarmlet and delete its data?" if directories_to_delete else "Uninstall swarmlet?",
        yes,
        in_cluster=False,
    )
    uninstall_host(data, purge, _report)
    _report("uninstalled")


def _report(step: str) -> None:
    with suppress(OSError):  # keep uninstalling even if the SSH session or terminal has closed
        print(step, flush=True)
