"""`swarmlet config`: validate Compose files and print the resolved file, without a cluster."""

import sys
from collections.abc import Sequence
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer
import yaml

from swarmlet._util.text_files import UnreadableFile
from swarmlet.api.schema import ApiModel
from swarmlet.cli.failures import FAILURE_STATUS, USAGE_STATUS
from swarmlet.cli.output import (
    format_count,
    is_machine_readable,
    print_document,
    print_if_machine_readable,
    print_warnings,
)
from swarmlet.cli.terminal import print_exact
from swarmlet.compose import (
    CachingLookup,
    ComposeError,
    ComposeInputs,
    ComposeWarning,
    ParsedStack,
)
from swarmlet.errors import escape_unprintable
from swarmlet.features.projects.commands.compose_files import (
    FilesOption,
    ProfilesOption,
    ProjectArgument,
    check_compose_files,
    find_default_compose_files,
)
from swarmlet.model.warnings import WarningKind

app = typer.Typer()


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


@app.command()
def config(
    stack: ProjectArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    quiet: Annotated[
        bool, typer.Option("--quiet", "-q", help="Only validate the files, and list all errors and warnings.")
    ] = False,
    policy: Annotated[
        bool, typer.Option(help="With --quiet: apply the default security policy, as a new cluster does.")
    ] = True,
    reveal: Annotated[bool, typer.Option("--reveal", help="Also print the values that are hidden.")] = False,
) -> None:
    """Validate Compose files and print the resolved file, without a cluster or its stored variables.

    Files are merged, variables and env files are filled in, and services without an active profile are left out.
    Free text from variables and env files is hidden, as are credentials. The contents of secrets are never printed.
    """
    if not (policy or quiet):
        raise typer.BadParameter("--no-policy needs --quiet, without which no policy is applied")
    paths = files or find_default_compose_files()
    if not quiet:
        _print_resolved_file(stack, paths, profile or [], reveal=reveal)
        return

    try:
        view = _check_files(stack, paths, profile or [], applies_policy=policy)
    except UnreadableFile as error:
        print(f"swarmlet: {error}", file=sys.stderr)
        raise typer.Exit(USAGE_STATUS) from error
    if not print_if_machine_readable(view):
        _print_findings(view)
    if not view.accepted:
        raise typer.Exit(FAILURE_STATUS)


def _print_resolved_file(stack: str | None, paths: Sequence[Path], profiles: Sequence[str], *, reveal: bool) -> None:
    """Print the one Compose file that the files amount to. Raises `ComposeError` if they are invalid."""
    from swarmlet.compose.rendering import is_reproduced_by_rendering, render_stack

    (_, inputs), parsed = check_compose_files(paths, profiles, stack)
    if parsed.errors:
        _note_stored_variables(inputs)
        parsed.errors[0].others = parsed.errors[1:]
        raise parsed.errors[0]

    print_warnings(*(warning.describe() for warning in parsed.warnings))
    if not is_reproduced_by_rendering(parsed, inputs):
        cause = "routes or 'allow_from' may depend on a service that is left out"
        print_warnings(
            WarningKind.INEXACT_RENDERING.describe(
                f"deploy the original files, since this output gives another stack: {cause}"
            )
        )
    text = render_stack(parsed, reveal=reveal)
    if is_machine_readable():
        print_document(yaml.safe_load(text))
    else:
        print_exact(text)


def _check_files(
    stack: str | None, paths: Sequence[Path], profiles: Sequence[str], *, applies_policy: bool
) -> ComposeCheckView:
    """Validate Compose files as one stack. Raises `UnreadableFile` if a file cannot be read."""
    names = [str(path) for path in paths]
    try:
        project, checked = check_compose_files(paths, profiles, stack)
    except ComposeError as error:
        return ComposeCheckView(files=names, accepted=False, findings=[_make_finding(Severity.ERROR, error)])

    if checked.errors:
        _note_stored_variables(project.given)
    errors = checked.errors or _check_admission(checked, applies_policy)
    findings = [_make_finding(Severity.ERROR, error) for error in errors]
    findings += [_make_finding(Severity.WARNING, warning) for warning in checked.warnings]
    return ComposeCheckView(files=names, accepted=not errors, findings=findings)


def _note_stored_variables(inputs: ComposeInputs) -> None:
    """Say that a variable which is missing here may be stored, so that nobody overwrites it on an error's advice."""
    assert isinstance(inputs.variables, CachingLookup)
    has_missing_variable = not inputs.variables.requested.issubset(inputs.variables)
    if has_missing_variable and not is_machine_readable():
        print(
            "note: 'config' does not read the variables that the cluster stores: use 'swarmlet plan'", file=sys.stderr
        )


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
        print(escape_unprintable(f"{place}: {finding.severity}: {key}{finding.message}"))

    warnings = sum(finding.severity is Severity.WARNING for finding in view.findings)
    errors = len(view.findings) - warnings
    verdict = "accepted" if view.accepted else f"refused, {format_count(errors, 'error')}"
    print(f"{' + '.join(view.files)}: {verdict}, {format_count(warnings, 'warning')}")


def _make_finding(severity: Severity, problem: ComposeError | ComposeWarning) -> FindingView:
    return FindingView.from_sources(
        problem.place, problem, severity=severity, file=problem.place.filename, key=problem.key_path
    )
