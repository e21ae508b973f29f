"""Decides when the leader calls a heartbeat receiver.

- An open critical incident stops the calls, unless it is silenced. Otherwise a node that is away for a week would keep
  the monitor from reporting the loss of the others.
- A new leader's hold times start from zero, so its lack of incidents proves nothing while a critical condition holds.
"""

from collections.abc import Collection
from math import inf

from swarmlet.features.alerts.core.deliveries import find_silence
from swarmlet.features.alerts.core.incidents import AlertCondition, IncidentKey
from swarmlet.model.alerts import RECEIVERS, AlertReceiver, AlertSeverity, Incident
from swarmlet.model.state import ClusterState

PAUSE_S = 45.0
"""The rules are evaluated at least every 10 s and a call takes at most 5 s, so the calls arrive within a minute."""
RETRY_S = 15.0
"""healthchecks.io ignores more than five calls a minute."""
NEW_LEADER_S = 60.0
"""How long a new leader waits for a critical condition to end or to open an incident."""


class HeartbeatSchedule:
    """The times of one leader's calls. `now` is monotonic time, and `unix_now` is Unix time."""

    def __init__(self, now: float) -> None:
        self._began_at = now
        self._due_at: dict[AlertReceiver, float] = {}
        """A receiver that is set again is a new key, and so is called at once."""
        self.stopped_by: Incident | None = None
        """The incident for which the last evaluation has withheld the calls."""

    def take_due(
        self,
        state: ClusterState,
        conditions: Collection[AlertCondition],
        incidents: Collection[Incident],
        now: float,
        unix_now: float,
    ) -> list[AlertReceiver]:
        """Return the receivers to call after an evaluation of the rules, and schedule their next calls."""
        receivers = [stored.value for stored in state.tables[RECEIVERS].objects.values() if stored.value.is_heartbeat]
        self._due_at = {receiver: self._due_at.get(receiver, now) for receiver in receivers}

        open_incidents = [incident for incident in incidents if incident.resolved_at is None]
        self.stopped_by = None
        for incident in open_incidents if receivers else ():
            if incident.severity is AlertSeverity.CRITICAL and not find_silence(state, incident, unix_now):
                self.stopped_by = incident
                return []

        if now - self._began_at < NEW_LEADER_S:
            open_keys = set(map(IncidentKey.from_incident, open_incidents))
            for condition in conditions:
                is_planned = condition.hold_s == inf  # as during a rolling reboot
                if condition.is_critical and not is_planned and condition.incident_key not in open_keys:
                    return []

        due = [receiver for receiver, due_at in self._due_at.items() if due_at <= now]
        self._due_at.update(dict.fromkeys(due, now + PAUSE_S))
        return due

    def retry_soon(self, receiver: AlertReceiver, now: float) -> None:
        """Bring a receiver's next call forward after a failure."""
        self._due_at[receiver] = now + RETRY_S
