"""A new writer waits for the earlier one, and tasks release their volumes for an operation."""

import pytest

from swarmlet.model.exclusive import LEADER_WAIT_FACTOR, LEASE_S, NO_LEASES, ExclusiveTaskLeases
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.job import JobPolicy, OneOffOverrides
from swarmlet.model.service.placement import Placement, ServiceAffinity
from swarmlet.model.service.rollout import Canary, RolloutPolicy
from swarmlet.model.spec import MaxUnavailable, Mount, MountKind, ServiceSpec, VolumeMode
from swarmlet.model.volume_claims import placement_group
from swarmlet.model.volumes import OperationKind, OperationStep, VolumeOptions
from swarmlet.workloads.controllers.jobs.one_off import start_one_off_run
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.services.lease_table import LeaseTable
from swarmlet.workloads.controllers.volumes.data_nodes import find_refusals
from swarmlet.workloads.controllers.volumes.fencing import FencingStatus, check_fencing
from swarmlet.workloads.controllers.volumes.waits import immovable_reason
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import (
    ANONYMOUS,
    OTHER,
    PATH,
    SHARE,
    VOLUME,
    begin_move,
    deploy,
    deployed,
    finish_move,
    lose,
    mounting,
    problem,
    stateful,
    volume,
    where,
)

REPLICATED = {"web_data": VolumeOptions(replicas=2)}
STRATEGIES = {
    "start-first": RolloutPolicy(),
    "blue-green": RolloutPolicy(blue_green=True),
    "canary": RolloutPolicy(canary=Canary(steps=(50,), hold_s=0)),
}


def reconcile_while_nodes_stall(cluster: FakeCluster, leases: ExclusiveTaskLeases = NO_LEASES) -> dict[str, str]:
    """Let the leader do all it can while no task changes its state. Return the problems."""
    while (outcome := cluster.decide(leases=leases)).transactions:
        assert all(cluster.commit(transaction) for transaction in outcome.transactions)
    return {service: found.message for service, found in outcome.problems.items()}


def fencing(cluster: FakeCluster, leases: ExclusiveTaskLeases = NO_LEASES) -> FencingStatus:
    return check_fencing(ReconcileInput(cluster.state, cluster.observed, cluster.now, leases=leases), [volume(cluster)])


@pytest.mark.parametrize("mounts", [(VOLUME,), (ANONYMOUS,), (PATH,), ()], ids=["named", "anonymous", "path", "image"])
@pytest.mark.parametrize("rollout", STRATEGIES.values(), ids=STRATEGIES)
def test_no_strategy_starts_a_task_beside_its_predecessor(mounts: tuple[Mount, ...], rollout: RolloutPolicy) -> None:
    def at(version: str) -> ServiceSpec:
        return a_service(template=a_template(version).model_copy(update={"mounts": mounts}), rollout=rollout)

    cluster = FakeCluster.of("n1", "n2")
    cluster.image_volumes = {"web:1": ("/data",), "web:2": ("/data",)}
    deploy(cluster, at("1"))
    (old,) = cluster.running()

    cluster.deploy(a_stack(at("2")))
    reconcile_while_nodes_stall(cluster)
    assert cluster.running() == []

    assert problem(cluster) == ""
    assert [(task.template.image, task.volumes) for task in cluster.running()] == [("web:2", old.volumes)]
    assert cluster.state.rollouts[APP].value.state is RolloutState.DONE


@pytest.mark.parametrize("mount", [VOLUME, PATH], ids=["named", "path"])
@pytest.mark.parametrize(
    "left", [[], [stateful(replicas=0)], [a_service()]], ids=["renamed", "scaled to 0", "unmounted"]
)
def test_a_service_that_takes_over_a_volume_waits_for_its_last_writer(mount: Mount, left: list[ServiceSpec]) -> None:
    cluster = deployed(stateful(mount))
    (old,) = cluster.running()
    left = [stateful(mount, replicas=0) if spec.replicas == 0 else spec for spec in left]

    cluster.deploy(a_stack(*left, stateful(mount, name="other")))

    assert f"task {old.id} of web.app on n2 may still write" in reconcile_while_nodes_stall(cluster)[OTHER]
    assert cluster.running(OTHER) == []
    assert (problem(cluster, OTHER), where(cluster, OTHER)) == ("", ["n2"])


