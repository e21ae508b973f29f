"""What the store knows of a service's rollouts: the present (or last) one, and the revisions it has had.

Keys: `rollouts/SERVICE` and `history/SERVICE/NUMBER`. Both are written by the leader's controller, and by the few
commands that steer a rollout; deploys write the service alone. Both go with their service.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import Frozen, Stored
from swarmlet.model.ids import RevisionHash, ServiceId
from swarmlet.model.spec import ServiceSpec

ROLLOUTS = "rollouts/"
HISTORY = "history/"
REASON_CHARS_MAX = 1_000
PAUSED_BY_HAND = "by hand"
NOBODY = RevisionHash("")


class RolloutState(StrEnum):
    RUNNING = "running"
    PAUSED = "paused"
    """Nothing new is begun until somebody resumes it; what is in transition is brought to its end."""
    DONE = "done"


class Rollout(Stored, key=ROLLOUTS + "{service}"):
    service: ServiceId
    number: int
    """Of the revision that it brings."""
    revision: RevisionHash
    begun_at: float
    """Wall time; like all times here."""
    state: RolloutState = RolloutState.RUNNING
    replicas: int = 0
    """How many tasks the service was to have when it was begun."""
    one_by_one: bool = False
    """It replaces one task at a time, whatever the policy's parallelism."""
    rollback: bool = False
    undoes: RevisionHash = NOBODY
    """A rollback's: the revision that it takes back."""
    reason: str = ""
    """Why it was begun (a rollback), or why it is paused."""
    judged_from: float = 0.0
    """It was resumed then, or the time has leapt: what failed before gets another chance."""
    step: int = 0
    """Canary: how many of the steps are behind it."""
    step_reached_at: float = 0.0
    """Canary: when all tasks of the present step were ready; 0 while they are not."""
    serving: RevisionHash = NOBODY
    """Blue-green: only tasks of this revision get connections. Empty: all that are ready."""


class RevisionOutcome(StrEnum):
    ROLLING = "rolling"
    HEALTHY = "healthy"
    """It was rolled out to its end once."""
    FAILED = "failed"
    ABORTED = "aborted"
    SUPERSEDED = "superseded"
    """Another one was deployed before it was rolled out."""


class RevisionBaseline(Frozen):
    """What surrounded a revision when it became healthy. A diagnosis compares the present with it."""

    policy: dict[str, str]
    """See `admission.policies.summary`."""
    nodes: tuple[str, ...] = ()
    """The names of its tasks' nodes; empty where they are too many."""


class Revision(Stored, key=HISTORY + "{service}/{number}"):
    service: ServiceId
    number: int = Field(ge=1)
    revision: RevisionHash
    spec: ServiceSpec
    """As it was when this revision was last the service's."""
    begun_at: float
    outcome: RevisionOutcome = RevisionOutcome.ROLLING
    reason: str = ""
    """Why it failed; or, of a rollback, why it was begun."""
    image_digests: dict[str, str] = Field(default_factory=dict)
    """By architecture: what the image's name stood for when the first node fetched it."""
    baseline: RevisionBaseline | None = None
    """Written once, with the outcome `HEALTHY`."""
