"""`swarmlet cancel`: stop a deployment that has not ended."""

from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import ProgressPrinter, print_result
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.deployments.commands.arguments import resolve_deployment
from swarmlet.features.deployments.commands.watching import Watcher, require_success
from swarmlet.features.deployments.endpoints import CANCEL_DEPLOYMENT, LIST_DEPLOYMENTS
from swarmlet.features.projects.commands.default_stack import DefaultStackArgument
from swarmlet.model.deployments import DeploymentStatus

app = typer.Typer()


@app.command()
def cancel(
    stack: DefaultStackArgument = None,
    number: Annotated[
        int | None, typer.Argument(metavar="N", min=1, help="The deployment. Default: the newest that has not ended.")
    ] = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Stop a deployment. One that has begun to roll out is rolled back, with its data only if that loses nothing."""
    stack, number = resolve_deployment(stack, number)
    client = connect()
    number = number or _find_unfinished(client, stack)
    watcher = Watcher(client, stack, number, ProgressPrinter())
    watcher.skip_earlier_lines()
    reply = client.call(CANCEL_DEPLOYMENT, stack, str(number))
    if detach:
        print_result(reply, f"{stack}: cancelling deployment {number}")
        return
    view = watcher.wait(timeout)
    if view.status not in (DeploymentStatus.CANCELLED, DeploymentStatus.ROLLED_BACK):
        require_success(client, view)
    print_result(view, [f"{stack}: deployment {number} is {view.status}", *view.notes])


def _find_unfinished(client: ApiClient, stack: str) -> int:
    for view in client.latest.call(LIST_DEPLOYMENTS, stack):
        if not view.ended_at:
            return view.number
    raise ActionFailed("NothingToCancel", f"all deployments of {stack} have ended: see 'swarmlet history {stack}'")
