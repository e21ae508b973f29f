"""`swarmlet stop`, `start` and `restart`."""

from functools import partial
from typing import Annotated, Literal

import typer

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES, LIST_STACKS
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema.stacks import ServiceSelection, StackView
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health, wait_converged, wait_stopped
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, print_result
from swarmlet.cli.targets import is_task_name, require_single_task
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.diagnosis.commands.failed_rollouts import diagnose_on_failure
from swarmlet.features.projects.commands.names import require_own_project, resolve_name
from swarmlet.features.stacks.endpoints import (
    GET_STACK,
    RESTART_SERVICE,
    RESTART_STACK,
    RETRY_TASK,
    START_STACK,
    STOP_STACK,
)

app = typer.Typer()
TargetsArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="STACK|STACK.SERVICE",
        help="A stack, or services of one stack. Default: this directory's project.",
        autocompletion=complete_names(LIST_STACKS, LIST_SERVICES),
    ),
]


@app.command()
def stop(
    targets: TargetsArgument = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Stop a stack or some of its services, dependents first.

    Containers, volumes and published ports are kept. 'swarmlet start' or a deploy starts them again.
    """
    _control("stop", _resolve_targets(targets), detach, timeout)


@app.command()
def start(
    targets: TargetsArgument = None,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Start a stopped stack, or some of its services and their dependencies.

    A service that has exited with status 0, such as a migration, runs again only if you name it.
    """
    _control("start", _resolve_targets(targets), detach, timeout)


@app.command()
def restart(
    targets: TargetsArgument = None,
    rolling: Annotated[
        bool, typer.Option("--rolling", help="Restart the tasks of one service as a deploy does, by its update_config.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="With --rolling: use new containers, and lose the files outside volumes.")
    ] = False,
    yes: YesOption = False,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Stop the containers of a stack or some of its services, and start them again.

    They are down in between. --rolling avoids that for a service that a deploy updates without downtime. If you name a
    failing task, it skips its back-off.
    """
    if force and not rolling:
        raise typer.BadParameter("--force needs --rolling: a plain restart keeps every container")
    names = _resolve_targets(targets)
    client = connect()
    is_single_name = len(names) == 1
    if is_single_name and is_task_name(client, names[0]):
        if rolling:
            raise typer.BadParameter("--rolling restarts a service, and not a task: name it as STACK.SERVICE")
        reply = client.call(RETRY_TASK, require_single_task(client, names[0]).id)
        print_result(reply, f"{names[0]}: retrying; see 'swarmlet ps'")
    elif not rolling:
        _control("restart", names, detach, timeout)
    elif is_single_name and "." in names[0]:
        request = Destruction(RESTART_SERVICE, names[0])
        question = f"Replace the containers of {names[0]}?"
        reply = destroy(client, request, question, yes=yes, force=force, asks_if_lossless=False)
        _follow_rolling_restart(client, names[0], reply, detach, timeout)
    else:
        raise typer.BadParameter("--rolling restarts one service: name it as STACK.SERVICE")


def _follow_rolling_restart(
    client: ApiClient, service: str, reply: WriteReply, detach: bool, timeout_s: float | None
) -> None:
    if detach:
        print_result(reply, f"{service}: its tasks are being replaced")
        return
    progress = ProgressPrinter()
    view = wait_converged(partial(client.latest.call, GET_SERVICE, service), timeout_s, progress)
    print_result(view, f"{service}: restarted, {view.ready} of {view.desired} ready after {progress.elapsed_s:.1f} s")


def _control(
    action: Literal["stop", "start", "restart"], full_names: list[str], detach: bool, timeout_s: float | None
) -> None:
    stack, names = _split_names(full_names)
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


def _resolve_targets(targets: list[str] | None) -> list[str]:
    if not targets:
        return [require_own_project()]
    # Among several names, each is a service.
    return [resolve_name(target, takes_stack=len(targets) == 1) for target in targets]


def _split_names(full_names: list[str]) -> tuple[str, list[str]]:
    """Return the stack, and the names of the chosen services within it."""
    stack = full_names[0].partition(".")[0]
    if full_names == [stack]:
        return stack, []
    if not all(name.startswith(f"{stack}.") for name in full_names):
        raise typer.BadParameter(f"expected one stack, or services of one stack such as {stack}.SERVICE")
    return stack, [name.partition(".")[2] for name in full_names]


def _fetch_services(client: ApiClient, stack: str, services: list[str]) -> StackView:
    view = client.latest.call(GET_STACK, stack)
    return view.model_copy(update={"services": [service for service in view.services if service.id in services]})
