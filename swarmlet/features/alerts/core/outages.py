"""Keep the record of a time without a leader, and turn it into an incident and events.

- Every node keeps its own record, because nothing can be stored without a quorum.
- Afterwards a voter stores the record. It first asks the other voters whether they have lacked a leader too. If they
  have not, this node was cut off, which the leader has reported as `node-lost`.
- A first loss is resolved at the time at which the quorum came back. A recurrence is left open for the leader, whose
  growing quiet period makes one incident of a quorum that comes and goes.
"""

from collections.abc import Collection
from math import inf

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.features.activity.unstored import create_witnessed_change
from swarmlet.features.alerts.core.cluster_rules import NO_QUORUM_HOLD_S, AlertContext, format_distinct_names
from swarmlet.features.alerts.core.deliveries import stored_incidents
from swarmlet.features.alerts.core.incidents import AlertCondition, create_incident, truncate_alert_text
from swarmlet.model.activity import ACTIVITY, Activity, ActivityKind, create_activity
from swarmlet.model.alerts import INCIDENTS, AlertRule, Incident
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness
from swarmlet.model.quantities import format_duration, format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all, put
from swarmlet.workloads.controllers.absences import Impact, describe_impacts, select_services

ABSENCES_MAX = 40
"""The most nodes in one record. Their events must fit in one transaction."""
ABSENCE_S_MIN = 5.0
"""A shorter absence is a false suspicion, and no event."""
CONTACT_FRESH_S = 5.0
"""How recently a node must have seen a leader to say since when it has had one."""
VERDICT_WAIT_S = 30.0
"""How long the record waits for the new leader to declare the remaining absent nodes down."""


class Absence(Struct, frozen=True):
    """The time for which one node did not respond."""

    name: str
    status: NodeStatus
    since: float
    is_recorded: bool
    """Whether a leader had declared the node down before the outage."""
    returned_at: float = 0.0


class Outage(Struct, frozen=True):
    """A time without a leader, as one node has seen it."""

    witness: str
    """That node's name."""
    began_at: float
    is_beginning_known: bool
    """False if the node's agent has started during the outage."""
    absences: dict[NodeId, Absence] = field(default_factory=dict)
    impacts: dict[ServiceId, Impact] = field(default_factory=dict)
    """The worst impact so far on each affected service."""
    ended_at: float = 0.0


class LeaderContact:
    """Tracks since when this node has had a leader. An election is no interruption."""

    def __init__(self) -> None:
        self._since = 0.0
        self._seen_at = -inf

    @property
    def has_begun(self) -> bool:
        """Whether this node has had a leader since its agent started."""
        return self._since > 0

    def note_leader(self, now: float) -> None:
        """Record that there is a leader. A gap between two calls counts as a time without one, as on a paused host."""
        if now - self._seen_at >= NO_QUORUM_HOLD_S:
            self._since = now
        self._seen_at = now

    def get_start(self, now: float) -> float:
        """Return the Unix time since which there has been a leader, or 0 if there is none."""
        return self._since if now - self._seen_at < CONTACT_FRESH_S else 0.0


def update_outage(outage: Outage, context: AlertContext) -> Outage:
    """Return the record with what this node sees now."""
    absences = {}
    for node, absence in outage.absences.items():
        returned_at = (absence.returned_at or context.now) if context.is_alive(node) else 0.0
        if not returned_at or returned_at - absence.since >= ABSENCE_S_MIN:
            absences[node] = replace(absence, returned_at=returned_at)
    if context.has_leader:
        return replace(outage, absences=absences, ended_at=outage.ended_at or context.now)

    voters_first = sorted(context.absences.nodes - absences.keys(), key=lambda node: (node not in context.voters, node))
    for node in voters_first[: ABSENCES_MAX - len(absences)]:
        status = NodeStatus.LEFT if context.observed.liveness(node) is Liveness.LEFT else NodeStatus.DOWN
        is_recorded = context.state.nodes[node].value.status is not NodeStatus.UP
        absences[node] = Absence(context.node_name(node), status, context.now, is_recorded)

    impacts = dict(outage.impacts)
    for service, impact in context.absences.list_impacts().items():
        if impacts.get(service) is not Impact.DOWN:
            impacts[service] = impact
    return replace(outage, absences=absences, impacts=impacts, ended_at=0.0)


def open_incident(outage: Outage, condition: AlertCondition, state: ClusterState) -> Incident:
    """Return the incident for an outage: the one that is still open after an earlier outage, or else a new one."""
    earlier = _list_quorum_incidents(state)
    for incident in earlier:
        if incident.resolved_at is None:
            return incident
    return create_incident(condition, earlier, outage.began_at, is_inhibited=False)


def awaits_verdicts(outage: Outage, state: ClusterState, now: float) -> bool:
    """Return whether a node is still absent and recorded as up. If it returned now, no event would say so."""
    if now - outage.ended_at >= VERDICT_WAIT_S:
        return False
    for node, absence in outage.absences.items():
        if not absence.returned_at and node in state.nodes and state.nodes[node].value.status is NodeStatus.UP:
            return True
    return False


