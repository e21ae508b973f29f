"""Decides which alert notifications are due.

- A receiver is notified of an incident once, while its condition holds and it is neither inhibited nor silenced.
- A fault that a deploy result tells of is not sent a second time as an alert.
- A receiver that wants resolutions gets them only for incidents it was notified of, even under a silence.
- A failed attempt is retried after `RETRY`, up to `ATTEMPTS_MAX` attempts. An attempt with no recorded outcome is
  retried after `UNKNOWN_OUTCOME_RETRY_S`, so that the former leader that made it has time to record the outcome.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from swarmlet._util.backoff import Backoff
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey, ConditionTimers
from swarmlet.model.activity import ACTIVITY, Activity, ActivityKind
from swarmlet.model.alerts import INCIDENTS, RECEIVERS, SILENCES, AlertDelivery, AlertReceiver, AlertSeverity, Incident
from swarmlet.model.state import ClusterState

RETRY = Backoff(initial_s=2.0, max_s=600.0)
ATTEMPTS_MAX = 14
"""Enough attempts for about an hour."""
UNKNOWN_OUTCOME_RETRY_S = 30.0
RESULT_SENT_WITHIN_S = 3600.0
"""A deploy result that is older than this is no longer sent."""


class DeliveryAttempt(NamedTuple):
    """One attempt to notify a receiver of an incident."""

    incident: str
    receiver: str
    delivery: AlertDelivery


class NotificationSchedule:
    """Scheduler of notification attempts, with backoff between retries."""

    def __init__(self) -> None:
        self._retry_timers = ConditionTimers()

    def due_attempts(
        self,
        state: ClusterState,
        incidents: Collection[Incident],
        conditions: Iterable[AlertCondition],
        now: float,
        unix_now: float,
    ) -> list[DeliveryAttempt]:
        """Return the attempts that are due, fewest retries first.

        `conditions` are those that hold now. `now` is monotonic time, and `unix_now` is Unix time.
        """
        active_keys = {condition.key for condition in conditions if not condition.is_deploy_result}
        required_delays_s: dict[DeliveryAttempt, float] = {}
        for incident in incidents:
            if incident.is_inhibited:
                continue
            is_silenced = bool(find_silence(state, incident, unix_now))
            is_active = incident.resolved_at is None and AlertKey.from_incident(incident) in active_keys
            for name, receiver in state.tables[RECEIVERS].objects.items():
                next_attempt = _next_attempt(incident, receiver.value, is_active)
                if next_attempt is None:
                    continue
                delivery, delay_s = next_attempt
                # A silence holds back an alert, but not the notice that an alert which was sent is resolved.
                if delivery.is_resolution or not is_silenced:
                    required_delays_s[DeliveryAttempt(incident.id, name, delivery)] = delay_s

        waited_s = self._retry_timers.update_durations(required_delays_s, now)
        due = (attempt for attempt, delay_s in required_delays_s.items() if waited_s[attempt] >= delay_s)
        return sorted(due, key=lambda attempt: attempt.delivery.attempts)


def _next_attempt(incident: Incident, receiver: AlertReceiver, is_active: bool) -> tuple[AlertDelivery, float] | None:
    """Return the next delivery attempt and the delay before it, or None if none is needed."""
    if receiver.is_heartbeat:
        return None
    last = incident.deliveries.get(receiver.name)
    # The receiver has not been notified of this incident yet.
    if last is None:
        should_notify = incident.severity is AlertSeverity.CRITICAL or not receiver.only_critical
        return (AlertDelivery(), 0.0) if is_active and should_notify else None

    # The last notification has arrived, so only the resolution may remain to be sent.
    if last.is_sent:
        should_notify = incident.resolved_at is not None and receiver.send_resolved and not last.is_resolution
        return (AlertDelivery(is_resolution=True), 0.0) if should_notify else None

    # The last attempt has failed, or its outcome is unknown.
    if last.attempts >= ATTEMPTS_MAX:
        return None
    retry = AlertDelivery(is_resolution=last.is_resolution, attempts=last.attempts + 1)
    delay_s = RETRY.delay_s(last.attempts) if last.problem else UNKNOWN_OUTCOME_RETRY_S
    return retry, delay_s


def find_unsent_results(state: ClusterState, unix_now: float) -> dict[str, Activity]:
    """Return the oldest recent deploy result that each receiver lacks. A new receiver gets no earlier results."""
    notified = [stored for stored in state.tables[RECEIVERS].objects.values() if not stored.value.is_heartbeat]
    receivers = [stored for stored in notified if not stored.value.only_critical]
    if not receivers:
        return {}

    recent_results = []
    for stored in state.tables[ACTIVITY].objects.values():
        is_recent = unix_now - stored.value.at < RESULT_SENT_WITHIN_S and stored.value.at >= state.restored_at
        if stored.value.kind is ActivityKind.DEPLOY and is_recent:
            recent_results.append(stored)

    unsent: dict[str, Activity] = {}
    for result in sorted(recent_results, key=lambda stored: stored.value.at):
        for receiver in receivers:
            predates_result = receiver.created < result.created
            if predates_result and receiver.value.name not in result.value.sent_to:
                unsent.setdefault(receiver.value.name, result.value)
    return unsent


def find_silence(state: ClusterState, incident: Incident, unix_now: float) -> str:
    """Return the id of a silence that covers the incident, or an empty string."""
    for silence_id, stored in state.tables[SILENCES].objects.items():
        if stored.value.suppresses(incident, unix_now):
            return str(silence_id)
    return ""


def stored_incidents(state: ClusterState) -> list[Incident]:
    """Return all incidents in the cluster state."""
    return [stored.value for stored in state.tables[INCIDENTS].objects.values()]


def describe_delivery(delivery: AlertDelivery) -> str:
    """Describe the status of a notification for users."""
    if delivery.is_sent:
        return "sent"
    if delivery.attempts >= ATTEMPTS_MAX:
        return f"given up after {ATTEMPTS_MAX} attempts: {delivery.problem or 'the last has no outcome'}"
    attempt = f"attempt {delivery.attempts} of {ATTEMPTS_MAX}"
    return f"{attempt} failed: {delivery.problem}" if delivery.problem else f"{attempt} is in progress"


def delivery_problems(state: ClusterState, incidents: Collection[Incident]) -> Iterator[str]:
    """Yield a message for each receiver that has missed an open incident."""
    for name in state.tables[RECEIVERS].objects:
        missed = []
        for incident in incidents:
            delivery = incident.deliveries.get(name)
            if delivery is None or delivery.is_sent or incident.resolved_at:
                continue
            # A retry that is still in progress has no problem yet, but shows that an earlier attempt failed.
            if delivery.problem or delivery.attempts > 1:
                missed.append(delivery)
        if missed:
            yield (
                f"alerts are not delivered to {name} ({describe_delivery(missed[-1])}): run `swarmlet alert "
                f"receiver test {name}`"
            )
