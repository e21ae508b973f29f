"""The vulnerability policy: what it blocks, warns and alerts about, and what it leaves alone."""

import pytest

from swarmlet.features.alerts.core.cluster_rules import AlertContext
from swarmlet.features.alerts.core.vulnerability_rules import check_new_vulnerabilities
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.observed import Liveness
from swarmlet.model.policy import PolicyException
from swarmlet.model.scans import DATABASE_AGE_MAX_S, SCAN_PENDING, ScanFailure, to_rule_name
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.admission.chain import admit_change
from swarmlet.workloads.admission.change import DesiredChange, Initiator
from swarmlet.workloads.admission.policies import commands
from swarmlet.workloads.admission.policies.vulnerabilities import vulnerability_warnings
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.features.clones.clone_builders import create_clone
from tests.features.scanning.scan_builders import JINJA, NEW, OLD, a_scanning_cluster, set_database, set_scan
from tests.workloads.controllers.controllers_builders import APP, FakeCluster
from tests.workloads.controllers.policy_builders import parse_app, refusals_of


def is_admitted(cluster: FakeCluster, image: str = NEW, who: Initiator = Initiator.PERSON, later_s: int = 0) -> bool:
    change = DesiredChange.for_stack_deploy(parse_app(f"image: {image}").spec)
    try:
        admit_change(cluster.state, change, who, now=cluster.now + later_s)
    except AdmissionError:
        return False
    return True


def allow(cluster: FakeCluster, rule: str, service: str = "app") -> None:
    exception = PolicyException(rule=to_rule_name(rule), service=service, owner="ada", expires_at=cluster.now + 60)
    assert cluster.commit(commands.grant_policy_exception(cluster.state, "web", exception))


@pytest.mark.parametrize(
    ("policy", "severity", "fixable", "expected"),
    [
        ({}, "high", False, False),
        ({}, "medium", True, True),
        ({"severity": "critical"}, "high", True, True),
        ({"severity": "critical"}, "unrated", True, False),
        ({"only_fixable": True}, "critical", False, True),
        ({"only_fixable": True}, "high", True, False),
    ],
)
def test_blocks_by_severity_and_fixability(
    policy: dict[str, str], severity: str, fixable: bool, expected: bool
) -> None:
    cluster = a_scanning_cluster("block", **policy)
    set_database(cluster)
    set_scan(cluster, NEW, JINJA, severity, fixable)

    assert is_admitted(cluster) is expected


@pytest.mark.parametrize("rule", ["CVE-2019-10906", "GHSA-462w-v97r-4m45", "vulnerabilities"])
def test_exception_admits_its_service_until_it_expires(rule: str) -> None:
    cluster = a_scanning_cluster()
    set_database(cluster)
    set_scan(cluster, NEW, JINJA)

    allow(cluster, rule, service="other")
    assert not is_admitted(cluster)
    allow(cluster, rule)
    assert is_admitted(cluster) and not is_admitted(cluster, later_s=61)


def test_exception_for_one_cve_does_not_cover_an_advisory_with_two() -> None:
    cluster = a_scanning_cluster()
    set_database(cluster)
    set_scan(cluster, NEW, "ELSA-2024:0001/CVE-2024-0001/CVE-2024-0002")

    allow(cluster, "CVE-2024-0001")
    assert not is_admitted(cluster)
    allow(cluster, "ELSA-2024:0001")
    assert is_admitted(cluster)


def test_unknown_is_blocked_with_its_reason() -> None:
    cluster = a_scanning_cluster()
    failure = ScanFailure(reason="out of memory", count=1, retry_at=cluster.now + 60)

    def refusal(image: str = NEW) -> str:
        return refusals_of(cluster, parse_app(f"image: {image}"))["vulnerabilities"].message

    set_database(cluster)
    assert "not in the cluster's registry" in refusal("localhost/web:1")
    set_scan(cluster, NEW, gap="an unsupported distribution")
    assert "an unsupported distribution" in refusal()
    set_scan(cluster, NEW, failure=failure)
    assert "out of memory" in refusal()
    set_scan(cluster, NEW)
    set_database(cluster, age_s=DATABASE_AGE_MAX_S + 1)
    assert "over 5 days old" in refusal()
    set_database(cluster, database=None)
    assert "no vulnerability database" in refusal()