def test_a_one_off_command_runs_beside_the_writer_on_the_same_volume() -> None:
    cluster = deployed(stateful())
    assert cluster.commit(start_one_off_run(cluster.state, APP, "dump", OneOffOverrides(), 600, cluster.now))
    cluster.settle()

    assert [task.volumes["/data"] for task in cluster.running()] == [volume(cluster).ref] * 2


def test_a_network_share_is_remounted_elsewhere_only_after_the_lease_has_expired() -> None:
    cluster = deployed(stateful(SHARE))
    leases = ExclusiveTaskLeases(default_expiry=cluster.now + 10)
    cluster.set_liveness("n2", Liveness.DEAD)

    reconcile_while_nodes_stall(cluster, leases)
    assert where(cluster) == ["n2"]

    cluster.now += 10
    reconcile_while_nodes_stall(cluster, leases)
    assert where(cluster) == ["n1"]


def test_tasks_run_while_an_operation_prepares() -> None:
    cluster = deployed(stateful())
    before = cluster.running()
    begin_move(cluster, step=OperationStep.PREPARING)

    assert (problem(cluster), cluster.running()) == ("", before)


def test_a_task_decided_before_an_operation_blocked_it_is_not_created() -> None:
    cluster = deployed(stateful())
    begin_move(cluster, step=OperationStep.PREPARING)
    cluster.deploy(a_stack(stateful(), stateful(name="other")))
    stale = cluster.decide().transactions

    (operation,) = cluster.state.volume_operations.values()
    assert cluster.commit(operation.build_update(step=OperationStep.STOPPING))
    for transaction in stale:
        cluster.commit(transaction)

    assert cluster.running(OTHER) == []


def test_a_move_stops_the_whole_group_despite_its_budget_and_restarts_it_on_the_new_primary() -> None:
    shared = {"replicas": 2, "volume_mode": VolumeMode.SHARED, "max_unavailable": MaxUnavailable(count=0)}
    cluster = deployed(stateful().model_copy(update=shared), stateful(name="other", job=JobPolicy(retries=0)))
    begin_move(cluster)

    reconcile_while_nodes_stall(cluster)
    assert len(fencing(cluster).pending) == 3
    assert "volume web_data has a move in progress" in problem(cluster)
    assert fencing(cluster).is_fenced and where(cluster) == where(cluster, OTHER) == []

    finish_move(cluster, "n3")
    assert (problem(cluster), where(cluster), where(cluster, OTHER)) == ("", ["n3", "n3"], ["n3"])
    assert cluster.state.job_runs_of(OTHER)[0].value.failed == 0


def test_a_pod_follows_the_volume_of_one_member() -> None:
    cluster = deployed(stateful(Mount(kind=MountKind.TMPFS, target="/tmp"), pod="p"), stateful(pod="p", name="other"))
    begin_move(cluster)
    cluster.settle()
    finish_move(cluster, "n3")

    assert (problem(cluster), where(cluster), where(cluster, OTHER)) == ("", ["n3"], ["n3"])


def test_a_long_operation_does_not_fail_a_rollout() -> None:
    def at(version: str) -> ServiceSpec:
        return stateful(version=version, replicas=2, volume_mode=VolumeMode.PER_REPLICA)

    cluster = deployed(at("1"))
    begin_move(cluster, ["web_data~2"])
    cluster.settle()
    deploy(cluster, at("2"))

    cluster.now += 86_400
    cluster.settle()
    finish_move(cluster, "n3")
    cluster.settle()

    assert [task.template.image for task in cluster.running()] == ["web:2"] * 2


