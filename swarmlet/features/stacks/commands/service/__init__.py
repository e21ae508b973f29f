"""`swarmlet service`: list, scale and restart services.

Commands that change a service wait until it has converged.
"""

from collections.abc import Iterator
from functools import partial
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES, LIST_STACKS
from swarmlet.api.queries import StackQuery
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.services import RestartRequest, ScaleRequest
from swarmlet.cli.arguments import declare_timeout
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import wait_converged, wait_scaled_down
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DRY_RUN, DryRunOption
from swarmlet.cli.output import ProgressPrinter, format_age, is_idle_scheduled_job, is_job, print_document, print_result
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.features.projects.commands.names import resolve_name, resolve_target
from swarmlet.features.stacks.commands.deployed_settings import (
    DeployedSettingsOption,
    fetch_deployed_settings,
    show_settings,
)
from swarmlet.features.stacks.commands.explanations import format_placement_explanation, format_scaling_explanation
from swarmlet.features.stacks.commands.service import rollout
from swarmlet.features.stacks.commands.service.rollout import ServiceArgument, report_rollout
from swarmlet.features.stacks.commands.task_tables import prefix_with_diagnosis
from swarmlet.features.stacks.endpoints import (
    EXPLAIN_SCALING,
    EXPLAIN_SERVICE,
    LIST_SERVICE_REVISIONS,
    LIST_STACK_REVISIONS,
    RESTART_SERVICE,
    SCALE_SERVICE,
)
from swarmlet.model.ids import stack_of

KEYS_SHOWN_MAX = 3

app = typer.Typer(name="service", no_args_is_help=True, help="Manage services.")
app.add_typer(rollout.app)


@app.command("ls")
@listing_command
def list_services(
    stack: Annotated[
        str | None, typer.Argument(help="Show only this stack.", autocompletion=complete_names(LIST_STACKS))
    ] = None,
) -> None:
    """List services with their ready tasks and problems."""
    show_table(
        connect().call(LIST_SERVICES, query=StackQuery(stack=stack)),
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
def inspect(service: ServiceArgument, settings: DeployedSettingsOption = False) -> None:
    """Print a service's state and deployed settings as JSON."""
    client = connect()
    view = client.call(GET_SERVICE, service)
    declared = fetch_deployed_settings(client, [view])
    if settings:
        show_settings(view.stack, declared)
    else:
        print_document({**view.model_dump(exclude_none=True), "config": declared})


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


@app.command()
def restart(
    service: ServiceArgument,
    rolling: Annotated[
        bool, typer.Option("--rolling", help="Replace one task at a time, ignoring update_config.")
    ] = False,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Replace all tasks of a service, following its update_config."""
    reply = connect().call(RESTART_SERVICE, service, body=RestartRequest(rolling=rolling))
    report_rollout(service, reply, "its tasks are being replaced", "restarted", timeout, detach=detach)


@app.command()
@listing_command
def history(
    target: Annotated[
        str,
        typer.Argument(
            metavar="STACK.SERVICE|STACK",
            callback=resolve_target,
            help="A service, or a stack for all its services.",
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES),
        ),
    ],
) -> None:
    """List a service's revisions, newest first."""
    client = connect()
    endpoint = LIST_SERVICE_REVISIONS if "." in target else LIST_STACK_REVISIONS
    show_table(
        client.call(endpoint, target),
        "service revision=number image outcome started=started_at changed reason | *number replicas mode",
        empty=f"no rollout of {target} has started yet",
        revision=lambda item: f"{item.number}{' *' if item.current else ''}",
        started=lambda item: format_age(item.started_at),
        changed=lambda item: (
            ", ".join(item.changed[:KEYS_SHOWN_MAX]) + (", …" if len(item.changed) > KEYS_SHOWN_MAX else "")
        ),
    )


class ServiceExplanation(schema.ScalingView):
    """The output of `swarmlet service explain`: scaling and placement decisions."""

    placement: schema.PlacementExplanation
    """Where the scheduler would place one more task."""


@app.command()
def explain(service: ServiceArgument) -> None:
    """Explain a service's replica count, and where its next task would be placed."""
    client = connect()
    scaling = client.call(EXPLAIN_SCALING, service)
    placement = client.call(EXPLAIN_SERVICE, service)
    print_result(
        ServiceExplanation.from_sources(scaling, placement=placement), _service_lines(client, scaling, placement)
    )


def _service_lines(
    client: ApiClient, view: schema.ScalingView, placement: schema.PlacementExplanation
) -> Iterator[str]:
    declared = client.call(GET_SERVICE, view.service)
    if declared.is_stopped:
        yield f"{view.service} is stopped: run 'swarmlet stack start {view.service}'"
    elif view.autoscaled:
        yield from format_scaling_explanation(view)
    else:
        yield f"{view.service}: {declared.desired} tasks as declared ({declared.mode}); it is not autoscaled"
    yield from format_placement_explanation(placement)
