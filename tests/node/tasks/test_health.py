"""Tests for task health state and probe scheduling."""

from itertools import pairwise

import pytest

from swarmlet.model.observed import Health
from swarmlet.model.spec import CommandProbe, HealthCheck, PublishedPort, TcpProbe
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.health import HealthTracker, ProbeVerdict, effective_health_check
from tests.node.node_builders import SETTINGS, a_task, an_http_check


def _tracker(port: int | None = None, check: HealthCheck | None = None) -> HealthTracker:
    return HealthTracker(effective_health_check(a_task(port=port, check=check).template, SETTINGS), SETTINGS, now=0.0)


def _fail_until(health: HealthTracker, end: float) -> list[float]:
    """Fail all probes until `end` and return their send times."""
    sent: list[float] = []
    while health.probe_at is not None and health.probe_at <= end:
        now = health.probe_at
        sent.append(round(now, 3))
        health.probe_at = None
        health.record_probe_result(ProbeVerdict.FAILED, "no answer", now)
    return sent


def test_task_without_a_probe_is_healthy_after_the_steady_period() -> None:
    health = HealthTracker(None, NodeSettings(steady_s=1.0), now=5.0)

    assert (health.health, health.probe_at, health.steady_at) == (Health.UNKNOWN, None, 6.0)
    health.mark_healthy_without_probe(6.0)

    assert (health.health, health.message, health.steady_at) == (Health.HEALTHY, "", None)
    assert health.healthy_for_s(7.0) == 1.0


def test_proven_task_without_a_probe_is_healthy_immediately() -> None:
    assert HealthTracker(None, NodeSettings(), now=5.0, is_proven=True).health is Health.HEALTHY


def test_default_tcp_probe_backs_off_until_the_port_connects() -> None:
    health = _tracker(port=80)
    assert health.check is not None and health.check.probe == TcpProbe(port=80)
    assert health.message == "waiting for port 80 to accept connections"

    assert _fail_until(health, 1.0) == [0.0, 0.05, 0.15, 0.35, 0.6, 0.85]
    assert health.health is Health.UNKNOWN
    health.record_probe_result(ProbeVerdict.PASSED, "", 2.0)

    assert health.health is Health.HEALTHY
    assert health.probe_at is None, "readiness is no liveness"
    assert health.message == ""


def test_udp_ports_get_no_default_probe() -> None:
    ports = PublishedPort(target=53, published=53, protocol="udp"), PublishedPort(target=80, published=80)
    task = a_task().template

    assert effective_health_check(task.model_copy(update={"ports": ports[:1]}), SETTINGS) is None
    found = effective_health_check(task.model_copy(update={"ports": ports}), SETTINGS)
    assert found is not None and found.probe == TcpProbe(port=80)


def test_task_is_marked_unhealthy_no_sooner_than_under_compose_rules() -> None:
    health = _tracker(check=an_http_check(interval_s=10, retries=3, start_period_s=0, start_interval_s=0.5))

    sent = _fail_until(health, 29.0)
    assert sent[:3] == [0.0, 0.5, 1.0], "quick until the first success"
    assert health.health is Health.UNKNOWN
    slow = _fail_until(health, 35.0)

    assert all(later - earlier > 2.5 for earlier, later in pairwise(slow)), "probing a slow task costs its host little"
    assert health.health is Health.UNHEALTHY
    assert health.message == "health check failed 3 times in a row: no answer"


def test_failures_within_the_start_period_do_not_count() -> None:
    health = _tracker(check=an_http_check(interval_s=1, retries=1, start_period_s=60))

    _fail_until(health, 59.4)
    assert health.health is Health.UNKNOWN
    _fail_until(health, 65.0)

    assert health.health is Health.UNHEALTHY


def test_only_consecutive_failures_count_after_a_success() -> None:
    health = _tracker(check=an_http_check(interval_s=10, retries=3, start_period_s=60))
    health.record_probe_result(ProbeVerdict.PASSED, "", 1.0)
    assert health.probe_at == 11.0

    for now in (11.0, 21.0):
        health.record_probe_result(ProbeVerdict.FAILED, "no answer", now)
    health.record_probe_result(ProbeVerdict.PASSED, "", 31.0)
    for now in (41.0, 51.0):
        health.record_probe_result(ProbeVerdict.FAILED, "no answer", now)
    assert health.health is Health.HEALTHY
    health.record_probe_result(ProbeVerdict.FAILED, "no answer", 61.0)

    assert health.health is Health.UNHEALTHY
    assert health.healthy_for_s(61.0) == 0.0


PING = CommandProbe(argv=("rabbitmq-diagnostics", "ping"))


@pytest.mark.parametrize(
    ("check", "counts_at"),
    [
        (HealthCheck(probe=PING), 30.0),
        (HealthCheck(probe=PING, interval_s=10), 10.0),
        (HealthCheck(probe=PING, start_period_s=60), 5.0),
        (HealthCheck(probe=PING, start_period_s=60, interval_s=2), 2.0),
        (HealthCheck(probe=PING, start_interval_s=1), 1.0),
    ],
)
def test_early_command_success_is_rechecked_on_the_docker_schedule(check: HealthCheck, counts_at: float) -> None:
    health = _tracker(check=check)

    health.record_probe_result(ProbeVerdict.PASSED, "", 0.25)
    assert (health.health, health.is_early, health.probe_at) == (Health.HEALTHY, True, counts_at)
    health.record_probe_result(ProbeVerdict.FAILED, "not yet", counts_at)
    assert (health.is_early, health.probe_at) == (True, counts_at + check.interval_s)
    health.record_probe_result(ProbeVerdict.PASSED, "", counts_at + check.interval_s)

    assert not health.is_early


def test_http_probes_and_adopted_containers_are_never_early() -> None:
    for health in _tracker(check=an_http_check()), HealthTracker(HealthCheck(probe=PING), SETTINGS, 0.0, adopted=True):
        health.record_probe_result(ProbeVerdict.PASSED, "", 0.25)

        assert (health.health, health.is_early) == (Health.HEALTHY, False)


def test_inconclusive_probe_does_not_change_health() -> None:
    health = _tracker(check=an_http_check(interval_s=10, retries=1))
    health.record_probe_result(ProbeVerdict.PASSED, "", 1.0)

    for now in (11.0, 21.0, 31.0):
        health.record_probe_result(ProbeVerdict.INCONCLUSIVE, "podman can't be reached", now)

    assert health.health is Health.HEALTHY
    assert health.probe_at == 41.0
    assert health.healthy_for_s(31.0) == 30.0
