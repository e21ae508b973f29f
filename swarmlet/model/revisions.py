"""Stored rollout state and revision history of a service.

The keys are `rollouts/SERVICE` and `history/SERVICE/NUMBER`. The leader's controller and the rollout commands write
them; a deploy writes only the service. Both are deleted with the service.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import RevisionHash, ServiceId
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.texts import EncryptedText, PublicName

ROLLOUTS = "rollouts/"
HISTORY = "history/"
REASON_CHARS_MAX = 1_000
NO_REVISION = RevisionHash("")


class RolloutState(StrEnum):
    """The progress state of a rollout."""

    RUNNING = "running"
    PAUSED = "paused"
    """No new replacements start until it is resumed. Those in progress are completed."""
    DONE = "done"


class Rollout(StoredModel, key=ROLLOUTS + "{service}"):
    """The current or most recent rollout of a service."""

    service: ServiceId
    number: int
    """Number of the target revision."""
    revision: RevisionHash
    started_at: float
    """Unix time, like all timestamps here."""
    state: RolloutState = RolloutState.RUNNING
    replicas: int = 0
    """The desired replica count when the rollout began."""
    rollback: bool = False
    reverts: RevisionHash = NO_REVISION
    """For a rollback, the revision being reverted."""
    rollback_to: int = 0
    """For a rollback, the number of the earlier revision."""
    reason: EncryptedText = ""
    """Why a rollback was started, or why the rollout is paused."""
    is_paused_manually: bool = False
    """Whether the last pause was a user's, rather than the result of a failure."""
    failures_count_from: float = 0.0
    """Failures before this time are ignored. Set by a resume, a start, a change of the count and a clock jump."""
    step: int = 0
    """Canary: number of completed steps."""
    step_reached_at: float = 0.0
    """Canary: when all tasks of the current step became ready, or 0."""
    serving: RevisionHash = NO_REVISION
    """Blue-green: the only revision that receives connections. Empty means all ready tasks."""

    @property
    def is_paused_by_failure(self) -> bool:
        """Whether the cluster has paused the rollout, because its revision has failed."""
        return self.state is RolloutState.PAUSED and not self.is_paused_manually


class RevisionOutcome(StrEnum):
    """The result of rolling out a revision."""

    ROLLING = "rolling"
    HEALTHY = "healthy"
    """Its rollout completed at least once."""
    FAILED = "failed"
    """Its rollout failed, or it went into a crash loop afterwards."""
    ABORTED = "aborted"
    SUPERSEDED = "superseded"
    """Another revision was deployed before its rollout completed."""


class RevisionBaseline(FrozenModel):
    """The policy and nodes of a revision when it became healthy, for comparison during diagnosis."""

    policy: dict[PublicName, EncryptedText]
    """See `admission.policies.summary`."""
    nodes: tuple[PublicName, ...] = ()
    """Names of the nodes that ran its tasks. Empty if there are too many."""


class Revision(StoredModel, key=HISTORY + "{service}/{number}"):
    """An entry in a service's revision history."""

    service: ServiceId
    number: int = Field(ge=1)
    revision: RevisionHash
    spec: ServiceSpec
    """The spec as of the last time this revision was current."""
    started_at: float
    outcome: RevisionOutcome = RevisionOutcome.ROLLING
    reason: EncryptedText = ""
    """Why it failed or, for a rollback, why it was started."""
    image_digests: dict[PublicName, PublicName] = Field(default_factory=dict)
    """The digest that the image name resolved to at the first pull, by architecture."""
    baseline: RevisionBaseline | None = None
    """Written with the outcome `HEALTHY`. A later crash loop leaves it, unless the revision is then rolled back."""

    @property
    def has_worked(self) -> bool:
        """Whether the revision has been healthy, and was not rolled back for a failure, so that it may run again.

        A crash loop alone does not disqualify it. Its cause may be an outage elsewhere, and the revision before it may
        not be able to read the data that this one has written.
        """
        is_crash_looping = self.outcome is RevisionOutcome.FAILED and self.baseline is not None
        return self.outcome is RevisionOutcome.HEALTHY or is_crash_looping
