"""`swarmlet compose check`: all that is wrong or odd with Compose files, found without an agent.

`swarmlet export kubernetes`: a stack as manifests, from a peer, or from Compose files without an agent. From files the
contents of secrets are written, too: they are the user's own, and here. A peer shows them to nobody.

`swarmlet export compose` only says why there is no such export, and what to use instead.
"""

import sys
from collections.abc import Sequence
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.schema import Schema
from swarmlet.api.schema.stacks import ExportView
from swarmlet.cli.completion import names_of
from swarmlet.cli.compose_files import FilesOption, ProfilesOption, UnreadableFile, read_compose_files, stack_name
from swarmlet.cli.connection import connect
from swarmlet.cli.entry import FAILURE_STATUS, USAGE_STATUS
from swarmlet.cli.output import counted, is_for_programs, told_programs
from swarmlet.errors import Failed
from swarmlet.workloads.compose import ComposeError, ComposeSource, ComposeWarning, Unbuilt, check_stack, parse_stack

export_app = typer.Typer(no_args_is_help=True, help="Write stacks in others' formats.")
compose_app = typer.Typer(no_args_is_help=True, help="Check Compose files, without an agent.")


class Severity(StrEnum):
    ERROR = "error"
    WARNING = "warning"


class FindingView(Schema):
    severity: Severity
    file: str
    line: int
    column: int
    key: str
    message: str


class CheckView(Schema):
    """One stack: a file, or several that were merged."""

    files: list[str]
    accepted: bool
    findings: list[FindingView]
    """Errors first, each kind in the order of the files."""
    unbuilt: dict[str, str]
    """Images that somebody has to build before it can run, by service."""


@compose_app.command("check")
def compose_check(
    files: Annotated[
        list[Path] | None, typer.Argument(metavar="FILE", help="Compose files, each checked alone.")
    ] = None,
    merged: FilesOption = None,
    profile: ProfilesOption = None,
) -> None:
    """Say all that is wrong and all that has no effect, with line and column. Status 1 if any file is refused."""
    stacks = [[path] for path in files or []] + ([merged] if merged else [])
    if not stacks:
        raise typer.BadParameter("give a Compose file")
    views: list[CheckView] = []
    unreadable = False
    for paths in stacks:
        try:
            views.append(check(paths, profile or []))
        except UnreadableFile as error:
            print(f"swarmlet: {error}", file=sys.stderr)
            unreadable = True
            continue
        if not is_for_programs():
            show(views[-1])
    told_programs(views)
    if unreadable:
        raise typer.Exit(USAGE_STATUS)
    if not all(view.accepted for view in views):
        raise typer.Exit(FAILURE_STATUS)


def check(paths: Sequence[Path], profiles: Sequence[str]) -> CheckView:
    """Raises `UnreadableFile`."""
    names = [str(path) for path in paths]
    try:
        given = read_compose_files(paths, profiles)
    except ComposeError as error:
        return CheckView(files=names, accepted=False, findings=[_finding(Severity.ERROR, error)], unbuilt={})
    first, *others = given.sources
    named = replace(given, sources=(ComposeSource(names[0], first.text), *others))
    checked = check_stack(stack_name(given), named)
    findings = [_finding(Severity.ERROR, error) for error in checked.errors]
    findings += [_finding(Severity.WARNING, warning) for warning in checked.warnings]
    return CheckView(files=names, accepted=not checked.errors, findings=findings, unbuilt=checked.unbuilt)


def show(view: CheckView) -> None:
    for finding in view.findings:
        place = f"{finding.file}:{finding.line}:{finding.column}"
        key = f"{finding.key}: " if finding.key else ""
        print(f"{place}: {finding.severity}: {key}{finding.message}")
    for service, image in view.unbuilt.items():
        print(f"{view.files[0]}: {service} needs the image {image}, which is not built here")
    warnings = sum(finding.severity is Severity.WARNING for finding in view.findings)
    errors = len(view.findings) - warnings
    verdict = "accepted" if view.accepted else f"refused, {counted(errors, 'error')}"
    print(f"{' + '.join(view.files)}: {verdict}, {counted(warnings, 'warning')}")


def _finding(severity: Severity, found: ComposeError | ComposeWarning) -> FindingView:
    return FindingView.of(found.place, found, severity=severity, file=found.place.filename, key=found.key_path)


@export_app.command("compose")
def export_compose(
    stack: Annotated[
        str | None, typer.Argument(metavar="STACK", help="A deployed stack.", autocompletion=names_of("stacks"))
    ] = None,
) -> None:
    """Not possible: the cluster keeps no Compose files. Use `swarmlet inspect STACK --settings`."""
    raise Failed(
        "ComposeFileNotKept",
        "the cluster keeps no Compose files, since they may hold passwords and every node has a copy of the state: "
        f"'swarmlet inspect {stack or 'STACK'} --settings' shows what is deployed, "
        "and 'swarmlet rollback STACK.SERVICE' undoes a change without a file",
    )


@export_app.command("kubernetes")
def export_kubernetes(
    stack: Annotated[
        str | None,
        typer.Argument(
            metavar="STACK",
            help="A deployed stack; with -f, what to call the stack.",
            autocompletion=names_of("stacks"),
        ),
    ] = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    unbuilt: Annotated[
        Unbuilt, typer.Option("--unbuilt", help="With -f: services with `build` and no `image`.")
    ] = Unbuilt.EXPECT,
) -> None:
    """Print manifests for `kubectl apply -f -`; what they can't say stands at their head and on standard error."""
    if files:
        view = _of_files(stack, files, profile or [], unbuilt)
    elif stack is not None:
        view = connect().stacks.export_kubernetes(stack)
    else:
        raise typer.BadParameter("give a deployed stack's name, or a Compose file with -f")
    if told_programs(view):
        return
    for note in view.notes:
        place = f"{note.service}: {note.key}" if note.service and note.key else note.service or note.key
        print(f"note: {place}: {note.message}", file=sys.stderr)
    print(view.text, end="")


def _of_files(stack: str | None, paths: list[Path], profiles: list[str], unbuilt: Unbuilt) -> ExportView:
    # Only for this: whoever checks files does without it.
    from swarmlet.model.bonds import as_stored
    from swarmlet.workloads.kubernetes import as_yaml, to_kubernetes

    given = read_compose_files(paths, profiles, unbuilt, stack=stack)
    parsed = parse_stack(stack or stack_name(given), given)
    for warning in parsed.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    exported = to_kubernetes(as_stored(parsed.spec), reveal=True)
    return ExportView.of(exported, stack=parsed.spec.name, text=as_yaml(exported))
