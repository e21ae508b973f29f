"""Turns alert conditions into incidents, with hold times, inhibition, flap damping and resolution as in Prometheus.

- A condition opens an incident once it has held continuously for `hold_s`. The incident's summary follows it.
- A warning and a critical alert with the same key are two incidents, so each outage is notified and resolved even
  while a warning stays open.
- A condition is inhibited only by a cause that is at least as severe, still holds, and is being notified. If it is
  critical, it must also have begun soon after that cause. It is then stored as an inhibited incident, and is not sent.
- A cause that has not fired yet delays a condition only for a limited time.
- An incident is resolved once its condition has been absent for `QUIET_PERIOD`. A recurrence within `FLAP_WINDOW_S` is
  a new incident with a longer quiet period, so a flapping condition ends up as one open incident.
- Only incidents are stored. A new leader restarts all timers, which may delay a notification but never repeats one.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from hashlib import sha256
from math import inf
from typing import NamedTuple

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.errors import escape_unprintable
from swarmlet.model.alerts import AlertRule, AlertSeverity, AlertSilence, Incident

QUIET_PERIOD = Backoff(initial_s=60.0, max_s=3600.0)
"""How long a condition must be absent before its incident is resolved. It grows if the condition flaps."""
FLAP_WINDOW_S = 1800.0
"""A condition that returns this soon after its incident was resolved counts as flapping."""
EVALUATION_GAP_MAX_S = 5.0
"""A longer gap between evaluations resets the timers, since the conditions in between are unknown."""
RECOVERY_S = 60.0
"""How long an inhibited condition has to clear after its cause is gone, before its hold time starts."""
CONSEQUENCE_WITHIN_S = 300.0
"""A critical condition that begins this long after its cause has fired is news, and is not inhibited."""
SUMMARY_REFRESH_S = 10.0
"""How long a summary may be outdated. It limits the writes for a summary with a changing number."""
OPEN_MAX = 500
"""The limit applies to warnings, critical incidents and inhibited ones separately."""
RESOLVED_MAX = 100
TEXT_CHARS_MAX = 400
"""The limit for a summary or a verdict. ntfy accepts 4096 bytes."""


class AlertKey(NamedTuple):
    """The name of an alert: its rule, its subject and an optional deduplication key.

    A rule that detects several kinds of fault in one subject must give each its own `dedup_key`. Otherwise a lasting
    fault hides the next one.
    """

    rule: AlertRule
    subject: str
    dedup_key: str = ""

    @classmethod
    def from_incident(cls, incident: Incident) -> "AlertKey":
        """Return the key of an incident."""
        return cls(incident.rule, incident.subject, incident.dedup_key)


class IncidentKey(NamedTuple):
    """The identity of an open incident."""

    alert: AlertKey
    severity: AlertSeverity

    @classmethod
    def from_incident(cls, incident: Incident) -> "IncidentKey":
        """Return the identity of an incident."""
        return cls(AlertKey.from_incident(incident), incident.severity)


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
    """The alerts for possible root causes, which can suppress (inhibit) this condition. They must form no cycle."""
    duplicate_of: tuple[AlertKey, ...] = ()
    """The alerts for the same fault. They inhibit this condition if they have fired first, and never delay it."""
    verdict: str = ""
    """The cause, if the rule knows it. Otherwise a service is diagnosed."""
    progress: Hashable = None
    """The state of the work that the subject is waiting for. The hold time starts again whenever it changes."""
    is_deploy_result: bool = False
    """Whether the result of a deployment tells the receivers of this fault. Its incident is listed, but not sent."""

    @property
    def incident_key(self) -> IncidentKey:
        """The identity of the incident that this condition opens."""
        return IncidentKey(self.key, AlertSeverity.CRITICAL if self.is_critical else AlertSeverity.WARNING)

    @property
    def implied_keys(self) -> set[IncidentKey]:
        """The incidents that this condition keeps open. A fault that has become critical is still worth a warning."""
        return {self.incident_key, IncidentKey(self.key, AlertSeverity.WARNING)}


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


class CauseGraph:
    """The conditions that hold in one evaluation, linked to their causes and to the incidents that have fired."""

    def __init__(self, conditions: Iterable[AlertCondition], open_incidents: Mapping[IncidentKey, Incident]) -> None:
        self._open_incidents = open_incidents
        self._conditions = defaultdict[AlertKey, list[AlertCondition]](list)
        for condition in conditions:
            self._conditions[condition.key].append(condition)

    def find_explanations(self, effect: AlertCondition, began_at: float) -> list[Incident]:
        """Return the incidents that have fired and account for a condition, which began at the Unix time `began_at`."""
        explanations = []
        for cause in self._list_causes(effect):
            incident = self._find_fired_incident(cause)
            if incident is None:
                continue
            # A node may be lost for a week. Nobody who was told so expects the outage that begins on the last day.
            is_news = effect.is_critical and began_at > incident.opened_at + CONSEQUENCE_WITHIN_S
            if not is_news:
                explanations.append(incident)

        for key in effect.duplicate_of:
            for duplicate in self._list_inhibitors(key, effect):
                if incident := self._find_fired_incident(duplicate):
                    explanations.append(incident)
        return explanations

    def find_delay_s(self, effect: AlertCondition) -> float | None:
        """Return how long a condition should wait for its causes to fire, or None if no cause is about to."""
        holds_s: dict[IncidentKey, float] = {}
        for cause in self._list_causes(effect):
            if self._find_fired_incident(cause) is None:
                holds_s[cause.incident_key] = min(cause.hold_s, holds_s.get(cause.incident_key, inf))
        if not holds_s:
            return None
        # The cause's own hold time may start only after a recovery period.
        return max(holds_s.values()) + RECOVERY_S

    def _list_causes(self, effect: AlertCondition) -> list[AlertCondition]:
        """Return the direct and indirect causes of a condition that hold, and are severe enough to inhibit it."""
        causes = []
        # The condition's own key is included, because a critical alert accounts for the warning with the same key.
        visited = {effect.key, *effect.explained_by}
        unvisited = list(visited)
        while unvisited:  # each key is added once
            for cause in self._list_inhibitors(unvisited.pop(), effect):
                causes.append(cause)
                unvisited.extend(set(cause.explained_by) - visited)
                visited.update(cause.explained_by)
        return causes

    def _list_inhibitors(self, key: AlertKey, effect: AlertCondition) -> list[AlertCondition]:
        """Return an alert's conditions that are at least as severe as `effect`, and belong to another incident."""
        inhibitors = []
        for condition in self._conditions.get(key, ()):
            is_severe_enough = condition.is_critical or not effect.is_critical
            if is_severe_enough and condition.incident_key != effect.incident_key:
                inhibitors.append(condition)
        return inhibitors

    def _find_fired_incident(self, condition: AlertCondition) -> Incident | None:
        incident = self._open_incidents.get(condition.incident_key)
        return None if incident is None or incident.is_inhibited else incident


