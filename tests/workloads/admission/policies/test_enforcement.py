"""Policy enforcement: which changes are blocked, policy exceptions, and clusters without a stored policy."""

import msgpack
import pytest

from swarmlet.model.observed import Liveness
from swarmlet.model.policy import CLUSTER_SCOPE, PolicyException, PolicyRequirement, SecurityLevel
from swarmlet.model.state import ClusterState
from swarmlet.workloads.admission.policies import commands
from swarmlet.workloads.controllers.jobs import triggers as jobs
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, assert_refused
from tests.workloads.controllers.job_builders import WORK, a_job
from tests.workloads.controllers.policy_builders import a_cluster_with_policies, parse_app, refusals_of
from tests.workloads.controllers.scaling_builders import ScaledCluster, by_cpu

PRIVILEGED = ("privileged: true", "scale: 2")


def set_level(cluster: FakeCluster, level: SecurityLevel | None, scope: str = CLUSTER_SCOPE) -> None:
    assert cluster.commit(commands.configure_policy(cluster.state, scope, level=level))


@pytest.fixture
def tightened() -> FakeCluster:
    """Return a cluster whose level was raised to `baseline` while a privileged service was running."""
    cluster = a_cluster_with_policies(level=SecurityLevel.PRIVILEGED)
    cluster.deploy(parse_app(*PRIVILEGED).spec)
    cluster.settle()
    set_level(cluster, None)
    return cluster


def test_stricter_policy_allows_restart_reschedule_redeploy_and_scale_down(tightened: FakeCluster) -> None:
    assert tightened.commit(stacks.build_restart(tightened.state, APP, "salt"))
    tightened.settle()
    tightened.add_node("n2")
    tightened.set_liveness("n1", Liveness.DEAD)
    tightened.settle()

    assert [task.node for task in tightened.ready()] == ["n2", "n2"]
    assert stacks.build_deploy(tightened.state, parse_app(*PRIVILEGED).spec, tightened.now).operations == ()
    assert tightened.commit(stacks.build_scale(tightened.state, APP, 1))
    assert tightened.commit(stacks.build_stack_removal(tightened.state, "web"))


def test_existing_job_still_runs_after_policy_is_tightened() -> None:
    cluster = a_cluster_with_policies()
    cluster.deploy(a_job(concurrency="allow"))
    set_level(cluster, SecurityLevel.RESTRICTED)

    assert cluster.commit(jobs.start_requested_run(cluster.state, WORK, "token", [], cluster.now))


@pytest.mark.parametrize("line", ["image: example.org/other:1", "command: [sh]", "scale: 3"])
def test_t7_5_changed_service_loses_its_grandfathered_privileges(tightened: FakeCluster, line: str) -> None:
    assert [*refusals_of(tightened, parse_app(line, *PRIVILEGED))] == ["privileged"]


def test_t7_5_grandfathered_privileges_do_not_cover_scale_up_or_rollback(tightened: FakeCluster) -> None:
    with assert_refused("policy:privileged"):
        stacks.build_scale(tightened.state, APP, 3, tightened.now)
    tightened.deploy(parse_app().spec)
    tightened.settle()
    with assert_refused("policy:privileged"):
        revision_history.roll_back_service(tightened.state, APP, 1, tightened.now)


def test_t7_5_the_autoscaler_is_refused_until_there_is_an_exception() -> None:
    cluster = ScaledCluster.with_service(by_cpu())
    cluster.commit(commands.configure_policy(cluster.state, "web", required=(PolicyRequirement.DIGEST,)))

    cluster.live(60, load_milli=300)
    assert cluster.replicas == 1 and "breaks the policy rule digest" in cluster.record.changes[-1].why

    exception = PolicyException(rule="digest", owner="ann", expires_at=cluster.now + 600)
    cluster.commit(commands.grant_policy_exception(cluster.state, "web", exception))
    cluster.live(60, load_milli=300)
    assert cluster.replicas > 1


def test_t7_6_exception_is_limited_to_its_rule_service_and_duration() -> None:
    cluster = a_cluster_with_policies()
    for rule, service in (("privileged", "app"), ("host-namespaces", "other")):
        exception = PolicyException(rule=rule, service=service, owner="ann", expires_at=cluster.now + 60)
        cluster.commit(commands.grant_policy_exception(cluster.state, "web", exception))

    cluster.deploy(parse_app(*PRIVILEGED).spec)
    assert cluster.commit(stacks.build_scale(cluster.state, APP, 3, cluster.now))
    assert [*refusals_of(cluster, parse_app("pid: host", *PRIVILEGED))] == ["host-namespaces"]
    assert [*refusals_of(cluster, parse_app(*PRIVILEGED, stack="web2"))] == ["privileged"]
    with assert_refused("policy:privileged", match="The exception of ann has ended"):
        stacks.build_scale(cluster.state, APP, 4, cluster.now + 60)


@pytest.mark.parametrize("scope", [CLUSTER_SCOPE, "web"])
def test_t7_7_deploy_admitted_under_an_outdated_policy_does_not_commit(scope: str) -> None:
    cluster = a_cluster_with_policies()
    judged = stacks.build_deploy(cluster.state, parse_app().spec, cluster.now)

    set_level(cluster, SecurityLevel.RESTRICTED, scope)

    assert not cluster.commit(judged)


def test_t7_7_baseline_applies_before_the_first_leader_is_elected() -> None:
    with assert_refused("policy:privileged"):
        stacks.build_deploy(ClusterState(), parse_app(*PRIVILEGED).spec, 0.0)


def test_t7_7_a_node_that_cannot_read_the_policy_admits_nothing() -> None:
    state = a_cluster_with_policies().state
    state.put("policies/web", msgpack.packb({"scope": "web", "level": "stricter"}), 9)

    with assert_refused("needs-upgrade"):
        stacks.build_deploy(state, parse_app().spec, 0.0)
