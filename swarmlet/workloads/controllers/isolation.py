"""Fault isolation: an unexpected exception while reconciling one service does not affect the others.

- The exception aborts the pass as a `ServiceFault`, and the pass is repeated with that service quarantined. Its tasks
  keep running and keep their reservations, and the service reports the error.
- Services that share a pod are quarantined together, because they can only be placed together.
- A quarantined service is retried with exponential back-off, or at once when it changes.
- Any other exception fails the whole pass. A leader whose passes keep failing transfers leadership, since the fault may
  lie in its own process or version. It picks the next voter in a ring, so each gets a try, and transfers are
  rate-limited in case all voters fail.
"""

from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import contextmanager
from typing import TypeVar

from msgspec import Struct, field

from swarmlet._util.backoff import Backoff
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import SERVICES
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

RETRY = Backoff(initial_s=1.0, max_s=60.0)
"""The back-off before a service is reconciled again after an exception."""
FAILED_PASSES_MAX = 5
"""Consecutive failed passes after which the leader transfers leadership."""
HANDOVER_INTERVAL_MIN_S = 600.0
"""The minimum time between two leadership transfers that one peer makes because of failed passes."""

T = TypeVar("T")


class ServiceFault(Exception):
    """An unexpected exception, chained as `__cause__`, raised while reconciling one service."""

    def __init__(self, service: ServiceId, cause: Exception) -> None:
        super().__init__(f"{type(cause).__name__}: {cause}")
        self.service = service


class NeedsFullPass(Exception):
    """Raised when an incremental reconcile pass needs services outside its scope, so a full pass must run."""


@contextmanager
def wrap_errors_as_service_fault(service: ServiceId) -> Iterator[None]:
    """Wrap unexpected exceptions from the block in a `ServiceFault` for this service."""
    try:
        yield
    except (ServiceFault, NeedsFullPass):
        raise
    except Exception as error:
        raise ServiceFault(service, error) from error


@contextmanager
def isolate_object(subject: str, transactions: list[Transaction], faults: dict[str, Exception]) -> Iterator[None]:
    """Contain an unexpected exception that occurs while one object is processed, so that other objects continue.

    The exception is stored in `faults` under `subject`, such as "volume NAME". Whatever the block has appended to
    `transactions` is removed again.
    """
    count_before = len(transactions)
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the caller logs the faults and reports them
        del transactions[count_before:]
        faults[subject] = error


def run_with_fault_isolation(decide: Callable[[Mapping[ServiceId, str]], T]) -> T:
    """Call `decide` repeatedly until it succeeds, each time excluding the service that made it fail.

    `decide` receives the quarantined (excluded) services with their error messages.
    """
    quarantined: dict[ServiceId, str] = {}
    # The loop ends, because each repetition quarantines another service.
    while True:
        try:
            return decide(quarantined)
        except ServiceFault as fault:
            if fault.service in quarantined:
                # The service fails although it is excluded, so another attempt would fail too.
                raise
            quarantined[fault.service] = str(fault)


class _Fault(Struct, frozen=True):
    """The last exception that reconciling a service raised, and when to try again."""

    message: str
    revision: int
    """The service's store revision when it failed. If the service changes, it is retried at once."""
    count: int
    """The number of consecutive failures at that revision."""
    retry_at: float


class ServiceQuarantine(Struct):
    """The services that the leader skips because reconciling them failed, with their retry times (monotonic)."""

    _faults: dict[ServiceId, _Fault] = field(default_factory=dict)

    def record_fault(self, service: ServiceId, message: str, state: ClusterState, now: float) -> None:
        """Record a service's fault and schedule its retry with back-off."""
        revision = state.revision_of(SERVICES + service)
        previous = self._faults.get(service)
        count = 1
        # The back-off starts again when the service has changed.
        if previous is not None and previous.revision == revision:
            count = previous.count + 1
        self._faults[service] = _Fault(message, revision, count, retry_at=now + RETRY.delay_s(count))

    def quarantined(self, state: ClusterState, now: float) -> dict[ServiceId, str]:
        """Return the services that are currently quarantined, with their error messages."""
        messages = {}
        for service, fault in self._faults.items():
            is_unchanged = fault.revision == state.revision_of(SERVICES + service)
            if is_unchanged and now < fault.retry_at:
                messages[service] = fault.message
        return messages

    def error_messages(self) -> dict[ServiceId, str]:
        """Return the last error message of every faulty service."""
        return {service: fault.message for service, fault in self._faults.items()}

    def retain_only(self, still_failing: Set[ServiceId]) -> None:
        """Forget the faults of all services except the given ones, because the others were retried successfully."""
        self._faults = {service: fault for service, fault in self._faults.items() if service in still_failing}

    def retry_in_s(self, now: float) -> float | None:
        """Return the seconds until the next quarantined service is retried, or None if there is none."""
        return min((fault.retry_at - now for fault in self._faults.values()), default=None)


class StepDownPolicy(Struct):
    """A counter of failed passes that decides when the leader should step down. Times are monotonic."""

    failed: int = 0
    """Consecutive failed passes."""
    _handed_over_at: float | None = None

    def record_success(self) -> None:
        """Reset the failure count after a successful pass."""
        self.failed = 0

    def should_step_down_after_failure(self, now: float) -> bool:
        """Count a failed pass and return whether to transfer leadership now."""
        self.failed += 1
        if self.failed < FAILED_PASSES_MAX:
            return False
        # If the pass fails on every voter, they would otherwise hand leadership to each other without pause.
        if self._handed_over_at is not None and now < self._handed_over_at + HANDOVER_INTERVAL_MIN_S:
            return False
        self.failed = 0
        self._handed_over_at = now
        return True


def next_voter_in_ring(local_node: NodeId, other_voters: frozenset[NodeId]) -> NodeId | None:
    """Return the voter that follows this node in id order, wrapping around."""
    later_voters = [node for node in other_voters if node > local_node]
    return min(later_voters or other_voters, default=None)
