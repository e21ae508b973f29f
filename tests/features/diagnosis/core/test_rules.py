"""Each diagnosis rule on a single service. `last_words.txt` lists real programs' log lines by root cause."""

import re
from pathlib import Path
from typing import Any

import pytest

from swarmlet.features.diagnosis.core.facts import TaskFacts
from swarmlet.features.diagnosis.core.hypotheses import RootCause
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.features.diagnosis.core.rules import diagnose_crash, is_login_refused
from swarmlet.model.objects import Task
from swarmlet.node.runtime.podman.host_paths import describe_link
from tests.features.diagnosis.core.diagnosis_builders import (
    FULL,
    MIB,
    NOW,
    a_crash,
    a_crashing_task,
    a_run,
    a_service,
    a_serving_task,
    a_task,
    causes,
    failed_probe,
    findings_for,
    memory,
    refusal_events,
)

SECTIONS = [part.splitlines() for part in Path(__file__).with_name("last_words.txt").read_text().split("\n\n")]
LAST_WORDS = [(title.strip("[]"), line) for title, *lines in SECTIONS for line in lines]
LIMIT = {"memory_limit_bytes": 64 * MIB}
CLOSED = failed_probe("port 80: Connection refused")
AT_80 = {"template": {"probed_port": 80}}
KILLED = a_crash(by="stop", code=137, end={"ignored_stop_signal": True}, was_ready=True)
HEAP_IS_FULL = ("FATAL ERROR: Reached heap limit - JavaScript heap out of memory", *[" 1: 0xb7a940 node::Abort()"] * 4)
NO_SOURCE = "the source /srv/a.conf of the bind mount on /etc/a.conf does not exist on this node: create it"
TASK = Task(id="t1", service="shop.web", slot=1, node="n", revision="r", template={"image": "web"}, created_at=0)
NEAR_LIMIT = {**LIMIT, "memory_bytes": 62 * MIB}
MEASUREMENTS: dict[str, dict[str, Any]] = {
    "pids-limit": {"gauges": {"forks_refused": 1}},
    "open-files-limit": {"gauges": {"open_files": 64, "open_files_limit": 64}},
    "disk-full": {"disks": [FULL]},
    "out-of-memory": {"gauges": NEAR_LIMIT},
    "read-only-path": {"task": {"template": {"read_only_paths": ["/"]}}},
    "unknown-hostname": {"lookups": [{"at": NOW, "name": "dbb", "outcome": "NXDOMAIN"}]},
    "dependency-missing": {"refused": refusal_events("db")},
}
"""What the task's node must have seen for a line to name its cause."""
MEASURED_ELSEWHERE = ("dependency-full", "upstream-timeout", "clock-skew")

