"""`swarmlet image`: the images in the cluster's registry."""

from typing import Annotated

import typer

from swarmlet.cli.commands.image import build, transfers
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table

app = typer.Typer(name="image", no_args_is_help=True, help="Build, push, scan and manage images.")
StackFilter = Annotated[
    str | None,
    typer.Argument(metavar="STACK", help="Only this stack's pushed images.", autocompletion=complete_names("stacks")),
]


@app.command("ls")
@listing_command
def list_images(stack: StackFilter = None) -> None:
    """List pushed images and cached upstream images."""
    show_table(connect().images.list(stack), "name digest")


app.command()(build.build)
app.command()(transfers.push)
