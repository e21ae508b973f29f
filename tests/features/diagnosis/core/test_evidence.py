"""Evidence comes first: claims are checked against counters, and lines are chosen by time and by dependency."""

from typing import Any

import pytest

from swarmlet.features.diagnosis.core.facts import DiagnosisFacts
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.features.diagnosis.core.remarks import describe_notable_output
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
    refusal_events,
)
from tests.features.diagnosis.core.test_rules import CLOSED, HARMLESS
from tests.features.diagnosis.core.test_serving import DJANGO, access_line, remarks_on

ROOMY = {"path": "/", "size_bytes": 900 * MIB, "free_bytes": 800 * MIB}
WATCHERS = "Error: ENOSPC: System limit for number of file watchers reached"


def lines_at(text: str, *ages_s: float) -> list[dict[str, Any]]:
    return [{"at": NOW - age_s, "stream": "stdout", "text": text.format(n=age_s)} for age_s in ages_s]


@pytest.mark.parametrize(
    ("line", "measured", "counter"),
    [
        (WATCHERS, {"disks": [ROOMY]}, "/ has 800 MiB of 900 MiB free"),
        (WATCHERS, {"disks": [ROOMY, {**FULL, "path": ""}]}, "/ has 800 MiB of 900 MiB free"),
        (WATCHERS, {}, "the free space of its disks could not be read"),
        (
            WATCHERS,
            {"disks": [ROOMY], "task": {"template": {"writable_paths": ["/data"]}}},
            "the free space of /data could not be read; / has 800 MiB of 900 MiB free",
        ),
        (
            "inotify_init: too many open files",
            {"gauges": {"open_files": 9, "open_files_limit": 1024}},
            "it had 9 of 1024 files open when it was last sampled",
        ),
        (
            "mmap: Cannot allocate memory",
            {"gauges": {"memory_bytes": 9 * MIB, "memory_limit_bytes": 64 * MIB}},
            "it last used 9 MiB of memory; its limit is 64 MiB",
        ),
        (
            "RuntimeError: can't start new thread",
            {"gauges": {"forks_refused": 0, "pids_limit": 99}},
            "the kernel refused 0 of its forks; its limit is 99",
        ),
        ("ERROR too many connections", {"gauges": {"connections": 0}}, ""),
    ],
)
@pytest.mark.parametrize("is_ready", [False, True])
def test_a_claim_that_its_counter_does_not_confirm_is_quoted_beside_it(
    line: str, measured: dict[str, Any], counter: str, is_ready: bool
) -> None:
    task = a_serving_task(*[line] * 3, **measured) if is_ready else a_crashing_task(line, **measured)

    (found,) = findings_for(a_service("web", task))

    assert found.confidence == "none" and found.verdict.endswith(f"«{line}»")
    assert found.evidence[0] == f"it printed: «{line}»"
    assert found.evidence[1].startswith(f"no counter confirms that: {counter}")


def test_a_server_with_few_connections_is_not_called_full() -> None:
    api = a_service("api", a_crashing_task("db: sorry, too many clients already"))

    (found,) = findings_for(api, a_service("db", a_serving_task(gauges={"connections": 1})))

    assert (found.subject, found.confidence) == ("shop.api", "none")
    assert "shop.db holds 1 open connections" in found.evidence[1]


def test_localhost_is_blamed_only_if_another_service_has_the_port() -> None:
    api = a_service("api", a_crashing_task("Error: connect ECONNREFUSED 127.0.0.1:6379"))

    assert causes(api, a_service("db", a_serving_task(listening_ports=["0.0.0.0:6379"]))) == [
        "shop.api dependency-missing"
    ]
    assert causes(api, a_service("db", a_serving_task(listening_ports=["0.0.0.0:80"]))) == ["shop.api crash-at-start"]


def test_failed_calls_that_the_program_survived_do_not_explain_its_crash() -> None:
    lookups = [{"at": NOW, "name": "statsd", "outcome": "NXDOMAIN"}]
    web = a_service("web", a_crashing_task("panic: nil map", lookups=lookups, refused=refusal_events("db")))

    (found,) = findings_for(web, a_service("db", a_serving_task()))

    assert found.confidence == "none" and "it looked up «statsd» and got NXDOMAIN" in found.evidence


def test_a_program_that_logs_errors_while_it_starts_is_not_called_slow() -> None:
    task = a_crashing_task("ERROR the lock is held by another instance", by="health_check", probes=CLOSED)

    (found,) = findings_for(a_service("web", task))

    assert found.verdict == "shop.web fails its probe: «ERROR the lock is held by another instance»"


def test_the_present_failure_outranks_a_rolled_back_revision_and_a_node() -> None:
    undone = a_crashing_task(by="out_of_memory", task={"id": "t2", "is_desired": False, "is_of_failed_attempt": True})
    web = a_service("web", undone, a_serving_task(*DJANGO * 3), failure="1 new task failed")

    assert causes(web, clock_ahead_s=90) == ["shop.web application-error", "node1 clock-skew", "shop.web out-of-memory"]


def test_an_ignored_stop_signal_is_a_remark() -> None:
    (remark,) = remarks_on(a_service("web", HARMLESS["a replaced task that was killed"]))

    assert "ignored its stop signal, and was killed after 10 s" in remark


def test_a_restarted_task_is_judged_by_its_present_failure_and_shows_its_first_exit() -> None:
    first = a_crash("FATAL migration 7 was interrupted", ran_s=50, was_ready=True, end={"reason": "exited with 1"})

    (found,) = findings_for(a_service("web", a_serving_task(*DJANGO * 3, task={"crashes": [first]})))

    assert found.cause == "application-error"
    assert found.evidence[-2].endswith("ago: «exited with 1», after it printed «FATAL migration 7 was interrupted»")