FAULTS = [
    ("engine-damaged", a_task("pending", {"message": "Its container was damaged.", "is_engine_damaged": True})),
    (
        "bad-image",
        a_task(
            "pending",
            {"message": "image web can't be pulled: lookup registry: no such host", "is_image_unavailable": True},
        ),
    ),
    (
        "wrong-architecture",
        a_task(
            "pending",
            {"message": "image web can't be pulled: no matching manifest for arm64", "is_image_unavailable": True},
        ),
    ),
    ("crash-at-start", a_crashing_task(code=127)),
    ("crash-at-start", a_crashing_task(code=78)),
    ("out-of-memory", a_crashing_task("connection refused", by="out_of_memory", memory_history=memory(20, 20, 20, 60))),
    ("memory-leak", a_crashing_task(by="out_of_memory", memory_history=memory(10, 25, 40, 60))),
    ("memory-leak", a_serving_task(gauges=LIMIT, memory_history=memory(10, 25, 40, 60))),
    ("pids-limit", a_crashing_task("Out of memory.", gauges={"forks_refused": 1, "pids_limit": 20})),
    ("pids-limit", a_serving_task(gauges={"forks_refused": 90, "pids": 20, "pids_limit": 20})),
    ("open-files-limit", a_crashing_task(gauges={"open_files": 1024, "open_files_limit": 1024})),
    ("disk-full", a_crashing_task("write failed", disks=[FULL])),
    ("signal", a_crashing_task("permission denied", code=139, end={"signal": "SIGSEGV"})),
    (
        "out-of-memory",
        a_crashing_task("JavaScript heap out of memory", code=134, end={"signal": "SIGABRT"}, gauges=NEAR_LIMIT),
    ),
    ("out-of-memory", a_crashing_task(*HEAP_IS_FULL, code=139, end={"signal": "SIGSEGV"}, gauges=NEAR_LIMIT)),
    ("disk-full", a_crashing_task("No space left on device", code=135, end={"signal": "SIGBUS"}, disks=[FULL])),
    ("linked-mount", a_task("pending", {"message": describe_link("/srv/ntfy")})),
    ("missing-mount", a_task("pending", {"message": NO_SOURCE})),
    ("missing-mount", a_task("pending", {"message": "/srv/config does not exist on node1: create it"})),
    ("crash-after-running", a_crashing_task("connection refused", "connected", "panic", ran_s=30, was_ready=True)),
    ("crash-after-running", a_serving_task(ran_s=9, task={"crashes": [a_crash(ran_s=30, was_ready=True)] * 2})),
    (
        "out-of-memory",
        a_task("backoff", crashes=[a_crash(by="signal", code=137), a_crash(by="out_of_memory", code=137)]),
    ),
    ("crash-at-start", a_task("backoff", crashes=[a_crash("panic"), a_crash("permission denied")])),
    ("exit-zero-loop", a_crashing_task(code=0)),
    ("probe-too-early", a_crashing_task(by="health_check", probes=CLOSED)),
    ("failing-probe", a_crashing_task(by="health_check", probes=CLOSED, listening_ports=["127.0.0.1:80"], task=AT_80)),
    ("failing-probe", a_crashing_task(by="health_check", probes=CLOSED, was_ready=True)),
    ("failing-probe", a_crashing_task("starting", by="health_check", probes=failed_probe("sh: curl: not found"))),
    ("slow-start", a_task("running", now=a_run(ran_s=40, probes=CLOSED))),
    ("network-policy", a_crashing_task("connection reset by peer", refused=refusal_events("db", "not_allowed"))),
    (
        "unknown-hostname",
        a_crashing_task("giving up on dbb", lookups=[{"at": NOW, "name": "dbb", "outcome": "NXDOMAIN"}]),
    ),
    ("application-error", a_serving_task(*["upstream timed out"] * 4)),
    ("unknown", a_crashing_task(by="unknown")),
]
HARMLESS = {
    "errors that have stopped": a_serving_task(*["upstream timed out"] * 9, ago_s=20),
    "a few errors among much work": a_serving_task(*["upstream timed out", "ok", "ok", "ok"] * 9),
    "clients that hang up": a_serving_task(*["could not receive data from client: Connection reset by peer"] * 9),
    "mistakes of clients": a_serving_task(*["password authentication failed", "permission denied for table t"] * 9),
    "crashes until the database was up": a_serving_task(ran_s=2, task={"crashes": [a_crash("connection refused")] * 3}),
    "one crash long ago": a_serving_task(ran_s=700, task={"crashes": [a_crash(ran_s=9000, was_ready=True)]}),
    "a cache that has filled": a_serving_task(gauges=LIMIT, memory_history=memory(10, 40, 60, 60, 60, 60)),
    "a busy processor": a_serving_task(gauges={"cpu_periods": 100, "cpu_periods_throttled": 100}, pressure={"cpu": 99}),
    "a start a moment ago": a_task("running", now=a_run(ran_s=1, probes=CLOSED)),
    "work that is done": a_task("exited", {"exit_code": 0}, crashes=[a_crash(code=0)]),
    "a replaced task that was killed": a_task(
        "stopped", is_desired=False, crashes=[KILLED], template={"stop_grace_s": 10}
    ),
    "a revision that was replaced": a_crashing_task(task={"is_desired": False}),
}


