"""Calls the heartbeat receivers, whose monitors raise the alarm when the calls stop.

Only a completed evaluation of the alert rules starts a call, so an evaluation that fails or hangs ends the heartbeat.
A majority of voters confirms the leader just before each call.
"""

import time
from collections.abc import Collection

import structlog

from swarmlet.cluster.duty import INTERRUPTED, Term
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.features.alerts.core.deliveries import stored_incidents
from swarmlet.features.alerts.core.heartbeats import HeartbeatSchedule
from swarmlet.features.alerts.core.incidents import AlertCondition
from swarmlet.features.alerts.sending import NotificationNotDelivered, call_heartbeat, decrypt_address
from swarmlet.model.alerts import RECEIVERS, AlertReceiver, Incident
from swarmlet.outbound.rules import OutboundRules

log = structlog.get_logger()


class HeartbeatSender:
    """Sender of one term's heartbeats."""

    def __init__(self, term: Term, consensus: Consensus, vault: Vault, outbound: OutboundRules) -> None:
        self._term = term
        self._consensus = consensus
        self._vault = vault
        self._outbound = outbound
        self._schedule = HeartbeatSchedule(time.monotonic())
        self._failures: dict[str, str] = {}
        """The error of the last call, by receiver."""

    def start_due(self, conditions: Collection[AlertCondition], opened: Collection[Incident]) -> None:
        """Start the calls that are due. The `opened` incidents count even if they could not be stored."""
        state = self._term.state
        incidents = [*stored_incidents(state), *opened]
        for receiver in self._schedule.take_due(state, conditions, incidents, time.monotonic(), self._term.now()):
            self._term.spawn(self._call(receiver))

    def list_problems(self) -> list[str]:
        """Return a message for each receiver whose last call has failed, and for an incident that stops the calls."""
        receivers = self._term.state.tables[RECEIVERS].objects
        self._failures = {name: error for name, error in self._failures.items() if name in receivers}
        if incident := self._schedule.stopped_by:
            return [
                f"the heartbeat has stopped for the critical alert {incident.rule}, so its monitor cannot report "
                "another failure: if that alert will last, see `swarmlet alert silence add --help`"
            ]
        return [
            f"the heartbeat does not reach {name} ({error}): run `swarmlet alert receiver test {name}`"
            for name, error in self._failures.items()
        ]

    async def _call(self, receiver: AlertReceiver) -> None:
        try:
            # A leader that is cut off learns of that only after an election timeout.
            await self._consensus.read_barrier()
            self._term.require_current()
            await call_heartbeat(self._outbound, decrypt_address(self._vault, self._term.state, receiver))
        except (NotificationNotDelivered, *INTERRUPTED) as error:
            cause = str(error) if isinstance(error, NotificationNotDelivered) else "the quorum is not confirmed"
            log.warning("heartbeat_not_delivered", receiver=receiver.name, error=cause)
            self._failures[receiver.name] = cause
            self._schedule.retry_soon(receiver, time.monotonic())
        else:
            self._failures.pop(receiver.name, None)
