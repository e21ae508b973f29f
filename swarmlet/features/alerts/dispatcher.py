"""Updates the incidents in one store and sends their notifications.

Each attempt is recorded by compare-and-swap before it is made, so only one of two competing leaders sends it. The
sender records the outcome even after losing leadership. A duplicate, with the same id, occurs only if the sender fails
between the two writes.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine
from typing import Any

import structlog

from swarmlet.cluster.pki.vault import Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.alerts.core.deliveries import DeliveryAttempt, NotificationSchedule
from swarmlet.features.alerts.core.incidents import AlertCondition, IncidentTracker, truncate_alert_text
from swarmlet.features.alerts.incident_store import IncidentStore
from swarmlet.features.alerts.sending import AlertNotification, NotificationNotDelivered, notify_receiver
from swarmlet.model.alerts import RECEIVERS, SILENCES, AlertDelivery, Incident
from swarmlet.model.ids import ServiceId
from swarmlet.model.state import ClusterState
from swarmlet.outbound.rules import OutboundRules

CHANGES_PER_PASS_MAX = 8
CONCURRENT_SENDS_MAX = 4
"""The limit is per receiver, so a slow receiver does not delay the others."""
RULE_PREFIXES_WITHOUT_SERVICE = ("volume-", "backup-", "image-", "deployment-", "repository-", "updates-")
VERDICT_TIMEOUT_S = 2.0
# Without a leader, each write times out after five seconds, so these attempts to record a delivery last over an hour.
RECORD_ATTEMPTS_MAX = 1000
RECORD_RETRY_S = 0.2

VerdictProvider = Callable[[ServiceId], Awaitable[str]]
SenderStarter = Callable[[Coroutine[Any, Any, None]], object]
"""Runs a delivery in a background task that is not cancelled when this node stops being the leader."""
log = structlog.get_logger()


class AlertDispatcher:
    """Dispatcher that stores incident changes and delivers notifications to receivers."""

    def __init__(
        self,
        store: IncidentStore,
        state: Callable[[], ClusterState],
        vault: Vault,
        outbound: OutboundRules,
        cluster: str,
        diagnose: VerdictProvider,
        start_sender: SenderStarter,
    ) -> None:
        self._store = store
        """The store for recording deliveries. Unlike `_term_store`, it still writes after this node's leadership."""
        self._state = state
        self._vault = vault
        self._cluster = cluster
        self._diagnose = diagnose
        self._outbound = outbound
        self._deliveries_in_flight: set[tuple[str, str]] = set()
        """The (incident id, receiver name) of each delivery that is running."""
        self._start_sender = start_sender
        self.begin_term(store)

    def begin_term(self, store: IncidentStore) -> None:
        """Reset all timers for a new leadership term, and write incident changes through `store` from now on."""
        self._term_store = store
        self._tracker = IncidentTracker()
        self._schedule = NotificationSchedule()

    async def process_conditions(self, conditions: Collection[AlertCondition], unix_now: float) -> list[Incident]:
        """Update the incidents from the conditions, and start the due deliveries. Raises `SwarmletError`.

        Returns:
            The incidents that have become due, whether or not they were stored.
        """
        # Write through the current term's store, which stops writing when this node's leadership ends.
        store = self._term_store
        before = {incident.id: incident for incident in self._store.all()}
        silences = [stored.value for stored in self._state().tables[SILENCES].objects.values()]
        changes = self._tracker.evaluate(conditions, list(before.values()), time.monotonic(), unix_now, silences)

        writes = changes.opened[:CHANGES_PER_PASS_MAX] + changes.changed[:CHANGES_PER_PASS_MAX]
        for incident in await asyncio.gather(*map(self._add_diagnosis, writes)):
            previous = before.get(incident.id)
            is_firing_now = not incident.is_inhibited and (previous is None or previous.is_inhibited)
            if await store.compare_and_swap(previous, incident) and is_firing_now:
                log.warning(
                    "incident_opened", rule=incident.rule.value, subject=incident.subject, summary=incident.summary
                )
        for incident in changes.deleted[:CHANGES_PER_PASS_MAX]:
            await store.compare_and_swap(incident, None)
        self.start_due_deliveries(conditions, unix_now)
        return changes.opened

    @property
    def is_sending(self) -> bool:
        """Whether a delivery is running."""
        return bool(self._deliveries_in_flight)

    def start_due_deliveries(self, conditions: Collection[AlertCondition], unix_now: float) -> None:
        """Start each due delivery, unless it is already running or its receiver has too many running."""
        incidents = {incident.id: incident for incident in self._term_store.all()}
        for attempt in self._schedule.due_attempts(
            self._state(), incidents.values(), conditions, time.monotonic(), unix_now
        ):
            delivery = (attempt.incident, attempt.receiver)
            if delivery in self._deliveries_in_flight:
                continue
            running_count = sum(receiver == attempt.receiver for _, receiver in self._deliveries_in_flight)
            if running_count < CONCURRENT_SENDS_MAX:
                self._deliveries_in_flight.add(delivery)
                self._start_sender(self._deliver(attempt, incidents[attempt.incident]))

    async def _add_diagnosis(self, incident: Incident) -> Incident:
        """Return the incident with its likely cause (`verdict`), or unchanged if there is no diagnosis in time."""
        if incident.is_inhibited or incident.is_clearing or incident.resolved_at is not None:
            return incident
        # Only services are diagnosed.
        if not incident.stack or incident.rule.startswith(RULE_PREFIXES_WITHOUT_SERVICE):
            return incident
        try:
            async with asyncio.timeout(VERDICT_TIMEOUT_S):
                verdict = await self._diagnose(ServiceId(incident.subject))
        except Exception as error:  # send the alert without a verdict
            log.warning(
                "alert_diagnosis_failed", subject=incident.subject, exc_info=not isinstance(error, TimeoutError)
            )
            return incident
        return incident.model_copy(update={"verdict": truncate_alert_text(verdict)})

    async def _deliver(self, attempt: DeliveryAttempt, incident: Incident) -> None:
        """Claim a delivery attempt in the store, send the notification, and record the outcome."""
        try:
            # Recording the attempt claims it: of two competing leaders, only one succeeds and sends.
            if await self._record_delivery(attempt, incident.deliveries.get(attempt.receiver), attempt.delivery):
                problem = await self._send(attempt, incident)
                outcome = attempt.delivery.model_copy(update={"is_sent": not problem, "problem": problem})
                await self._record_delivery(attempt, attempt.delivery, outcome)
        except Exception:  # a receiver must not crash the agent; the outcome stays unknown
            log.exception("alert_delivery_crashed", incident=attempt.incident, receiver=attempt.receiver)
        finally:
            self._deliveries_in_flight.discard((attempt.incident, attempt.receiver))

    async def _send(self, attempt: DeliveryAttempt, incident: Incident) -> str:
        """Send a notification. Return the error message, or an empty string on success."""
        receiver = self._state().tables[RECEIVERS].objects.get(attempt.receiver)
        if receiver is None:
            return "the receiver was removed"
        notification = AlertNotification.from_incident(incident, self._cluster, attempt.delivery.is_resolution)
        try:
            await notify_receiver(self._outbound, self._vault, self._state(), receiver.value, notification)
        except NotificationNotDelivered as error:
            log.warning(
                "alert_not_delivered", notification=notification.id, receiver=attempt.receiver, error=str(error)
            )
            return truncate_alert_text(str(error))
        log.info("alert_delivered", notification=notification.id, receiver=attempt.receiver)
        return ""

    async def _record_delivery(
        self, attempt: DeliveryAttempt, before: AlertDelivery | None, after: AlertDelivery
    ) -> bool:
        """Update a delivery's status by compare-and-swap. Return False if another sender has taken it over."""
        for _ in range(RECORD_ATTEMPTS_MAX):
            incident = self._store.get(attempt.incident)
            if incident is None or incident.deliveries.get(attempt.receiver) != before:
                return False
            changed = incident.model_copy(update={"deliveries": {**incident.deliveries, attempt.receiver: after}})
            try:
                if await self._store.compare_and_swap(incident, changed):
                    return True
            except (SwarmletError, TimeoutError) as error:
                log.info("delivery_not_recorded", incident=attempt.incident, error=str(error))
            await asyncio.sleep(RECORD_RETRY_S)
        return False
