"""The summary of a deploy, and the report of a rehearsal."""

from collections.abc import Iterator, Sequence

from swarmlet.api.schema.stacks import DeployReply
from swarmlet.model.quantities import format_duration
from swarmlet.model.rehearsals import FindingKind, RehearsalOutcome, RehearsalReport

SUBJECT_WIDTH_MAX = 40
NOTES_SHOWN_MAX = 5


def summarize_changes(reply: DeployReply, undelivered: Sequence[str] = ()) -> str:
    """Name what a deploy has changed and removed, and the paths that it could not fully deliver."""
    changed = [service for service in reply.changed if service not in reply.removed]
    changed += [f"the certificate of {host}" for host in reply.imported]
    groups = {"changed": changed, "removed": reply.removed, "not fully delivered": undelivered}
    parts = []
    for verb, names in groups.items():
        if names:
            parts.append(f"{verb}: {', '.join(names)}")
    return "; ".join(parts) or "nothing changed"


def format_rehearsal(stack: str, report: RehearsalReport, *, is_brief: bool) -> Iterator[str]:
    """Yield the lines of a rehearsal's report. A brief one has every risk, but only the first harmless changes."""
    yield f"Rehearsal of {stack}: {report.outcome.upper()}. {report.summary}"
    if report.recommendation:
        yield report.recommendation
    yield from (f"  {line}" for line in report.diagnosis)

    risks = [finding for finding in report.findings if finding.kind is not FindingKind.NOTE]
    notes = [finding for finding in report.findings if finding.kind is FindingKind.NOTE]
    shown = risks + (notes[:NOTES_SHOWN_MAX] if is_brief else notes)
    width = min(SUBJECT_WIDTH_MAX, max((len(finding.subject) for finding in shown), default=0))
    for finding in shown:
        is_harmless = finding.kind is FindingKind.NOTE or report.outcome is RehearsalOutcome.PASSED
        mark = " " if is_harmless else "!"
        yield f"  {mark} {finding.subject:{width}}  {finding.change}"
    if len(shown) < len(report.findings):
        yield "    … and more harmless changes, which 'swarmlet history' shows with the deployment's number"

    if report.downtime_s is not None:
        downtime = f"about {format_duration(report.downtime_s)}" if report.downtime_s else "none"
        durations = [f"{name} took {format_duration(took_s)}." for name, took_s in report.migrations_s.items()]
        yield " ".join([f"Downtime: {downtime}.", *durations])
    if report.rollback_reason:
        yield f"Rollback: {report.rollback}. {report.rollback_reason}"
    if report.checked:
        yield f"Checked: {', '.join(report.checked)}."
    if report.not_checked:
        yield "Not checked:"
        yield from (f"  - {item}" for item in report.not_checked)
