"""Probation: the day for which a healthy deployment is still judged, and the requests by which it is judged.

`features.deployments.probation` makes the decisions. Times are Unix times.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.texts import EncryptedText, PublicName

REQUEST_RECORDS = "request-records/"
PROBATION_LEVEL = 4
"""The feature level from which all nodes report their requests, and `Deployment.probation` is stored."""
PROBATION_S = 86_400.0


class Symptom(StrEnum):
    """A way in which a release can be worse than the one before."""

    ERRORS = "errors"
    REFUSALS = "refusals"
    """Clients that could write before are turned away."""
    SLOWNESS = "slowness"
    CRASH_LOOP = "crash-loop"
    FAILED_JOB = "failed-job"
    FAILED_TRIAL = "failed-trial"
    """On a clone, it fails requests or jobs that the release before handles."""
    LATE_DAMAGE = "late-damage"
    """On a clone, it has damaged data some time after its start."""

    @property
    def can_pass(self) -> bool:
        """Whether production shows when the symptom has gone."""
        return self not in (self.FAILED_TRIAL, self.LATE_DAMAGE)


class ProbationStatus(StrEnum):
    """The state of a probation. The values are the words that users see."""

    OPEN = "on probation"
    SETTLED = "settled"
    REGRESSED = "regressed"


class Regression(FrozenModel):
    """The evidence that a healthy deployment does harm."""

    symptom: Symptom
    at: float
    """When the harm began."""
    summary: EncryptedText
    """One sentence. It may name the shape of a path, but nothing else of a request."""
    service: PublicName = ""
    log_line: EncryptedText = ""
    advice: EncryptedText = ""
    """The ways back and their costs. Like `command`, it is empty unless the deployment stays."""
    command: EncryptedText = ""


class Probation(FrozenModel):
    """The probation of one deployment."""

    began_at: float
    ends_at: float
    """It settles then, unless it has a regression or the evidence is still open."""
    settled_at: float = 0.0
    request_count: int = 0
    """How many requests it had answered when it settled."""
    regression: Regression | None = None
    needs_trial: bool = False
    """Whether it is an update that had no trial before its activation, and has not completed one since."""

    @property
    def status(self) -> ProbationStatus:
        """Its state."""
        if self.regression is not None:
            return ProbationStatus.REGRESSED
        return ProbationStatus.SETTLED if self.settled_at else ProbationStatus.OPEN

    @property
    def is_open(self) -> bool:
        """Whether it has neither settled nor regressed."""
        return self.status is ProbationStatus.OPEN


class Responses(FrozenModel):
    """The responses to the requests of one shape in some period (`dataplane.ingress.outcome_counter`)."""

    latencies: tuple[int, ...] = ()
    """The number of successful responses in each bucket."""
    errors: int = 0
    refusals: int = 0

    @property
    def successes(self) -> int:
        """The number of successful responses."""
        return sum(self.latencies)


class Episode(FrozenModel):
    """A time in which a shape shows a symptom more often than usual."""

    symptom: Symptom
    service: PublicName
    request: EncryptedText
    began_at: float
    last_at: float
    """When the symptom last showed."""
    score: float = 0.0
    """The weight of the evidence, as a log-likelihood ratio. The episode ends when that is back at 0."""
    bad_count: int = 0
    good_count: int = 0
    occasion_count: int = 0
    """How often the symptom has shown, counting a burst once."""
    occasion_at: float = 0.0
    """When the last of those bursts began."""
    is_ongoing: bool = True
    """Whether the symptom has shown in the shape's latest requests."""
    has_own_errors: bool = False
    """Whether any error was not a gateway's, which a service that is still starting also causes."""


class ShapeRecord(FrozenModel):
    """What is known of one method and path shape."""

    usual: Responses = Responses()
    recent: Responses = Responses()
    """Since `RequestRecord.since`."""
    episodes: tuple[Episode, ...] = ()
    is_write: bool = False
    was_failing: bool = False
    """Whether it failed under the deployment before, and has not worked since."""


class RequestRecord(StoredModel, key=REQUEST_RECORDS + "{stack}"):
    """How a stack answers its requests. Only the shapes that have ever succeeded are kept."""

    stack: StackName
    deployment: int = 0
    since: float = 0.0
    """When that deployment became healthy, or a later time once it has settled."""
    shapes: dict[PublicName, ShapeRecord] = Field(default_factory=dict)
    """By a digest of the service, the method and the shape."""
    outage: Episode | None = None
    """The errors of a deployment that has not answered any request successfully."""
    alert: Episode | None = None
    """The episode of errors that is worth an alert, whatever has caused it."""
