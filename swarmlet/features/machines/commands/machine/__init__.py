"""`swarmlet machine`: turn servers into nodes, over SSH or through a provider."""

import typer

from swarmlet.features.machines.commands.machine import cloud_init, hosts, listing, reboot

app = typer.Typer(
    name="machine", no_args_is_help=True, help="Set up, list, drain and remove the servers that are nodes."
)
app.add_typer(listing.app)
app.add_typer(hosts.app)
app.add_typer(reboot.app)
app.add_typer(cloud_init.app)
