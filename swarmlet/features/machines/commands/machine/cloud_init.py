"""`swarmlet machine cloud-init`: print user data with which new servers join by themselves."""

from pathlib import Path
from typing import Annotated

import typer

from swarmlet.cli.arguments import parse_duration_s, translate_validation_errors
from swarmlet.cli.connection import connect
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.terminal import print_exact
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.endpoints import GET_RELEASES
from swarmlet.features.nodes.endpoints import CREATE_JOIN_TOKEN

app = typer.Typer()


@app.command("cloud-init")
def print_user_data(
    ttl: Annotated[str, typer.Option(metavar="DURATION", help="The lifetime of the join token.")] = "1h",
    uses: Annotated[int, typer.Option(help="Number of servers that can join with the document.")] = 1,
    release: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="A release archive to upload, if the cluster has none yet."),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Print a cloud-init document that installs swarmlet on a new server and joins it as a worker.

    The document contains a new join token, so keep it secret. Nodes are named after their hostnames.
    """
    from swarmlet.features.machines.bootstrap.script import render_user_data
    from swarmlet.features.machines.release import read_release
    from swarmlet.features.machines.release.upload import upload_release
    from swarmlet.features.nodes.schema.identity import JoinTokenRequest

    with translate_validation_errors():
        request = JoinTokenRequest(ttl_s=parse_duration_s(ttl), uses=uses)
    client = connect()
    archive = read_release(release) if release else None
    current = client.call(GET_RELEASES).current
    if archive is None and current is None:
        raise ActionFailed("NoRelease", "the cluster stores no release: pass --release with its nodes' archive")
    if archive is not None and not dry_run:
        current = upload_release(client, archive, make_current=True)
    created = client.call(CREATE_JOIN_TOKEN, body=request)  # a dry run exits the command here
    assert current is not None
    print_exact(render_user_data(created.token, created.addresses, current))
