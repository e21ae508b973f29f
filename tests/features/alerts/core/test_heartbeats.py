"""When the leader calls a heartbeat receiver, and when it stays silent."""

from itertools import pairwise
from math import inf

import pytest
from msgspec.structs import replace

from swarmlet.features.alerts.core.heartbeats import NEW_LEADER_S, RETRY_S, HeartbeatSchedule
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.features.alerts.evaluator import HEALTHY_INTERVAL_S
from swarmlet.model.alerts import AlertReceiver, AlertRule, AlertSeverity, AlertSilence, Incident, ReceiverKind
from swarmlet.model.frozen import StoredModel, encode
from swarmlet.model.state import ClusterState
from swarmlet.outbound.http import RESPONSE_TIMEOUT_S
from tests.workloads.controllers.certificates_builders import SEALED

PULSE = AlertReceiver(name="pulse", kind=ReceiverKind.HEARTBEAT, server="", address=SEALED)
PAGER = AlertReceiver(name="pager", kind=ReceiverKind.WEBHOOK, server="", address=SEALED)
LOST = AlertCondition(AlertKey(AlertRule.NODE_LOST, "b"), "", "", hold_s=30, is_critical=True)
OUTAGE = Incident(id="i", **LOST.key._asdict(), severity=AlertSeverity.CRITICAL, summary="", command="", opened_at=0)


def a_state(*objects: StoredModel) -> ClusterState:
    return ClusterState.from_entries([(stored.key, encode(stored), 1) for stored in (PULSE, PAGER, *objects)], 1)


def test_calls_arrive_within_a_minute_even_if_evaluations_are_rare() -> None:
    schedule = HeartbeatSchedule(0)
    evaluations = range(0, 600, int(HEALTHY_INTERVAL_S))

    calls = [now for now in evaluations if schedule.take_due(a_state(), [], [], now, now) == [PULSE]]

    assert calls[0] == 0 and calls[-1] > 540
    assert all(30 < later - earlier <= 60 - RESPONSE_TIMEOUT_S for earlier, later in pairwise(calls))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, []),
        ({"is_inhibited": True}, []),
        ({"is_clearing": True}, []),
        ({"resolved_at": 1}, [PULSE]),
        ({"severity": AlertSeverity.WARNING}, [PULSE]),
    ],
)
def test_only_an_open_critical_incident_stops_the_calls(change: dict, expected: list) -> None:
    assert HeartbeatSchedule(0).take_due(a_state(), [], [OUTAGE.model_copy(update=change)], 100, 100) == expected


def test_silenced_incident_stops_the_calls_only_once_the_silence_ends() -> None:
    state = a_state(AlertSilence(id="s", subject="b", expires_at=100, created_by="ada"))
    schedule = HeartbeatSchedule(0)

    assert schedule.take_due(state, [LOST], [OUTAGE], 0, 0) == [PULSE]
    assert schedule.stopped_by is None
    assert schedule.take_due(state, [LOST], [OUTAGE], 100, 100) == []
    assert schedule.stopped_by == OUTAGE


def test_new_leader_waits_for_the_outcome_of_an_unplanned_critical_condition() -> None:
    assert HeartbeatSchedule(0).take_due(a_state(), [LOST], [], 1, 1) == []
    assert HeartbeatSchedule(0).take_due(a_state(), [replace(LOST, hold_s=inf)], [], 1, 1) == [PULSE]
    assert HeartbeatSchedule(0).take_due(a_state(), [LOST], [], NEW_LEADER_S, 1) == [PULSE]


def test_failed_call_is_retried_sooner() -> None:
    schedule = HeartbeatSchedule(0)
    schedule.take_due(a_state(), [], [], 0, 0)

    schedule.retry_soon(PULSE, 0)

    assert [schedule.take_due(a_state(), [], [], now, now) for now in (RETRY_S - 1, RETRY_S)] == [[], [PULSE]]
