"""The pure decision of a plan, the gate's ruling on it, and its transaction."""

import pytest

from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.core import Findings, Plan, PlanFacts, Precedents, list_volumes_to_measure
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin, Rehearsal
from swarmlet.model.ids import NodeId
from swarmlet.model.snapshot_estimates import SnapshotEstimate
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from tests.features.deployments.deployment_builders import STACK, service
from tests.features.deployments.plan.plan_builders import NO_FACTS, make_plan, pass_gate
from tests.features.deployments.test_snapshots import StatefulReleases
from tests.workloads.controllers.controllers_builders import a_stack

NO_ROOM = PlanFacts(snapshot_estimates=[SnapshotEstimate(NodeId("n1"), ("web_data",), has_room=False)])
NO_SNAPSHOT_RISK = "cannot-be-undone:web"


@pytest.fixture
def cluster() -> StatefulReleases:
    cluster = StatefulReleases.of("n1")
    cluster.activate(service("app:1", has_volume=True))
    cluster.run_until(1, DeploymentStatus.HEALTHY)
    return cluster


def plan_image(
    cluster: StatefulReleases,
    image: str,
    facts: PlanFacts = NO_FACTS,
    *,
    deployment: Deployment | None = None,
    snapshot: bool | None = None,
    accepted_risks: tuple[str, ...] = (),
) -> Plan:
    deployment = deployment or create_deployment(cluster.state, STACK, "ada", cluster.now)
    spec = a_stack(service(image, has_volume=True))
    return make_plan(cluster.inputs, spec, deployment, facts, snapshot=snapshot, accepted_risks=accepted_risks)


def test_everyday_deploy_has_no_risk_and_begins_with_its_snapshot(cluster: StatefulReleases) -> None:
    plan = plan_image(cluster, "app:2")

    assert [volume.name for volume in list_volumes_to_measure(cluster.state, plan.request)] == ["web_data"]
    assert plan.risks == []
    assert cluster.commit(pass_gate(plan))
    assert cluster.statuses() == ["healthy", "snapshotting"]


def test_deploy_whose_snapshot_has_no_room_is_held_and_writes_only_its_record(cluster: StatefulReleases) -> None:
    transaction = pass_gate(plan_image(cluster, "app:2", NO_ROOM))

    assert cluster.commit(transaction)
    held = cluster.stored(2)
    assert list(transaction.final_values()) == [held.key]
    assert (held.value.status, [risk.id for risk in held.value.risks]) == ("held", [NO_SNAPSHOT_RISK])


def test_accepted_risk_is_recorded_in_the_one_write_that_activates_the_deployment(cluster: StatefulReleases) -> None:
    transaction = pass_gate(plan_image(cluster, "app:2", NO_ROOM, accepted_risks=(NO_SNAPSHOT_RISK,)))

    assert cluster.commit(transaction)
    activated = cluster.stored(2)
    assert [operation.key for operation in transaction.operations].count(activated.key) == 1
    assert (activated.value.status, activated.value.snapshots) == ("rolling out", {})
    assert [approval.risk for approval in activated.value.approvals] == [NO_SNAPSHOT_RISK]


@pytest.mark.parametrize(("origin", "snapshots"), [(Origin.USER, []), (Origin.GIT, ["web_data"])])
def test_only_a_user_may_decline_the_snapshot(cluster: StatefulReleases, origin: Origin, snapshots: list[str]) -> None:
    deployment = create_deployment(cluster.state, STACK, "ada", cluster.now).model_copy(update={"origin": origin})

    plan = plan_image(cluster, "app:2", deployment=deployment, snapshot=False)

    assert plan.activated is not None
    assert list(plan.activated.snapshots) == snapshots


def test_release_that_breaks_the_old_code_stops_it_first(cluster: StatefulReleases) -> None:
    facts = PlanFacts(Findings(precedents=Precedents(breaks_old_code=True)))

    assert cluster.commit(pass_gate(plan_image(cluster, "app:2", facts, snapshot=False)))

    assert cluster.statuses() == ["healthy", "stopping"]


def test_deploy_during_a_snapshot_measures_nothing_and_is_queued(cluster: StatefulReleases) -> None:
    assert cluster.commit(pass_gate(plan_image(cluster, "app:2")))

    plan = plan_image(cluster, "app:3")

    assert list_volumes_to_measure(cluster.state, plan.request) == []
    assert cluster.commit(pass_gate(plan))
    assert cluster.statuses() == ["healthy", "snapshotting", "queued"]


def test_unchanged_deploy_without_a_record_writes_nothing(cluster: StatefulReleases) -> None:
    plan = plan_image(cluster, "app:1")

    assert gate.rule(plan, None).passage is gate.Passage.JOINS_CURRENT
    assert pass_gate(plan).operations == ()


def test_deployment_can_be_planned_during_its_rehearsal_but_keeps_waiting(cluster: StatefulReleases) -> None:
    number = cluster.open(DeploymentStatus.REHEARSING, rehearsal=Rehearsal(applies=True))

    plan = plan_image(cluster, "app:2", deployment=cluster.stored(number).value)

    assert plan.activated is not None
    assert plan.activated.services["app"].template.image == "app:2"
    assert cluster.commit(pass_gate(plan))
    assert cluster.statuses() == ["healthy", "rehearsing"]
