"""`swarmlet preview`: create and list the clones that users ask for."""

import shlex
from functools import partial
from http import HTTPStatus
from itertools import chain
from typing import Annotated

import typer

from swarmlet.api.schema.stacks import StackView
from swarmlet.cli.arguments import InvalidArgument, build_validated_request, parse_duration_s
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health, wait_converged
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DryRunOption
from swarmlet.cli.output import ProgressPrinter, format_time, print_result, print_warnings
from swarmlet.cli.waiting import DetachOption, TimeoutOption, poll_until_timeout
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed
from swarmlet.features.clones.endpoints import CLONE_STACK, LIST_CLONES, CloneRequest, CloneView
from swarmlet.features.diagnosis.commands.failed_rollouts import diagnose_on_failure
from swarmlet.features.projects.commands.default_stack import LeadingStackArgument, choose_leading_stack
from swarmlet.features.stacks.commands.endpoints_output import format_endpoints
from swarmlet.features.stacks.endpoints import GET_STACK
from swarmlet.model.clones import CloneAllowance
from swarmlet.model.warnings import WarningKind

app = typer.Typer(name="preview", no_args_is_help=True, help="Run isolated copies of a stack, with its data.")


@app.command()
def create(
    stacks: LeadingStackArgument = None,
    *,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the preview.")],
    ttl: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Remove the preview and its volumes after this long, like 3d."),
    ] = None,
    sanitize: Annotated[
        str | None,
        typer.Option(metavar="'SERVICE COMMAND'", help="Remove personal data with this command before routes open."),
    ] = None,
    allow: Annotated[
        list[CloneAllowance] | None,
        typer.Option(help="Give the preview something that it lacks by default. Repeatable."),
    ] = None,
    routes: Annotated[bool, typer.Option(help="Serve the stack's routes under the host names NAME.HOST.")] = True,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Start an isolated copy of a running stack, with its data.

    The preview has one replica of each service, and no outbound network, published ports, schedules, shared networks or
    backups. It stays isolated, and keeps the stack's restrictions, if you deploy to it.
    'swarmlet rm NAME' removes it with its volumes, and so does the cluster if their disk runs full.
    """
    stack = choose_leading_stack(stacks)
    request = build_validated_request(
        CloneRequest,
        name=name,
        ttl_s=None if ttl is None else parse_duration_s(ttl),
        allowances=allow or [],
        has_routes=routes,
        sanitizer=split_service_command(sanitize),
    )
    client = connect()
    progress = ProgressPrinter()
    started = client.call(CLONE_STACK, stack, body=request)

    warnings = list(started.warnings)
    if CloneAllowance.OUTBOUND in request.allowances:
        warnings.append(
            WarningKind.CLONE_WITH_OUTBOUND.describe(
                f"{name} has the credentials of {stack}, and can use them: it may send real mail or payments"
            )
        )
    print_warnings(*warnings)
    if detach:
        print_result(started, f"{name}: being cloned from {stack}; see 'swarmlet preview ls'")
        return

    # A clone first gets its data, and then its services start like those of any deploy.
    wait_until_created(client, name, timeout, progress)
    with diagnose_on_failure(client, name):
        view = wait_converged(partial(fetch_preview, client, name), timeout, progress)
    data = f"with the data of {stack} as of {format_time(started.data_at, 'second')}"
    summary = f"{name}: {summarize_health(view.services, progress)}, {data}"
    print_result(view, chain([summary], format_endpoints(client, view)))


@app.command("ls")
@listing_command
def list_previews() -> None:
    """List the previews of stacks."""
    show_table(
        connect().call(LIST_CLONES),
        "name parent step data=data_at expires=expires_at allowed=allowances remarks=error | author",
        empty="there are no previews: run 'swarmlet preview create STACK NAME'",
        data=lambda view: format_time(view.data_at),
        expires=lambda view: format_time(view.expires_at) if view.expires_at else "never",
        allowed=lambda view: ", ".join(view.allowances),
        remarks=lambda view: "; ".join(filter(None, (view.progress, view.error, view.exceeded_limit, *view.warnings))),
    )


def split_service_command(argument: str | None) -> list[str]:
    """Split an option's `SERVICE COMMAND` into words, as a shell would."""
    try:
        words = shlex.split(argument or "")
    except ValueError as error:
        raise InvalidArgument(argument or "", "a command whose quotes are closed") from error
    if argument is not None and len(words) < 2:
        raise InvalidArgument(argument, "a service and a command, like 'web ./manage.py check'")
    return words


def wait_until_created(client: ApiClient, name: str, timeout_s: float | None, progress: ProgressPrinter) -> CloneView:
    """Wait until a clone has its data. Raises `ActionFailed`.

    This needs no check for stalls, because the leader fails a clone whose step stalls.
    """
    for views in poll_until_timeout(partial(client.latest.call, LIST_CLONES), timeout_s, progress):
        # A clone that is being removed is still listed, but will never be complete.
        view = next((view for view in views if view.name == name and view.step != "removing"), None)
        if view is None:
            raise _explain_removal(name)
        if view.step == "failed":
            cause = ". ".join(filter(None, (view.error, view.exceeded_limit)))
            raise ActionFailed("NotCloned", f"the preview {name} has failed, and will be removed: {cause}")
        if view.step == "created":
            return view
        if view.progress:
            progress.update(view.progress)
    raise ActionFailed("NotCloned", f"the preview {name} is not complete yet: see 'swarmlet preview ls'")


def fetch_preview(client: ApiClient, name: str) -> StackView:
    """Return a new preview's stack. Raises `ActionFailed` if it was removed meanwhile, as when its disk runs full."""
    try:
        return client.latest.call(GET_STACK, name)
    except ApiError as error:
        if error.problem.status != HTTPStatus.NOT_FOUND:
            raise
        raise _explain_removal(name) from error


def _explain_removal(name: str) -> ActionFailed:
    return ActionFailed("NotCloned", f"the preview {name} was removed: see 'swarmlet events {name}'")
