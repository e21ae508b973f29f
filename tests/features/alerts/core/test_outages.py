"""The record of a time without a quorum, and the incident and the events that it leaves."""

import pytest

from swarmlet.features.alerts.core import outages
from swarmlet.features.alerts.core.cluster_rules import (
    LONG_HOLD_S,
    NO_QUORUM_HOLD_S,
    AlertContext,
    check_node_lost,
    check_quorum_lost,
)
from swarmlet.features.alerts.core.deliveries import stored_incidents
from swarmlet.features.alerts.core.outages import LeaderContact, Outage
from swarmlet.model.alerts import AlertDelivery, Incident
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from tests.features.activity.test_core import update
from tests.features.stacks.routes.test_outages import lose_quorum, pinned, running
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.volume_builders import lose

SENT = {"ops": AlertDelivery(is_sent=True)}


@pytest.fixture
def cluster() -> FakeCluster:
    created = running(pinned("n2"))
    update(created)
    created.now += 1000
    return created


def context_of(cluster: FakeCluster, *, has_leader: bool) -> AlertContext:
    voters = frozenset(cluster.nodes)
    return AlertContext(cluster.state, cluster.observed, NodeId("n1"), cluster.now, voters, has_leader=has_leader)


def go_without_quorum(cluster: FakeCluster, duration_s: float = 180) -> tuple[Outage, Incident]:
    """Let n1 see n2 and n3 fail, and n2 return."""
    lose_quorum(cluster)
    context = context_of(cluster, has_leader=False)
    outage = outages.update_outage(Outage("n1", cluster.now, is_beginning_known=True), context)
    incident = outages.open_incident(outage, check_quorum_lost(context), cluster.state)
    cluster.now += duration_s
    cluster.set_liveness("n2", Liveness.ALIVE)
    return outages.update_outage(outage, context_of(cluster, has_leader=True)), incident


def store(cluster: FakeCluster, outage: Outage, incident: Incident, leader_since: float) -> None:
    record = outages.build_record(cluster.state, outage, incident, [outage.ended_at, leader_since])
    assert record is None or cluster.commit(record)


def list_node_events(cluster: FakeCluster, since: float) -> list[tuple[float, str]]:
    return [(entry.at - since, entry.text) for entry in update(cluster) if entry.at >= since and not entry.stack]


def test_the_alert_names_the_nodes_and_what_is_down(cluster: FakeCluster) -> None:
    lose_quorum(cluster)

    condition = check_quorum_lost(context_of(cluster, has_leader=False))

    assert "n2, n3 do not respond, or n1 is cut off. Down: web.app." in condition.summary
    assert condition.hold_s == NO_QUORUM_HOLD_S


def test_the_alert_waits_longer_while_an_election_can_succeed(cluster: FakeCluster) -> None:
    condition = check_quorum_lost(context_of(cluster, has_leader=False))

    assert condition.summary.startswith("n1 has no leader, although it reaches 3 of 3 voters.")
    assert condition.hold_s == LONG_HOLD_S


def test_the_alert_for_a_lost_node_names_what_is_down(cluster: FakeCluster) -> None:
    lose(cluster)

    (condition,) = check_node_lost(context_of(cluster, has_leader=True))

    assert condition.summary.startswith("n2 is not responding, which takes down web.app")


def test_an_outage_is_stored_as_resolved_with_its_real_times(cluster: FakeCluster) -> None:
    began_at = cluster.now
    outage, incident = go_without_quorum(cluster)

    store(cluster, outage, incident.model_copy(update={"deliveries": SENT}), leader_since=cluster.now)

    (stored,) = stored_incidents(cluster.state)
    assert (stored.opened_at, stored.resolved_at, stored.deliveries) == (began_at, began_at + 180, SENT)
    assert stored.summary.endswith("n2, n3 did not respond. Down: web.app.")


