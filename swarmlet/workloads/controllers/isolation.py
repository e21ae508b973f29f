"""Faults kept apart: an exception that nobody foresaw, in deciding about one service, costs no other one anything.

Rules:
- What goes wrong while one service is decided about ends the pass as a `ServiceFault`. The pass is repeated with that
  service set aside: its tasks go on as they are and keep their room, and the service says what went wrong.
- Services that share pods are set aside together: none of them can be placed without the others.
- A service that was set aside is tried again after a while, which doubles each time; at once when it was changed.
- A fault that belongs to no service fails the whole pass. A leader whose rounds keep failing hands over, for the fault
  may lie in its own process or version; to the next voter in a ring, so that each has its turn, and then not again for
  a long time, so that they don't pass the office around for ever where all of them fail.

Decision record 0082.
"""

from collections.abc import Callable, Iterator, Mapping, Set
from contextlib import contextmanager
from typing import TypeVar

from msgspec import Struct, field

from swarmlet._util.backoff import Backoff
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import SERVICES
from swarmlet.model.state import ClusterState

RETRY = Backoff(first_s=1.0, longest_s=60.0)
FAILED_ROUNDS_MAX = 5
"""In a row; then the leader hands over."""
HANDOVER_AGAIN_S = 600.0
"""Each peer hands over for this reason at most so often."""

T = TypeVar("T")


class ServiceFault(Exception):
    """The cause is `__cause__`."""

    def __init__(self, service: ServiceId, cause: Exception) -> None:
        super().__init__(f"{type(cause).__name__}: {cause}")
        self.service = service


class NeedsWholePass(Exception):
    """Nobody's fault: a decision concerns services that this pass does not look at."""


@contextmanager
def deciding_on(service: ServiceId) -> Iterator[None]:
    """What goes wrong inside is the service's fault and nobody else's."""
    try:
        yield
    except (ServiceFault, NeedsWholePass):
        raise
    except Exception as error:
        raise ServiceFault(service, error) from error


def isolated(decide: Callable[[Mapping[ServiceId, str]], T]) -> T:
    """`decide`, repeated with one service more set aside each time that one is at fault."""
    aside: dict[ServiceId, str] = {}
    while True:
        try:
            return decide(aside)
        except ServiceFault as fault:
            if fault.service in aside:
                raise
            aside[fault.service] = str(fault)


class _Fault(Struct, frozen=True):
    text: str
    revision: int
    """Of the service's object in the store: another one may do better."""
    times: int
    retry_at: float


class Faults(Struct):
    """What a leader remembers of them. Times are monotonic."""

    _known: dict[ServiceId, _Fault] = field(default_factory=dict)

    def note(self, service: ServiceId, text: str, state: ClusterState, now: float) -> None:
        revision, before = state.revision_of(SERVICES + service), self._known.get(service)
        times = before.times + 1 if before is not None and before.revision == revision else 1
        self._known[service] = _Fault(text, revision, times, now + RETRY.delay_s(times))

    def aside(self, state: ClusterState, now: float) -> dict[ServiceId, str]:
        """Who is not tried now, and why."""
        return {
            service: fault.text
            for service, fault in self._known.items()
            if now < fault.retry_at and fault.revision == state.revision_of(SERVICES + service)
        }

    def texts(self) -> dict[ServiceId, str]:
        return {service: fault.text for service, fault in self._known.items()}

    def keep(self, still: Set[ServiceId]) -> None:
        """All others were tried, and nothing went wrong."""
        self._known = {service: fault for service, fault in self._known.items() if service in still}

    def retry_in_s(self, now: float) -> float | None:
        """Until the next one is tried again; None where there is none."""
        return min((fault.retry_at - now for fault in self._known.values()), default=None)


class Tenure(Struct):
    """Whether a leader whose rounds fail stays in office. Times are monotonic."""

    failed: int = 0
    """Rounds in a row."""
    _handed_over_at: float | None = None

    def succeeded(self) -> None:
        self.failed = 0

    def ends(self, now: float) -> bool:
        """To be asked after each round that failed: whether to hand over now."""
        self.failed += 1
        if self.failed < FAILED_ROUNDS_MAX:
            return False
        if self._handed_over_at is not None and now < self._handed_over_at + HANDOVER_AGAIN_S:
            return False
        self.failed, self._handed_over_at = 0, now
        return True


def next_in_turn(own: NodeId, others: frozenset[NodeId]) -> NodeId | None:
    """The next voter in a ring of all."""
    return min((node for node in others if node > own), default=min(others, default=None))
