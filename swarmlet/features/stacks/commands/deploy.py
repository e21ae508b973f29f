"""`swarmlet deploy`: create or update a stack from Compose files."""

import re
import sys
from functools import partial
from itertools import chain
from typing import Annotated

import typer

from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import summarize_health, wait_converged
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption
from swarmlet.cli.output import ProgressPrinter, is_machine_readable, print_result
from swarmlet.cli.plan_output import format_volume_changes
from swarmlet.cli.remedies import retry_after_remedies
from swarmlet.cli.waiting import DetachOption, TimeoutOption
from swarmlet.client import ApiClient
from swarmlet.client.blocking import limit_slow_responses
from swarmlet.features.diagnosis.commands.failed_rollouts import diagnose_on_failure
from swarmlet.features.projects.commands.compose_files import (
    FilesOption,
    ProfilesOption,
    ProjectArgument,
    build_encrypted_deploy_request,
)
from swarmlet.features.revisions.commands import report_stack_rollback, wait_until_started
from swarmlet.features.stacks.commands.deploy_output import confirm_removals, format_endpoints, summarize_changes
from swarmlet.features.stacks.commands.images.build_step import (
    NoBuildOption,
    PullOption,
    RemoteOption,
    with_built_images,
)
from swarmlet.features.stacks.commands.sent_paths import (
    deploy_with_uploads,
    report_conflicts_on_failure,
    report_deliveries,
)
from swarmlet.features.stacks.commands.variables import read_project
from swarmlet.features.stacks.endpoints import GET_STACK

app = typer.Typer()


@app.command()
def deploy(
    stack: ProjectArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    remote: RemoteOption = False,
    no_build: NoBuildOption = False,
    pull: PullOption = False,
    no_start: Annotated[
        bool, typer.Option("--no-start", help="Start no service that is new or stopped. Running ones are updated.")
    ] = False,
    snapshot: Annotated[
        bool | None,
        typer.Option(
            "--snapshot/--no-snapshot",
            show_default=False,
            help="Snapshot all volumes first, or none. Default: btrfs and small databases, if data may change.",
        ),
    ] = None,
    rehearse: Annotated[
        bool, typer.Option("--rehearse", help="Try the release on a clone of the stack, and leave the stack as it is.")
    ] = False,
    check: Annotated[
        str | None, typer.Option(metavar="'SERVICE COMMAND'", help="With --rehearse: a command that must succeed.")
    ] = None,
    apply: Annotated[
        bool, typer.Option("--apply", help="With --rehearse: deploy the rehearsed images if they have passed.")
    ] = False,
    commit: Annotated[str, typer.Option(metavar="HASH", help="Record this Git commit in the stack's history.")] = "",
    detach: DetachOption = False,
    timeout: TimeoutOption = None,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Create or update a stack from Compose files.

    Builds the images whose sources have changed, changes only the services that differ, and waits until they are
    healthy. Without arguments it deploys ./compose.yaml under Compose's project name. On a terminal, it asks
    before it removes a service. If it fails, the whole stack is rolled back.

    A rehearsal exits with 1 if the release fails, and with 3 if it works but a rollback without data may not.
    """
    if (check is not None or apply) and not rehearse:
        raise typer.BadParameter("--check and --apply need --rehearse")
    if commit and not re.fullmatch("[0-9a-f]{7,64}", commit):
        raise typer.BadParameter("expected the output of 'git rev-parse HEAD'", param_hint="'--commit'")
    if rehearse and (no_start or DRY_RUN.get()):
        raise typer.BadParameter("--rehearse starts a clone, so omit --no-start and --dry-run")

    stack, given = read_project(files, profile, stack)
    client = connect()
    confirm_removals(client, stack, given, yes or (rehearse and not apply))
    if not no_build:
        given = with_built_images(client, stack, given, is_dry_run=DRY_RUN.get(), is_remote=remote)
    request = build_encrypted_deploy_request(client, stack, given)
    request.starts = not no_start
    request.pulls = pull
    request.snapshot = snapshot
    request.commit = commit

    if rehearse:
        from swarmlet.features.clones.commands.rehearsal import rehearse_deploy

        if not rehearse_deploy(client, stack, given, request, check, timeout, applies=apply, yes=yes):
            return
    send_deploy(client, stack, request, timeout, waits=not (detach or no_start))


def send_deploy(client: ApiClient, stack: str, request: DeployRequest, timeout: float | None, *, waits: bool) -> None:
    """Deploy a stack, wait until it is healthy, and print the result. Raises `SwarmletError`."""
    progress = ProgressPrinter()
    with limit_slow_responses(timeout):
        reply = retry_after_remedies(client, stack, lambda: deploy_with_uploads(client, stack, request))
    for warning in reply.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if not is_machine_readable():
        for line in format_volume_changes(reply.volumes, reply.sent_paths):
            print(line)
    if not waits:
        print_result(reply, f"{stack}: committed, {summarize_changes(reply)}")
        return

    poll = partial(client.latest.call, GET_STACK, stack)
    with (
        diagnose_on_failure(client, stack),
        report_conflicts_on_failure(client, stack, reply),
        report_stack_rollback(client, stack, reply.stack_revision),
    ):
        if reply.awaits_snapshot:
            wait_until_started(client, stack, reply.stack_revision, timeout, progress)
        for volume in reply.volumes:
            if volume.action == "convert":
                from swarmlet.features.volumes.commands.operations import wait_for_conversion

                wait_for_conversion(client, volume.name, timeout, progress)
        view = wait_converged(poll, timeout, progress, reply.revisions)

    changed = summarize_changes(reply, undelivered=report_deliveries(reply, view.deliveries))
    summary = f"{stack}: {summarize_health(view.services, progress)}, {changed}"
    print_result(view, chain([summary], format_endpoints(client, view)))
