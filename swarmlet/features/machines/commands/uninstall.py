"""`swarmlet uninstall`: remove swarmlet from this host."""

import os
from contextlib import suppress
from typing import Annotated

import typer

from swarmlet._util.platform import require_agent_platform
from swarmlet.cli.losses import ForceOption, confirm_losses
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.errors import ActionFailed
from swarmlet.model.losses import Loss, LossKind

app = typer.Typer()


@app.command()
def uninstall(
    purge: Annotated[
        bool, typer.Option("--purge", help="Also delete the volumes, images, cluster state and configuration.")
    ] = False,
    yes: YesOption = False,
    force: ForceOption = False,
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
    for directory in data.existing():
        if directory not in directories_to_delete:
            keep_reason = ", because it is not named after swarmlet" if purge else ""
            print(f"It keeps {directory}{keep_reason}.", flush=True)
    host = os.uname().nodename
    text = f"The agent, its tasks and its networks are removed from {host}."
    losses = [Loss(kind=LossKind.NODE, subject=host, text=text), *map(data.describe_loss, directories_to_delete)]
    confirm_losses(losses, "Uninstall swarmlet?", yes=yes, force=force, in_cluster=False)
    if dry_run:
        return
    uninstall_host(data, purge, _report)
    _report("uninstalled")


def _report(step: str) -> None:
    with suppress(OSError):  # keep uninstalling even if the SSH session or terminal has closed
        print(step, flush=True)
