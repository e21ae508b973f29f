"""Options of the commands that read a node's configuration file or open a backup."""

from pathlib import Path
from typing import Annotated

import typer

ConfigOption = Annotated[Path, typer.Option("--config", "-c", help="The node's configuration file (TOML).")]
SettingsOption = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override a configuration key, such as api.listen=…. Repeatable."),
]
IdentityOption = Annotated[
    Path | None,
    typer.Option("--identity", "-i", help="The decryption key: an age identity or a voter's node.key."),
]

PlannedConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config", "-c", help="The configuration file to create or reuse.", show_default="/etc/swarmlet/node.toml"
    ),
]
