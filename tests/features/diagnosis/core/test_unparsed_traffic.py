"""Failures outside the ingress: published ports, calls between services and outgoing connections."""

from typing import Any

import pytest

from swarmlet.dataplane.service_ips.kernel import FORWARDING_BLOCKED, detect_firewall_problem
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts
from swarmlet.features.diagnosis.core.remarks import describe_observations, find_performance_remarks
from swarmlet.features.diagnosis.core.requests import sum_ports
from swarmlet.model.evidence import PortOutcomes
from tests.dataplane.service_ips.test_kernel import UFW
from tests.features.diagnosis.core.diagnosis_builders import (
    NOW,
    a_run,
    a_service,
    a_serving_task,
    a_task,
    causes,
    findings_for,
    refusal_events,
)
from tests.features.diagnosis.core.test_serving import remarks_on

ALL_RESET = {"port": 80, "reset": 5, "connections": 5, "last_failure_age_s": 20}
OUTSIDE = [{"at": NOW, "name": "api.example.org", "outcome": "NOERROR", "answers": ["203.0.113.5"]}]
FIREWALLS = [FORWARDING_BLOCKED, detect_firewall_problem(UFW, 8423, "10.210.0.0/16")]


@pytest.mark.parametrize(
    ("counts", "is_finding"),
    [
        ({"reset": 3, "connections": 3}, True),
        ({"unserved": 10, "connections": 30, "connections_since": 2}, True),
        ({"reset": 2, "connections": 2}, False),
        ({"reset": 20, "connections": 900}, False),
        ({"unserved": 9, "connections": 12, "connections_since": 3}, False),
    ],
)
def test_frequent_failed_connections_are_a_finding_and_others_a_remark(counts: Any, is_finding: bool) -> None:
    web = a_service("web", a_serving_task(), ports=[{"port": 80, "last_failure_age_s": 20, **counts}])

    assert causes(web) == ["shop.web failing-requests"] * is_finding
    assert bool(remarks_on(web)) != is_finding


def test_connections_that_a_restart_of_one_task_reset_do_not_count() -> None:
    restarted = a_task("running", {"health": "healthy", "changed_at": NOW - 5}, id="t2", now=a_run())

    assert causes(a_service("web", a_serving_task(), restarted, ports=[ALL_RESET])) == []


def test_the_failures_of_all_nodes_add_up_by_port() -> None:
    once = PortOutcomes(port=80, reset=1, connections=1, last_failure_age_s=9)
    ports = sum_ports([once, once, once, PortOutcomes(port=80), PortOutcomes(port=81, proxied=900)])

    (found,) = findings_for(a_service("web", a_serving_task(), ports=ports))

    assert "of its last 3 connections to port 80, 3 were reset by the task, the latest 9 s ago" in found.evidence


@pytest.mark.parametrize("ask", ["shop.web", "shop.api"])
@pytest.mark.parametrize("listening", [["0.0.0.0:8000"], ["127.0.0.1:80"], [], ["0.0.0.0:80"]])
def test_refused_calls_of_a_silent_client_count_while_the_port_is_closed(ask: str, listening: list[str]) -> None:
    refused = [{**refusal_events("api", "unreachable")[0], "at": NOW - 60}]
    api = a_task("running", {"health": "healthy", "address": "10.210.1.2"}, now=a_run(listening_ports=listening))

    found = causes(a_service("web", a_serving_task(refused=refused)), a_service("api", api), ask=ask)

    # A server that has the port, but only on its loopback address, is at fault itself.
    cause = "shop.api bad-configuration" if listening == ["127.0.0.1:80"] else "shop.web dependency-missing"
    assert found == [cause] * (listening != ["0.0.0.0:80"])


@pytest.mark.parametrize("problem", FIREWALLS)
@pytest.mark.parametrize(
    "task", [a_serving_task(lookups=OUTSIDE), a_serving_task(*["connect to 203.0.113.5 timed out"] * 3)]
)
def test_a_host_firewall_is_the_cause_for_a_task_that_calls_the_outside(task: Any, problem: str) -> None:
    (found,) = findings_for(a_service("web", task), ask="shop.web", firewall_problems=[problem])

    assert (found.cause, problem in found.evidence) == ("host-firewall", True)
    assert "shop.web host-firewall" not in causes(a_service("web", task))


def test_a_host_firewall_is_a_remark_for_other_tasks() -> None:
    host = {"name": "node1", "firewall_problems": [FORWARDING_BLOCKED]}

    assert causes(a_service("web", a_serving_task()), ask="shop.web", problems=[FORWARDING_BLOCKED]) == []
    assert find_performance_remarks(DiagnosisFacts(at=NOW, hosts={"node1": host})) == [f"node1: {FORWARDING_BLOCKED}"]


def test_unobserved_traffic_is_named() -> None:
    web = a_service("web", a_serving_task(), published_ports=[8080], ports=[{"port": 80, "proxied": 15}])

    assert describe_observations(DiagnosisFacts(at=NOW, scope={"services": [web.id]}, services={web.id: web})) == [
        "shop.web: ready tasks: 1; connections accepted from the proxy: 15. Not observed: responses on published "
        "port 8080; responses to other services; outgoing connections"
    ]
