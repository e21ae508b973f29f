"""The headline has the line that coincides with the failures and the service that produced it. Noise is no finding."""

from collections.abc import Iterable
from typing import Any

import pytest

from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.diagnosis.core.remarks import summarize_without_finding
from tests.features.diagnosis.core.diagnosis_builders import (
    MIB,
    NOW,
    a_crashing_task,
    a_run,
    a_service,
    a_task,
    causes,
    failed_probe,
    findings_for,
)
from tests.features.diagnosis.core.test_serving import FRAME, access_line

Output = list[tuple[float, str]]

FAILURE_AGES_S = (21.3, 17.9, 14.2, 11.6, 7.1)
REPORTS = [{"age_s": 16, "errors": 2}, {"age_s": 11, "errors": 2}, {"age_s": 6, "errors": 1}]
FAILING = {"requests": 5, "server_errors": 5, "last_error_age_s": 6, "error_reports": REPORTS}
SUCCEEDING = {"requests": 40, "client_errors": 25, "last_error_age_s": 1}
NO_STATSD = "ERROR metrics: lookup statsd: no such host"
STATSD_LOOKUP = [{"at": NOW, "name": "statsd", "outcome": "NXDOMAIN"}]
JUST_CHANGED = {
    "is_in_last_deploy": True,
    "revisions": [{"number": 2, "revision": "r1", "started_at": NOW - 70, "healthy_before": 1}],
}


def printed(ages_s: Iterable[float], *texts: str) -> Output:
    return [(age_s, text) for age_s in ages_s for text in texts]


def with_failures(*texts: str) -> Output:
    return printed(FAILURE_AGES_S, *texts)


def always(*texts: str) -> Output:
    return printed(range(60, 0, -4), *texts)


def running(name: str, output: Output, image: str = "app", run: Any = None, **fields: Any) -> ServiceFacts:
    """Return a service whose task started 60 s ago, and was ready a second later."""
    ordered = sorted(output, key=lambda entry: -entry[0])
    lines = [{"at": NOW - age_s, "stream": "stdout", "text": text} for age_s, text in ordered]
    now = a_run(ran_s=60, was_ready=True, **(run or {})).model_dump() | {"lines": lines}
    status = {"health": "healthy", "changed_at": NOW - 59}
    return a_service(name, a_task("running", status, id=name, now=now, template={"image": image}), **fields)


def failing_api(output: Output, **fields: Any) -> ServiceFacts:
    return running("api", output, requests=FAILING, depends_on=["shop.db"], **fields)


def headline(*services: ServiceFacts) -> str:
    if findings := findings_for(*services):
        return findings[0].verdict
    by_id = {service.id: service for service in services}
    return summarize_without_finding(DiagnosisFacts(at=NOW, scope={"services": list(by_id)}, services=by_id))


@pytest.mark.parametrize("has_access_log", [False, True])
@pytest.mark.parametrize(
    "line", ["Schlüsselbund ist leer", '{"level":"info","msg":"tenant acme is paused"}', "KeyError: 'currency'"]
)
def test_a_line_that_accompanies_the_failures_outranks_a_constant_error(line: str, has_access_log: bool) -> None:
    output = always(NO_STATSD) + with_failures(line, *[access_line(500)] * has_access_log)

    (found,) = findings_for(running("api", output, run={"lookups": STATSD_LOOKUP}, requests=FAILING))

    assert found.verdict.endswith(f"«{line}»")
    assert found.confidence == "none", "the name that never resolved is not the cause"


def test_a_name_that_fails_to_resolve_with_each_request_is_the_cause() -> None:
    api = running("api", with_failures(NO_STATSD), run={"lookups": STATSD_LOOKUP}, requests=FAILING)

    assert causes(api) == ["shop.api unknown-hostname"]