class IncidentTracker:
    """State machine that opens, updates and resolves incidents from alert conditions."""

    def __init__(self) -> None:
        self._evaluated_at = -inf
        self._restart_timers((), -inf)

    def _restart_timers(self, open_incidents: Iterable[Incident], now: float) -> None:
        self._hold_timers = ConditionTimers()
        self._delay_timers = ConditionTimers()
        self._quiet_timers = ConditionTimers()
        self._summary_timers = ConditionTimers()
        self._inhibited_at: dict[IncidentKey, float] = {}
        """When each condition was last inhibited or delayed by a cause, if that is less than `RECOVERY_S` ago."""
        for incident in open_incidents:
            if incident.is_inhibited:
                self._inhibited_at[IncidentKey.from_incident(incident)] = now

    def evaluate(
        self,
        conditions: Collection[AlertCondition],
        incidents: Sequence[Incident],
        now: float,
        unix_now: float,
        silences: Collection[AlertSilence] = (),
    ) -> IncidentChanges:
        """Compare the current conditions with the stored incidents and return the changes to make, urgent ones first.

        `now` is monotonic time, and `unix_now` is Unix time. One key may have conditions with different hold times.
        """
        open_incidents = {
            IncidentKey.from_incident(incident): incident for incident in incidents if incident.resolved_at is None
        }
        # Nothing is known about the conditions during a long gap between evaluations, so the timers start again.
        if now - self._evaluated_at > EVALUATION_GAP_MAX_S:
            self._restart_timers(open_incidents.values(), now)
        self._evaluated_at = now

        resolved = [incident for incident in incidents if incident.resolved_at]
        resolved.sort(key=lambda incident: incident.resolved_at or 0)
        # Only the newest `RESOLVED_MAX` resolved incidents are kept.
        changes = IncidentChanges(opened=[], changed=[], deleted=resolved[:-RESOLVED_MAX])

        graph = CauseGraph(conditions, open_incidents)
        inhibited = _select_inhibited(conditions, graph, open_incidents, silences, unix_now)
        due = self._select_due(self._select_unexplained(conditions, graph, inhibited.keys(), now), now)

        for incident in _build_incidents(due, inhibited, open_incidents, resolved, unix_now):
            # An inhibited incident that fires is replaced, and must not be changed a second time below.
            replaced = open_incidents.pop(IncidentKey.from_incident(incident), None)
            if replaced is None:
                changes.opened.append(incident)
            else:
                changes.changed.append(incident.model_copy(update={"id": replaced.id}))

        current_conditions = _index_conditions(conditions, preferred=due)
        for incident in self._select_ended(open_incidents, current_conditions.keys(), now):
            del open_incidents[IncidentKey.from_incident(incident)]
            if incident.is_inhibited:
                changes.deleted.append(incident)  # it has never fired, so it is no flap
            else:
                changes.changed.append(incident.model_copy(update={"resolved_at": unix_now}))
        changes.changed.extend(self._refresh_summaries(open_incidents, current_conditions, now))
        return changes

    def _select_unexplained(
        self, conditions: Collection[AlertCondition], graph: CauseGraph, inhibited: Collection[IncidentKey], now: float
    ) -> list[AlertCondition]:
        """Return the conditions that are not inhibited, waiting for a cause to fire, or recovering from a cause."""
        uninhibited = [condition for condition in conditions if condition.incident_key not in inhibited]
        # These timers run whatever the causes do, so a cause that comes and goes without firing hides nothing for good.
        waiting_keys: set[IncidentKey] = set()
        for condition in uninhibited:
            waiting_keys |= condition.implied_keys
        waited_s = self._delay_timers.update_durations(waiting_keys, now)
        delayed_keys = set()
        undelayed_keys = set()
        for condition in uninhibited:
            delay_s = graph.find_delay_s(condition)
            if delay_s is not None and waited_s[condition.incident_key] <= delay_s:
                delayed_keys.add(condition.incident_key)
            else:
                undelayed_keys.add(condition.incident_key)

        self._inhibited_at.update(dict.fromkeys([*inhibited, *(delayed_keys - undelayed_keys)], now))
        self._inhibited_at = {key: at for key, at in self._inhibited_at.items() if now - at < RECOVERY_S}
        return [condition for condition in uninhibited if condition.incident_key not in self._inhibited_at]

    def _select_due(self, conditions: Collection[AlertCondition], now: float) -> dict[IncidentKey, AlertCondition]:
        """Return the conditions that have held long enough, critical ones first."""
        # One alert may have several conditions with different hold times, and each gets its own timer.
        timers = []
        for condition in conditions:
            timers += [(key, condition.hold_s, condition.progress) for key in condition.implied_keys]
        held_s = self._hold_timers.update_durations(timers, now)

        due: dict[IncidentKey, AlertCondition] = {}
        for condition in sorted(conditions, key=lambda condition: not condition.is_critical):
            if held_s[condition.incident_key, condition.hold_s, condition.progress] >= condition.hold_s:
                due.setdefault(condition.incident_key, condition)
        return due

    def _select_ended(
        self, open_incidents: Mapping[IncidentKey, Incident], active_keys: Collection[IncidentKey], now: float
    ) -> list[Incident]:
        """Return the incidents whose condition has been absent for a quiet period, which grows with each flap."""
        quiet_s = self._quiet_timers.update_durations(open_incidents.keys() - active_keys, now)
        ended = []
        for key, incident in open_incidents.items():
            doublings = 2 * incident.flaps  # each flap quadruples the period
            required_quiet_s = QUIET_PERIOD.delay_s(1 + doublings)  # `delay_s(1)` is the initial period
            if quiet_s.get(key, 0.0) >= required_quiet_s:
                ended.append(incident)
        return ended

    def _refresh_summaries(
        self,
        open_incidents: Mapping[IncidentKey, Incident],
        conditions: Mapping[IncidentKey, AlertCondition],
        now: float,
    ) -> list[Incident]:
        """Return updates of the incidents that have described their condition wrongly for `SUMMARY_REFRESH_S`."""
        updates = {}
        for key, incident in open_incidents.items():
            condition = conditions.get(key)
            if condition is not None:
                summary = truncate_alert_text(condition.summary)
                fields = {"summary": summary, "command": condition.command, "is_clearing": False}
                updated = incident.model_copy(update=fields)
            else:
                # The quiet period can last an hour, during which the fault must not be shown as present.
                updated = incident.model_copy(update={"is_clearing": True})
            if updated != incident and not incident.is_inhibited:
                # With the stored values in the timer's key, every update starts a new timer.
                updates[key, incident.summary, incident.command, incident.is_clearing] = updated
        outdated_s = self._summary_timers.update_durations(updates, now)
        return [incident for timer, incident in updates.items() if outdated_s[timer] >= SUMMARY_REFRESH_S]


