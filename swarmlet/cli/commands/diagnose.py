"""`swarmlet diagnose`: find the root cause of a failure."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.atomic_file import write_atomically
from swarmlet.api.schema.diagnose import CauseView, DiagnosisView
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.output import report
from swarmlet.errors import Failed

app = typer.Typer()
TargetArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="[STACK[.SERVICE]|TASK|NODE]",
        help="The stack, service, task or node to examine. Default: all.",
        autocompletion=names_of("stacks", "services", "tasks", "nodes"),
    ),
]
BundleOption = Annotated[
    Path | None, typer.Option("--bundle", metavar="FILE", help="Also write a support bundle to this file, as JSON.")
]


@app.command()
def diagnose(target: TargetArgument = None, bundle: BundleOption = None) -> None:
    """Find the cause of a failure, with evidence and a fix."""
    diagnosis = connect().diagnosis.get(target) if bundle is None else _bundled(target, bundle)
    report(diagnosis, _lines(diagnosis, target))


def _bundled(target: str | None, file: Path) -> DiagnosisView:
    if file.is_symlink() or (file.exists() and not file.is_file()):
        raise Failed("BundleNotWritten", f"{file} is not a regular file: name one")
    whole = connect().diagnosis.bundle(target)
    try:
        write_atomically(file, whole.model_dump_json(indent=2).encode())
    except OSError as error:
        raise Failed("BundleNotWritten", f"{file} can't be written ({error.strerror}): name another file") from None
    print(f"wrote {file}; it holds the tasks' last log lines, so read it before you share it", file=sys.stderr)
    return DiagnosisView.of(whole)


def _lines(diagnosis: DiagnosisView, target: str | None) -> Iterator[str]:
    if diagnosis.findings:
        yield "\n\n".join("\n".join(_finding_lines(finding)) for finding in diagnosis.findings)
    else:
        where = "what could be examined" if diagnosis.missing else target or "any service or node"
        yield f"no fault found in {where}; if something is slow, 'swarmlet top' shows the load"
    yield from (f"note: {remark}" for remark in diagnosis.remarks)
    yield from (f"incomplete: {source}" for source in diagnosis.missing)


def _finding_lines(finding: CauseView) -> Iterator[str]:
    yield finding.verdict
    others = ", ".join(subject for subject in finding.affects if subject != finding.subject)
    parts = {
        "cause": [f"{finding.cause} ({finding.confidence} confidence)"],
        "chain": [*finding.chain[:1], *(f"so {step}" for step in finding.chain[1:])],
        "affects": [others] if others else [],
        "evidence": finding.evidence,
        "fix": [finding.advice],
        "next": [finding.command],
    }
    for title, lines in parts.items():
        for number, line in enumerate(lines):
            yield f"  {'' if number else title:8}  {line}"