def test_a_crash_is_headed_by_its_last_words_and_not_by_a_constant_error() -> None:
    lines = [*["ERROR telemetry is off", "tick"] * 9, "segment 4 ends early"]

    assert headline(a_service("api", a_crashing_task(*lines, ran_s=20))).endswith("«segment 4 ends early»")


def test_a_crash_after_many_attempts_is_headed_by_their_error() -> None:
    lines = [*["ERROR the vault is sealed"] * 19, "FATAL giving up"]

    assert headline(a_service("api", a_crashing_task(*lines, ran_s=20))).endswith("«ERROR the vault is sealed»")


READ_ONLY = "cannot execute INSERT in a read-only transaction"


@pytest.mark.parametrize(
    ("api_lines", "db_line", "image"),
    [
        ((*FRAME, f"app.Error: {READ_ONLY}"), f"ERROR: {READ_ONLY}", "postgres"),
        (("ERROR the request failed",), "ERROR: canceling statement due to lock timeout", "postgres"),
        ((*FRAME, "redis.exceptions.ResponseError: BUSY running a script"), "", "redis"),
        (("could not save the cart: not allowed when used memory > 'maxmemory'",), "", "valkey"),
        (("ERROR upstream http://db:8000/ timed out",), "", "app"),
        ((*FRAME, "HTTPError: HTTP Error 503: Service Unavailable"), "the rates are from last year", "app"),
        ((access_line(502),), "the rates are from last year", "app"),
    ],
)
def test_the_evidence_is_followed_to_the_dependency(api_lines: tuple[str, ...], db_line: str, image: str) -> None:
    db = running("db", always("ERROR the exporter is off") + with_failures(db_line), image)

    (found, *_) = findings_for(failing_api(with_failures(*api_lines)), db, ask="shop.api")

    assert (found.subject, found.confidence, found.affects) == ("shop.db", "none", ("shop.api", "shop.db"))
    assert found.verdict.endswith(f"«{db_line or api_lines[-1]}»")


@pytest.mark.parametrize(
    ("api_lines", "db_output"),
    [
        ((*FRAME, "KeyError: 'db'"), []),
        ((*FRAME, "ModuleNotFoundError: No module named redis.asyncio"), []),
        ((*FRAME, "redis.exceptions.ConnectionError: localhost:6379: Connection refused"), []),
        ((*FRAME, "KeyError: 'price'"), with_failures("ERROR: canceling autovacuum task")),
        (("ERROR the request failed",), always("ERROR: canceling autovacuum task")),
        (("ERROR the request failed",), with_failures("LOG: could not receive data from client")),
        (("ERROR the tenant is paused",), with_failures("WARN no such key")),
        ((access_line(500),), with_failures("LOG: connection received")),
    ],
)
def test_an_unrelated_dependency_is_not_blamed(api_lines: tuple[str, ...], db_output: Output) -> None:
    assert "shop.db" not in headline(failing_api(with_failures(*api_lines)), running("db", db_output, "redis"))


@pytest.mark.parametrize(
    ("error", "changed", "subject"),
    [
        ('column "nick" does not exist', "", "shop.api"),
        ('password authentication failed for user "shop"', "", "shop.api"),
        ('password authentication failed for user "shop"', "db", "shop.db"),
        (READ_ONLY, "api", "shop.api"),
    ],
)
def test_a_mistake_or_change_of_the_caller_keeps_it_the_subject(error: str, changed: str, subject: str) -> None:
    api = failing_api(with_failures(*FRAME, f"app.Error: {error}"), **JUST_CHANGED if changed == "api" else {})
    db = running("db", with_failures(f"ERROR: {error}"), "postgres", **JUST_CHANGED if changed == "db" else {})

    (found,) = findings_for(api, db)

    assert found.subject == subject
    assert "shop.api" in found.summary and "shop.db" in found.summary


def test_a_dependency_that_alone_has_just_changed_leads() -> None:
    db = running("db", [], **JUST_CHANGED)

    assert headline(failing_api(with_failures("ERROR bad answer")), db).startswith("shop.db was changed 70 s ago")


