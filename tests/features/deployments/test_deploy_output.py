"""A rehearsal's report in the terminal."""

import pytest

from swarmlet.features.deployments.commands.deploy_output import NOTES_SHOWN_MAX, format_rehearsal
from swarmlet.features.rehearsals.core.verdicts import Evidence, RollbackResult, build_report
from swarmlet.model.rehearsals import Finding, FindingKind

NOTE = Finding(kind=FindingKind.NOTE, subject="users.phone", change="added")
LOSS = Finding(kind=FindingKind.LOSES_DATA, subject="orders", change="deleted: 1 of 9 rows")


def test_report_has_the_verdict_first_and_risks_before_notes() -> None:
    evidence = Evidence(
        findings=[NOTE, LOSS],
        migrations_s={"migrate": 27},
        downtime_s=31,
        rollback=RollbackResult(reason="No write was tried."),
        checked=["3 files"],
        not_checked=["writes"],
    )

    assert list(format_rehearsal("shop", build_report(evidence), is_brief=True)) == [
        "Rehearsal of shop: NEEDS APPROVAL. The release loses data.",
        "Data would be deleted. Approve only if the release notes announce that, or if you do not need it. "
        "A restore brings it back, but loses all later writes.",
        "  ! orders       deleted: 1 of 9 rows",
        "    users.phone  added",
        "Downtime: about 31 s. migrate took 27 s.",
        "Rollback: not tested. No write was tried.",
        "Checked: 3 files.",
        "Not checked:",
        "  - writes",
    ]


@pytest.mark.parametrize(("is_brief", "note_count"), [(True, NOTES_SHOWN_MAX), (False, 10)])
def test_brief_report_leaves_out_only_notes(is_brief: bool, note_count: int) -> None:
    text = "\n".join(format_rehearsal("shop", build_report(Evidence(findings=[NOTE, LOSS] * 10)), is_brief=is_brief))

    assert (text.count(LOSS.subject), text.count(NOTE.subject)) == (10, note_count)
    assert ("more harmless changes" in text) == is_brief


def test_incomplete_report_claims_no_downtime_and_no_rollback() -> None:
    report = build_report(Evidence(failure="It crashed.", obstacles=["No network."]))

    lines = list(format_rehearsal("shop", report, is_brief=True))

    assert lines == [
        "Rehearsal of shop: COULD NOT BE REHEARSED. No network.",
        "It is not known what the release does to your data. Remove the cause, rather than approve it untested.",
        "  It crashed.",
    ]
