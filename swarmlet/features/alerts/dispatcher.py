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
from swarmlet.model.alerts import RECEIVERS, AlertDelivery, Incident
from swarmlet.model.ids import ServiceId
from swarmlet.model.state import ClusterState
from swarmlet.outbound.rules import OutboundRules

CHANGES_PER_PASS_MAX = 8
CONCURRENT_SENDS_MAX = 4
"""The limit is per receiver, so a slow receiver does not delay the others."""
VERDICT_TIMEOUT_S = 2.0
# Without a leader each attempt takes five seconds, so an outcome survives an hour without a quorum.
RECORD_ATTEMPTS_MAX = 1000
RECORD_RETRY_S = 0.2

VerdictProvider = Callable[[ServiceId], Awaitable[str]]
SenderStarter = Callable[[Coroutine[Any, Any, None]], object]
"""Starts a delivery in a task, whose owner outlasts the term."""
log = structlog.get_logger()


class AlertDispatcher:
    """Dispatcher that stores incident changes and delivers notifications to receivers."""

    def __init__(
        self,
        book: IncidentStore,
        state: Callable[[], ClusterState],
        vault: Vault,
        outbound: OutboundRules,
        cluster: str,
        verdict: VerdictProvider,
        start_sender: SenderStarter,
    ) -> None:
        self._store = book
        self._state = state
        self._vault = vault
        self._cluster = cluster
        self._verdict = verdict
        self._outbound = outbound
        self._sending: set[tuple[str, str]] = set()
        self._start_sender = start_sender
        self.begin_term(book)

    def begin_term(self, store: IncidentStore) -> None:
        """Reset the hold and retry timers for a new term, and write its changes of incidents through `store`."""
        self._term_store = store
        self._tracker = IncidentTracker()
        self._schedule = NotificationSchedule()

    async def process_conditions(self, conditions: Collection[AlertCondition], wall: float) -> None:
        """Update the incidents from the conditions, and start the due deliveries. Raises `SwarmletError`."""
        store = self._term_store
        before = {incident.id: incident for incident in self._store.all()}
        changes = self._tracker.evaluate(conditions, list(before.values()), time.monotonic(), wall)

        for incident in await asyncio.gather(*map(self._with_verdict, changes.opened[:CHANGES_PER_PASS_MAX])):
            if await store.compare_and_swap(None, incident):
                log.warning(
                    "incident_opened", rule=incident.rule.value, subject=incident.subject, summary=incident.summary
                )
        for incident in changes.changed[:CHANGES_PER_PASS_MAX]:
            await store.compare_and_swap(before[incident.id], incident)
        for incident in changes.forgotten[:CHANGES_PER_PASS_MAX]:
            await store.compare_and_swap(incident, None)

        incidents = {incident.id: incident for incident in store.all()}
        holding = {condition.key for condition in conditions}
        for due in self._schedule.due_attempts(self._state(), incidents.values(), holding, time.monotonic(), wall):
            delivery = (due.incident, due.receiver)
            if delivery in self._sending:
                continue
            running_count = sum(receiver == due.receiver for _, receiver in self._sending)
            if running_count < CONCURRENT_SENDS_MAX:
                self._sending.add(delivery)
                self._start_sender(self._deliver(due, incidents[due.incident]))

    async def _with_verdict(self, incident: Incident) -> Incident:
        # Only services are diagnosed.
        if not incident.stack or incident.rule.startswith(("volume-", "backup-", "image-")):
            return incident
        try:
            async with asyncio.timeout(VERDICT_TIMEOUT_S):
                verdict = await self._verdict(ServiceId(incident.subject))
        except Exception as error:  # send the alert without a verdict
            log.warning(
                "alert_diagnosis_failed", subject=incident.subject, exc_info=not isinstance(error, TimeoutError)
            )
            return incident
        return incident.model_copy(update={"verdict": truncate_alert_text(verdict)})

    async def _deliver(self, due: DeliveryAttempt, incident: Incident) -> None:
        try:
            if await self._record(due, incident.deliveries.get(due.receiver), due.delivery):
                problem = await self._send(due, incident)
                outcome = due.delivery.model_copy(update={"is_sent": not problem, "problem": problem})
                await self._record(due, due.delivery, outcome)
        except Exception:  # a receiver must not crash the agent; the outcome stays unknown
            log.exception("alert_delivery_crashed", incident=due.incident, receiver=due.receiver)
        finally:
            self._sending.discard(due[:2])

    async def _send(self, due: DeliveryAttempt, incident: Incident) -> str:
        """Send a notification. Return the error message, or an empty string on success."""
        receiver = self._state().tables[RECEIVERS].objects.get(due.receiver)
        if receiver is None:
            return "the receiver was removed"
        notification = AlertNotification.from_incident(incident, self._cluster, due.delivery.is_resolution)
        try:
            await notify_receiver(self._outbound, self._vault, self._state(), receiver.value, notification)
        except NotificationNotDelivered as error:
            log.warning("alert_not_delivered", notification=notification.id, receiver=due.receiver, error=str(error))
            return truncate_alert_text(str(error))
        log.info("alert_delivered", notification=notification.id, receiver=due.receiver)
        return ""

    async def _record(self, due: DeliveryAttempt, before: AlertDelivery | None, after: AlertDelivery) -> bool:
        """Update a delivery's status by compare-and-swap. Return False if another sender has taken it over."""
        for _ in range(RECORD_ATTEMPTS_MAX):
            incident = self._store.get(due.incident)
            if incident is None or incident.deliveries.get(due.receiver) != before:
                return False
            changed = incident.model_copy(update={"deliveries": {**incident.deliveries, due.receiver: after}})
            try:
                if await self._store.compare_and_swap(incident, changed):
                    return True
            except (SwarmletError, TimeoutError) as error:
                log.info("delivery_not_recorded", incident=due.incident, error=str(error))
            await asyncio.sleep(RECORD_RETRY_S)
        return False