def truncate_alert_text(text: str) -> str:
    """Reduce untrusted text from nodes and containers to one line of bounded length."""
    line = escape_unprintable(text)
    return line if len(line) <= TEXT_CHARS_MAX else line[: TEXT_CHARS_MAX - 1] + "…"


def _select_inhibited(
    conditions: Iterable[AlertCondition],
    graph: CauseGraph,
    open_incidents: Mapping[IncidentKey, Incident],
    silences: Collection[AlertSilence],
    unix_now: float,
) -> dict[IncidentKey, AlertCondition]:
    """Return a condition for each alert whose conditions are all explained by incidents that receivers are told of."""
    explained: dict[IncidentKey, AlertCondition] = {}
    unexplained_keys = set()
    for condition in conditions:
        key = condition.incident_key
        began_at = open_incidents[key].opened_at if key in open_incidents else unix_now
        explanations = graph.find_explanations(condition, began_at)
        if any(_is_notified(incident, silences, unix_now) for incident in explanations):
            explained.setdefault(key, condition)
        else:
            unexplained_keys.add(key)
    return {key: condition for key, condition in explained.items() if key not in unexplained_keys}


def _is_notified(incident: Incident, silences: Iterable[AlertSilence], unix_now: float) -> bool:
    """Return whether an incident is or will be sent. To silence a cause is not to accept an outage elsewhere."""
    return bool(incident.deliveries) or not any(silence.suppresses(incident, unix_now) for silence in silences)


