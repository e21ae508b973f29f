"""No view or plan takes the clone of a rehearsal or a backup test for production."""

from collections.abc import Callable

import pytest

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.service_views import service_view
from swarmlet.features.backups.core.recovery import plan_cluster_restore
from swarmlet.features.backups.core.requests import build_backup_request
from swarmlet.features.deployments.plan.volume_changes import describe_volume_changes
from swarmlet.features.deployments.routes.history import list_unsettled_deployments
from swarmlet.features.diagnosis.routes.diagnose import _scope
from swarmlet.features.machines.reboot.health import measure_baseline
from swarmlet.features.nodes.losses import list_node_losses
from swarmlet.features.nodes.views import find_nodes
from swarmlet.features.server_loss.impact import ServerImpact
from swarmlet.features.stacks.routes.stacks import stack_view
from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.features.volumes.losses import is_disposable
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.backups import BackupRequest
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import NodeId, StackName, service_id
from swarmlet.model.volumes import OperationKind
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.nodes.commands import build_node_drain
from swarmlet.workloads.controllers.services.kept_containers import list_needed_containers
from tests.features.backups.restore_test_cluster import (
    WEB,
    a_cluster_with_a_queued_test,
    begin_test,
    end_restores,
    get_inputs,
)
from tests.features.clones.clone_builders import create_clone
from tests.workloads.controllers.controllers_builders import FakeCluster
from tests.workloads.controllers.volume_builders import report

N1 = NodeId("n1")
ADMIN = Principal("ada", (AccessGrant(role=AccessRole.ADMIN),), find_withheld=withhold_no_stack)


@pytest.fixture(params=[ClonePurpose.REHEARSAL, ClonePurpose.BACKUP_TEST])
def purpose(request: pytest.FixtureRequest) -> ClonePurpose:
    return ClonePurpose(request.param)


@pytest.fixture
def clone(purpose: ClonePurpose) -> StackName:
    return name_temporary_clone(purpose, WEB, "1a2b3c")


@pytest.fixture
def cluster(purpose: ClonePurpose, clone: StackName) -> FakeCluster:
    """Return a cluster whose only node runs the stack `web` and a temporary clone of it, each with a volume."""
    cluster = a_cluster_with_a_queued_test()
    report(cluster, N1)
    if purpose is ClonePurpose.BACKUP_TEST:
        begin_test(cluster)
    else:
        create_clone(cluster, clone, parent=WEB, has_routes=False)
    end_restores(cluster)
    report(cluster, N1, f"{clone}_data")
    cluster.settle()
    return cluster


def take_snapshot(cluster: FakeCluster) -> ClusterSnapshot:
    return ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now)


def drain(cluster: FakeCluster) -> None:
    assert cluster.commit(build_node_drain(cluster.state, N1, cluster.now, None))
    cluster.settle()


def list_drain_obstacles(cluster: FakeCluster) -> object:
    drain(cluster)
    (node,) = find_nodes(take_snapshot(cluster), N1)
    assert node.drain is not None
    return node.drain.pinned_by_data, node.drain.staying_volumes


def plan_drain(cluster: FakeCluster) -> object:
    transaction = build_node_drain(cluster.state, N1, cluster.now, None)
    return describe_volume_changes(take_snapshot(cluster), cluster.state.after(transaction), transaction, ())


def list_container_losses(cluster: FakeCluster) -> object:
    return [task.service for task in list_needed_containers(get_inputs(cluster), cluster.state.tasks_on(N1))]


REPORTS: dict[str, Callable[[FakeCluster], object]] = {
    "diagnosis of the cluster": lambda cluster: _scope(take_snapshot(cluster), ADMIN, ""),
    "diagnosis of the node": lambda cluster: _scope(take_snapshot(cluster), ADMIN, N1),
    "unsettled deployments": lambda cluster: list_unsettled_deployments(take_snapshot(cluster), None),  # type: ignore[arg-type]
    "data of the node": lambda cluster: find_nodes(take_snapshot(cluster), N1)[0].data,
    "downtime of a reboot": lambda cluster: ServerImpact(get_inputs(cluster)).find_downtime(N1, loses_quorum=True),
    "health after a reboot": lambda cluster: measure_baseline(get_inputs(cluster), N1),
    "plan of a drain": plan_drain,
    "obstacles of a drain": list_drain_obstacles,
    "files that a drain loses": list_container_losses,
    "losses with the node": lambda cluster: list(list_node_losses(get_inputs(cluster), N1, is_drained_first=False)),
    "restore of the cluster": lambda cluster: plan_cluster_restore(cluster.state, [], N1).backups,
}


@pytest.mark.parametrize("name", REPORTS)
def test_report_names_production_and_not_the_clone(cluster: FakeCluster, clone: StackName, name: str) -> None:
    text = repr(REPORTS[name](cluster))

    assert WEB in text and clone not in text


def test_clone_is_diagnosed_by_its_name(cluster: FakeCluster, clone: StackName) -> None:
    assert _scope(take_snapshot(cluster), ADMIN, clone).services == (f"{clone}.app",)


def test_views_give_the_purpose(cluster: FakeCluster, clone: StackName, purpose: ClonePurpose) -> None:
    create_clone(cluster, "copy", parent=WEB, has_routes=False)
    snapshot = take_snapshot(cluster)
    expected = {WEB: None, "copy": ClonePurpose.PREVIEW, clone: purpose}

    assert {name: stack_view(snapshot, name).purpose for name in cluster.state.stacks} == expected
    views = [service_view(snapshot, stored.value) for stored in cluster.state.services.values()]
    assert {view.stack: view.purpose for view in views} == expected


def test_failed_deployment_of_the_clone_is_no_problem(cluster: FakeCluster, clone: StackName) -> None:
    for stack in (WEB, clone):
        assert cluster.commit(cluster.state.deployments[stack][1].build_update(status=DeploymentStatus.FAILED))

    snapshot = take_snapshot(cluster)

    assert stack_view(snapshot, WEB).problem and not stack_view(snapshot, clone).problem


def test_drain_waits_for_the_clone_instead_of_moving_its_data(cluster: FakeCluster, clone: StackName) -> None:
    cluster.add_node("n2")
    drain(cluster)
    decisions = Decisions()

    maintain_volumes(get_inputs(cluster), decisions)

    for transaction in decisions.transactions:
        cluster.commit(transaction)
    operations = [stored.value for stored in cluster.state.volume_operations.values()]
    assert [operation.stack for operation in operations if operation.kind is OperationKind.MOVE] == [WEB]
    assert [task.node for task in cluster.running(service_id(clone, "app"))] == [N1]
    (node,) = find_nodes(take_snapshot(cluster), N1)
    assert node.drain is not None and f"{clone}_data" in node.drain.moving_volumes


def test_clone_is_not_backed_up_and_needs_no_force_to_go(cluster: FakeCluster, clone: StackName) -> None:
    assert is_disposable(cluster.state, clone) and not is_disposable(cluster.state, WEB)
    with pytest.raises(AdmissionError, match="temporary"):
        build_backup_request(cluster.state, clone, BackupRequest(), cluster.now)
