"""`swarmlet approve`: accept the risks of a held deployment."""

import sys
from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health
from swarmlet.cli.options import DRY_RUN, AcceptRiskOption, DryRunOption, is_interactive
from swarmlet.cli.output import ProgressPrinter, is_machine_readable, print_result, print_text
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.deployments.commands.arguments import resolve_deployment
from swarmlet.features.deployments.commands.deploy_output import format_rehearsal
from swarmlet.features.deployments.commands.watching import Watcher, ask_for_approval, require_success
from swarmlet.features.deployments.endpoints import (
    APPROVE_DEPLOYMENT,
    GET_DEPLOYMENT,
    LIST_DEPLOYMENTS,
    ApprovalRequest,
    DeploymentView,
)
from swarmlet.features.projects.commands.default_stack import DefaultStackArgument
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.model.deployments import DeploymentStatus

app = typer.Typer()


@app.command()
def approve(
    stack: DefaultStackArgument = None,
    number: Annotated[
        int | None, typer.Argument(metavar="N", min=1, help="The deployment. Default: the one that is held.")
    ] = None,
    accept_risk: AcceptRiskOption = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Accept the risks of a held deployment, and watch it.

    On a terminal, it shows the risks and asks. A script names the deployment and each risk. An approval counts for no
    other deployment.
    """
    stack, number = resolve_deployment(stack, number)
    if accept_risk and number is None:
        raise typer.BadParameter("--accept-risk needs the deployment's number, since a newer one may be held by now")
    client = connect()
    view = client.latest.call(GET_DEPLOYMENT, stack, str(number)) if number else _find_held(client, stack)
    path = (stack, str(view.number))
    progress = ProgressPrinter()
    watcher = Watcher(client, stack, view.number, progress)
    watcher.skip_earlier_lines()
    earlier_risk_texts = {risk.text for risk in view.risks}

    if accept_risk:
        client.call(APPROVE_DEPLOYMENT, *path, body=ApprovalRequest(risks=accept_risk))
    elif view.status is not DeploymentStatus.HELD:
        raise ActionFailed(
            "NotHeld", f"deployment {view.number} is not held, but {view.status}: see 'swarmlet history'"
        )
    elif is_interactive() or DRY_RUN.get():
        if view.rehearsal is not None and not is_machine_readable():
            print_text("\n".join(format_rehearsal(stack, view.rehearsal, is_brief=True)))
        ask_for_approval(client, view)

    # If no approval was sent above, the deployment is still held, and `require_success` exits with its risks.
    view = client.latest.call(GET_DEPLOYMENT, *path)
    if detach and view.status is not DeploymentStatus.HELD:
        print_result(view, f"{stack}: deployment {view.number} is approved")
        return
    view = watcher.wait(timeout)
    # An approved deployment is planned again, and the stack may have changed while it was held.
    has_new_risks = any(risk.text not in earlier_risk_texts for risk in view.risks)
    if view.status is DeploymentStatus.HELD and has_new_risks:
        print("the risks have changed since the deployment was held, so they need a new approval", file=sys.stderr)
    require_success(client, view)
    services = client.latest.call(GET_STACK, stack).services
    print_result(view, f"{stack}: deployment {view.number} is {summarize_health(services, progress)}")


def _find_held(client: ApiClient, stack: str) -> DeploymentView:
    for view in client.latest.call(LIST_DEPLOYMENTS, stack):
        if view.status is DeploymentStatus.HELD:
            return view
    raise ActionFailed("NotHeld", f"no deployment of {stack} is held: see 'swarmlet history {stack}'")