def test_a_server_that_looks_up_its_client_does_not_lead_back_to_it() -> None:
    lookups = [{"at": NOW, "name": "api", "outcome": "NOERROR", "service": "shop.api"}]
    api = failing_api(with_failures("ERROR mysqli: the server is read-only"))

    assert causes(api, running("db", [], "mariadb", run={"lookups": lookups})) == ["shop.db application-error"]


@pytest.mark.parametrize(("free_mib", "is_confirmed"), [(30, True), (900, False)])
def test_a_relayed_claim_is_compared_with_the_counter_of_its_source(free_mib: int, is_confirmed: bool) -> None:
    def disk(free_mib: int) -> dict[str, Any]:
        return {"disks": [{"path": "/", "size_bytes": 1000 * MIB, "free_bytes": free_mib * MIB}]}

    api = failing_api(with_failures("ERROR mysql: No space left on device"), run=disk(555))

    (found,) = findings_for(api, running("db", [], "mysql", run=disk(free_mib)))

    assert (found.subject, found.cause == "disk-full") == ("shop.db", is_confirmed)
    assert f"/ has {free_mib} MiB" in str(found.evidence) and "555" not in str(found.evidence)


@pytest.mark.parametrize(
    "noise", [(NO_STATSD,), (*FRAME, "TimeoutError: timed out"), ('{"level":"error","msg":"no tenant"}',)]
)
def test_errors_are_no_finding_while_requests_succeed(noise: tuple[str, ...]) -> None:
    output = printed(range(30, 0, -1), *noise)
    api = running("api", output, run={"lookups": STATSD_LOOKUP}, requests=SUCCEEDING, depends_on=["shop.prices"])
    prices = running("prices", output, run={"lookups": STATSD_LOOKUP})

    assert headline(api, prices) == "no finding: 15 of the last 40 requests to shop.api succeeded"


@pytest.mark.parametrize("success", ["job 4 done", "indexed 40 pages"])
def test_a_worker_that_completes_its_work_may_log_errors(success: str) -> None:
    errors = (*FRAME, "TimeoutError: timed out")

    assert causes(running("worker", always(*errors, success))) == []
    assert causes(running("worker", always(*errors, "received 1 job"))) == ["shop.worker application-error"]


def test_work_between_two_long_traces_counts_although_they_fill_the_snapshot() -> None:
    trace = (*FRAME * 60, "TimeoutError: timed out")
    output = printed([16], *trace[-40:]) + printed([11], "job 4 done") + printed([2], *trace[-59:])

    assert causes(running("worker", output)) == []


def test_the_lines_of_one_error_are_not_its_repetitions() -> None:
    chained = ("gaierror: Temporary failure in name resolution", "URLError: <Temporary failure in name resolution>")
    worker = running(
        "worker", printed([12.1, 2.1], "job 4 done") + printed([12, 2], *chained), run={"lookups": STATSD_LOOKUP}
    )

    assert causes(worker) == []


@pytest.mark.parametrize(
    ("caller", "is_finding"),
    [
        (running("web", [], requests=SUCCEEDING, depends_on=["shop.api"]), False),
        (running("web", always("retrying", "order saved"), depends_on=["shop.api"]), False),
        (running("web", always("retrying", "giving up", "order saved"), depends_on=["shop.api"]), True),
        (running("web", [], depends_on=["shop.api"]), True),
    ],
)
def test_failures_that_a_caller_absorbs_are_no_finding(caller: ServiceFacts, is_finding: bool) -> None:
    api = running("api", always(access_line(503), access_line(200)))

    assert causes(caller, api) == ["shop.api failing-requests"] * is_finding


def test_an_error_of_a_server_is_routine_only_if_it_was_there_from_the_start() -> None:
    def server(output: Output) -> ServiceFacts:
        return running("api", output, run={"listening_ports": ["0.0.0.0:80"], "lookups": STATSD_LOOKUP})

    assert headline(server(always(NO_STATSD))).startswith("no verdict")
    assert causes(server(printed(range(20, 0, -1), NO_STATSD))) == ["shop.api unknown-hostname"]


