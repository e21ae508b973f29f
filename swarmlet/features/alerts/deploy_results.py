"""Sends the activity feed's deploy results to the receivers.

A result is marked as sent afterwards, so a leader that fails in between causes a duplicate, and never a loss. Each
receiver gets one result at a time, in order, and delays no other receiver.
"""

import asyncio
from contextlib import suppress

import structlog

from swarmlet._util.backoff import Backoff
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.alerts.core.deliveries import find_unsent_results
from swarmlet.features.alerts.dispatcher import RECORD_ATTEMPTS_MAX, RECORD_RETRY_S, SenderStarter
from swarmlet.features.alerts.sending import AlertNotification, NotificationNotDelivered, notify_receiver
from swarmlet.model.activity import ACTIVITY, Activity
from swarmlet.model.alerts import RECEIVERS, AlertReceiver
from swarmlet.outbound.rules import OutboundRules

RETRY = Backoff(initial_s=2.0, max_s=60.0)
log = structlog.get_logger()


class DeployResultSender:
    """Sender of the deploy results that receivers have not accepted yet."""

    def __init__(
        self, consensus: Consensus, vault: Vault, outbound: OutboundRules, cluster: str, start_sender: SenderStarter
    ) -> None:
        self._consensus = consensus
        self._vault = vault
        self._cluster = cluster
        self._start_sender = start_sender
        self._outbound = outbound
        self._busy_receivers: set[str] = set()
        self._failures: dict[str, tuple[int, str]] = {}
        """By receiver: the number of failures in a row, and the last error."""

    def start_due(self, now: float) -> None:
        """Start sending the next result to each receiver that is not busy."""
        state = self._consensus.replica.state
        unsent = find_unsent_results(state, now)
        self._failures = {name: failure for name, failure in self._failures.items() if name in unsent}
        for name in unsent.keys() - self._busy_receivers:
            self._busy_receivers.add(name)
            self._start_sender(self._deliver(state.tables[RECEIVERS].objects[name].value, unsent[name]))

    def problems(self) -> list[str]:
        """Return a message for each receiver that this leader fails to reach."""
        if not self._consensus.is_leader:
            return []
        messages = []
        for name, (_, error) in self._failures.items():
            remedy = f"run `swarmlet alert receiver test {name}`"
            messages.append(f"deploy results are not delivered to {name} ({error}): {remedy}")
        return messages

    async def _deliver(self, receiver: AlertReceiver, result: Activity) -> None:
        """Send one deploy result. After a failure, keep the receiver marked as busy for the backoff delay."""
        name = receiver.name
        notification = AlertNotification.from_deploy_result(result, self._cluster)
        try:
            await notify_receiver(self._outbound, self._vault, self._consensus.replica.state, receiver, notification)
            self._failures.pop(name, None)
            await self._mark_sent(name, result)
        except Exception as error:  # a receiver must not crash the agent
            is_expected = isinstance(error, NotificationNotDelivered)
            problem = str(error) if is_expected else type(error).__name__
            log.warning("deploy_result_not_delivered", receiver=name, error=problem, exc_info=not is_expected)
            previous_count, _ = self._failures.get(name, (0, ""))
            count = previous_count + 1
            self._failures[name] = count, problem
            await asyncio.sleep(RETRY.delay_s(count))
        finally:
            self._busy_receivers.discard(name)

    async def _mark_sent(self, receiver: str, result: Activity) -> None:
        """Record in the cluster state that a receiver has accepted a result, retrying until that is committed."""
        for _ in range(RECORD_ATTEMPTS_MAX):
            stored = self._consensus.replica.state.tables[ACTIVITY].objects.get(result.id)
            if stored is None or receiver in stored.value.sent_to:
                return
            change = stored.build_update("a deploy result was sent", sent_to=(*stored.value.sent_to, receiver))
            with suppress(SwarmletError, TimeoutError):
                if (await self._consensus.submit(change)).succeeded:
                    return
            # The commit has failed or met a conflict. Pause, and try again with the current record.
            await asyncio.sleep(RECORD_RETRY_S)
