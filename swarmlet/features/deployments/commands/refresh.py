"""`swarmlet restore --into`: replace another stack's data with a sanitized copy."""

from functools import partial

import typer

from swarmlet.api.queries import LossQuery
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health
from swarmlet.cli.losses import confirm_losses
from swarmlet.cli.options import DRY_RUN
from swarmlet.cli.output import ProgressPrinter, format_losses, format_time, print_result
from swarmlet.features.deployments.commands.undo import (
    format_notes,
    print_detached,
    print_dry_run,
    print_remarks,
    wait_for_outcome,
)
from swarmlet.features.deployments.commands.watching import require_success
from swarmlet.features.deployments.endpoints import REFRESH_STACK, RefreshRequest
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.model.deployments import name_saved_data
from swarmlet.model.losses import fingerprint_losses


def refresh(stack: str, request: RefreshRequest, *, detach: bool, timeout_s: float | None, yes: bool) -> None:
    """Show what a refresh would do, ask, and watch it. Raises `SwarmletError` unless the stack becomes healthy."""
    client = connect()
    send = partial(client.call, REFRESH_STACK, stack, body=request)
    reply = send(dry_run=True)
    remarks = [reply.summary, *format_notes(reply)]
    if DRY_RUN.get():
        print_dry_run(reply, [*remarks, *format_losses(reply.lost)])
        raise typer.Exit
    print_remarks(remarks)
    if not reply.is_repeat:
        confirm_losses(reply.lost, f"Replace the data of {stack}?", yes=yes, force=False)
        reply = send(dry_run=False, consent=None if yes else LossQuery(confirmed=fingerprint_losses(reply.lost)))
    if detach:
        print_detached(reply)
        return

    progress = ProgressPrinter()
    view = wait_for_outcome(client, reply, "restore", progress, timeout_s)
    if view.snapshots and view.activated_at:
        command = f"swarmlet restore {stack} --from {name_saved_data(view.number, view.created_at)}"
        print_remarks([f"The replaced data is kept. '{command}' brings it back."])
    require_success(client, view)
    health = summarize_health(client.latest.call(GET_STACK, stack).services, progress)
    data = f"the sanitized data of {request.source} as of {format_time(reply.data_at, 'second')}"
    print_result(reply, f"{stack}: {health}, with {data}")
