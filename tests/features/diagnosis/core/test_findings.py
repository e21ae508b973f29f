"""Root causes across dependent services, and the evidence reported with a finding."""

import pytest

from swarmlet.features.diagnosis.core.facts import DiagnosisFacts
from swarmlet.features.diagnosis.core.remarks import find_performance_remarks
from tests.features.diagnosis.core.diagnosis_builders import (
    FULL,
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

FULL_DB = a_service("db", a_crashing_task("No space left on device", disks=[FULL]))
API = a_service("api", a_crashing_task("connection refused", refused=refusal_events("db")))


@pytest.mark.parametrize("ask", ["", "shop.web"])
def test_a_dependency_chain_is_one_finding_at_its_root_cause(ask: str) -> None:
    web = a_service(
        "web", a_crashing_task(by="health_check", probes=failed_probe("503"), refused=refusal_events("api"))
    )

    (found,) = findings_for(web, API, FULL_DB, ask=ask)

    assert found.affects == ("shop.api", "shop.db", "shop.web")
    assert found.chain == (
        "shop.db has no space left on a disk",
        "shop.api can't connect to shop.db and exits",
        "shop.web can't connect to shop.api and fails its probe",
    )


def test_an_independent_failure_is_not_blamed_on_a_dependency() -> None:
    api = a_service("api", a_crashing_task("No module named 'flask'"), depends_on=["shop.db"])

    assert causes(api, FULL_DB) == ["shop.db disk-full", "shop.api missing-library"]


def test_a_client_that_logs_its_servers_error_is_not_the_root_cause() -> None:
    api = a_service("api", a_crashing_task("could not extend file: No space left on device"), depends_on=["shop.db"])

    assert causes(api, FULL_DB) == ["shop.db disk-full"]


def test_a_server_out_of_connections_is_diagnosed_from_its_clients_logs() -> None:
    api = a_service("api", a_crashing_task('connection to server at "db" failed: sorry, too many clients already'))

    assert causes(api, a_service("db", a_serving_task(gauges={"connections": 100}))) == ["shop.db dependency-full"]


def test_one_refused_call_leads_from_a_running_client_to_a_server_that_is_still_down() -> None:
    worker = a_service("worker", a_serving_task(refused=[{**refusal_events("db")[0], "count": 1, "at": NOW - 12}]))
    down = a_service("db", a_crashing_task("No space left on device", disks=[FULL]), problem="1 new task of 1 failed")

    assert causes(worker, down, ask="shop.worker") == ["shop.db disk-full"]
    assert causes(worker, a_service("db", a_serving_task()), ask="shop.worker") == []


def test_a_service_without_tasks_matters_only_when_it_is_called() -> None:
    db = a_service("db", replicas=0)

    assert causes(db) == []
    assert [finding.command for finding in findings_for(API, db)] == ["swarmlet scale shop.db 1"]


def test_services_that_wait_for_each_other_are_one_finding() -> None:
    assert (
        len(findings_for(API, a_service("db", a_crashing_task("connection refused", refused=refusal_events("api")))))
        == 1
    )


def test_an_unresolved_name_is_network_policy_in_the_same_stack_else_a_wrong_name() -> None:
    api = a_service(
        "api", a_crashing_task("lookup db: no such host", lookups=[{"at": NOW, "name": "db", "outcome": "NXDOMAIN"}])
    )

    assert causes(api, a_service("db", networks={"back": ()})) == ["shop.api network-policy"]
    assert causes(api, a_service("db", id="blog.db", networks={"back": ()})) == ["shop.api unknown-hostname"]


def test_a_temporary_dns_failure_for_a_valid_name_is_not_a_wrong_name() -> None:
    api = a_service("api", a_crashing_task("db:5432: Temporary failure in name resolution"))

    assert causes(api, a_service("db", a_serving_task())) == ["shop.api crash-at-start"]


def test_an_expired_certificate_error_is_blamed_on_a_node_clock_that_is_ahead() -> None:
    assert causes(a_service("api", a_crashing_task("certificate has expired")), clock_ahead_s=1e7) == [
        "node1 clock-skew"
    ]


def test_a_failing_revision_is_reported_with_its_diff_and_concurrent_deploys() -> None:
    second = {
        "number": 2,
        "revision": "r2",
        "started_at": NOW - 30,
        "healthy_before": 1,
        "changes": ["command changed"],
    }
    web = a_service(
        "web", a_crashing_task(task={"id": "t2", "revision": "r2"}), a_serving_task(), revision="r2", revisions=[second]
    )

    (found,) = findings_for(web, a_service("db", revisions=[second]))

    assert found.command == "swarmlet rollback shop.web"
    assert set(found.evidence) >= {
        "only this revision fails: tasks of another one are healthy",
        "revision 2 (30 s old) differs from healthy revision 1: command changed",
        "shortly before: shop.db got revision 2",
    }


def test_policy_changes_are_evidence_for_an_unplaceable_service_but_no_finding() -> None:
    then = {"number": 1, "policy_changes": ["required none -> limits"]}
    second = {"number": 2, "revision": "r1", "started_at": NOW, "healthy_before": 1, "baselines": [then]}

    (found,) = findings_for(a_service("web", revisions=[second], is_unplaceable=True, problem="no node has room"))

    assert "its security policy changed since revision 1 became healthy: required none -> limits" in found.evidence
    assert findings_for(a_service("web", a_serving_task(), revisions=[second])) == []


def test_a_rollback_without_task_evidence_reports_the_reverted_revisions_changes() -> None:
    second = {
        "number": 2,
        "revision": "r2",
        "started_at": NOW - 30,
        "healthy_before": 1,
        "changes": ["command changed"],
    }
    third = {"number": 3, "revision": "r1", "started_at": NOW, "healthy_before": 1}

    (found,) = findings_for(a_service("web", a_serving_task(), revisions=[third, second], failure="back to revision 1"))

    assert "revision 2 (30 s old) differs from healthy revision 1: command changed" in found.evidence


def test_a_failure_on_one_node_says_where_the_service_is_healthy() -> None:
    (found,) = findings_for(a_service("web", a_crashing_task(), a_serving_task(task={"id": "t2", "node": "node2"})))

    assert "it fails only on node1: the same revision is healthy on node2" in found.evidence


def test_a_rolled_back_revision_is_diagnosed_but_not_blamed_for_other_failures() -> None:
    undone = a_crashing_task("wrong ELF class", task={"id": "t2", "is_desired": False, "is_of_failed_attempt": True})

    first, second = findings_for(a_service("db", undone, a_serving_task(), failure="1 new task failed"), API)

    assert first.subject == "shop.api"
    assert second.summary.startswith("shop.db was rolled back: its new revision has a program")


def test_terminal_escapes_in_gossiped_problems_are_stripped() -> None:
    (found,) = findings_for(problems=["a\x1b[2J\nb"])

    assert found.evidence == ("a b",)


def test_a_throttled_service_is_a_remark_with_the_change_of_its_limit() -> None:
    change = "deploy.resources.limits.cpus 1.0 -> 0.02"
    second = {"number": 2, "revision": "r1", "started_at": NOW, "changes": [change]}
    db = a_service("db", a_serving_task(gauges={"cpu_periods": 100, "cpu_periods_throttled": 90}), revisions=[second])
    services = {"shop.db": db, "shop.web": a_service("web", a_serving_task())}

    remarks = find_performance_remarks(DiagnosisFacts(at=NOW, scope={"services": ["shop.web"]}, services=services))

    assert remarks == [f"shop.db: its CPU limit throttled it 90% of the time; revision 2 changed {change}"]
    assert causes(db) == []


def test_a_single_disk_full_log_line_counts_only_when_the_disk_is_full() -> None:
    api = a_service("api", a_crashing_task("query failed"), depends_on=["shop.db"])
    unmeasured, full = (
        a_service("db", a_serving_task("No space left on device", disks=disks)) for disks in ([], [FULL])
    )

    assert causes(unmeasured) == []
    assert causes(api, unmeasured) == ["shop.api crash-at-start"]
    assert causes(api, full) == ["shop.db disk-full"]


@pytest.mark.parametrize("change", ["environment.REGION removed", "files./etc/app.conf changed"])
def test_a_change_is_evidence_for_an_unknown_crash_but_not_its_cause(change: str) -> None:
    second = {"number": 2, "revision": "r1", "started_at": NOW - 9, "healthy_before": 1, "changes": [change]}

    (found,) = findings_for(a_service("web", a_crashing_task("panic"), revisions=[second]))

    assert found.confidence == "none"
    assert f"revision 2 (9 s old) differs from healthy revision 1: {change}" in found.evidence


def test_a_new_task_that_lost_readiness_is_not_treated_as_starting() -> None:
    def young(was_ready: bool) -> list[str]:
        now = a_run(ran_s=3, was_ready=was_ready, probes=failed_probe("GET / returned 500"))
        return causes(a_service("web", a_task("running", {"health": "healthy", "unready": True}, now=now)))

    assert (young(was_ready=False), young(was_ready=True)) == ([], ["shop.web failing-probe"])


DAMAGED = "PANIC: could not locate a valid checkpoint record"
HEALTHY_FIRST = {"number": 1, "revision": "r1", "started_at": 0, "was_healthy": True}


@pytest.mark.parametrize(
    ("earlier_error", "is_replaced", "is_suggested"),
    [(DAMAGED, True, False), (DAMAGED, False, False), ("FATAL: the licence has expired", True, True)],
)
def test_no_rollback_is_suggested_if_another_revision_fails_alike(
    earlier_error: str, is_replaced: bool, is_suggested: bool
) -> None:
    second = {"number": 2, "revision": "r2", "started_at": NOW - 30, "healthy_before": 1}
    new = a_crashing_task(DAMAGED, task={"id": "t2", "revision": "r2"})
    old = a_crashing_task(earlier_error, task={"is_desired": not is_replaced})

    (found,) = findings_for(a_service("db", new, old, revision="r2", revisions=[second, HEALTHY_FIRST]))

    assert (found.command == "swarmlet rollback shop.db") == is_suggested
    assert ("2 revisions fail in the same way" in str(found.evidence)) != is_suggested


def test_no_rollback_is_suggested_to_the_spec_that_is_failing() -> None:
    third = {"number": 3, "revision": "r1", "started_at": NOW - 30, "healthy_before": 1}

    (found,) = findings_for(a_service("db", a_crashing_task(DAMAGED), revision="r1", revisions=[third, HEALTHY_FIRST]))

    assert "rollback" not in found.command


@pytest.mark.parametrize("where", ["own record", "replaced task", "sibling", "status"])
def test_a_crash_loop_sampled_between_crashes_is_not_a_slow_start(where: str) -> None:
    crash = a_crash("loading the index", "segment 4 has a bad checksum", ran_s=2)
    status = {"restarts": 1, "last_crash": {"at": NOW - 20, "by": "exit"}} if where == "status" else {}
    now = a_run("loading the index", ran_s=20, probes=failed_probe("port 80: Connection refused"))
    tasks = [a_task("running", status, now=now, crashes=[crash] if where == "own record" else [])]
    if where in ("replaced task", "sibling"):
        tasks.append(a_task("backoff", id="t2", crashes=[crash], is_desired=where == "sibling"))

    (found,) = findings_for(a_service("web", *tasks))

    assert (found.cause, found.confidence) == ("crash-at-start", "none")
    assert found.verdict.endswith("«segment 4 has a bad checksum»") or where == "status"