@pytest.mark.parametrize("is_leader_first", [True, False])
def test_the_events_have_both_nodes_once_and_at_their_real_times(cluster: FakeCluster, is_leader_first: bool) -> None:
    began_at = cluster.now
    outage, incident = go_without_quorum(cluster)
    assert outages.awaits_verdicts(outage, cluster.state, cluster.now)
    cluster.now += 2
    cluster.reconcile()  # the new leader declares n3 down
    assert not outages.awaits_verdicts(outage, cluster.state, cluster.now)

    if is_leader_first:
        update(cluster)
    store(cluster, outage, incident, leader_since=outage.ended_at)
    cluster.now += 18
    cluster.set_liveness("n3", Liveness.ALIVE)
    cluster.reconcile()

    assert list_node_events(cluster, began_at) == [
        (0, "node n2 has stopped responding"),
        (0, "node n3 has stopped responding"),
        (0, "the quorum is lost, as seen by n1"),
        (180, "node n2 is up"),
        (180, "the quorum is back after 3 min. Down meanwhile: web.app."),
        (200, "node n3 is up"),
    ]


def test_a_node_that_was_only_cut_off_stores_nothing(cluster: FakeCluster) -> None:
    began_at = cluster.now
    outage, incident = go_without_quorum(cluster)

    assert outages.build_record(cluster.state, outage, incident, [cluster.now, began_at - 900]) is None


def test_a_node_that_was_cut_off_corrects_the_alert_that_it_has_sent(cluster: FakeCluster) -> None:
    began_at = cluster.now
    outage, incident = go_without_quorum(cluster)

    store(cluster, outage, incident.model_copy(update={"deliveries": SENT}), leader_since=began_at - 900)

    (stored,) = stored_incidents(cluster.state)
    assert stored.resolved_at and stored.summary.endswith("The other voters kept their quorum.")
    assert list_node_events(cluster, began_at) == []


def test_the_outage_ends_when_the_others_had_a_leader_although_the_witness_was_off(cluster: FakeCluster) -> None:
    began_at = cluster.now
    outage, incident = go_without_quorum(cluster, duration_s=86_400)

    store(cluster, outage, incident, leader_since=began_at + 600)

    assert [stored.resolved_at for stored in stored_incidents(cluster.state)] == [began_at + 600]


def test_two_witnesses_store_one_incident_with_the_deliveries_of_both(cluster: FakeCluster) -> None:
    began_at = cluster.now
    outage, incident = go_without_quorum(cluster)
    store(cluster, outage, incident, leader_since=cluster.now)
    events = list_node_events(cluster, began_at)

    other = Outage("n4", began_at + 1, is_beginning_known=True, ended_at=cluster.now + 1)
    store(cluster, other, incident.model_copy(update={"deliveries": SENT}), leader_since=cluster.now)

    assert [stored.deliveries for stored in stored_incidents(cluster.state)] == [SENT]
    assert list_node_events(cluster, began_at) == events


def test_a_quorum_that_comes_and_goes_becomes_one_open_incident(cluster: FakeCluster) -> None:
    incident_ids = []
    for _ in range(4):
        outage, incident = go_without_quorum(cluster, duration_s=20)
        store(cluster, outage, incident, leader_since=cluster.now)
        incident_ids.append(incident.id)
        cluster.now += 20

    assert incident_ids[0] != incident_ids[1] == incident_ids[2] == incident_ids[3]
    assert [stored.id for stored in stored_incidents(cluster.state) if not stored.resolved_at] == incident_ids[1:2]


def test_an_election_does_not_interrupt_the_contact_with_a_leader_but_a_pause_does() -> None:
    contact = LeaderContact()
    assert contact.get_start(100) == 0

    for now in (100, 101, 104):
        contact.note_leader(now)
    assert (contact.get_start(105), contact.get_start(200)) == (100, 0)

    contact.note_leader(200)
    assert contact.get_start(200) == 200