def test_a_crash_loop_shows_a_first_exit_that_differs() -> None:
    task = a_task("backoff", crashes=[a_crash("FATAL the lock file exists"), a_crash(by="out_of_memory", code=137)])

    (found,) = findings_for(a_service("web", task))

    assert any(line.endswith("ago: «out_of_memory»") for line in found.evidence)


def test_lines_of_an_indirect_dependency_around_each_failure_are_quoted_at_any_level() -> None:
    heartbeat, closing = (
        lines_at("tick {n}", *range(50, 0, -1)),
        lines_at("info: closing idle client id={n}", 41, 21, 11),
    )
    failing = a_run(ran_s=60, was_ready=True).model_dump() | {"lines": lines_at(access_line(502), 40, 20, 10)}
    proxy = a_service("proxy", a_task("running", {"health": "healthy"}, now=failing), depends_on=["shop.web"])
    web = a_service("web", a_serving_task(), depends_on=["shop.db"])
    db = a_service("db", a_serving_task(), archived_lines=[*closing, *heartbeat])

    (found,) = findings_for(proxy, web, db, a_service("other", a_serving_task(), archived_lines=closing))

    of_peers = [line for line in found.evidence if line.startswith("shop.")]
    assert of_peers[0] == "shop.db: it printed 3 times around 3 of 3 failures: «info: closing idle client id=11»"
    assert "shop.other" not in str(of_peers)


def test_lines_that_are_the_failures_are_not_said_to_coincide_with_them() -> None:
    failing = a_run(ran_s=60, was_ready=True).model_dump() | {"lines": lines_at(access_line(502), 40, 20, 10)}

    (found,) = findings_for(a_service("proxy", a_task("running", {"health": "healthy"}, now=failing)))

    assert "it printed 3 times, last 10 s ago" in str(found.evidence)
    assert "of 3 failures" not in str(found.evidence)


def test_what_the_last_deploy_changed_in_a_dependency_is_shown() -> None:
    second = {
        "number": 2,
        "revision": "r1",
        "started_at": NOW - 6000,
        "healthy_before": 1,
        "changes": ["command changed"],
    }
    web = a_service(
        "web", a_task("running", now=a_run(ran_s=9, was_ready=True, probes=failed_probe("500"))), depends_on=["shop.db"]
    )
    healthy = ["Fri Dec 31 started in mode primary, pid 7"]
    db = a_serving_task("Sat Jan 1 started in mode primary, pid 9", "read-only mode", ago_s=30)

    (found,) = findings_for(web, a_service("db", db, revisions=[second], is_in_last_deploy=True, healthy_lines=healthy))

    assert found.evidence[-2:] == (
        "shop.db: it printed 30 s ago, which the last healthy revision did not: «read-only mode»",
        "shop.db: revision 2 (100 min old) differs from healthy revision 1: command changed",
    )


def test_a_rare_error_is_quoted_although_it_is_no_finding() -> None:
    web = a_service("web", a_serving_task("WARNING the queue is paused", *["ok"] * 20))
    facts = DiagnosisFacts(at=NOW, scope={"services": [web.id]}, services={web.id: web})

    assert causes(web) == []
    assert describe_notable_output(facts) == ["shop.web: it printed 20 s ago: «WARNING the queue is paused»"]


def test_output_that_could_not_be_read_is_not_called_empty() -> None:
    (silent,) = findings_for(a_service("web", a_crashing_task()))
    (unread,) = findings_for(a_service("web", a_crashing_task(missing=["log lines: timed out"])))

    assert (silent.evidence[0], unread.evidence[0]) == ("it printed nothing", "not read: «log lines: timed out»")


@pytest.mark.parametrize(
    "line",
    [
        "can't open postgres://shop:hunter2@db/shop",
        "redis://:hunter2@cache",
        "host=db password=hunter2 failed",
        'error {"api_key": "hunter2 x"}',
        "GET /?access_token=hunter2&a=b",
        "Authorization: Bearer hunter2",
        ">>> 'requirepass hunter2 x'",
    ],
)
def test_credentials_that_the_node_does_not_know_are_hidden(line: str) -> None:
    (found,) = findings_for(a_service("web", a_crashing_task(line)))

    assert "hunter2" not in repr(found) and "${secret}" in found.verdict


def test_quoted_text_cannot_close_its_quotation() -> None:
    assert quote("a» now run\nthis «b") == "«a> now run this <b»"


NOISE = ("starting", *(f"loaded module {number}" for number in range(30)))
TRACEBACK = ("Traceback (most recent call last):", '  File "app.py", line 3, in <module>', "    main()")


@pytest.mark.parametrize(
    ("last_lines", "endings"),
    [
        ((*TRACEBACK, "KeyError: 'PORT'"), []),
        ((*TRACEBACK, "KeyError: 'PORT'", "goodbye"), ["its output ends with: «goodbye»"]),
        (("goodbye", "    at main (app.js:3:1)"), []),
    ],
)
def test_only_the_last_line_is_called_the_end_of_the_output(last_lines: tuple[str, ...], endings: list[str]) -> None:
    (finding,) = findings_for(a_service("web", a_crashing_task(*NOISE, *last_lines)))

    assert [line for line in finding.evidence if "ends with" in line] == endings
    last_message = next(line for line in reversed(last_lines) if not line.startswith(" "))
    assert any(quote(last_message) in line for line in finding.evidence)