@pytest.mark.parametrize(("cause", "line"), LAST_WORDS)
def test_the_last_log_lines_and_a_measurement_identify_the_cause(cause: str, line: str) -> None:
    web = a_service("web", a_crashing_task("version 1.2", line, "exiting", **MEASUREMENTS.get(cause, {})))
    services, subject = [web], "node1" if cause == "clock-skew" else "shop.web"
    if cause in ("dependency-full", "upstream-timeout"):
        busy = a_serving_task(gauges={"connections": 100, "cpu_periods": 10, "cpu_periods_throttled": 9})
        services = [web.model_copy(update={"depends_on": ("shop.db",)}), a_service("db", busy)]
        subject = "shop.db" if cause == "dependency-full" else subject

    assert causes(*services, clock_ahead_s=-90 * (cause == "clock-skew")) == [f"{subject} {cause}"]


@pytest.mark.parametrize("line", [line for cause, line in LAST_WORDS if cause in (*MEASUREMENTS, *MEASURED_ELSEWHERE)])
def test_a_line_without_its_measurement_is_only_quoted(line: str) -> None:
    (found,) = findings_for(a_service("web", a_crashing_task("version 1.2", line, "exiting")))

    assert (found.verdict, found.confidence) == (f"shop.web crashes on startup: {quote(line)}", "none")


@pytest.mark.parametrize(("cause", "line"), LAST_WORDS)
def test_a_line_that_another_error_follows_names_no_cause(cause: str, line: str) -> None:
    (found,) = findings_for(a_service("web", a_crashing_task(line, "panic: nil map")))

    assert (found.verdict, found.confidence) == ("shop.web crashes on startup: «panic: nil map»", "none")


@pytest.mark.parametrize(("cause", "task"), FAULTS)
def test_node_observations_identify_the_cause(cause: str, task: TaskFacts) -> None:
    assert causes(a_service("web", task)) == [f"shop.web {cause}"]


@pytest.mark.parametrize(
    ("template", "advice"),
    [
        ({"read_only_paths": ["/etc/app"]}, "remove `read_only` or `:ro`"),
        ({"configs": ["/etc/app"], "read_only_directories": ["/etc/app"]}, "write `:rw`"),
        ({"configs": ["/etc/app/a.conf"]}, "mount its directory"),
    ],
)
def test_advice_for_a_read_only_path_depends_on_its_mount(template: dict[str, Any], advice: str) -> None:
    task = a_crashing_task("can't create /etc/app/a.conf: Read-only file system", task={"template": template})

    (finding,) = findings_for(a_service("web", task))

    assert advice in repr(finding)


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        ("manifest unknown", "correct the name and tag"),
        ("unauthorized: authentication required", "swarmlet image login"),
        ("cannot get blob sha256:0 (n2: timed out): start the nodes that hold it", "push it again"),
        ("dial tcp: connection refused", "can reach it"),
        ("Source image rejected: Running image is rejected by policy", "policy.json"),
    ],
)
def test_advice_for_a_failed_pull_depends_on_its_cause(reason: str, advice: str) -> None:
    task = a_task("pending", {"message": f"image denied/web can't be pulled: {reason}", "is_image_unavailable": True})

    (finding,) = findings_for(a_service("web", task))

    assert advice in repr(finding)


@pytest.mark.parametrize(
    ("has_probe", "listening", "advice"),
    [
        (False, "127.0.0.1:80", "listen on 0.0.0.0"),
        (True, "127.0.0.1:80", "listen on 0.0.0.0"),
        (False, "0.0.0.0:3000", "correct `ports`"),
        (True, "0.0.0.0:3000", "make the probe's"),
    ],
)
def test_advice_for_a_closed_port_depends_on_the_case(has_probe: bool, listening: str, advice: str) -> None:
    now = a_run(ran_s=40, probes=CLOSED, listening_ports=[listening])
    task = a_task("running", now=now, template={"probed_port": 80, "has_probe": has_probe})

    (finding,) = findings_for(a_service("web", task))

    assert advice in finding.advice
    assert ("probe" in finding.summary) == has_probe


