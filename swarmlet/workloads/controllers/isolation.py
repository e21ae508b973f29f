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
FAILED_ROUNDS_MAX = 5
"""Consecutive failed passes after which the leader transfers leadership."""
HANDOVER_INTERVAL_MIN_S = 600.0
"""Minimum interval between a peer's leadership transfers for this reason."""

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
    """Record an unexpected exception about one object, such as `volume NAME`, and drop the block's transactions."""
    count_before = len(transactions)
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the duty logs it, and reports it as a problem
        del transactions[count_before:]
        faults[subject] = error


def run_with_fault_isolation(decide: Callable[[Mapping[ServiceId, str]], T]) -> T:
    """Call `decide` until it succeeds, quarantining each service that raises a `ServiceFault`."""
    quarantined: dict[ServiceId, str] = {}
    while True:  # each service is quarantined at most once
        try:
            return decide(quarantined)
        except ServiceFault as fault:
            if fault.service in quarantined:
                raise  # its quarantine has not helped
            quarantined[fault.service] = str(fault)


class _Fault(Struct, frozen=True):
    text: str
    revision: int
    """Store revision of the service at the time of the fault. A newer one is retried at once."""
    count: int
    """Consecutive faults at that revision."""
    retry_at: float


class ServiceQuarantine(Struct):
    """The leader's record of quarantined services and their retry times (monotonic)."""

    _faults: dict[ServiceId, _Fault] = field(default_factory=dict)

    def record_fault(self, service: ServiceId, text: str, state: ClusterState, now: float) -> None:
        """Record a service's fault and schedule its retry with back-off."""
        revision = state.revision_of(SERVICES + service)
        previous = self._faults.get(service)
        count = 1
        # The back-off starts again when the service has changed.
        if previous is not None and previous.revision == revision:
            count = previous.count + 1
        self._faults[service] = _Fault(text, revision, count, retry_at=now + RETRY.delay_s(count))

    def quarantined(self, state: ClusterState, now: float) -> dict[ServiceId, str]:
        """Return the services that are currently quarantined, with their error messages."""
        messages = {}
        for service, fault in self._faults.items():
            is_unchanged = fault.revision == state.revision_of(SERVICES + service)
            if is_unchanged and now < fault.retry_at:
                messages[service] = fault.text
        return messages

    def error_messages(self) -> dict[ServiceId, str]:
        """Return the last error message of every faulty service."""
        return {service: fault.text for service, fault in self._faults.items()}

    def retain_only(self, still: Set[ServiceId]) -> None:
        """Forget all faults except those of the given services; the others were retried successfully."""
        self._faults = {service: fault for service, fault in self._faults.items() if service in still}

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
        if self.failed < FAILED_ROUNDS_MAX:
            return False
        # If all voters fail alike, leadership must not circle without pause.
        if self._handed_over_at is not None and now < self._handed_over_at + HANDOVER_INTERVAL_MIN_S:
            return False
        self.failed = 0
        self._handed_over_at = now
        return True


def next_voter_in_ring(own: NodeId, others: frozenset[NodeId]) -> NodeId | None:
    """Return the voter that follows this node in id order, wrapping around."""
    later_voters = [node for node in others if node > own]
    return min(later_voters or others, default=None)
