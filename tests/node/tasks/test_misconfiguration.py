"""Tests for the check of routed ports, and for telling a misconfigured task from one that starts slowly."""

from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path

import pytest

from swarmlet.model.ids import Address
from swarmlet.model.observed import Health, TaskStatus
from swarmlet.model.spec import CommandProbe, HealthCheck, HttpProbe, PublishedPort
from swarmlet.node.tasks.events import ProbeFinished, RunProbe, TaskAssigned
from swarmlet.node.tasks.health import ProbeVerdict
from swarmlet.node.tasks.misconfiguration import HttpAnswer, Listener, StartupSample
from swarmlet.node.tasks.startup_samples import read_sockets, request_root_page
from tests.node.node_builders import TaskHarness, a_task
from tests.node.tasks.test_probes import a_server

COMMAND = HealthCheck(probe=CommandProbe(argv=("check",)), interval_s=5.0)
ROUTE: dict[str, object] = {"ingress_ports": (80,)}
CHECKED_ROUTE = ROUTE | {"health_check": COMMAND}
SITE = HttpAnswer(200)
WRONG_PORT = "listens on 8080, but its route needs port 80"


@dataclass
class Program:
    """The behaviour of a task's program, with the response of each port that it listens on."""

    ports: dict[int, HttpAnswer | None] = field(default_factory=dict)
    host: str = "0.0.0.0"
    cores: float = 0.0
    is_logging: bool = False
    has_active_connection: bool = False
    check_exit_code: int = 0

    def answer(self, request: RunProbe, now: float) -> ProbeFinished:
        listeners = frozenset(Listener(port, ip_address(self.host)) for port in self.ports)
        exit_code = None
        if isinstance(request.probe, CommandProbe):
            exit_code = self.check_exit_code
            passes = exit_code == 0
        else:
            passes = request.probe.port in self.ports and self.host == "0.0.0.0"

        sample = None
        if request.sample is not None and not passes:
            answers = {port: self.ports[port] for port in request.sample.http_ports}
            logged_at = now if self.is_logging else None
            sample = StartupSample(self.cores * now, logged_at, listeners, self.has_active_connection, answers)
        verdict = ProbeVerdict.PASSED if passes else ProbeVerdict.FAILED
        return ProbeFinished(request.run, verdict, "", request.readiness, exit_code=exit_code, sample=sample)


def start(template_changes: dict[str, object]) -> TaskHarness:
    task = a_task()
    bench = TaskHarness.of(task.model_copy(update={"template": task.template.model_copy(update=template_changes)}))
    bench.assign(bench.task)
    while bench.operation is not None:
        bench.answer()
    return bench


def run(bench: TaskHarness, program: Program, seconds: int) -> TaskStatus:
    for _ in range(seconds):
        requests = (bench.probe, bench.readiness_probe)
        bench.probe = bench.readiness_probe = None
        for request in filter(None, requests):
            bench.feed(program.answer(request, bench.now))
        bench.pass_time(1.0)
    return bench.status


@pytest.mark.parametrize(
    ("template", "program", "evidence"),
    [
        (ROUTE, Program({8080: SITE}), WRONG_PORT),
        (ROUTE, Program({4369: None, 8080: HttpAnswer(302)}), WRONG_PORT),
        (ROUTE, Program({80: SITE}, host="127.0.0.1", has_active_connection=True), "only on loopback"),
        (CHECKED_ROUTE, Program({80: SITE}, has_active_connection=True, check_exit_code=127), "missing from"),
        (ROUTE, Program({8080: HttpAnswer(404)}), WRONG_PORT),
        (CHECKED_ROUTE, Program({8080: SITE}, is_logging=True), WRONG_PORT),
        (CHECKED_ROUTE, Program({8080: SITE}, check_exit_code=1), WRONG_PORT),
        (CHECKED_ROUTE, Program({80: SITE}, host="127.0.0.1"), "only on loopback"),
        (ROUTE, Program({80: SITE}, host="::ffff:127.0.0.1"), "only on loopback"),
        ({"readiness": HealthCheck(probe=HttpProbe(port=81))}, Program({80: SITE}), "readiness check needs port 81"),
        ({"ports": (PublishedPort(target=80, published=80),)}, Program({3000: SITE}), "'ports' needs port 80"),
        (CHECKED_ROUTE, Program({80: SITE}, is_logging=True, check_exit_code=127), "missing from the image"),
        ({"health_check": COMMAND}, Program(check_exit_code=126), "missing from the image"),
    ],
)
def test_evidence_is_reported_within_a_minute(template: dict[str, object], program: Program, evidence: str) -> None:
    bench = start(template)
    assert not run(bench, program, 29).is_misconfigured

    status = run(bench, program, 25)

    assert status.is_misconfigured and not status.ready
    assert evidence in status.message


