"""The report of a rehearsal, which tries a deployment on a clone of its stack.

A report can quote request paths, file names and task output, so it is as confidential as logs. It never quotes a value
from a database. Only the outcome, the recommendation and the summary of a failure may leave the cluster.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.texts import EncryptedText, PublicName


@dataclass(frozen=True)
class RehearsalOverrides:
    """How a service differs in a rehearsal, under both releases. The Compose files declare it, and it is not stored."""

    has_outbound: bool = False
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)

    def apply(self, spec: ServiceSpec) -> ServiceSpec:
        """Return a decrypted spec with these variables, and without an outbound network unless that is allowed."""
        template = spec.template.model_copy(update={"environment": {**spec.template.environment, **self.environment}})
        return spec.model_copy(update={"template": template, "isolated": spec.isolated or not self.has_outbound})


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


class DataChange(StrEnum):
    """What a release does to the shape of its stack's data."""

    UNKNOWN = "unknown"
    NONE = "none"
    EXTENDED = "extended"
    """It adds tables, columns, rows or files, and leaves the rest readable."""
    REWRITTEN = "rewritten"
    """It moves, changes or deletes data, so the earlier release is likely to misread that."""


class RehearsalReport(FrozenModel):
    """The result of trying a deployment on a clone of its stack."""

    outcome: RehearsalOutcome
    summary: EncryptedText
    """The reason for the outcome, and the remedy if it could not be rehearsed."""
    recommendation: EncryptedText = ""
    """What is at stake in an approval, and whether to give it. It quotes nothing."""
    findings: tuple[Finding, ...] = ()
    """Most serious first."""
    diagnosis: tuple[EncryptedText, ...] = ()
    """Details for a failure or an obstacle, such as the last output of the failed tasks."""
    migrations_s: dict[PublicName, float] = Field(default_factory=dict)
    """How long each service took that ran once, including the start of its container."""
    downtime_s: float | None = None
    """How long some service would have no ready task. Null if the release did not become healthy."""
    rollback: RollbackVerdict = RollbackVerdict.NOT_TESTED
    rollback_reason: EncryptedText = ""
    data_change: DataChange = DataChange.UNKNOWN
    checked: tuple[EncryptedText, ...] = ()
    not_checked: tuple[EncryptedText, ...] = ()
