"""`swarmlet mcp`."""

import os
from importlib.util import find_spec
from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.errors import ActionFailed
from swarmlet.features.access.endpoints import WHOAMI
from swarmlet.features.deployments.commands.arguments import MCP_VARIABLE

app = typer.Typer()


@app.command()
def mcp(
    write: Annotated[bool, typer.Option("--write", help="Also offer clone, rehearse, deploy and rollback.")] = False,
    clones_only: Annotated[
        bool, typer.Option("--clones-only", help="With --write: deploy and roll back only clones.")
    ] = False,
) -> None:
    """Serve tools for a coding agent on standard input and output.

    It speaks the Model Context Protocol, and is read-only by default. Run it in the project's directory, with a token
    from 'swarmlet auth token'.
    """
    if clones_only and not write:
        raise typer.BadParameter("--clones-only needs --write")
    if find_spec("mcp") is None:
        raise ActionFailed("NoMcp", "the package mcp is missing: install swarmlet with its extra, 'swarmlet[mcp]'")
    client = connect()
    name = client.call(WHOAMI).name
    if not name.startswith("token:"):
        remedy = "set SWARMLET_TOKEN to the output of 'swarmlet auth token agent --role deployer --stack STACK'"
        raise ActionFailed("NoToken", f"a coding agent must not act as {name}: {remedy}")
    from swarmlet.features.mcp.commands.tools import build_server

    os.environ[MCP_VARIABLE] = "1"  # the tools' commands inherit it
    build_server(client, writes=write, clones_only=clones_only).run("stdio")
