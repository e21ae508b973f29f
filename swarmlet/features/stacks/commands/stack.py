"""`swarmlet stack`: list, inspect, stop, start, remove, check and resolve stacks."""

import sys
from collections.abc import Sequence
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_STACKS
from swarmlet.api.queries import StackQuery
from swarmlet.api.schema import ApiModel
from swarmlet.cli.arguments import declare_timeout
from swarmlet.cli.connection import connect
from swarmlet.cli.convergence import wait_removed
from swarmlet.cli.failures import FAILURE_STATUS, USAGE_STATUS
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption, confirm, is_interactive
from swarmlet.cli.output import (
    ProgressPrinter,
    format_age,
    format_count,
    print_document,
    print_if_machine_readable,
    print_result,
)
from swarmlet.cli.waiting import DetachOption
from swarmlet.compose import (
    ComposeError,
    ComposeSource,
    ComposeWarning,
    ParsedStack,
    check_stack,
)
from swarmlet.errors import ActionFailed
from swarmlet.features.projects.commands.compose_files import (
    FilesOption,
    ProfilesOption,
    ProjectArgument,
    StackArgument,
    UnreadableFile,
    find_default_compose_files,
    read_compose_files,
)
from swarmlet.features.projects.commands.names import require_project
from swarmlet.features.stacks.commands import variables
from swarmlet.features.stacks.commands.deployed_settings import (
    DeployedSettingsOption,
    fetch_deployed_settings,
    show_settings,
)
from swarmlet.features.stacks.commands.stopping import restart, start, stop
from swarmlet.features.stacks.endpoints import GET_STACK, REMOVE_STACK
from swarmlet.features.volumes.commands.operations import (
    MANAGED_CLASSES,
    confirm_data_loss,
    describe_removal,
    remove_volumes,
)
from swarmlet.features.volumes.endpoints import LIST_VOLUMES
from swarmlet.features.volumes.schema import VolumeView

app = typer.Typer(name="stack", no_args_is_help=True, help="Manage stacks: applications deployed from Compose files.")
app.add_typer(variables.app)


class Severity(StrEnum):
    """The severity of a problem in a Compose file."""

    ERROR = "error"
    WARNING = "warning"


class FindingView(ApiModel):
    """An error or warning in a Compose file, with its location."""

    severity: Severity
    file: str
    line: int
    column: int
    key: str
    message: str


class ComposeCheckView(ApiModel):
    """The result of validating one stack's Compose files."""

    files: list[str]
    accepted: bool
    findings: list[FindingView]
    """Errors, then warnings, each in file order."""


@app.command("ls")
@listing_command
def list_stacks() -> None:
    """List stacks."""
    show_table(
        connect().call(LIST_STACKS),
        "name state services deployed=deployed_at | revision clone_of=parent",
        empty="no stack is deployed: run 'swarmlet deploy STACK -f compose.yaml'",
        services=lambda stack: len(stack.services),
        deployed=lambda stack: format_age(stack.deployed_at),
    )


@app.command()
def inspect(stack: ProjectArgument = None, settings: DeployedSettingsOption = False) -> None:
    """Print a stack's state and deployed settings as JSON."""
    client = connect()
    stack = stack or require_project()
    view = client.call(GET_STACK, stack)
    declared = fetch_deployed_settings(client, view.services)
    if settings:
        show_settings(stack, declared)
    else:
        print_document({**view.model_dump(exclude_none=True), "config": declared})