def list_events(outage: Outage) -> list[Activity]:
    """Return the entries of the activity feed for an outage."""
    entries = [_create_loss_entry(outage, outage.began_at)]
    for node, absence in outage.absences.items():
        # An agent that has started during the outage does not know when the others stopped.
        if not absence.is_recorded and outage.is_beginning_known:
            entries.append(create_witnessed_change(node, absence.name, absence.status, absence.since))
        if absence.returned_at:
            entries.append(create_witnessed_change(node, absence.name, NodeStatus.UP, absence.returned_at))
    if outage.ended_at:
        text = f"the quorum is back after {format_duration(outage.ended_at - outage.began_at)}"
        if down := format_distinct_names(select_services(outage.impacts, Impact.DOWN)):
            text += f". Down meanwhile: {down}."
        event = f"quorum back {outage.ended_at}"
        entries.append(create_activity(event, outage.ended_at, "", text, ActivityKind.NODE, is_failure=False))
    return entries


def build_record(
    state: ClusterState, outage: Outage, incident: Incident, leader_starts: Collection[float]
) -> Transaction | None:
    """Return the transaction that stores an outage which has ended, or None if it is not worth storing.

    Args:
        state: The cluster state, caught up with the leader.
        outage: This voter's record.
        incident: Its incident, with the notifications that this voter has sent.
        leader_starts: Since when each voter of a majority has had a leader.
    """
    quorum_since = min([outage.ended_at, *leader_starts])
    was_cut_off = quorum_since < outage.began_at + CONTACT_FRESH_S
    if was_cut_off:
        if not any(delivery.is_sent for delivery in incident.deliveries.values()):
            return None
        # A receiver has been told, and must find the incident and get its resolution.
        summary = f"{outage.witness} was cut off {_describe_period(outage)}. The other voters kept their quorum."
        return _build_incident_write(state, outage, incident, summary)

    outage = replace(outage, ended_at=quorum_since)
    sentences = [f"There was no quorum {_describe_period(outage)}."]
    if outage.absences:
        names = format_distinct_names(absence.name for absence in outage.absences.values())
        sentences.append(f"{names} did not respond.")
    sentences.append(describe_impacts(outage.impacts))
    steps = [_build_incident_write(state, outage, incident, " ".join(sentences).strip())]
    if not _is_in_feed(state, outage):
        steps.append(Transaction((), tuple(put(entry.key, entry) for entry in list_events(outage))))
    return merge_all(steps, "record a lost quorum")


def _build_incident_write(state: ClusterState, outage: Outage, incident: Incident, summary: str) -> Transaction:
    """Return the write of an outage's incident. Another voter, or an earlier outage, may have stored it already."""
    table = state.tables[INCIDENTS].objects
    for other in _list_quorum_incidents(state):
        if other.resolved_at is None or other.resolved_at >= outage.began_at:
            # The resolution must name the incident as its receivers know it.
            opened_at = other.opened_at if other.deliveries else min(other.opened_at, incident.opened_at)
            deliveries = incident.deliveries | other.deliveries
            return table[other.id].build_update(
                "record a lost quorum", summary=truncate_alert_text(summary), opened_at=opened_at, deliveries=deliveries
            )

    resolved_at = None if incident.flaps else outage.ended_at
    ended = incident.model_copy(
        update={"summary": truncate_alert_text(summary), "resolved_at": resolved_at, "is_clearing": True}
    )
    if ended.id in table:  # this node's replica lacked that earlier incident
        ended = ended.model_copy(update={"id": f"{ended.id}-{outage.began_at:.0f}"})
    return build_write(ended, None, "record a lost quorum")


def _is_in_feed(state: ClusterState, outage: Outage) -> bool:
    """Return whether another voter has stored the events of the same outage."""
    for stored in state.tables[ACTIVITY].objects.values():
        entry = stored.value
        is_concurrent = outage.began_at - NO_QUORUM_HOLD_S < entry.at <= outage.ended_at
        if is_concurrent and entry.id == _create_loss_entry(outage, entry.at).id:
            return True
    return False


def _create_loss_entry(outage: Outage, at: float) -> Activity:
    text = f"the quorum is lost, as seen by {outage.witness}"
    if not outage.is_beginning_known:
        text = f"{outage.witness} has started, and found no quorum"
    return create_activity(f"quorum lost {at:.3f}", at, "", text, ActivityKind.NODE, is_failure=True)


def _describe_period(outage: Outage) -> str:
    beginning = format_time(outage.began_at, "second")
    if not outage.is_beginning_known:
        beginning += " or earlier"
    return f"from {beginning} to {format_time(outage.ended_at, 'second')}"


def _list_quorum_incidents(state: ClusterState) -> list[Incident]:
    return [incident for incident in stored_incidents(state) if incident.rule is AlertRule.QUORUM_LOST]
