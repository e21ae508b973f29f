"""Turns alert conditions into incidents, with hold times, inhibition, flap damping and resolution as in Prometheus.

- A condition opens an incident once it has held continuously for `hold_s`.
- A condition is inhibited while its root cause is active or has an open incident. Its timer starts only afterwards.
- An incident is resolved once its condition has been absent for `QUIET_PERIOD`. A recurrence within `FLAP_WINDOW_S` is
  a new incident with a longer quiet period, so a flapping condition ends up as one open incident.
- Only incidents are stored. A new leader restarts all timers, which may delay a notification but never repeats one.
"""

from collections.abc import Collection, Hashable, Iterable, Sequence
from hashlib import sha256
from math import inf
from typing import NamedTuple

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.errors import escape_unprintable
from swarmlet.model.alerts import AlertRule, AlertSeverity, Incident

QUIET_PERIOD = Backoff(initial_s=60.0, max_s=3600.0)
"""How long a condition must be absent before its incident is resolved. It grows if the condition flaps."""
FLAP_WINDOW_S = 1800.0
"""A condition that returns this soon after its incident was resolved counts as flapping."""
EVALUATION_GAP_MAX_S = 5.0
"""A longer gap between evaluations resets the timers, since the conditions in between are unknown."""
OPEN_MAX = 500
RESOLVED_MAX = 100
TEXT_CHARS_MAX = 400
"""The limit for a summary or a verdict. ntfy accepts 4096 bytes."""


class AlertKey(NamedTuple):
    """The identity of an alert: its rule, its subject and an optional deduplication key such as a revision."""

    rule: AlertRule
    subject: str
    dedup_key: str = ""

    @classmethod
    def from_incident(cls, incident: Incident) -> "AlertKey":
        """Return the key of an incident."""
        return cls(incident.rule, incident.subject, incident.dedup_key)


class AlertCondition(Struct, frozen=True):
    """A problem that an alert rule currently detects."""

    key: AlertKey
    summary: str
    command: str
    """The command that the notification suggests as the next step."""
    hold_s: float = 0.0
    """How long the condition must last before an incident opens, like `for` in Prometheus."""
    is_critical: bool = False
    stack: str = ""
    explained_by: tuple[AlertKey, ...] = ()
    """The alerts for possible root causes. This condition is suppressed (inhibited) while any of them is active."""


class IncidentChanges(Struct, frozen=True):
    """The incidents to open, update and delete after one evaluation."""

    opened: list[Incident]
    changed: list[Incident]
    deleted: list[Incident]


class ConditionTimers:
    """Timers that measure how long each alert condition has held without interruption."""

    def __init__(self) -> None:
        self._since: dict[Hashable, float] = {}

    def update_durations(self, active_keys: Iterable[Hashable], now: float) -> dict[Hashable, float]:
        """Return for how many seconds each active alert condition has held, starting new timers and dropping others."""
        self._since = {key: self._since.get(key, now) for key in active_keys}
        return {key: now - since for key, since in self._since.items()}


