"""`swarmlet scale`: set replica counts, and wait until the services have converged."""

from functools import partial
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES
from swarmlet.api.schema.services import ScaleRequest
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import wait_converged, wait_scaled_down
from swarmlet.cli.options import DRY_RUN, DryRunOption
from swarmlet.cli.output import ProgressPrinter, print_result
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.features.projects.commands.names import resolve_name
from swarmlet.features.stacks.endpoints import (
    SCALE_SERVICE,
)

app = typer.Typer()


@app.command()
def scale(
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="STACK.SERVICE=REPLICAS",
            help="A service and its number of replicas; 0 stops all. For one service, a space can replace the '='.",
            autocompletion=complete_names(LIST_SERVICES),
        ),
    ],
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Set the number of replicas of one or more services, until the next deployment."""
    counts = _parse_replica_counts(targets)
    if len(counts) > 1 and DRY_RUN.get():
        raise typer.BadParameter("--dry-run previews one service at a time")

    client = connect()
    progress = ProgressPrinter()
    replies = []
    for service, replicas in counts.items():
        replies.append(client.call(SCALE_SERVICE, service, body=ScaleRequest(replicas=replicas)))
    if detach:
        lines = [f"{service}: committed, {replicas} replicas" for service, replicas in counts.items()]
        print_result(replies if len(replies) > 1 else replies[0], lines)
        return

    views = []
    lines = []
    for service, replicas in counts.items():
        poll = partial(client.latest.call, GET_SERVICE, service)
        view = wait_converged(poll, timeout, progress)
        wait_scaled_down(client, service, timeout, progress)
        views.append(view)
        lines.append(f"{service}: {view.ready} of {replicas} replicas ready after {progress.elapsed_s:.1f} s")
    print_result(views if len(views) > 1 else views[0], lines)


def _parse_replica_counts(arguments: list[str]) -> dict[str, int]:
    """Parse `SERVICE=N…` or `SERVICE N` into replica counts by service."""
    if len(arguments) == 2 and not any("=" in argument for argument in arguments):
        arguments = ["=".join(arguments)]
    counts = {}
    for argument in arguments:
        service, equals, replicas = argument.partition("=")
        if not (service and equals):
            raise typer.BadParameter(f"expected STACK.SERVICE=REPLICAS, got '{argument}'")
        if not replicas.isdecimal():
            raise typer.BadParameter("expected an integer of 0 or more", param_hint="'REPLICAS'")
        counts[resolve_name(service)] = int(replicas)
    return counts