@app.command("rm")
def remove(
    stack: StackArgument,
    volumes: Annotated[
        bool,
        typer.Option("--volumes", help="Also delete its volumes, except external ones and those in use elsewhere."),
    ] = False,
    detach: DetachOption = False,
    timeout: Annotated[float | None, declare_timeout("How long to wait. Default: the tasks' grace periods.")] = None,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Remove a stack and wait for its tasks to stop. Its volumes are kept without --volumes, unless it is a clone.

    Its stored variables last as long as its volumes. It no longer follows a Git repository.
    """
    if volumes and detach:
        raise typer.BadParameter("--volumes has to wait for the tasks to stop, so omit --detach")
    client = connect()
    # Whether it is a clone matters only for --volumes and for the confirmation question. Otherwise skip the request.
    is_clone = False
    if volumes or (is_interactive() and not yes):
        is_clone = any(view.parent for view in client.latest.call(LIST_STACKS) if view.name == stack)

    # A clone's volumes are removed with it.
    deleted_volumes = []
    if volumes and not is_clone:
        stack_volumes = client.latest.call(LIST_VOLUMES, query=StackQuery(stack=stack))
        deleted_volumes = [volume for volume in stack_volumes if _is_removed_with_stack(volume)]
    if deleted_volumes and stack not in {view.name for view in client.latest.call(LIST_STACKS)}:
        raise ActionFailed(
            "NoStack", f"the stack {stack} is not deployed: delete its volumes with 'swarmlet volume prune {stack}'"
        )

    if deleted_volumes:
        question = f"Remove the stack {stack}, and permanently delete {format_count(len(deleted_volumes), 'volume')}?"
        confirm_data_loss(map(describe_removal, deleted_volumes), question, yes)
    elif is_clone:
        confirm(f"Remove the clone {stack} with its volumes?", yes)
    else:
        confirm(f"Remove the stack {stack} and stop all its tasks?", yes)
    if deleted_volumes and DRY_RUN.get():  # the plan of the first step alone would say that the volumes are kept
        volume_count = format_count(len(deleted_volumes), "volume")
        print_result(deleted_volumes, f"dry run: {stack} would be removed, and then {volume_count}")
        return

    reply = client.call(REMOVE_STACK, stack)
    if not detach:
        wait_removed(client, stack, timeout, ProgressPrinter())
    remove_volumes(client, deleted_volumes)

    reply.kept_volumes = sorted(set(reply.kept_volumes) - {volume.name for volume in deleted_volumes})
    volumes_note = ""
    if reply.kept_volumes:
        volumes_note = f"; kept {', '.join(reply.kept_volumes)}: see 'swarmlet volume ls {stack}'"
    # The variables were kept for the sake of volumes that are gone now. A second removal deletes them too.
    if reply.keeps_variables and not reply.kept_volumes:
        reply = client.call(REMOVE_STACK, stack)
    variables_note = "; its stored variables and keys stay with them" if reply.keeps_variables else ""
    print_result(reply, f"{stack}: removed{volumes_note}{variables_note}")


def _is_removed_with_stack(volume: VolumeView) -> bool:
    is_shared = any(not user.startswith(f"{volume.stack}.") for user in volume.used_by)
    return volume.volume_class in MANAGED_CLASSES and not (volume.is_external or is_shared)


@app.command()
def check(
    stack: ProjectArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    policy: Annotated[bool, typer.Option(help="Apply the default security policy, as a new cluster does.")] = True,
) -> None:
    """Validate Compose files without a cluster.

    Reports all errors and warnings with their line and column. Exits with 1 if there are errors.
    """
    try:
        view = _check_files(stack, files or find_default_compose_files(), profile or [], applies_policy=policy)
    except UnreadableFile as error:
        print(f"swarmlet: {error}", file=sys.stderr)
        raise typer.Exit(USAGE_STATUS) from error
    if not print_if_machine_readable(view):
        _print_findings(view)
    if not view.accepted:
        raise typer.Exit(FAILURE_STATUS)


def _check_files(
    stack: str | None, paths: Sequence[Path], profiles: Sequence[str], *, applies_policy: bool
) -> ComposeCheckView:
    """Validate Compose files as one stack. Raises `UnreadableFile` if a file cannot be read."""
    names = [str(path) for path in paths]
    try:
        stack, inputs = read_compose_files(paths, profiles, stack=stack)
    except ComposeError as error:
        return ComposeCheckView(files=names, accepted=False, findings=[_make_finding(Severity.ERROR, error)])

    # Findings should name the first file by the path that the user gave.
    first, *others = inputs.sources
    renamed_first = ComposeSource(names[0], first.text)
    checked = check_stack(stack, replace(inputs, sources=(renamed_first, *others)))
    errors = checked.errors or _check_admission(checked, applies_policy)
    findings = [_make_finding(Severity.ERROR, error) for error in errors]
    findings += [_make_finding(Severity.WARNING, warning) for warning in checked.warnings]
    return ComposeCheckView(files=names, accepted=not errors, findings=findings)


def _check_admission(checked: ParsedStack, applies_policy: bool) -> list[ComposeError]:
    """Return the errors that admission would report for valid files, in file order."""
    from swarmlet.workloads.admission.offline import check_offline

    errors = []
    for refusal in check_offline(checked.spec, applies_policy=applies_policy):
        service = refusal.object.partition(".")[2]
        place = checked.source_location_of(service, refusal.key)
        assert place is not None, "these rules refuse only services"
        errors.append(ComposeError(place, f"services.{service}", refusal.message))
    return sorted(errors, key=lambda error: (error.place.filename, error.place.line))


def _print_findings(view: ComposeCheckView) -> None:
    for finding in view.findings:
        place = f"{finding.file}:{finding.line}:{finding.column}"
        key = f"{finding.key}: " if finding.key else ""
        print(f"{place}: {finding.severity}: {key}{finding.message}")

    warnings = sum(finding.severity is Severity.WARNING for finding in view.findings)
    errors = len(view.findings) - warnings
    verdict = "accepted" if view.accepted else f"refused, {format_count(errors, 'error')}"
    print(f"{' + '.join(view.files)}: {verdict}, {format_count(warnings, 'warning')}")


def _make_finding(severity: Severity, problem: ComposeError | ComposeWarning) -> FindingView:
    return FindingView.from_sources(
        problem.place, problem, severity=severity, file=problem.place.filename, key=problem.key_path
    )


@app.command()
def config(
    stack: ProjectArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    reveal: Annotated[bool, typer.Option("--reveal", help="Also print values that look like credentials.")] = False,
) -> None:
    """Print the resolved Compose file that a deploy would use, without a cluster or its stored variables.

    Files are merged, variables and env files are filled in, and services without an active profile are left out.
    Values that look like credentials are hidden, and the contents of secrets are never printed.
    """
    from swarmlet.compose.rendering import is_reproduced_by_rendering, render_stack

    stack, inputs = read_compose_files(files or find_default_compose_files(), profile or [], stack=stack)
    parsed = check_stack(stack, inputs)
    if parsed.errors:
        parsed.errors[0].others = parsed.errors[1:]
        raise parsed.errors[0]

    for warning in parsed.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if not is_reproduced_by_rendering(parsed, inputs):
        cause = "routes or 'allow_from' may depend on a service that is left out"
        print(f"warning: deploy the original files, since this output gives another stack: {cause}", file=sys.stderr)
    print(render_stack(parsed, reveal=reveal), end="")


app.command()(stop)
app.command()(start)
app.command()(restart)