def _index_conditions(
    conditions: Iterable[AlertCondition], preferred: Mapping[IncidentKey, AlertCondition]
) -> dict[IncidentKey, AlertCondition]:
    """Return the condition that describes each incident that may stay open: the preferred one, or else the first."""
    by_key = dict(preferred)
    for condition in conditions:
        for key in condition.implied_keys:
            by_key.setdefault(key, condition)
    return by_key


def _build_incidents(
    due: Mapping[IncidentKey, AlertCondition],
    inhibited: Mapping[IncidentKey, AlertCondition],
    open_incidents: Mapping[IncidentKey, Incident],
    resolved: Collection[Incident],
    unix_now: float,
) -> list[Incident]:
    """Return the incidents that fire now, and then the newly inhibited ones, as far as `OPEN_MAX` allows."""
    candidates = []
    for key, condition in due.items():
        if key not in open_incidents or open_incidents[key].is_inhibited:
            candidates.append(create_incident(condition, resolved, unix_now, is_inhibited=False))
    # An inhibited condition is stored without a hold time, so that the next leader knows when it began.
    for key, condition in inhibited.items():
        if key not in open_incidents:
            candidates.append(create_incident(condition, resolved, unix_now, is_inhibited=True))

    incidents = []
    open_counts = Counter(map(_limit_class, open_incidents.values()))
    for incident in candidates:
        # Alerts about the cluster itself have no stack, and are exempt from the limit.
        if open_counts[_limit_class(incident)] < OPEN_MAX or not incident.stack:
            open_counts[_limit_class(incident)] += 1
            incidents.append(incident)
    return incidents


def _limit_class(incident: Incident) -> AlertSeverity | None:
    """Return the group of incidents that share `OPEN_MAX`, so that lesser ones cannot crowd out an outage."""
    return None if incident.is_inhibited else incident.severity


def create_incident(
    condition: AlertCondition, resolved: Iterable[Incident], unix_now: float, *, is_inhibited: bool
) -> Incident:
    """Create an incident. Its id is deterministic, so only one of two competing leaders can store it."""
    key = condition.incident_key
    earlier = [incident for incident in resolved if IncidentKey.from_incident(incident) == key]
    # The id includes the alert's earlier incidents, so that a recurrence gets a new id. A recent recurrence is a flap.
    id_parts = [*key.alert, key.severity]
    flaps = 0
    for incident in earlier:
        id_parts.append(f"{incident.id} {incident.opened_at}")
        if unix_now - (incident.resolved_at or 0) < FLAP_WINDOW_S:
            flaps = max(flaps, incident.flaps + 1)

    return Incident(
        id=sha256(" ".join(id_parts).encode()).hexdigest()[:12],
        **condition.key._asdict(),
        stack=condition.stack,
        severity=key.severity,
        summary=truncate_alert_text(condition.summary),
        verdict=truncate_alert_text(condition.verdict),
        command=condition.command,
        opened_at=unix_now,
        flaps=0 if is_inhibited else flaps,
        is_inhibited=is_inhibited,
    )
