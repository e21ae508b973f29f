"""`swarmlet service rollout`: show and control a service's current rollout."""

from functools import partial
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.services import RolloutRequest
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import PausedAtCanaryStep, wait_converged
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import ProgressPrinter, format_age, print_if_machine_readable, print_result, print_text
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.features.projects.commands.names import resolve_service
from swarmlet.features.stacks.endpoints import CONTROL_ROLLOUT

app = typer.Typer(name="rollout", no_args_is_help=True, help="Show, pause or resume a rollout.")
ServiceArgument = Annotated[
    str,
    typer.Argument(
        metavar="STACK.SERVICE",
        callback=resolve_service,
        help="The service.",
        autocompletion=complete_names(LIST_SERVICES),
    ),
]


@app.command()
def status(service: ServiceArgument) -> None:
    """Show a rollout's progress and what blocks it."""
    view = connect().call(GET_SERVICE, service)
    if print_if_machine_readable(view):
        return
    print(f"service   {view.id}, {view.state}")
    print(f"tasks     {view.ready} of {view.desired} ready, {view.outdated} of an earlier revision")
    rollout = view.rollout
    if rollout is None:
        print("rollout   not started yet")
        return

    kind = "rollback" if rollout.rollback else "rollout"
    print(f"{kind:<9} of revision {rollout.number}, {rollout.state}, started {format_age(rollout.started_at)} ago")
    if rollout.canary_percent is not None:
        print(f"canary    {rollout.canary_percent} %" + (", waiting to be resumed" if rollout.awaits_resume else ""))
    if rollout.reason:
        print_text(f"reason    {rollout.reason}")
    if view.problem:
        print_text(f"problem   {view.problem}")
    for node, why in sorted(view.per_node.items()):
        print_text(f"          {node}: {why}")


@app.command()
def pause(service: ServiceArgument, _dry_run: DryRunOption = False) -> None:
    """Pause a rollout. Replacements in progress finish, and nothing is rolled back."""
    reply = connect().call(CONTROL_ROLLOUT, service, body=RolloutRequest(action=schema.RolloutAction.PAUSE))
    report_rollout(service, reply, "the rollout is paused", detach=True)


@app.command()
def resume(
    service: ServiceArgument,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Resume a paused rollout, or continue to the next canary step."""
    reply = connect().call(CONTROL_ROLLOUT, service, body=RolloutRequest(action=schema.RolloutAction.RESUME))
    progress = ProgressPrinter()
    try:
        report_rollout(service, reply, "the rollout is resumed", "rolled out", timeout, detach=detach)
    except PausedAtCanaryStep as reached:
        percent = reached.rollout.canary_percent
        print_result(
            reached.service,
            f"{service}: {percent} % updated after {progress.elapsed_s:.1f} s, paused at the next canary step",
        )


def report_rollout(
    service: str, reply: WriteReply, begun: str, done: str = "", timeout_s: float | None = None, *, detach: bool
) -> None:
    """Wait for the service to converge and report `done`; with `detach`, report `begun` at once."""
    if detach:
        print_result(reply, f"{service}: {begun}")
        return
    progress = ProgressPrinter()
    view = wait_converged(partial(connect().latest.call, GET_SERVICE, service), timeout_s, progress)
    print_result(view, f"{service}: {done}, {view.ready} of {view.desired} ready after {progress.elapsed_s:.1f} s")
