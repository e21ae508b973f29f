"""`swarmlet rollback`: return a stack or one service to the code of an earlier deployment."""

from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_STACKS
from swarmlet.cli.arguments import build_validated_request
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health
from swarmlet.cli.options import AcceptRiskOption, DryRunOption
from swarmlet.cli.output import ProgressPrinter, print_result
from swarmlet.cli.plan_output import format_risks
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.features.deployments.commands.undo import (
    format_notes,
    print_detached,
    print_dry_run,
    print_remarks,
    print_repeat,
    wait_for_outcome,
)
from swarmlet.features.deployments.commands.watching import require_success
from swarmlet.features.deployments.endpoints import ROLL_BACK_STACK, StackRollbackRequest
from swarmlet.features.projects.commands.names import require_own_project, resolve_target
from swarmlet.features.stacks.endpoints import GET_STACK

app = typer.Typer()


@app.command()
def rollback(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="STACK|STACK.SERVICE",
            callback=resolve_target,
            help="A stack, or one of its services. Default: this directory's stack.",
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES),
        ),
    ] = None,
    to: Annotated[
        int | None,
        typer.Option("--to", metavar="N", min=1, help="A deployment from 'history'. Default: the last healthy one."),
    ] = None,
    accept_risk: AcceptRiskOption = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    dry_run: DryRunOption = False,
) -> None:
    """Return to the code of an earlier deployment, and keep the data.

    Migrations are neither undone nor run again: 'swarmlet restore' returns the data too. A rollout in progress is
    abandoned. Repeating the command changes nothing.
    """
    target = target or require_own_project()
    stack, _, service = target.partition(".")
    request = build_validated_request(StackRollbackRequest, to=to, service=service, accepted_risks=accept_risk or [])
    client = connect()
    progress = ProgressPrinter()
    reply = retry_after_remedies(client, stack, lambda: client.call(ROLL_BACK_STACK, stack, body=request))
    remarks = [reply.summary, *format_risks(reply.risks), *format_notes(reply)]
    if dry_run:
        print_dry_run(reply, remarks)
        return
    print_remarks(remarks)
    if detach:
        print_detached(reply)
        return

    view = wait_for_outcome(client, reply, "rollback", progress, timeout)
    require_success(client, view)
    if reply.is_repeat:
        print_repeat(reply, view)
        return
    services = client.latest.call(GET_STACK, stack).services
    print_result(reply, f"{target}: back to deployment {reply.to}, {summarize_health(services, progress)}")
