"""`swarmlet update`: list newer images, and deploy them."""

import sys
from http import HTTPStatus
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_SERVICES, LIST_STACKS
from swarmlet.api.queries import StackQuery
from swarmlet.cli.arguments import translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import show_table
from swarmlet.cli.options import AcceptRiskOption, is_interactive
from swarmlet.cli.output import ProgressPrinter, format_age, is_machine_readable, print_result, print_warnings
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.deployments.commands.deploy import watch_deployment
from swarmlet.features.projects.commands.default_stack import AllStacksOption, choose_listed_target
from swarmlet.features.projects.commands.names import require_project, resolve_target
from swarmlet.features.updates.endpoints import (
    APPLY_UPDATES,
    CHECK_UPDATES,
    LIST_UPDATES,
    CheckRequest,
    UpdateRequest,
    UpdateStatus,
    UpdateView,
)
from swarmlet.model.image_versions import UpdateKind
from swarmlet.model.quantities import format_name_list
from swarmlet.model.warnings import WarningKind

CLUSTER_CHECK_AGE_S = 3600.0
"""A listing of all stacks reuses the checks of the last hour."""
FIXES_SHOWN_MAX = 2

app = typer.Typer()


@app.command()
def update(
    target: Annotated[
        str | None,
        typer.Argument(
            metavar="[STACK[.SERVICE]]",
            callback=resolve_target,
            help="Default: this directory's project, or else all stacks.",
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES),
        ),
    ] = None,
    apply: Annotated[bool, typer.Option("--apply", help="Rehearse the updates on a clone, and deploy them.")] = False,
    to: Annotated[
        str | None,
        typer.Option(metavar="KIND|TAG", help="With --apply: digest, patch, minor (the default), major, or a tag."),
    ] = None,
    accept_risk: AcceptRiskOption = None,
    all_stacks: AllStacksOption = False,
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
) -> None:
    """List the newer images of a stack's services, and the vulnerabilities that they fix. --apply deploys them."""
    if not apply and (to or accept_risk):
        raise typer.BadParameter("--to and --accept-risk need --apply")
    if apply and all_stacks:
        raise typer.BadParameter("--apply takes one stack at a time")
    client = connect()
    if not apply:
        _list_updates(client, choose_listed_target(client, target, all_stacks))
        return

    stack, _, service = (target or require_project()).partition(".")
    services = [service] if service else []
    with translate_validation_errors():
        request = UpdateRequest(services=services, to=to or UpdateKind.MINOR, accepted_risks=accept_risk or [])
    client.call(CHECK_UPDATES, stack, body=CheckRequest(services=services, tag=request.to))
    for view in _fetch_updates(client, stack, service):
        if view.status is UpdateStatus.UNKNOWN:
            print_warnings(
                WarningKind.UNKNOWN_UPDATES.describe(f"{_name_services(view)} may have other updates: {view.remark}")
            )

    reply = retry_after_remedies(client, stack, lambda: client.call(APPLY_UPDATES, stack, body=request))
    print_warnings(*reply.warnings)
    if not reply.deployment:
        print_result(reply, f"{stack}: no update up to {request.to} is known; see 'swarmlet update {stack}'")
    elif detach:
        print_result(reply, f"{stack}: deployment {reply.deployment} is {reply.status}")
    else:
        watch_deployment(
            client, stack, reply, ProgressPrinter(), timeout, may_ask=is_interactive(), earlier_losses=None
        )


def _list_updates(client: ApiClient, target: str | None) -> None:
    stack, _, service = (target or "").partition(".")
    if stack:
        _check(client, stack, CheckRequest(services=[service] if service else []))
    else:
        for view in client.call(LIST_STACKS):
            _check(client, view.name, CheckRequest(age_s_max=CLUSTER_CHECK_AGE_S))
        if not is_machine_readable():
            print("note: this reuses the checks of the last hour; name a stack to check it now", file=sys.stderr)

    views = _fetch_updates(client, stack, service)
    show_table(
        views,
        "services current available=target kind age=built_at fixes status remark",
        empty="the last check found no newer image",
        services=_name_services,
        available=lambda view: view.target or "-",
        age=lambda view: format_age(view.built_at),
        fixes=_format_fixes,
    )
    if any(view.can_apply and view.status is UpdateStatus.AVAILABLE for view in views) and not is_machine_readable():
        command = f"swarmlet update {target or 'STACK'} --apply"
        exceptions = "major versions and pre-releases, which need --to"
        print(f"'{command}' rehearses and deploys all but {exceptions}.", file=sys.stderr)


def _check(client: ApiClient, stack: str, request: CheckRequest) -> None:
    """Have the registries asked. A viewer gets the last check's results instead, and a clone has no updates."""
    try:
        client.call(CHECK_UPDATES, stack, body=request)
    except ApiError as error:
        is_one_of_all = bool(request.age_s_max) and error.problem.status == HTTPStatus.CONFLICT
        if error.problem.status != HTTPStatus.FORBIDDEN and not is_one_of_all:
            raise


def _fetch_updates(client: ApiClient, stack: str, service: str) -> list[UpdateView]:
    """Return the updates that are not done."""
    views = client.latest.call(LIST_UPDATES, query=StackQuery(stack=stack or None))
    open_views = [view for view in views if view.status is not UpdateStatus.DONE]
    # A row without services is about the whole stack.
    return [view for view in open_views if not service or not view.services or service in view.services]


def _name_services(view: UpdateView) -> str:
    return f"{view.stack}.{','.join(view.services)}" if view.services else view.stack


def _format_fixes(view: UpdateView) -> str:
    if view.fixes is None:
        return "scanning" if view.is_scanning else "not scanned"
    return format_name_list(view.fixes, FIXES_SHOWN_MAX) or "none"
