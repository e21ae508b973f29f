"""Turning alert conditions into incidents and notifications, and measurements into node readings."""

import pytest
from msgspec.structs import replace

from swarmlet.features.alerts.core.deliveries import ATTEMPTS_MAX, NotificationSchedule, delivery_problems
from swarmlet.features.alerts.core.incidents import OPEN_MAX, RESOLVED_MAX, AlertCondition, AlertKey, IncidentTracker
from swarmlet.features.alerts.core.readings import DiskFullForecast, estimate_clock_skew_s, tasks_near_memory_limit
from swarmlet.model.alerts import AlertReceiver, AlertRule, AlertSilence, Incident
from swarmlet.model.frozen import StoredModel, encode
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.state import ClusterState

LOST = AlertCondition(AlertKey(AlertRule.NODE_LOST, "n1"), "lost", "", 2, is_critical=True)
SICK = AlertCondition(AlertKey(AlertRule.SERVICE_DEGRADED, "a.b"), "sick", "", 5, stack="a", explained_by=(LOST.key,))


class Leader:
    def __init__(self, **options: bool) -> None:
        self.state, self.now, self.incidents = ClusterState(), 0.0, dict[str, Incident]()
        self.outcome: dict[str, object] = {"is_sent": True}
        encrypted = Ciphertext(by="", text="")
        self.put(AlertReceiver(name="ops", kind="webhook", server="", address=encrypted, **options))
        self.changes()

    def put(self, value: StoredModel) -> None:
        self.state.put(value.key, encode(value), 1)

    def changes(self) -> None:
        self.tracker, self.schedule = IncidentTracker(), NotificationSchedule()

    def sends(self, seconds: int, *conditions: AlertCondition) -> list[str]:
        sent, known = [], self.incidents
        for _ in range(seconds):
            self.now += 1
            changes = self.tracker.evaluate(conditions, [*known.values()], self.now, self.now)
            known |= {other_incident.id: other_incident for other_incident in (*changes.opened, *changes.changed)}
            for incident in changes.deleted:
                del known[incident.id]
            for id_, to, delivery in self.schedule.due_attempts(
                self.state, known.values(), conditions, self.now, self.now
            ):
                known[id_] = known[id_].model_copy(
                    update={"deliveries": {to: delivery.model_copy(update=self.outcome)}}
                )
                sent.append("over" if delivery.is_resolution else known[id_].summary)
        return sent


def test_a_condition_must_be_observed_continuously_before_it_fires() -> None:
    leader = Leader()
    assert leader.sends(4, SICK) + leader.sends(1) + leader.sends(4, SICK) == []

    leader.now += 60
    assert leader.sends(4, SICK) == []
    assert leader.sends(500, SICK) + leader.sends(500) == ["sick"]


def test_a_new_leader_does_not_resend_or_send_inhibited_alerts() -> None:
    leader = Leader(send_resolved=True)
    assert leader.sends(10, SICK, LOST) == ["lost"]

    leader.changes()

    assert leader.sends(10, SICK) + leader.sends(100, SICK, LOST) == []
    assert leader.sends(100) == ["over"]


def test_two_leaders_give_an_incident_one_id() -> None:
    one, other = Leader(), Leader()
    other.now += 7

    assert one.sends(3, LOST) == other.sends(3, LOST) == ["lost"]
    assert one.incidents.keys() == other.incidents.keys()


def test_an_inhibited_alert_is_sent_if_it_outlasts_its_cause() -> None:
    leader = Leader()

    assert leader.sends(10, SICK, LOST) + leader.sends(70, SICK) == ["lost", "sick"]


DOWN = replace(SICK, summary="down", is_critical=True)


def test_a_warning_does_not_inhibit_a_critical_alert() -> None:
    leader = Leader(only_critical=True)

    assert leader.sends(10, DOWN, replace(LOST, is_critical=False)) == ["down"]


def test_a_cause_that_has_become_a_warning_stops_inhibiting_a_critical_alert() -> None:
    leader = Leader(only_critical=True)

    assert leader.sends(10, DOWN, LOST) + leader.sends(70, DOWN, replace(LOST, is_critical=False)) == ["lost", "down"]


def test_a_cause_that_keeps_clearing_before_it_fires_delays_an_alert_only_for_a_while() -> None:
    leader = Leader()

    sent = [leader.sends(1, DOWN, LOST) + leader.sends(2, DOWN) for _ in range(60)]

    assert [summaries for summaries in sent if summaries] == [["down"]]


def test_the_long_quiet_period_of_a_flapping_cause_inhibits_nothing() -> None:
    leader = Leader()
    for well_s in (120, 300, 1):
        leader.sends(5, LOST)
        leader.sends(well_s)

    assert leader.sends(10, DOWN) == ["down"]


def test_alerts_that_explain_each_other_are_not_both_hidden() -> None:
    leader = Leader()

    assert "lost" in leader.sends(200, DOWN, replace(LOST, explained_by=(DOWN.key,)))


def test_each_outage_of_a_degraded_service_is_sent_and_resolved() -> None:
    leader = Leader(send_resolved=True)
    assert leader.sends(10, SICK) == ["sick"]

    for _ in range(2):
        assert leader.sends(10, DOWN) + leader.sends(300, SICK) == ["down", "over"]


