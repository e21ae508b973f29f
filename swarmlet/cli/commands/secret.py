"""`swarmlet secret`: manage the secrets that services mount."""

import typer

from swarmlet.cli import secret_commands

app = typer.Typer(name="secret", no_args_is_help=True, help="Manage secrets.")
app.add_typer(secret_commands.app)