PATIENT_CASES: dict[str, tuple[dict[str, object], Program]] = {
    "silent migration": (ROUTE, Program()),
    "cluster port": (ROUTE, Program({4369: None})),
    "debug port": (ROUTE, Program({9229: HttpAnswer(400)})),
    "metrics port": (ROUTE, Program({9090: HttpAnswer(200, is_metrics=True)})),
    "scraped port": (ROUTE | {"scraped_ports": (9090,)}, Program({9090: SITE})),
    "management port and database": (ROUTE, Program({9000: HttpAnswer(404)}, has_active_connection=True)),
    "admin page and database": (ROUTE, Program({9000: SITE}, has_active_connection=True)),
    "migrates without its check": (CHECKED_ROUTE, Program(has_active_connection=True, check_exit_code=127)),
    "busy without its check": (CHECKED_ROUTE, Program({9000: SITE}, cores=0.2, check_exit_code=127)),
    "says it is starting": (ROUTE, Program({8080: HttpAnswer(503)})),
    "busy": (ROUTE, Program({8080: SITE}, cores=0.2)),
    "logging": (ROUTE, Program({8080: SITE}, is_logging=True)),
    "initdb": ({"ports": (PublishedPort(target=5432, published=5432),)}, Program({5432: None}, host="127.0.0.1")),
    "installs its check": (CHECKED_ROUTE, Program(is_logging=True, check_exit_code=127)),
    "start period": (ROUTE | {"health_check": COMMAND.model_copy(update={"start_period_s": 300})}, Program({81: SITE})),
}


@pytest.mark.parametrize("case", PATIENT_CASES)
def test_a_task_that_may_be_starting_keeps_its_time(case: str) -> None:
    template, program = PATIENT_CASES[case]
    bench = start(template)

    assert not run(bench, program, 200).ready
    assert not any(status and status.is_misconfigured for status in bench.statuses)


def test_a_task_that_connects_only_now_and_then_keeps_its_time() -> None:
    bench = start(ROUTE)

    for _ in range(6):
        run(bench, Program({9000: SITE}), 20)
        run(bench, Program({9000: SITE}, has_active_connection=True), 7)

    assert not any(status and status.is_misconfigured for status in bench.statuses)


def test_evidence_ends_when_the_port_opens() -> None:
    bench = start(ROUTE)
    assert run(bench, Program({8080: SITE}), 120).is_misconfigured

    status = run(bench, Program({80: SITE, 8080: SITE}), 2)

    assert (status.ready, status.is_misconfigured, status.message) == (True, False, "")


@pytest.mark.parametrize("readiness", [None, HealthCheck(probe=HttpProbe(port=80))])
def test_a_healthy_task_is_ready_only_once_every_route_reaches_it(readiness: HealthCheck | None) -> None:
    bench = start({"health_check": COMMAND, "ingress_ports": (80, 81), "readiness": readiness})

    status = run(bench, Program({80: SITE}), 5)
    assert (status.health, status.ready, status.endpoints) == (Health.HEALTHY, False, ())
    assert status.message == "waiting for port 81 to accept connections"

    assert run(bench, Program({80: SITE, 81: SITE}), 5).ready


def test_a_task_whose_routes_are_open_is_never_hidden_from_its_peers() -> None:
    bench = start({"health_check": COMMAND, "ingress_ports": (80, 81)})

    assert run(bench, Program({80: SITE, 81: SITE}), 5).ready
    assert not any(status and status.unready for status in bench.statuses)


