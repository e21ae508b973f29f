"""From conditions to incidents: hold, inhibition, flapping, resolution. The terms are Prometheus'.

Rules:
- A condition opens an incident when it has held for `hold_s` without a break.
- It opens none while something that explains it holds or is an open incident. Its hold begins after that.
- An incident is resolved when its condition has been absent for `QUIET`. One that returns within `FLAP_WINDOW_S` is a
  new incident, which needs a longer quiet: what keeps flapping stays one open incident.
- Only incidents are stored. A new leader counts all times anew, which delays a notification and repeats none.
"""

from collections.abc import Collection, Hashable, Iterable, Sequence
from hashlib import sha256
from math import inf
from typing import NamedTuple

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.errors import one_line
from swarmlet.model.alerts import AlertRule, AlertSeverity, Incident

QUIET = Backoff(first_s=60.0, longest_s=3600.0)
FLAP_WINDOW_S = 1800.0
BLIND_S = 5.0
"""After a longer gap between two looks nobody knows what has held meanwhile."""
OPEN_MAX, RESOLVED_MAX = 500, 100
TEXT_CHARS_MAX = 400
"""Of a summary and of a verdict: ntfy takes 4096 bytes."""


class AlertKey(NamedTuple):
    rule: AlertRule
    subject: str
    occasion: str = ""

    @classmethod
    def of(cls, incident: Incident) -> "AlertKey":
        return cls(incident.rule, incident.subject, incident.occasion)


class AlertCondition(Struct, frozen=True):
    """Something that is wrong at this moment."""

    key: AlertKey
    summary: str
    command: str
    hold_s: float = 0.0
    is_critical: bool = False
    stack: str = ""
    explained_by: tuple[AlertKey, ...] = ()


class IncidentChanges(Struct, frozen=True):
    opened: list[Incident]
    changed: list[Incident]
    forgotten: list[Incident]


class Stopwatches:
    """For how long each of some things has been so without a break."""

    def __init__(self) -> None:
        self._since: dict[Hashable, float] = {}

    def read(self, running: Iterable[Hashable], now: float) -> dict[Hashable, float]:
        self._since = {each: self._since.get(each, now) for each in running}
        return {each: now - since for each, since in self._since.items()}


class IncidentTracker:
    def __init__(self) -> None:
        self._holding, self._quiet = Stopwatches(), Stopwatches()
        self._looked_at = -inf

    def step(
        self, conditions: Collection[AlertCondition], incidents: Sequence[Incident], now: float, wall: float
    ) -> IncidentChanges:
        """`now` is monotonic. A key may have conditions of several holds."""
        if now - self._looked_at > BLIND_S:
            self._holding, self._quiet = Stopwatches(), Stopwatches()
        self._looked_at = now
        open_ = {AlertKey.of(each): each for each in incidents if each.resolved_at is None}
        resolved = sorted((each for each in incidents if each.resolved_at), key=lambda each: each.resolved_at or 0)
        holding = {each.key for each in conditions}
        changes = IncidentChanges([], [], resolved[:-RESOLVED_MAX])
        for due in self._due(conditions, holding | open_.keys(), now):
            if (known := open_.get(due.key)) is None:
                if len(open_) + len(changes.opened) < OPEN_MAX or not due.stack:
                    changes.opened.append(_opened(due, resolved, wall))
            elif due.is_critical and known.severity is AlertSeverity.WARNING:
                worse = {"severity": AlertSeverity.CRITICAL, "summary": clipped(due.summary)}
                changes.changed.append(known.model_copy(update=worse))
        quiet_s = self._quiet.read(open_.keys() - holding, now)
        changes.changed.extend(
            each.model_copy(update={"resolved_at": wall})
            for key, each in open_.items()
            if quiet_s.get(key, 0.0) >= QUIET.delay_s(2 * each.flaps + 1)
        )
        return changes

    def _due(self, conditions: Iterable[AlertCondition], known: set[AlertKey], now: float) -> list[AlertCondition]:
        """The critical ones first."""
        own = [each for each in conditions if known.isdisjoint(each.explained_by)]
        held_s = self._holding.read(((each.key, each.hold_s) for each in own), now)
        due = {each.key: each for each in own if held_s[each.key, each.hold_s] >= each.hold_s}
        return sorted(due.values(), key=lambda each: not each.is_critical)


def clipped(text: str) -> str:
    """Nodes and containers have written parts of it."""
    line = one_line(text)
    return line if len(line) <= TEXT_CHARS_MAX else line[: TEXT_CHARS_MAX - 1] + "…"


def _opened(condition: AlertCondition, resolved: Iterable[Incident], wall: float) -> Incident:
    """Two leaders give it the same id, so only one of them can store it."""
    earlier = [each for each in resolved if AlertKey.of(each) == condition.key]
    named_by = (*condition.key, *(f"{each.id} {each.opened_at}" for each in earlier))
    recent = (each for each in earlier if wall - (each.resolved_at or 0) < FLAP_WINDOW_S)
    return Incident(
        id=sha256(" ".join(named_by).encode()).hexdigest()[:12],
        **condition.key._asdict(),
        stack=condition.stack,
        severity=AlertSeverity.CRITICAL if condition.is_critical else AlertSeverity.WARNING,
        summary=clipped(condition.summary),
        command=condition.command,
        opened_at=wall,
        flaps=max((each.flaps + 1 for each in recent), default=0),
    )
