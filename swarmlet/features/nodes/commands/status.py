"""`swarmlet status`: summarize the cluster's health."""

import typer
from pydantic import Field

from swarmlet.cli.connection import connect
from swarmlet.cli.output import print_if_machine_readable, print_text
from swarmlet.features.nodes.endpoints import GET_STATUS
from swarmlet.features.nodes.schema.cluster import StatusView
from swarmlet.features.server_loss.client import fetch_losses
from swarmlet.features.server_loss.schema import StackLossView

LOSSES_SHOWN_MAX = 5

app = typer.Typer()


class StatusReport(StatusView):
    """The result of `swarmlet status`."""

    server_losses: list[StackLossView] = Field(default_factory=list)


@app.command()
def status() -> None:
    """Show the cluster's leader, nodes, tasks and problems, and what the loss of a server would do."""
    client = connect()
    view = StatusReport.from_sources(client.call(GET_STATUS), server_losses=fetch_losses(client))
    if print_if_machine_readable(view):
        return
    print(f"cluster   {view.cluster}, store revision {view.revision}, term {view.term}")
    print(f"peer      {view.node} ({view.role}), version {view.version}, feature level {view.feature_level}")
    print(f"leader    {view.leader or 'none'}")
    print(f"voters    {', '.join(view.voters) or 'none'}")
    print(f"nodes     {view.nodes_alive} of {view.nodes_total} alive")
    print(f"services  {view.services}, tasks {view.tasks_ready} of {view.tasks_desired} ready")
    if view.reboot_activity:
        print_text(f"reboot    in progress, {view.reboot_activity}")
    elif view.needing_reboot:
        print_text(f"reboot    needed on {', '.join(view.needing_reboot)}: run 'swarmlet machine reboot'")
    for loss in view.server_losses[:LOSSES_SHOWN_MAX]:
        print_text(f"outlook   {loss.line}")
    if len(view.server_losses) > LOSSES_SHOWN_MAX:
        print(f"outlook   No other stack fares worse. 'swarmlet status -o json' lists all {len(view.server_losses)}.")
    for problem in view.problems:
        print_text(f"problem   {problem}")
    for note in view.notes:
        print_text(f"note      {note}")
