"""Scripted scenarios on the simulated cluster, whose invariants are checked throughout. Volumes start on node `a`."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from swarmlet.features.volumes.core import failover, progress, requests
from swarmlet.features.volumes.core.assignments import may_fetch_data
from swarmlet.features.volumes.core.health import FaultKind, find_faults
from swarmlet.features.volumes.core.maintenance import FINISHED_KEPT_S, MOVES_MAX, REBUILD_AFTER_S
from swarmlet.features.volumes.core.operations import NewOperation
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.objects import Drain
from swarmlet.model.observed import ZONE_LABEL
from swarmlet.model.reboots import RebootStep
from swarmlet.model.service.placement import Constraint, Placement
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import CopyRole, OperationKind, OperationStep, VolumeClass, VolumeOperation, VolumeOptions
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.features.volumes.core.simulation import BACKUP, SERVICE, SPARE, STACK, Simulation

A, B, C, D = map(NodeId, "abcd")
DATA, ID = "data0", VolumeId("data0")
FOREVER = 1e6


def cluster_with(*replicas: int) -> Simulation:
    sim = Simulation(1, replicas=replicas, is_scripted=True)
    sim.settle()
    return sim


def run_until(sim: Simulation, condition: Callable[[], object]) -> None:
    for _ in range(300):
        if condition():
            return
        sim.step()
    raise AssertionError("\n".join(sim.log))


def finish(sim: Simulation, operation: VolumeOperation | None) -> VolumeOperation:
    assert operation is not None
    run_until(sim, lambda: sim.state.volume_operations[operation.id].value.is_finished)
    return sim.state.volume_operations[operation.id].value


def drain(sim: Simulation, node: NodeId) -> None:
    sim.commit(sim.state.nodes[node].build_update(cordoned=True, drain=Drain(since=sim.now)))


def test_a_group_moves_in_one_commit_and_the_source_is_deleted_afterwards() -> None:
    sim = cluster_with(1, 2)

    finish(sim, sim.request(lambda now: requests.build_move(now, DATA, C)))

    assert {(stored.value.node, stored.value.epoch) for stored in sim.state.volumes.values()} == {(C, 2)}
    assert sim.hosts[A].copy(ID).data is not None
    sim.settle()
    assert sim.hosts[A].copy(ID).describe() is None


@pytest.mark.parametrize("step", [OperationStep.PREPARING, OperationStep.STOPPING, OperationStep.FINALIZING])
@pytest.mark.parametrize(
    ("fault", "node", "error"),
    [
        ("power", A, "a, which has the data, was lost"),
        ("power", B, "b was lost"),
        ("full", B, "on b: No space left on device"),
        ("flaky", A, "on b: the stream was cut"),
        ("kill", A, ""),
        ("kill", B, ""),
        ("elect", A, ""),
    ],
)
def test_a_move_survives_a_fault_or_fails_with_its_cause(
    step: OperationStep, fault: str, node: NodeId, error: str
) -> None:
    sim = cluster_with(1)
    operation = sim.request(lambda now: requests.build_move(now, DATA, B))
    run_until(sim, lambda: sim.operations[0].step is step)

    sim.inject(fault, node, 100 if error else 5)

    finished = finish(sim, operation)
    assert finished.error.startswith(error)
    assert (finished.step, sim.volume().node) == ((OperationStep.FAILED, A) if error else (OperationStep.DONE, B))
    sim.settle()


def test_a_failover_promotes_the_newest_replica_and_keeps_the_divergent_data() -> None:
    sim = cluster_with(3)
    sim.inject("full", B, 13)
    sim.step(12)

    sim.inject("cut", A, 60)
    cut_at = sim.now
    run_until(sim, lambda: sim.volume().epoch == 2)

    loss = sim.volume().last_loss
    assert sim.volume().node == C
    assert loss and loss.former_node == A and loss.since < cut_at + 5 < loss.until
    sim.settle()
    assert "diverged-epoch-1" in sim.hosts[A].copy(ID).snapshots


@pytest.mark.parametrize("duration_s", [5, 15, 25])
def test_a_cut_within_the_lease_starts_no_failover_and_keeps_the_writer(duration_s: int) -> None:
    sim = cluster_with(2)
    before = list(sim.hosts[A].containers)

    sim.inject("cut", A, duration_s)
    sim.step(60)

    assert (sim.operations, list(sim.hosts[A].containers)) == ([], before)


def test_a_failover_that_the_primary_interrupts_leaves_no_fault() -> None:
    sim = cluster_with(2)
    sim.inject("cut", A, FOREVER)
    run_until(sim, lambda: sim.operations)
    assert not sim.hosts[A].containers, "the writer has stopped itself"

    sim.inject("lag", B, 10)
    sim.inject("cut", A, 0.1)
    sim.settle()

    assert (sim.operations[0].step, sim.volume().node) == (OperationStep.FAILED, A)
    assert find_faults(sim.inputs, sim.volume(), sim.operations[0]) == []


def test_a_move_outlasts_a_short_silence_of_its_target() -> None:
    sim = cluster_with(1)
    operation = sim.request(lambda now: requests.build_move(now, DATA, B))

    sim.inject("cut", B, 15)

    assert finish(sim, operation).step is OperationStep.DONE


def test_a_failover_beyond_max_lag_waits_for_promote() -> None:
    sim = cluster_with(2)
    sim.change_all_nodes(cordoned=True)  # no other node replaces the failing replica
    sim.commit(sim.state.nodes[B].build_update(cordoned=False))
    sim.inject("flaky", A, FOREVER)
    sim.step(30)

    sim.inject("power", A, FOREVER)
    sim.step(100)

    assert (sim.volume().node, len(sim.operations)) == (A, 1)
    assert any(f"'swarmlet volume promote {DATA}'" in problem for problem in sim.problems)
    assert finish(sim, sim.request(lambda now: requests.build_promote(now, DATA))).step is OperationStep.DONE
    assert sim.volume().node == B


def test_longhorn_1035_the_primary_resumes_after_all_hosts_reboot() -> None:
    sim = cluster_with(2)
    for node in sim.hosts:
        sim.inject("power", node, 200 if node == A else 2)

    sim.settle()

    assert "an unknown amount of writes" in sim.operations[0].error
    assert (sim.volume().node, sim.volume().epoch, sim.volume().last_loss) == (A, 1, None)


@pytest.mark.parametrize("is_primary", [True, False], ids=["primary", "replica"])
def test_planned_reboot_neither_fails_over_nor_rebuilds_a_replica(is_primary: bool) -> None:
    sim = cluster_with(2)
    before = sim.volume()
    node = A if is_primary else before.replica_nodes[0]
    sim.commit(sim.state.nodes[node].build_update(reboot_step=RebootStep.REBOOTING))

    sim.inject("power", node, 2 * REBUILD_AFTER_S)
    sim.settle()

    assert (sim.volume(), sim.operations) == (before, [])


def test_an_agent_that_returns_within_its_grace_period_loses_nothing() -> None:
    sim = cluster_with(2)

    sim.inject("kill", A, 18)
    sim.settle()

    assert (sim.volume().node, sim.volume().epoch) == (A, 1)


def test_a_group_with_a_local_volume_waits_for_its_node() -> None:
    sim = cluster_with(2, 1)

    sim.inject("power", A, FOREVER)
    sim.step(60)

    assert not sim.operations
    assert "it must stay beside volume data1" in sim.problems[0]


def test_longhorn_7425_a_replica_is_kept_until_its_successor_is_complete() -> None:
    sim = cluster_with(2)
    for node in (C, D):
        sim.inject("full", node, 200)

    drain(sim, B)
    sim.step(190)

    assert B in sim.volume().replica_nodes and sim.hosts[B].copy(ID).role is CopyRole.REPLICA
    run_until(sim, lambda: sim.hosts[B].copy(ID).describe() is None)
    assert sim.volume().replica_nodes in ((C,), (D,))


def test_a_lost_replica_is_rebuilt_in_another_zone() -> None:
    sim = cluster_with(2)
    for node, zone in {A: "east", C: "east", D: "west"}.items():
        sim.commit(sim.state.nodes[node].build_update(labels={ZONE_LABEL: zone}))

    sim.inject("power", B, FOREVER)
    sim.step(int(REBUILD_AFTER_S) - 10)

    assert sim.volume().replica_nodes == (B,)
    run_until(sim, lambda: sim.volume().replica_nodes == (D,))


@pytest.mark.parametrize("victim", [A, B], ids=["primary", "replica"])
def test_a_lost_copy_is_rebuilt_on_a_third_node_and_survives_the_next_loss(victim: NodeId) -> None:
    sim = cluster_with(2)

    sim.inject("power", victim, FOREVER)
    run_until(sim, lambda: victim not in (sim.volume().node, *sim.volume().replica_nodes))
    (third,) = sim.volume().replica_nodes
    assert third in (C, D) and sim.hosts[third].copy(ID).role is CopyRole.REPLICA

    sim.step(10)
    sim.inject("power", sim.volume().node, FOREVER)
    run_until(sim, lambda: sim.volume().node == third)


def test_more_replicas_convert_a_local_volume_on_its_node() -> None:
    sim = cluster_with(1)

    sim.commit(sim.state.volumes[DATA].build_update(options=VolumeOptions(replicas=2)))
    sim.settle()

    assert (sim.volume().node, sim.volume().volume_class) == (A, VolumeClass.BTRFS)


def test_a_drain_moves_a_few_groups_at_a_time() -> None:
    sim = cluster_with(1)
    for index in range(4):
        finish(sim, sim.request(lambda now: requests.build_create(now, f"unused{index}", STACK, node=A)))  # noqa: B023

    drain(sim, A)

    def is_drained() -> bool:
        assert sum(not operation.is_finished for operation in sim.operations) <= MOVES_MAX
        return not sim.state.volumes_on(A)

    run_until(sim, is_drained)


def test_a_drain_backs_off_after_a_failure_and_tries_another_node() -> None:
    sim = cluster_with(1)
    sim.inject("full", B, FOREVER)

    drain(sim, A)
    run_until(sim, lambda: sim.volume().node != A)

    failed, succeeded = sim.operations
    assert (failed.target, succeeded.target) == (B, C)
    assert succeeded.started_at - failed.step_since >= 30


def test_promote_adopts_the_disk_of_a_host_that_rejoined_under_a_new_identity() -> None:
    sim = cluster_with(1)
    sim.inject("power", A, FOREVER)
    sim.hosts[D].disk[ID] = sim.hosts[A].copy(ID)
    sim.step(20)

    finish(sim, sim.request(lambda now: requests.build_promote(now, DATA)))

    assert (sim.volume().node, sim.volume().epoch, sim.volume().last_loss) == (D, 2, None)
    run_until(sim, lambda: sim.hosts[D].containers)


def test_a_copy_of_an_unknown_volume_is_never_deleted() -> None:
    sim = cluster_with(1)
    copy = sim.hosts[B].copy(VolumeId("unknown"))
    copy.epoch, copy.role, copy.data = 4, CopyRole.PRIMARY, (1,)

    sim.inject("kill", B, 1)
    sim.step(20)

    assert copy.data == (1,)
    assert sim.observed.nodes[B].volumes[copy.id].role is CopyRole.STALE


def test_a_deletion_is_remembered_until_every_node_has_returned() -> None:
    sim = cluster_with(1)
    finish(sim, sim.request(lambda now: requests.build_create(now, SPARE, STACK, node=B)))
    id_ = sim.volume(SPARE).id
    sim.inject("power", B, 2 * FINISHED_KEPT_S)
    finish(sim, sim.request(lambda now: requests.build_delete(now, SPARE)))

    sim.now += FINISHED_KEPT_S
    sim.step(5)
    assert [operation.kind for operation in sim.operations] == [OperationKind.DELETE]

    sim.now += FINISHED_KEPT_S
    sim.settle()
    assert sim.hosts[B].copy(id_).describe() is None
    sim.now += FINISHED_KEPT_S
    run_until(sim, lambda: not sim.operations)


@pytest.mark.parametrize("change", [{"volume_class": VolumeClass.HOST}, {"node": NodeId("removed")}])
def test_deleting_a_host_path_or_a_volume_on_a_removed_node_only_forgets_it(change: dict[str, object]) -> None:
    sim = cluster_with(1)
    volume = sim.volume().model_copy(update={"name": SPARE, "id": "other", "is_provisioned": False, **change})
    sim.commit(build_write(volume, None))

    operation = sim.request(lambda now: requests.build_delete(now, SPARE))

    assert operation and operation.is_finished and not operation.volumes
    assert SPARE not in sim.state.volumes


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda now: requests.build_delete(now, DATA), "it is used by shop.db"),
        (lambda now: requests.build_create(now, DATA, STACK), "it already exists"),
        (lambda now: requests.build_create(now, "../etc", STACK), "its name may have only"),
        (lambda now: requests.build_move(now, "nothing"), "there is no volume 'nothing'"),
        (lambda now: requests.build_move(now, DATA, A), "it is already on a"),
        (lambda now: requests.build_move(now, DATA, D), "d is cordoned"),
        (lambda now: requests.build_promote(now, DATA), "its primary a is up"),
        (lambda now: requests.build_restore(now, [now.state.volumes[DATA].value], BACKUP, node=B), "which is not lost"),
        (lambda now: requests.build_snapshot(now, [DATA], "a/b"), "a snapshot's name"),
    ],
)
def test_an_impossible_request_is_refused(build: Callable[[ReconcileInput], NewOperation], message: str) -> None:
    sim = cluster_with(2)
    sim.commit(sim.state.nodes[D].build_update(cordoned=True))

    with pytest.raises(AdmissionError, match=message):
        build(sim.inputs)


@pytest.mark.parametrize(("lock", "waits"), [("", False), ("token", True)])
def test_a_btrfs_snapshot_waits_for_the_writer_only_if_the_volume_is_locked(lock: str, waits: bool) -> None:
    sim = cluster_with(2)
    sim.commit(requests.build_lock(sim.state, STACK, lock, ""))

    (writer,) = sim.state.tasks

    done = finish(sim, sim.request(lambda now: requests.build_snapshot(now, [DATA], "last")))

    assert done.step is OperationStep.DONE
    assert (writer not in sim.hosts[A].containers) == waits


def test_a_volume_takes_one_operation_at_a_time_and_a_cancelled_one_changes_nothing() -> None:
    sim = cluster_with(1)
    first, rival = requests.build_move(sim.inputs, DATA, B), requests.build_move(sim.inputs, DATA, C)

    assert sim.commit(first.transaction) and not sim.commit(rival.transaction)
    with pytest.raises(AdmissionError, match="it has a move in progress"):
        requests.build_snapshot(sim.inputs, [DATA], "monday")
    run_until(sim, lambda: sim.operations[0].step is OperationStep.FINALIZING)
    assert sim.commit(requests.build_cancel(sim.inputs, first.operation.id))
    sim.settle()
    assert (sim.volume().node, sim.volume().epoch) == (A, 1)


def test_only_replicas_and_the_target_of_a_move_may_fetch_data() -> None:
    sim = cluster_with(2)
    sim.request(lambda now: requests.build_move(now, DATA, C))

    def allowed(*, is_final: bool) -> list[NodeId]:
        return [node for node in (B, C, D) if may_fetch_data(sim.state, A, node, sim.volume().ref, is_final=is_final)]

    assert (allowed(is_final=False), allowed(is_final=True)) == ([B, C], [])
    run_until(sim, lambda: sim.operations[0].step is OperationStep.FINALIZING)
    assert allowed(is_final=True) == [C]


def test_a_volume_is_not_replicated_until_its_service_has_started() -> None:
    sim = Simulation(1, replicas=(2,), is_scripted=True)
    sim.is_ready = False
    sim.commit(sim.state.volumes[DATA].build_update(is_initialized=False))

    sim.step(30)

    assert not any(copy.replicas for host in sim.hosts.values() for copy in host.disk.values())
    sim.is_ready = True
    sim.settle()


def test_a_replica_leaves_a_node_that_the_constraints_exclude_even_if_there_is_no_other() -> None:
    sim = Simulation(1, replicas=(2,), is_scripted=True)
    sim.settle()
    (holder,), stored = sim.volume().replica_nodes, sim.state.services[SERVICE]
    placement = Placement(constraints=(Constraint(attribute="node.hostname", value="a"),))

    sim.commit(stored.build_update(spec=stored.value.spec.model_copy(update={"placement": placement})))
    sim.step(30)

    assert sim.volume().replica_nodes == () and not sim.hosts[holder].copy(sim.volume().id).replicas
    assert "has nodes for only 1 of its 2 copies" in sim.problems[0]


@pytest.mark.parametrize(("replicas", "faults"), [((2, 2), []), ((2, 1), [FaultKind.CANNOT_FAIL_OVER])])
def test_a_group_that_could_not_fail_over_is_reported_beforehand(replicas: tuple[int], faults: list[FaultKind]) -> None:
    sim = Simulation(1, replicas=replicas, is_scripted=True)
    sim.settle()

    found = find_faults(sim.inputs, sim.volume(), usage=VolumeUsage(sim.state))

    assert [fault.kind for fault in found] == faults


def test_a_group_is_replicated_at_its_shortest_interval() -> None:
    sim = Simulation(1, replicas=(2, 2), is_scripted=True)
    sim.commit(
        sim.state.volumes[DATA].build_update(options=VolumeOptions(replicas=2, sync_interval_s=300, max_lag_s=900))
    )
    sim.settle()
    sim.step(100)

    sim.inject("power", A, 600)
    sim.step(90)

    assert sim.volume().node != A


def test_the_snapshots_of_a_group_are_restored_together() -> None:
    sim = Simulation(1, replicas=(1, 1), is_scripted=True)
    sim.settle()
    sim.request(lambda inputs: requests.build_snapshot(inputs, sim.names, "monday"))
    sim.settle()
    sim.step(5)

    restore = requests.build_snapshot_restore(sim.inputs, "data1", "monday").operation

    assert sorted(ref.name for ref in restore.volumes) == sim.names


def test_an_exception_about_one_operation_leaves_the_others_running(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = cluster_with(1)
    good = sim.request(lambda inputs: requests.build_move(inputs, DATA, C))
    assert good is not None
    sim.commit(build_write(good.model_copy(update={"id": "0-bad"}), None))
    decided, step = list[str](), build_write(good, None)

    def decide(operation: progress._Progress) -> Transaction:
        decided.append(operation._operation.id)
        if len(decided) == 1:
            raise ZeroDivisionError
        return step

    monkeypatch.setattr(progress._Progress, "decide", decide)
    decisions = progress.Decisions()
    progress.advance_operations(sim.inputs, decisions)

    assert (list(decisions.faults), decisions.transactions) == ([f"operation {decided[0]}"], [step])


def test_the_newest_replica_is_chosen_although_the_primary_s_clock_was_set_back() -> None:
    sim = cluster_with(3)
    sim.step(20)
    older, newer = sorted(sim.volume().replica_nodes)
    nodes = dict(sim.observed.nodes)
    for node, sequence, time in ((older, 7, sim.now), (newer, 8, sim.now - 3600)):
        report = nodes[node].volumes[ID].model_copy(update={"sync_sequence": sequence, "synced_at": time})
        nodes[node] = replace(nodes[node], volumes={ID: report})
    missing = nodes[A].volumes[ID].model_copy(update={"role": CopyRole.MISSING, "has_data": False})
    nodes[A] = replace(nodes[A], volumes={ID: missing})
    inputs = replace(sim.inputs, observed=replace(sim.observed, nodes=nodes))
    decisions = progress.Decisions()

    failover.start_failovers(inputs, decisions)

    (automatic,) = decisions.transactions
    started = sim.state.after(automatic)
    operation = started.operation_of(started.volumes[DATA].value)
    assert operation is not None and operation.target == newer
    assert requests.build_promote(inputs, DATA).operation.target == newer