def test_a_closed_route_does_not_hide_a_starting_task_from_its_peers() -> None:
    assert not run(start(CHECKED_ROUTE), Program(check_exit_code=1), 2).unready


@pytest.mark.parametrize(("local_port", "is_outbound"), [(8080, False), (40000, True)])
def test_a_visitor_is_no_outbound_connection(tmp_path: Path, local_port: int, is_outbound: bool) -> None:
    unused_fields = "0:0 0:0 0 0 0 1"
    table = tmp_path / "tcp"
    table.write_text(
        "header\n"
        f"0: 00000000:{8080:04X} 00000000:0000 0A {unused_fields}\n"
        f"1: 0200000A:{local_port:04X} 0300000A:1538 01 {unused_fields}\n"
    )

    assert read_sockets(tmp_path) == (frozenset({Listener(8080, ip_address("0.0.0.0"))}), is_outbound)
    assert not read_sockets(tmp_path, unused_inodes={1})[1]


@pytest.mark.parametrize(
    ("response", "answer"),
    [
        (b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n", SITE),
        (b"HTTP/1.1 200 OK\r\nContent-type: text/plain; version=0.0.4\r\n\r\n", HttpAnswer(200, is_metrics=True)),
        (b"-ERR unknown command\r\n", None),
    ],
)
async def test_a_port_is_found_and_asked_for_its_root_page(response: bytes, answer: HttpAnswer | None) -> None:
    async with a_server(response) as (endpoint, _):
        listeners, _ = read_sockets(Path("/proc/self/net"))

        assert Listener(endpoint.port, ip_address(endpoint.host)) in listeners
        assert await request_root_page(Address(endpoint.host, endpoint.port)) == answer


PUBLISHED = {"health_check": COMMAND, "ports": tuple(PublishedPort(target=port, published=port) for port in (80, 22))}


def start_new_release(template_changes: dict[str, object]) -> TaskHarness:
    task = a_task()
    bench = TaskHarness.of(task.model_copy(update={"template": task.template.model_copy(update=template_changes)}))
    bench.feed(TaskAssigned(bench.task, is_on_trial=True))
    while bench.operation is not None:
        bench.answer()
    return bench


@pytest.mark.parametrize(
    "program", [Program({9090: SITE}), Program({9090: SITE}, cores=0.5, is_logging=True, has_active_connection=True)]
)
def test_a_passing_health_check_does_not_hide_a_release_on_an_unpublished_port(program: Program) -> None:
    bench = start_new_release(PUBLISHED)

    status = run(bench, program, 45)

    assert status.is_misconfigured and status.message == "listens on 9090, but its entry in 'ports' needs port 80"
    assert not any(earlier and earlier.ready for earlier in bench.statuses)


def test_a_passing_health_check_does_not_hide_a_release_on_loopback() -> None:
    assert not run(start_new_release(PUBLISHED), Program({80: SITE}, host="127.0.0.1"), 200).ready


def test_a_release_whose_published_port_opens_late_becomes_ready() -> None:
    bench = start_new_release(PUBLISHED)
    assert not run(bench, Program({9090: SITE}), 20).ready

    assert run(bench, Program({9090: SITE, 80: SITE}), 2).ready


@pytest.mark.parametrize(
    ("template", "program"),
    [
        (PUBLISHED, Program({80: SITE})),
        (PUBLISHED, Program()),
        (PUBLISHED, Program({22: None, 9090: SITE})),
        (PUBLISHED, Program({5432: None})),
        (PUBLISHED, Program({9090: HttpAnswer(200, is_metrics=True)})),
        (PUBLISHED | {"ingress_ports": (9090,)}, Program({9090: SITE})),
        (PUBLISHED | {"pod": "vpn"}, Program({9090: SITE})),
    ],
    ids=["open", "worker", "another is open", "database", "metrics", "route", "pod"],
)
def test_an_unused_published_port_alone_fails_no_release(template: dict[str, object], program: Program) -> None:
    assert run(start_new_release(template), program, 15).ready


def test_a_release_that_has_rolled_out_is_ready_without_its_published_port() -> None:
    assert run(start(PUBLISHED), Program({9090: SITE}), 2).ready