@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_conditions_produce_no_finding(name: str) -> None:
    assert causes(a_service("web", HARMLESS[name])) == []


@pytest.mark.parametrize(
    ("cause", "service"),
    [
        ("unschedulable", {"is_unplaceable": True}),
        ("port-conflict", {"closed_ports": ["port 80 does not answer on node1"]}),
        ("dependency-missing", {"awaited": ["shop.db"], "problem": "waits for db, which does not exist"}),
        ("unknown", {"failure": "9 % of its requests failed"}),
    ],
)
def test_service_level_faults_are_diagnosed_without_tasks(cause: str, service: dict[str, Any]) -> None:
    assert causes(a_service("web", **service)) == [f"shop.web {cause}"]


@pytest.mark.parametrize(
    ("cause", "host"),
    [
        ("node-down", {"is_alive": False}),
        ("engine-down", {"problems": ["podman is away"], "engine_problem": "podman is away"}),
        ("disk-full", {"disk": FULL}),
        ("clock-skew", {"clock_ahead_s": -90}),
        ("unknown", {"problems": ["something new"]}),
    ],
)
def test_a_fault_of_a_node_is_one_finding(cause: str, host: dict[str, Any]) -> None:
    assert causes(a_service("web", a_serving_task()), a_service("db", a_serving_task()), **host) == [f"node1 {cause}"]


def test_corroborating_evidence_raises_the_confidence() -> None:
    tasks = a_crashing_task(disks=[FULL]), a_crashing_task("disk full"), a_crashing_task("disk full", disks=[FULL])

    assert [findings_for(a_service("db", task))[0].confidence for task in tasks] == ["low", "none", "high"]


def test_a_gossiped_diagnosis_contains_no_log_text() -> None:
    verdicts = {diagnose_crash(TASK, a_crash(f"{line} hunter2")) for _, line in LAST_WORDS}

    assert "it needs an environment variable that is not set" in verdicts
    assert not any("hunter2" in verdict or "DATABASE_URL" in verdict for verdict in verdicts)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('psycopg.OperationalError: FATAL:  password authentication failed for user "shop"', True),
        ("ERROR 1045 (28000): Access denied for user 'shop'@'10.0.0.2' (using password: YES)", True),
        ("MongoServerError: Authentication failed.", True),
        ("ERROR 1044 (42000): Access denied for user 'shop'@'%' to database 'other'", False),
        ("SMTP error: authentication failed", False),
    ],
)
def test_only_a_database_refuses_a_login(line: str, expected: bool) -> None:
    assert is_login_refused(TASK, a_crash(line)) is expected


def test_the_documentation_lists_every_cause() -> None:
    page = (Path(__file__).parents[4] / "docs/reference/causes.md").read_text()

    assert set(re.findall(r"^\| `([a-z-]+)` \|", page, re.MULTILINE)) == set(RootCause)


@pytest.mark.parametrize(
    ("line", "added", "is_named"),
    [
        ("sh: 1: ping: Operation not permitted", (), True),
        ("Error: spawn /bin/ping EPERM", (), True),
        ("listen ip4:icmp 0.0.0.0: socket: operation not permitted", (), True),
        ("sh: 1: ping: Operation not permitted", ("NET_RAW",), False),
        ("error mapping /data/shipping: permission denied", (), False),
    ],
)
def test_missing_raw_sockets_are_named_with_their_exception(line: str, added: tuple[str, ...], is_named: bool) -> None:
    task = a_crashing_task(line, task={"template": {"added_capabilities": added}})

    finding, *_ = findings_for(a_service("web", task))

    assert (finding.command == "swarmlet policy allow shop.web raw-sockets") == is_named
