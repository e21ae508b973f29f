"""The admission chain: every change passes through all policies, and all violations are reported."""

from collections.abc import Callable, Iterator

import pytest

from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.observed import Liveness
from swarmlet.model.revisions import RolloutState
from swarmlet.model.spec import DependencyCondition, ServiceSpec, StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, Initiator, chain
from swarmlet.workloads.admission.change import AdmissionReview
from swarmlet.workloads.admission.refusals import REFUSALS_MAX
from swarmlet.workloads.controllers.jobs import triggers as jobs
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.workloads.controllers.controllers_builders import (
    APP,
    AS_USUAL,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
    assert_refused,
)
from tests.workloads.controllers.job_builders import WORK, a_job
from tests.workloads.controllers.scaling_builders import ScaledCluster, by_cpu


def frozen(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
    yield AdmissionRefusal("frozen", "", f"nothing is changed today, {review.initiator}")


def two_versions(*specs: StackSpec) -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2")
    for spec in specs:
        cluster.deploy(spec)
        cluster.settle()
    return cluster


@pytest.mark.parametrize(
    "desired",
    [
        lambda state: stacks.build_deploy(state, a_stack(a_service("new")), 0.0),
        lambda state: stacks.build_stack_removal(state, StackName("web")),
        lambda state: stacks.build_scale(state, APP, 2),
        lambda state: stacks.build_restart(state, APP, "salt"),
        lambda state: revision_history.roll_back_service(state, APP, None, 0.0),
        lambda state: nodes.build_node_update(state, "n1", cordoned=True),
        lambda state: nodes.build_node_drain(state, "n1", 0.0, None),
        lambda state: nodes.build_node_deletion(state, "gone"),
        lambda state: jobs.start_requested_run(state, WORK, "token", [], 0.0),
    ],
    ids=["deploy", "remove", "scale", "restart", "rollback", "cordon", "drain", "forget", "run"],
)
def test_every_change_passes_the_policies(
    desired: Callable[[ClusterState], Transaction], monkeypatch: pytest.MonkeyPatch
) -> None:
    app, work = a_service(template=a_template("2")), a_job(concurrency="allow").services["work"]
    cluster = two_versions(a_stack(a_service(), work), a_stack(app, work))
    cluster.add_node("gone")
    cluster.settle()
    cluster.set_liveness("gone", Liveness.DEAD)
    cluster.settle()
    monkeypatch.setattr(chain, "POLICIES", (frozen,))

    with assert_refused("frozen", match="nothing is changed today, person"):
        desired(cluster.state)


def test_all_violations_of_a_change_are_reported() -> None:
    cluster = two_versions(a_stack(a_service(template=a_template(ports=[80])), name="shop"))
    exclusive = a_template().model_copy(update={"exclusive": True})
    waiting = a_service("c", depends_on={"d": DependencyCondition.STARTED})
    expected = a_stack(a_service("a", template=a_template(ports=[80])), a_service("b", 2, exclusive), waiting)

    with assert_refused("exclusive", "unknown-dependency", "port-taken"):
        stacks.build_deploy(cluster.state, expected, 0.0)


def in_pod(name: str, version: str, replicas: int = 1) -> ServiceSpec:
    return a_service(name, replicas, a_template(version).model_copy(update={"pod": "shared"}))


def test_change_does_not_commit_after_a_related_service_has_changed() -> None:
    """One pod member is rolled back while another member is changed concurrently."""
    cluster = two_versions(*(a_stack(in_pod("app", version), in_pod("side", "1")) for version in "12"))
    back = revision_history.roll_back_service(cluster.state, APP, None, cluster.now)

    assert cluster.commit(stacks.build_restart(cluster.state, ServiceId("web.side"), "salt"))

    assert not cluster.commit(back)


def test_rejected_autoscaling_is_recorded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def at_most_one(review: AdmissionReview) -> Iterator[AdmissionRefusal]:
        if review.initiator is Initiator.CLUSTER and any(
            service.replicas > 1 for service in review.change.services.values()
        ):
            yield AdmissionRefusal("quota", "services/web.app", "one task is all that this stack may have")

    cluster = ScaledCluster.with_service(by_cpu())
    monkeypatch.setattr(chain, "POLICIES", (at_most_one,))

    cluster.live(60, load_milli=300)
    messages = [change.why for change in cluster.record.changes]
    revision = cluster.state.revision
    cluster.live(60, load_milli=300)

    assert cluster.replicas == 1
    assert messages == ["refused: one task is all that this stack may have"]
    assert cluster.state.revision == revision, "it is not written again and again"
    monkeypatch.setattr(chain, "POLICIES", ())
    cluster.live(60, load_milli=300)
    assert cluster.replicas > 1


def test_rejected_automatic_rollback_fails_the_deployment_with_the_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = two_versions(a_stack(a_service()))
    cluster.bad_images.add("web:2")
    cluster.deploy(a_stack(a_service(template=a_template("2"))))
    cluster.settle()
    monkeypatch.setattr(chain, "POLICIES", (frozen,))

    cluster.now += AS_USUAL.deadline_s
    cluster.settle()

    deployment = cluster.state.deployments["web"][2].value
    assert deployment.status is DeploymentStatus.FAILED
    assert deployment.notes[0].startswith("it cannot be rolled back to deployment 1: nothing is changed today")
    assert cluster.state.rollouts[APP].value.state is RolloutState.PAUSED


def test_rejected_automatic_rollback_pauses_the_rollout(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = two_versions(a_stack(a_service()))
    cluster.bad_images.add("web:2")
    cluster.deploy(a_stack(a_service(template=a_template("2"))))
    cluster.forget_earlier_deployments()
    cluster.settle()
    monkeypatch.setattr(chain, "POLICIES", (frozen,))

    cluster.now += AS_USUAL.deadline_s
    cluster.settle()

    rollout = cluster.state.rollouts[APP].value
    assert rollout.state is RolloutState.PAUSED
    assert rollout.reason.startswith("it cannot roll back to revision 1, nothing is changed today, cluster")


def test_refusal_is_formatted_as_one_line_with_its_source_location() -> None:
    refusal = AdmissionRefusal("port-taken", "services/web.app", "no\nport", file="compose.yaml", line=3, column=5)

    assert str(refusal) == r"compose.yaml:3:5: no\nport"
    assert str(AdmissionError(refusal, refusal, refusal)).endswith("(and 2 more)")
    many = AdmissionError(*[refusal] * 1_000)
    assert (len(many.refusals), str(many).endswith("(and 999 more)")) == (REFUSALS_MAX, True)
