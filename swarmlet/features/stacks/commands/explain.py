"""`swarmlet explain`: the decisions of the autoscaler, the rollout and the scheduler."""

from collections.abc import Iterator
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES, LIST_TASKS
from swarmlet.api.schema import services as schema
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.output import print_result
from swarmlet.cli.targets import is_task_name, require_single_task
from swarmlet.features.projects.commands.names import resolve_service
from swarmlet.features.stacks.commands.explanations import (
    format_placement_explanation,
    format_rollout_explanation,
    format_scaling_explanation,
)
from swarmlet.features.stacks.endpoints import EXPLAIN_SCALING, EXPLAIN_SERVICE, EXPLAIN_TASK

app = typer.Typer()


class ServiceExplanation(schema.ScalingView):
    """The scaling, rollout and placement decisions for a service."""

    rollout: schema.RolloutView | None
    problem: str
    """The reason why the service or its rollout makes no progress, or empty."""
    placement: schema.PlacementExplanation
    """Where the scheduler would place one more task."""


@app.command()
def explain(
    target: Annotated[
        str,
        typer.Argument(
            metavar="STACK.SERVICE|TASK",
            callback=resolve_service,
            help="A service, or a task as 'swarmlet ps' shows it.",
            autocompletion=complete_names(LIST_SERVICES, LIST_TASKS),
        ),
    ],
) -> None:
    """Explain a service's replica count, rollout and placement, or why a task is on its node."""
    client = connect()
    if is_task_name(client, target):
        placement = client.call(EXPLAIN_TASK, require_single_task(client, target).id)
        print_result(placement, format_placement_explanation(placement))
        return

    scaling = client.call(EXPLAIN_SCALING, target)
    placement = client.call(EXPLAIN_SERVICE, target)
    service = client.call(GET_SERVICE, target)
    explanation = ServiceExplanation.from_sources(
        scaling, rollout=service.rollout, problem=service.problem, placement=placement
    )
    print_result(explanation, _format_service(service, explanation))


def _format_service(service: schema.ServiceView, explanation: ServiceExplanation) -> Iterator[str]:
    if service.is_stopped:
        yield f"{service.id} is stopped: run 'swarmlet start {service.id}'"
    elif explanation.autoscaled:
        yield from format_scaling_explanation(explanation)
    else:
        yield f"{service.id}: {service.desired} tasks as declared ({service.mode}); it is not autoscaled"
    yield from format_rollout_explanation(service)
    yield from format_placement_explanation(explanation.placement)