def test_scan_with_an_earlier_database_is_pending() -> None:
    cluster = a_scanning_cluster()
    set_database(cluster)
    set_scan(cluster, NEW, database="yesterday")

    assert refusals_of(cluster, parse_app(f"image: {NEW}"))[SCAN_PENDING].object.endswith(NEW.partition("@")[2])


def test_running_service_heals_scales_restarts_and_is_rolled_back_whatever_is_found_later() -> None:
    cluster = a_scanning_cluster()
    set_database(cluster)
    set_scan(cluster, NEW)
    cluster.deploy(parse_app(f"image: {NEW}").spec)
    cluster.settle()
    set_scan(cluster, NEW, JINJA, "critical")
    set_database(cluster, database=None)

    assert cluster.commit(stacks.build_scale(cluster.state, APP, 2))
    assert cluster.commit(stacks.build_restart(cluster.state, APP, "salt"))
    cluster.add_node("n2")
    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.settle()

    assert [task.node for task in cluster.ready()] == ["n2", "n2"]
    assert is_admitted(cluster, OLD, Initiator.CLUSTER) and not is_admitted(cluster, OLD)


def test_default_policy_admits_and_warns() -> None:
    cluster = a_scanning_cluster("warn")
    set_database(cluster)
    set_scan(cluster, NEW, JINJA)

    cluster.deploy(parse_app(f"image: {NEW}").spec)

    assert list(vulnerability_warnings(cluster.state, cluster.state, StackName("web"), cluster.now)) == [
        "web.app: its image has CVE-2019-10906: see 'swarmlet image scan web.app'"
    ]


def test_only_a_stack_s_first_deploy_says_that_an_image_has_no_verdict() -> None:
    cluster = a_scanning_cluster("warn")
    empty = cluster.state.copy()
    cluster.deploy(parse_app(f"image: {OLD}").spec)
    first = cluster.state.copy()
    cluster.deploy(parse_app(f"image: {NEW}").spec)

    (warning,) = vulnerability_warnings(empty, first, StackName("web"), cluster.now)
    assert "not scanned for vulnerabilities yet" in warning
    assert list(vulnerability_warnings(first, cluster.state, StackName("web"), cluster.now)) == []


def test_only_new_findings_without_an_exception_alert() -> None:
    cluster = a_scanning_cluster("warn")
    cluster.deploy(parse_app(f"image: {NEW}").spec)

    def summaries() -> list[str]:
        facts = AlertContext(cluster.state, cluster.observed, NodeId("n1"), cluster.now, frozenset())
        return [condition.summary for condition in check_new_vulnerabilities(facts)]

    set_scan(cluster, NEW, f"CVE-2001-0001 {JINJA}")
    assert summaries() == []
    set_scan(cluster, NEW, f"CVE-2001-0001 {JINJA}", new=JINJA)
    assert summaries() == ["web.app runs an image with newly published vulnerabilities: CVE-2019-10906"]
    allow(cluster, "CVE-2019-10906")
    assert summaries() == []


def test_clone_of_a_rehearsal_does_not_repeat_the_alert() -> None:
    cluster = a_scanning_cluster("warn")
    cluster.deploy(parse_app(f"image: {NEW}").spec)
    create_clone(cluster, "rehearsal--web-1a", parent="web", has_routes=False)

    set_scan(cluster, NEW, JINJA, new=JINJA)

    context = AlertContext(cluster.state, cluster.observed, NodeId("n1"), cluster.now, frozenset())
    assert [condition.stack for condition in check_new_vulnerabilities(context)] == ["web"]