@pytest.mark.parametrize(
    "fields",
    [
        {"output": []},
        {"output": always(access_line(200))},
        {"output": always(access_line(200, "/healthz")), "ports": [{"port": 80, "proxied": 9}]},
        {"output": always(access_line(403)), "ports": [{"port": 80, "proxied": 9}]},
        {"output": [], "requests": {"requests": 3, "server_errors": 2}},
        {"output": [], "requests": {"requests": 30, "last_error_age_s": 200}},
    ],
    ids=["silent", "no clients", "health checks", "refused", "few", "before its start"],
)
def test_unknown_is_not_called_no_finding(fields: dict[str, Any]) -> None:
    assert headline(running("api", **fields)).startswith("no verdict, since no request was seen to succeed")


def test_without_a_finding_the_best_lead_is_in_the_headline() -> None:
    db = running("db", printed([58], "ERROR the huge pages are off"))
    api = running("api", with_failures("WARN the sandbox quota is used up"))

    assert headline(db, api).endswith("the best lead is from shop.api: «WARN the sandbox quota is used up»")


def test_successful_requests_do_not_hide_the_errors_of_a_worker() -> None:
    worker = running("worker", always("got a job", "ERROR 550 mailbox unavailable"))

    summary = headline(running("api", [], requests=SUCCEEDING), worker)

    assert summary.endswith("succeeded, but shop.worker keeps printing «ERROR 550 mailbox unavailable»")


@pytest.mark.parametrize(
    ("line", "ports"),
    [('{"msg":"the call failed","status":503}', []), ("status=503, retrying", [{"port": 80, "proxied": 9}])],
)
def test_the_status_of_an_outgoing_call_is_no_failed_request(line: str, ports: list[Any]) -> None:
    assert causes(running("api", always(line), requests=SUCCEEDING, ports=ports)) == []


@pytest.mark.parametrize(
    ("last_words", "cause"), [("segment 4 ends early", "crash-at-start"), ("exiting", "unknown-hostname")]
)
def test_a_constant_error_explains_a_crash_only_if_nothing_new_follows(last_words: str, cause: str) -> None:
    task = a_crashing_task(*[NO_STATSD] * 19, last_words, ran_s=20, lookups=STATSD_LOOKUP)

    assert causes(a_service("api", task)) == [f"shop.api {cause}"]


@pytest.mark.parametrize(
    ("line", "cause"), [("loading part 4", "slow-start"), ("WARN the lock is held", "failing-probe")]
)
def test_a_start_that_may_be_stuck_gets_no_cause(line: str, cause: str) -> None:
    now = a_run(*[line] * 9, ran_s=40, probes=failed_probe("port 80: Connection refused"))

    (found,) = findings_for(a_service("api", a_task("running", now=now)))

    assert (found.cause, found.confidence) == (cause, "none")
    assert line in found.verdict


def test_a_status_before_the_method_is_a_request_too() -> None:
    api = running("api", with_failures("10.210.0.1:4170 [500]: GET /"), ports=[{"port": 80, "proxied": 5}])

    assert causes(api) == ["shop.api failing-requests"]


def test_a_silent_program_is_headed_by_the_lookup_that_fails_with_its_requests() -> None:
    lookups = [{"at": NOW - 7.1, "name": "mysql", "outcome": "SERVFAIL"}]

    (found,) = findings_for(running("api", with_failures(access_line(500)), run={"lookups": lookups}, requests=FAILING))

    assert found.verdict.endswith("it looked up «mysql» and got SERVFAIL") and found.confidence == "none"


def test_a_message_from_before_the_task_was_ready_is_no_lead() -> None:
    assert "io_uring" not in headline(running("db", printed([59.5], "io_uring failed: falling back to libaio")))
