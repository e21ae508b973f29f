"""`swarmlet config`: manage the configs that services mount."""

import typer

from swarmlet.cli import secret_commands

app = typer.Typer(name="config", no_args_is_help=True, help="Manage configs: files that services mount.")
app.add_typer(secret_commands.app)
