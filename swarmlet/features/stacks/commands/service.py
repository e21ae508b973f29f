"""`swarmlet service`: list services, and pause or resume their rollouts."""

from functools import partial
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES
from swarmlet.api.queries import StackQuery
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.services import RolloutRequest
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import PausedAtCanaryStep, wait_converged
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import (
    ProgressPrinter,
    is_idle_scheduled_job,
    print_result,
)
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.features.projects.commands.default_stack import AllStacksOption, StackFilterArgument, choose_listed_target
from swarmlet.features.projects.commands.names import resolve_service
from swarmlet.features.stacks.commands.task_tables import prefix_with_diagnosis
from swarmlet.features.stacks.endpoints import CONTROL_ROLLOUT

app = typer.Typer(name="service", no_args_is_help=True, help="List services, and pause or resume their rollouts.")
ServiceArgument = Annotated[
    str,
    typer.Argument(
        metavar="STACK.SERVICE",
        callback=resolve_service,
        help="The service.",
        autocompletion=complete_names(LIST_SERVICES),
    ),
]


@app.command("ls")
@listing_command
def list_services(
    stack: StackFilterArgument = None,
    all_stacks: AllStacksOption = False,
) -> None:
    """List services with their ready tasks and problems."""
    client = connect()
    stack = choose_listed_target(client, stack, all_stacks)
    show_table(
        client.call(LIST_SERVICES, query=StackQuery(stack=stack)),
        "service=id state=status ready mode image endpoints problem | updated outdated revision digest",
        empty="no service is deployed: run 'swarmlet deploy STACK -f compose.yaml'",
        ready=lambda service: "" if is_idle_scheduled_job(service) else f"{service.ready}/{service.desired}",
        image=lambda service: service.image.partition("@")[0],
        digest=lambda service: service.image.partition("@")[2],
        endpoints=lambda service: " ".join([*service.urls, *map(str, service.ports)]),
        problem=_format_problem,
    )


def _format_problem(service: schema.ServiceView) -> str:
    problem = prefix_with_diagnosis(service.verdict, service.problem)
    node_reasons = [f"{node}: {reason}" for node, reason in sorted(service.per_node.items())]
    return "; ".join([problem, *node_reasons])


@app.command()
def pause(service: ServiceArgument, _dry_run: DryRunOption = False) -> None:
    """Pause a rollout. Replacements in progress finish, and nothing is rolled back."""
    reply = connect().call(CONTROL_ROLLOUT, service, body=RolloutRequest(action=schema.RolloutAction.PAUSE))
    print_result(reply, f"{service}: the rollout is paused")


@app.command()
def resume(
    service: ServiceArgument,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Resume a paused rollout, or continue to the next canary step."""
    client = connect()
    reply = client.call(CONTROL_ROLLOUT, service, body=RolloutRequest(action=schema.RolloutAction.RESUME))
    if detach:
        print_result(reply, f"{service}: the rollout is resumed")
        return

    progress = ProgressPrinter()
    try:
        view = wait_converged(partial(client.latest.call, GET_SERVICE, service), timeout, progress)
    except PausedAtCanaryStep as reached:
        percent = reached.rollout.canary_percent
        print_result(
            reached.service,
            f"{service}: {percent} % updated after {progress.elapsed_s:.1f} s, paused at the next canary step",
        )
        return
    print_result(view, f"{service}: rolled out, {view.ready} of {view.desired} ready after {progress.elapsed_s:.1f} s")