def test_a_fault_whose_severity_alternates_still_fires() -> None:
    leader = Leader()

    sent = [leader.sends(3, SICK) + leader.sends(3, DOWN) for _ in range(30)]

    assert [summaries for summaries in sent if summaries] == [["sick"]]


def test_many_warnings_do_not_crowd_out_a_critical_alert() -> None:
    leader = Leader(only_critical=True)
    warnings = [replace(SICK, key=SICK.key._replace(subject=str(index)), hold_s=0) for index in range(OPEN_MAX + 1)]
    leader.sends(1, *warnings)

    assert leader.sends(1, *warnings, replace(DOWN, hold_s=0)) == ["down"]
    assert len(leader.incidents) == OPEN_MAX + 1


def test_an_incident_is_clearing_while_its_fault_is_gone() -> None:
    leader = Leader()
    leader.sends(3, LOST)

    for conditions in ((), (LOST,)):
        assert leader.sends(15, *conditions) == []
        assert [incident.is_clearing for incident in leader.incidents.values()] == [not conditions]


def test_a_summary_follows_its_condition_without_a_write_for_every_change() -> None:
    leader = Leader()
    leader.sends(3, LOST)

    summaries = set()
    for second in range(60):
        assert leader.sends(1, replace(LOST, summary=f"lost for {second} s")) == []
        summaries.update(incident.summary for incident in leader.incidents.values())

    assert 5 <= len(summaries) <= 7


@pytest.mark.parametrize(("well_s", "told"), [(30, 1), (120, 2), (600, 3)])
def test_a_flapping_condition_stays_one_incident(well_s: int, told: int) -> None:
    leader = Leader()

    assert sum(len(leader.sends(5, LOST) + leader.sends(well_s)) for _ in range(10)) == told


def test_a_silence_holds_back_its_own_subject_until_it_ends() -> None:
    leader = Leader()
    leader.put(AlertSilence(id="1", subject="a", expires_at=50, created_by=""))

    assert leader.sends(20, SICK) + leader.sends(20, SICK, LOST) == ["lost"]
    assert leader.sends(20, SICK) == ["sick"]


def test_during_a_silence_only_previously_sent_alerts_get_a_resolution() -> None:
    leader = Leader(send_resolved=True)
    leader.sends(10, SICK)
    leader.put(AlertSilence(id="1", expires_at=90, created_by=""))

    assert leader.sends(70, LOST) == ["over"]
    assert leader.sends(100) == []


def test_a_critical_only_receiver_gets_no_warnings() -> None:
    leader = Leader(only_critical=True)

    assert leader.sends(10, SICK) + leader.sends(10, LOST) == ["lost"]


def test_delivery_retries_are_limited_and_giving_up_is_reported() -> None:
    leader = Leader()
    leader.outcome = {"problem": "status 503"}

    assert len(leader.sends(7200, LOST)) == ATTEMPTS_MAX
    assert "given up after 14 attempts: status 503" in next(delivery_problems(leader.state, leader.incidents.values()))


def test_an_attempt_without_an_outcome_is_retried_after_a_delay() -> None:
    leader = Leader()
    leader.outcome = {}
    leader.sends(3, LOST)
    leader.changes()

    assert (leader.sends(25, LOST), leader.sends(10, LOST)) == ([], ["lost"])


def test_old_incidents_are_forgotten() -> None:
    leader = Leader()
    leader.sends(1, *(AlertCondition(AlertKey(AlertRule.CLOCK_SKEW, str(index)), "", "") for index in range(150)))
    leader.sends(65)

    assert len(leader.incidents) == RESOLVED_MAX


@pytest.mark.parametrize(
    ("free", "found_at"),
    [
        (lambda at: 30_000 - 3 * at, 1800),  # full in under three hours
        (lambda at: 30_000 - at, None),  # full in eight hours
        (lambda at: 30_000 - 600 * at, 6),
        (lambda at: 30_000 - 100 * min(max(at - 900, 0), 50), None),  # an image is pulled
        (lambda at: 90_000 - 20 * at, None),  # most of it is free
        (lambda at: 2_000, 0),
    ],
)
def test_the_disk_full_forecast_follows_trends_and_ignores_bursts(free, found_at: int | None) -> None:
    trend = DiskFullForecast(4 * 3600)

    found = (at for at in range(0, 2400, 2) if trend.forecast_full_in_s(free(at), 100_000, at) is not None)

    assert next(found, None) == found_at


def test_the_memory_alert_has_hysteresis() -> None:
    assert tasks_near_memory_limit({"a": 87, "b": 87, "c": 90}, dict.fromkeys("abcd", 100), {"a"}) == {"a": 87, "c": 90}


@pytest.mark.parametrize(("others", "ahead_s"), [([-60, -60], 60), ([3600, 0], 0), ([3600], 0), ([4, 5], 0), ([], 0)])
def test_clock_skew_is_reported_only_against_a_majority_of_voters(others: list[float], ahead_s: int) -> None:
    assert estimate_clock_skew_s(others, 3) == ahead_s
