"""The summary of a deploy, and the report of a rehearsal."""

from collections.abc import Iterator, Sequence

from swarmlet.api.schema.stacks import DeployReply
from swarmlet.model.deployments import RehearsalReport, RollbackVerdict

ROLLBACK_VERDICTS = {
    RollbackVerdict.SAFE: "is safe",
    RollbackVerdict.UNSAFE: "is UNSAFE",
    RollbackVerdict.UNKNOWN: "could not be tested",
}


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


def format_rehearsal(stack: str, report: RehearsalReport) -> Iterator[str]:
    """Yield the lines of a rehearsal's report."""
    verdict = f"FAILED: {report.failure}" if report.failure else "the release became healthy"
    yield f"{stack}: rehearsal on a copy of its data: {verdict}"
    yield from (f"  {line}" for line in report.diagnosis)
    yield from (f"  {name} took {took_s:.1f} s" for name, took_s in report.migrations_s.items())
    yield from (f"  passed: {check}" for check in report.checks)
    if not report.failure:
        yield f"  a rollback without data {ROLLBACK_VERDICTS[report.rollback]}: {report.rollback_reason}"
    yield from (f"  warning: {warning}" for warning in report.warnings)
