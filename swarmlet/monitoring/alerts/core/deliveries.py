"""Which notifications are due.

Rules:
- A receiver is told once of an incident, while its condition holds and no silence covers it.
- A receiver that asks for resolutions gets them of just the incidents that it was told of, also under a silence.
- A failed attempt is repeated after `RETRY`, `ATTEMPTS_MAX` times in all. An attempt with no outcome is repeated after
  `IN_DOUBT_S`: its sender, a former leader, has that long to record one.
"""

from collections.abc import Collection, Container, Iterator
from typing import NamedTuple

from swarmlet._util.backoff import Backoff
from swarmlet.model.alerts import INCIDENTS, RECEIVERS, SILENCES, AlertDelivery, AlertReceiver, AlertSeverity, Incident
from swarmlet.model.state import ClusterState
from swarmlet.monitoring.alerts.core.incidents import AlertKey, Stopwatches

RETRY = Backoff(first_s=2.0, longest_s=600.0)
ATTEMPTS_MAX = 14
"""About an hour."""
IN_DOUBT_S = 30.0


class DeliveryAttempt(NamedTuple):
    incident: str
    receiver: str
    delivery: AlertDelivery


class DeliverySchedule:
    def __init__(self) -> None:
        self._waiting = Stopwatches()

    def due(
        self,
        state: ClusterState,
        incidents: Collection[Incident],
        holding: Container[AlertKey],
        now: float,
        wall: float,
    ) -> list[DeliveryAttempt]:
        waits_s: dict[DeliveryAttempt, float] = {}
        for incident in incidents:
            is_silenced = bool(silence_of(state, incident, wall))
            holds = incident.resolved_at is None and AlertKey.of(incident) in holding
            for name, receiver in state.tables[RECEIVERS].objects.items():
                found = _next(incident, receiver.value, holds)
                if found is not None and (found[0].is_resolution or not is_silenced):
                    waits_s[DeliveryAttempt(incident.id, name, found[0])] = found[1]
        waited_s = self._waiting.read(waits_s, now)
        due = (each for each, wait_s in waits_s.items() if waited_s[each] >= wait_s)
        return sorted(due, key=lambda each: each.delivery.attempts)


def _next(incident: Incident, receiver: AlertReceiver, holds: bool) -> tuple[AlertDelivery, float] | None:
    """The next attempt, and the wait before it."""
    last = incident.deliveries.get(receiver.name)
    if last is None:
        is_wanted = incident.severity is AlertSeverity.CRITICAL or not receiver.only_critical
        return (AlertDelivery(), 0.0) if holds and is_wanted else None
    if last.is_sent:
        is_wanted = incident.resolved_at is not None and receiver.send_resolved and not last.is_resolution
        return (AlertDelivery(is_resolution=True), 0.0) if is_wanted else None
    if last.attempts >= ATTEMPTS_MAX:
        return None
    again = AlertDelivery(is_resolution=last.is_resolution, attempts=last.attempts + 1)
    return again, RETRY.delay_s(last.attempts) if last.problem else IN_DOUBT_S


def silence_of(state: ClusterState, incident: Incident, wall: float) -> str:
    """The id of a silence that covers it; empty where none does."""
    return next((id_ for id_, each in state.tables[SILENCES].objects.items() if each.value.covers(incident, wall)), "")


def stored_incidents(state: ClusterState) -> list[Incident]:
    return [each.value for each in state.tables[INCIDENTS].objects.values()]


def delivery_text(delivery: AlertDelivery) -> str:
    if delivery.is_sent:
        return "sent"
    if delivery.attempts >= ATTEMPTS_MAX:
        return f"given up after {ATTEMPTS_MAX} attempts: {delivery.problem or 'the last has no outcome'}"
    attempt = f"attempt {delivery.attempts} of {ATTEMPTS_MAX}"
    return f"{attempt} failed: {delivery.problem}" if delivery.problem else f"{attempt} is under way"


def delivery_problems(state: ClusterState, incidents: Collection[Incident]) -> Iterator[str]:
    """A line for each receiver that has missed an open incident."""
    for name in state.tables[RECEIVERS].objects:
        tried = (each.deliveries[name] for each in incidents if name in each.deliveries and not each.resolved_at)
        if missed := [each for each in tried if not each.is_sent and (each.problem or each.attempts > 1)]:
            yield f"alerts don't reach {name} ({delivery_text(missed[-1])}): run `swarmlet alert receiver test {name}`"