class IncidentTracker:
    """State machine that opens, escalates and resolves incidents from alert conditions."""

    def __init__(self) -> None:
        self._active_timers = ConditionTimers()
        self._quiet_timers = ConditionTimers()
        self._evaluated_at = -inf

    def evaluate(
        self, conditions: Collection[AlertCondition], incidents: Sequence[Incident], now: float, unix_now: float
    ) -> IncidentChanges:
        """Compare the current conditions with the stored incidents and return the changes to make.

        `now` is monotonic time, and `unix_now` is Unix time. One key may have conditions with different hold times.
        """
        # Nothing is known about the conditions during a long gap between evaluations, so the timers start again.
        if now - self._evaluated_at > EVALUATION_GAP_MAX_S:
            self._active_timers = ConditionTimers()
            self._quiet_timers = ConditionTimers()
        self._evaluated_at = now

        open_by_key = {
            AlertKey.from_incident(incident): incident for incident in incidents if incident.resolved_at is None
        }
        resolved = [incident for incident in incidents if incident.resolved_at]
        resolved.sort(key=lambda incident: incident.resolved_at or 0)
        active_keys = {condition.key for condition in conditions}
        # Only the newest `RESOLVED_MAX` resolved incidents are kept.
        changes = IncidentChanges(opened=[], changed=[], deleted=resolved[:-RESOLVED_MAX])

        # A condition that has held long enough opens an incident, or escalates the open one.
        for due in self._select_due(conditions, active_keys | open_by_key.keys(), now):
            existing = open_by_key.get(due.key)
            if existing is None:
                is_below_limit = len(open_by_key) + len(changes.opened) < OPEN_MAX
                # Alerts about the cluster itself have no stack, and are exempt from the limit.
                if is_below_limit or not due.stack:
                    changes.opened.append(_new_incident(due, resolved, unix_now))
            elif due.is_critical and existing.severity is AlertSeverity.WARNING:
                escalation = {"severity": AlertSeverity.CRITICAL, "summary": truncate_alert_text(due.summary)}
                changes.changed.append(existing.model_copy(update=escalation))

        # An incident is resolved once its condition has been absent for a quiet period. The period grows with each
        # recurrence (flap).
        quiet_s = self._quiet_timers.update_durations(open_by_key.keys() - active_keys, now)
        for key, incident in open_by_key.items():
            doublings = 2 * incident.flaps  # each flap quadruples the period
            required_quiet_s = QUIET_PERIOD.delay_s(1 + doublings)  # `delay_s(1)` is the initial period
            if quiet_s.get(key, 0.0) >= required_quiet_s:
                changes.changed.append(incident.model_copy(update={"resolved_at": unix_now}))
        return changes

    def _select_due(
        self, conditions: Iterable[AlertCondition], active: set[AlertKey], now: float
    ) -> list[AlertCondition]:
        """Return the conditions that have held long enough, critical ones first.

        A condition is left out ("inhibited") while the alert for one of its root causes is among `active`.
        """
        uninhibited = [condition for condition in conditions if active.isdisjoint(condition.explained_by)]
        # One alert may have several conditions with different hold times, and each gets its own timer.
        active_for_s = self._active_timers.update_durations(
            ((condition.key, condition.hold_s) for condition in uninhibited), now
        )
        due = {}
        for condition in uninhibited:
            if active_for_s[condition.key, condition.hold_s] >= condition.hold_s:
                due[condition.key] = condition
        return sorted(due.values(), key=lambda condition: not condition.is_critical)


def truncate_alert_text(text: str) -> str:
    """Reduce untrusted text from nodes and containers to one line of bounded length."""
    line = escape_unprintable(text)
    return line if len(line) <= TEXT_CHARS_MAX else line[: TEXT_CHARS_MAX - 1] + "…"


def _new_incident(condition: AlertCondition, resolved: Iterable[Incident], unix_now: float) -> Incident:
    """Create an incident. Its id is deterministic, so only one of two competing leaders can store it."""
    earlier = [incident for incident in resolved if AlertKey.from_incident(incident) == condition.key]
    # The id includes the alert's earlier incidents, so that a recurrence gets a new id. A recent recurrence is a flap.
    id_parts = list(condition.key)
    flaps = 0
    for incident in earlier:
        id_parts.append(f"{incident.id} {incident.opened_at}")
        if unix_now - (incident.resolved_at or 0) < FLAP_WINDOW_S:
            flaps = max(flaps, incident.flaps + 1)

    return Incident(
        id=sha256(" ".join(id_parts).encode()).hexdigest()[:12],
        **condition.key._asdict(),
        stack=condition.stack,
        severity=AlertSeverity.CRITICAL if condition.is_critical else AlertSeverity.WARNING,
        summary=truncate_alert_text(condition.summary),
        command=condition.command,
        opened_at=unix_now,
        flaps=flaps,
    )
