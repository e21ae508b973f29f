"""`swarmlet diagnose`: find the root cause of a failure."""

import math
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.atomic_file import write_atomically
from swarmlet.api.common_endpoints import LIST_NODES, LIST_SERVICES, LIST_STACKS, LIST_TASKS
from swarmlet.cli.arguments import declare_timeout, translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.output import print_result
from swarmlet.errors import ActionFailed
from swarmlet.features.diagnosis.endpoints import DIAGNOSE, GET_DIAGNOSIS_BUNDLE, TIMEOUT_S, TargetQuery
from swarmlet.features.diagnosis.schema.diagnose import DiagnosisView, FailureCauseView
from swarmlet.features.projects.commands.default_stack import AllStacksOption, choose_listed_target
from swarmlet.features.projects.commands.names import resolve_target

NO_CAUSE = "not named, since no measurement supports one"
app = typer.Typer()
TargetArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="[STACK[.SERVICE]|TASK|NODE]",
        callback=resolve_target,
        help="The stack, service, task or node to examine. Default: this directory's project, or else all.",
        autocompletion=complete_names(LIST_STACKS, LIST_SERVICES, LIST_TASKS, LIST_NODES),
    ),
]
BundleOption = Annotated[
    Path | None, typer.Option("--bundle", metavar="FILE", help="Also write a support bundle to this file, as JSON.")
]
TimeoutOption = Annotated[float, declare_timeout("How long each node has to respond. Raise it for a starved node.")]


@app.command()
def diagnose(
    target: TargetArgument = None,
    bundle: BundleOption = None,
    timeout: TimeoutOption = TIMEOUT_S,
    all_stacks: AllStacksOption = False,
) -> None:
    """Show the evidence of a failure, and its cause if a measurement supports one."""
    target = choose_listed_target(connect(), target, all_stacks)
    with translate_validation_errors():
        query = TargetQuery(target=target or "", timeout=math.ceil(timeout))
    diagnosis = connect().call(DIAGNOSE, query=query) if bundle is None else _write_support_bundle(query, bundle)
    print_result(diagnosis, _format_diagnosis(diagnosis))


def _write_support_bundle(query: TargetQuery, file: Path) -> DiagnosisView:
    """Fetch a diagnosis with all its underlying facts, write that to a file, and return the diagnosis alone."""
    if file.is_symlink() or (file.exists() and not file.is_file()):
        raise ActionFailed("BundleNotWritten", f"{file} is not a regular file: choose another path")
    bundle = connect().call(GET_DIAGNOSIS_BUNDLE, query=query)
    try:
        write_atomically(file, bundle.model_dump_json(indent=2).encode())
    except OSError as error:
        raise ActionFailed(
            "BundleNotWritten", f"{file} can't be written ({error.strerror}): choose another path"
        ) from None
    print(f"wrote {file}; it holds the tasks' last log lines, so read it before you share it", file=sys.stderr)
    return DiagnosisView.from_sources(bundle)


def _format_diagnosis(diagnosis: DiagnosisView) -> Iterator[str]:
    """Yield the findings, or else the observations, and then the remarks and the sources that were unavailable."""
    if diagnosis.findings:
        paragraphs = ["\n".join(_format_finding(finding)) for finding in diagnosis.findings]
        yield "\n\n".join(paragraphs)
    else:
        yield diagnosis.summary
        for observation in diagnosis.observations:
            yield f"observed: {observation}"

    for remark in diagnosis.remarks:
        yield f"note: {remark}"
    for source in diagnosis.missing:
        yield f"incomplete: {source}"


def _format_finding(finding: FailureCauseView) -> Iterator[str]:
    """Yield a finding's verdict, and then its sections. Only the first line of a section shows the title."""
    yield finding.verdict
    other_services = ", ".join(subject for subject in finding.affects if subject != finding.subject)
    cause = NO_CAUSE if finding.confidence == "none" else f"{finding.cause} ({finding.confidence} confidence)"
    # Each step of the chain is a consequence of the one before it.
    consequences = [f"so {step}" for step in finding.chain[1:]]
    sections = {
        "evidence": finding.evidence,
        "cause": [cause],
        "chain": [*finding.chain[:1], *consequences],
        "affects": [other_services] if other_services else [],
        "fix": [finding.advice],
        "next": [finding.command],
    }
    for title, lines in sections.items():
        for number, line in enumerate(lines):
            label = title if number == 0 else ""
            yield f"  {label:8}  {line}"
