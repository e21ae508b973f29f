"""`swarmlet stack stop`, `start` and `restart`."""

from functools import partial
from typing import Annotated, Literal

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_STACKS
from swarmlet.api.schema.stacks import ServiceSelection, StackView
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health, wait_converged, wait_stopped
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import ProgressPrinter, print_result
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.diagnosis.commands.failed_rollouts import diagnose_on_failure
from swarmlet.features.projects.commands.names import require_project, resolve_name
from swarmlet.features.stacks.endpoints import GET_STACK, RESTART_STACK, START_STACK, STOP_STACK

TargetsArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="STACK|STACK.SERVICE",
        help="A stack, or services of one stack. Default: this directory's project.",
        autocompletion=complete_names(LIST_STACKS, LIST_SERVICES),
    ),
]


def stop(
    targets: TargetsArgument = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Stop a stack or some of its services, dependents first.

    Replica counts, volumes and published ports are kept. 'swarmlet stack start' or a deploy starts them again.
    """
    _control("stop", targets, detach, timeout)


def start(
    targets: TargetsArgument = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Start a stopped stack, or some of its services and their dependencies.

    A service that has exited with status 0, such as a migration, runs again only if you name it.
    """
    _control("start", targets, detach, timeout)


def restart(
    targets: TargetsArgument = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Stop a stack or some of its services, and start them again.

    They are down in between. To replace a service's tasks without downtime, use 'swarmlet service restart'.
    """
    _control("restart", targets, detach, timeout)


def _control(
    action: Literal["stop", "start", "restart"], targets: list[str] | None, detach: bool, timeout_s: float | None
) -> None:
    stack, names = _parse_targets(targets)
    client = connect()
    progress = ProgressPrinter()
    endpoint = {"stop": STOP_STACK, "start": START_STACK, "restart": RESTART_STACK}[action]
    reply = client.call(endpoint, stack, body=ServiceSelection(services=names))
    subject = ", ".join(reply.services) if names else stack
    if detach:
        print_result(reply, f"{subject}: {action} committed")
        return

    poll = partial(_fetch_services, client, stack, reply.services)
    if action == "stop":
        wait_stopped(client, stack, reply.services, timeout_s, progress)
        view = poll()
        if problems := [f"{service.id} {service.problem}" for service in view.services if service.problem]:
            raise ActionFailed("NotStopped", "; ".join(problems))
        print_result(view, f"{subject}: stopped after {progress.elapsed_s:.1f} s")
        return

    with diagnose_on_failure(client, stack):
        view = wait_converged(poll, timeout_s, progress)
    print_result(view, f"{subject}: {summarize_health(view.services, progress)}")


def _parse_targets(targets: list[str] | None) -> tuple[str, list[str]]:
    """Return the stack, and the names of the chosen services within it."""
    full_names = [resolve_name(target, takes_stack=True) for target in targets or ()]
    if not full_names:
        full_names = [require_project()]
    stack = full_names[0].partition(".")[0]
    if full_names == [stack]:
        return stack, []
    if not all(name.startswith(f"{stack}.") for name in full_names):
        raise typer.BadParameter(f"expected one stack, or services of one stack such as {stack}.SERVICE")
    return stack, [name.partition(".")[2] for name in full_names]


def _fetch_services(client: ApiClient, stack: str, services: list[str]) -> StackView:
    view = client.latest.call(GET_STACK, stack)
    return view.model_copy(update={"services": [service for service in view.services if service.id in services]})