def test_a_lost_node_proves_nothing_about_a_task_without_a_lease() -> None:
    cluster = deployed(stateful())
    (task,) = cluster.running()
    lose(cluster)
    cluster.now += 86_400

    assert fencing(cluster).unreachable == (task.id,)


@pytest.mark.parametrize("is_same_leader", [True, False])
def test_a_task_with_a_lease_is_fenced_when_that_expires(is_same_leader: bool) -> None:
    cluster, table = deployed(stateful(volume_options=REPLICATED)), LeaseTable()
    (task,), began = cluster.running(), cluster.now
    table.begin_term(1, began)
    assert table.grant(task.node, [task.id], cluster.state, began) == [task.id]
    table.begin_term(1 if is_same_leader else 2, began)
    cluster.set_liveness("n2", Liveness.DEAD)
    begin_move(cluster, kind=OperationKind.FAILOVER)

    def leases() -> ExclusiveTaskLeases:
        return table.expiry_times(cluster.state.tasks, cluster.now, cluster.now)

    reconcile_while_nodes_stall(cluster, leases())
    waiting = fencing(cluster, leases())
    assert (waiting.pending, waiting.recheck_at) == ((task.id,), began + LEASE_S * LEADER_WAIT_FACTOR)

    cluster.now += 100
    fenced = fencing(cluster, leases())
    assert fenced.is_fenced


def test_all_shared_replicas_get_leases_until_the_epoch_changes() -> None:
    cluster, table = (
        deployed(stateful(volume_options=REPLICATED, replicas=2, volume_mode=VolumeMode.SHARED)),
        LeaseTable(),
    )
    tasks = [task.id for task in cluster.running()]
    assert table.grant(NodeId("n2"), tasks, cluster.state, 0.0) == tasks

    assert cluster.commit(cluster.state.volumes["web_data"].build_update(epoch=2))

    assert table.grant(NodeId("n2"), tasks, cluster.state, 1.0) == []
    cluster.settle()
    assert [task.volumes["/data"].epoch for task in cluster.running()] == [2, 2]


def test_a_deleted_task_that_a_returning_node_still_runs_is_not_fenced() -> None:
    cluster = deployed(stateful())
    (task,) = cluster.running()
    assert cluster.commit(cluster.state.tasks[task.id].build_delete())

    assert fencing(cluster).pending == (task.id,)
    cluster.publish(task, Phase.STOPPED)
    assert fencing(cluster).is_fenced


def test_candidate_nodes_suit_the_whole_group() -> None:
    cluster = deployed(stateful(memory_mib=1_500), stateful(memory_mib=1_500, name="other"))
    cluster.add_node("small", memory_mib=2_048)
    cluster.settle()

    group = placement_group(cluster.state, volume(cluster))
    refusals = find_refusals(ReconcileInput(cluster.state, cluster.observed, cluster.now), group)

    assert {node for node, reason in refusals.items() if not reason} == {"n1", "n2", "n3"}
    assert "of memory" in refusals[NodeId("small")]


def test_a_group_with_a_host_path_has_no_other_candidate() -> None:
    cluster = deployed(mounting(VOLUME, PATH.model_copy(update={"target": "/host"})))

    assert "cannot be moved" in immovable_reason(cluster.state, placement_group(cluster.state, volume(cluster)))


@pytest.mark.parametrize(
    ("other", "candidates"),
    [(a_service(name="other"), {"n2"}), (stateful(name="other"), {"n1", "n2", "n3"})],
    ids=["outside", "member"],
)
def test_only_an_affinity_outside_the_group_limits_its_candidates(other: ServiceSpec, candidates: set[str]) -> None:
    cluster = deployed(other, stateful(placement=Placement(affinities=(ServiceAffinity(service=OTHER),))))

    group = placement_group(cluster.state, volume(cluster))
    refusals = find_refusals(ReconcileInput(cluster.state, cluster.observed, cluster.now), group)

    assert {node for node, reason in refusals.items() if not reason} == candidates
