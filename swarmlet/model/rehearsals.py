"""The report of a rehearsal, which tries a deployment on a clone of its stack.

A report can quote request paths, file names and task output, so it is as confidential as logs. Only `summary` and the
risks that are derived from it reach every reader of the stack, and neither quotes any of those.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.texts import EncryptedText, PublicName


class RehearsalOutcome(StrEnum):
    """The verdict of a rehearsal. The values are the words that users see."""

    PASSED = "passed"
    """The data and the requests were compared, and no difference is a risk."""
    NEEDS_APPROVAL = "needs approval"
    FAILED = "failed"
    """The release does not work. No other outcome blames it."""
    NOT_REHEARSED = "could not be rehearsed"


class FindingKind(StrEnum):
    """What a difference between two releases means, most serious first. Each but `NOTE` is the `RiskKind` so named."""

    LOSES_DATA = "loses-data"
    CHANGES_DATA = "changes-data"
    BREAKS_REQUESTS = "breaks-requests"
    LONG_LOCK = "long-lock"
    UNSAFE_ROLLBACK = "unsafe-rollback"
    NOTE = "note"


class Finding(FrozenModel):
    """One difference between two releases, such as `users.email` `dropped: 48,211 values`."""

    kind: FindingKind
    subject: EncryptedText
    """A table, a column, a volume or a request."""
    change: EncryptedText


class RollbackVerdict(StrEnum):
    """Whether the current release works on the data that the new one leaves."""

    SAFE = "safe"
    """It has read and written that data."""
    UNSAFE = "unsafe"
    NOT_TESTED = "not tested"


class RehearsalReport(FrozenModel):
    """The result of trying a deployment on a clone of its stack."""

    outcome: RehearsalOutcome
    summary: EncryptedText
    """The reason for the outcome, and the remedy if it could not be rehearsed."""
    findings: tuple[Finding, ...] = ()
    """Most serious first."""
    diagnosis: tuple[EncryptedText, ...] = ()
    """If a release did not work: the cause, and the last output of its tasks."""
    migrations_s: dict[PublicName, float] = Field(default_factory=dict)
    """How long each service took that ran once, including the start of its container."""
    downtime_s: float | None = None
    """How long some service would have no ready task. Null if the release did not become healthy."""
    rollback: RollbackVerdict = RollbackVerdict.NOT_TESTED
    rollback_reason: EncryptedText = ""
    checked: tuple[EncryptedText, ...] = ()
    not_checked: tuple[EncryptedText, ...] = ()
