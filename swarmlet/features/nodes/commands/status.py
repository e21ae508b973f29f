"""`swarmlet status`: summarize the cluster's health."""

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.output import print_if_machine_readable, print_text
from swarmlet.features.nodes.endpoints import GET_STATUS

app = typer.Typer()


@app.command()
def status() -> None:
    """Show the cluster's leader, nodes, tasks and problems."""
    view = connect().call(GET_STATUS)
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
    for problem in view.problems:
        print_text(f"problem   {problem}")
