"""Turn the evidence of a rehearsal into its outcome and its report.

A release *fails* only if nothing but the release can explain the failure. It *passes* only if nothing has kept its data
or its requests from being compared.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from swarmlet.features.rehearsals.core.comparison import DataComparison, format_names
from swarmlet.model.rehearsals import (
    DataChange,
    Finding,
    FindingKind,
    RehearsalOutcome,
    RehearsalReport,
    RollbackVerdict,
)

FINDINGS_PER_KIND_MAX = 20
LINES_MAX = 50
TEXT_CHARACTERS_MAX = 600
FINDING_CHARACTERS_MAX = 200
"""A report is stored in Raft, so each of its parts has a limit."""
UNSAFE_REMEDY = "The old tasks will stop before the new ones start, and only 'swarmlet restore' undoes this release."
_HARMS = {
    FindingKind.LOSES_DATA: "loses data",
    FindingKind.CHANGES_DATA: "changes existing data",
    FindingKind.BREAKS_REQUESTS: "breaks requests",
    FindingKind.LONG_LOCK: "blocks a table",
    FindingKind.UNSAFE_ROLLBACK: "cannot be rolled back",
}
RESTORE_ONLY = "No data is lost. The old version cannot run on the new data, so only a restore undoes this release."
_RECOMMENDATIONS = {
    FindingKind.LOSES_DATA: (
        "Data would be deleted. Approve only if the release notes announce that, or if you do not need it. "
        "A restore brings it back, but loses all later writes."
    ),
    FindingKind.CHANGES_DATA: (
        "Nothing is deleted, but existing data is rewritten. Approve if it is the application's own, such as a counter "
        "or a cache, or if the release notes announce it. A restore undoes it."
    ),
    FindingKind.BREAKS_REQUESTS: (
        "No data is lost, but some requests would stop working. Wait for a later release, unless that is intended."
    ),
    FindingKind.LONG_LOCK: "No data is lost, but requests wait during the migration. Approve it at a quiet time.",
    FindingKind.UNSAFE_ROLLBACK: f"{RESTORE_ONLY} Approve it, unless you rely on a rollback.",
}


class RollbackResult(NamedTuple):
    """A verdict on the rollback, with its reason as sentences."""

    verdict: RollbackVerdict = RollbackVerdict.NOT_TESTED
    reason: str = ""


@dataclass
class Evidence:
    """What a rehearsal has learnt so far."""

    failure: str = ""
    """How the new release has failed, as a sentence that quotes no path or output."""
    obstacles: list[str] = field(default_factory=list)
    """What has kept the rehearsal from being complete, each as a cause and a remedy. The first matters most."""
    detaches_data: bool = False
    """Whether the plan has that risk. A volume that is no longer mounted shows no difference."""
    diagnosis: list[str] = field(default_factory=list)
    findings: list[Finding] = field(default_factory=list)
    """Those besides the differences in `data`."""
    data: DataComparison = field(default_factory=DataComparison)
    migrations_s: dict[str, float] = field(default_factory=dict)
    downtime_s: float | None = None
    rollback: RollbackResult = field(default_factory=RollbackResult)
    data_change: DataChange = DataChange.UNKNOWN
    can_be_restored: bool = False
    """Whether it is an update whose snapshot will have all that it changes, so that it needs no rollback."""
    checked: list[str] = field(default_factory=list)
    not_checked: list[str] = field(default_factory=list)


def build_report(evidence: Evidence) -> RehearsalReport:
    """Return the report of a rehearsal that has ended."""
    outcome, summary = _choose_outcome(evidence)
    details = [text for text in (evidence.failure, *evidence.obstacles) if text and text != summary]
    return RehearsalReport(
        outcome=outcome,
        summary=summary[:TEXT_CHARACTERS_MAX],
        recommendation=_recommend(evidence, outcome),
        findings=tuple(_select_findings([*evidence.data.findings, *evidence.findings])),
        diagnosis=_limit([*dict.fromkeys(details), *evidence.diagnosis]),
        migrations_s=evidence.migrations_s,
        downtime_s=evidence.downtime_s,
        rollback=evidence.rollback.verdict,
        rollback_reason=evidence.rollback.reason[:TEXT_CHARACTERS_MAX],
        data_change=evidence.data_change,
        checked=_limit([*evidence.data.checked, *evidence.checked]),
        not_checked=_limit([*evidence.data.not_checked, *evidence.not_checked]),
    )


def judge_unsafe_rollback(cause: str) -> RollbackResult:
    """Return the verdict for old code that fails on the new data. `cause` is a sentence."""
    return RollbackResult(RollbackVerdict.UNSAFE, f"{cause} {UNSAFE_REMEDY}")


def judge_incompatibilities(findings: Sequence[Finding]) -> RollbackResult:
    """Return the verdict for a schema that refuses statements of the old code, whatever its pages show."""
    subjects = format_names([finding.subject for finding in findings])
    return judge_unsafe_rollback(f"The old code does not expect the change of {subjects}.")


def judge_writes(written_names: Sequence[str]) -> RollbackResult:
    """Return the verdict for old code that has passed the check, given the tables or volumes that it has changed."""
    if not written_names:
        reason = "The old code passes the check, but that has left no write. Let the check add a record."
        return RollbackResult(RollbackVerdict.NOT_TESTED, reason)
    reason = f"The old code has passed the check on the new data, and has written to {format_names(written_names)}."
    return RollbackResult(RollbackVerdict.SAFE, reason)


def _choose_outcome(evidence: Evidence) -> tuple[RehearsalOutcome, str]:
    if evidence.obstacles:
        return RehearsalOutcome.NOT_REHEARSED, evidence.obstacles[0]
    if evidence.failure:
        return RehearsalOutcome.FAILED, evidence.failure

    kinds = _list_kinds(evidence)
    if evidence.can_be_restored:
        kinds.discard(FindingKind.UNSAFE_ROLLBACK)
    harms = [harm for kind, harm in _HARMS.items() if kind in kinds]
    if evidence.detaches_data:
        harms.insert(0, "detaches data")
    if harms:
        *other_harms, last_harm = harms
        enumeration = f"{', '.join(other_harms)} and {last_harm}" if other_harms else last_harm
        return RehearsalOutcome.NEEDS_APPROVAL, f"The release {enumeration}."
    if not evidence.checked and not evidence.data.checked:
        return RehearsalOutcome.PASSED, "The release became healthy. The stack has no data or requests to compare."
    return RehearsalOutcome.PASSED, "The release became healthy, and the comparison found no harm."


def _list_kinds(evidence: Evidence) -> set[FindingKind]:
    kinds = {finding.kind for finding in (*evidence.data.findings, *evidence.findings)}
    if evidence.rollback.verdict is RollbackVerdict.UNSAFE:
        kinds.add(FindingKind.UNSAFE_ROLLBACK)
    return kinds


def _recommend(evidence: Evidence, outcome: RehearsalOutcome) -> str:
    """Return what is at stake and what to do, for the most serious kind of harm."""
    if outcome is RehearsalOutcome.FAILED:
        return ""
    kinds = _list_kinds(evidence)
    if outcome is RehearsalOutcome.PASSED:
        return RESTORE_ONLY if FindingKind.UNSAFE_ROLLBACK in kinds else ""
    if evidence.detaches_data:
        return ""  # the plan's risk says what is at stake
    if outcome is RehearsalOutcome.NOT_REHEARSED and kinds.isdisjoint(
        (FindingKind.LOSES_DATA, FindingKind.CHANGES_DATA)
    ):
        return "It is not known what the release does to your data. Remove the cause, rather than approve it untested."
    return next((advice for kind, advice in _RECOMMENDATIONS.items() if kind in kinds), "")


def _select_findings(findings: Sequence[Finding]) -> list[Finding]:
    """Return the findings in the order of their kinds. Each kind has its own limit, so that none is crowded out."""
    selected = []
    for kind in FindingKind:
        of_kind = [finding for finding in findings if finding.kind is kind]
        for finding in of_kind[:FINDINGS_PER_KIND_MAX]:
            subject = finding.subject[:FINDING_CHARACTERS_MAX]
            selected.append(Finding(kind=kind, subject=subject, change=finding.change[:FINDING_CHARACTERS_MAX]))
        if len(of_kind) > FINDINGS_PER_KIND_MAX:
            change = f"and {len(of_kind) - FINDINGS_PER_KIND_MAX:,} more of this kind"
            selected.append(Finding(kind=kind, subject="…", change=change))
    return selected


def _limit(texts: Sequence[str]) -> tuple[str, ...]:
    return tuple(text[:TEXT_CHARACTERS_MAX] for text in texts[:LINES_MAX])
