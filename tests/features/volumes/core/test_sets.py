"""Sets of snapshots on the simulated cluster: two volumes on node `a`, and a third on node `b`."""

import pytest

from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.core.operations import find_set_operations
from swarmlet.features.volumes.core.progress import advance_jointly, is_prepared
from swarmlet.model.volumes import OperationStep, VolumeOperation
from tests.features.volumes.core.simulation import SPARE, STACK, Simulation
from tests.features.volumes.core.test_scenarios import DATA, ID, A, B, cluster_with, finish, run_until

NAMES = [DATA, "data1", SPARE]


@pytest.fixture
def sim() -> Simulation:
    sim = cluster_with(1, 1)
    finish(sim, sim.request(lambda now: requests.build_create(now, SPARE, STACK, node=B)))
    sim.step(5)
    return sim


def read_set(sim: Simulation) -> list[VolumeOperation]:
    return find_set_operations(sim.state, sim.operations[-1].set_id)


def prepare(sim: Simulation) -> None:
    assert [operation.target for operation in sim.request_set(NAMES, "nightly", is_joint=True)] == [A, B]
    assert not is_prepared(sim.inputs, read_set(sim))
    run_until(sim, lambda: is_prepared(sim.inputs, read_set(sim)))


def advance(sim: Simulation) -> None:
    run_until(sim, lambda: advance_jointly(sim.inputs, read_set(sim)))
    step = advance_jointly(sim.inputs, read_set(sim))
    assert step and sim.commit(step)


def list_holders(sim: Simulation) -> list[str]:
    copies = [(node, copy) for node, host in sim.hosts.items() for copy in host.disk.values()]
    return [node for node, copy in copies if "nightly" in copy.snapshots]


def test_the_controller_takes_a_set_without_stopping_a_task(sim: Simulation) -> None:
    tasks = set(sim.state.tasks)

    first, _ = sim.request_set(NAMES, "nightly")

    assert finish(sim, first).step is OperationStep.DONE
    assert list_holders(sim) == [A, A, B]
    assert set(sim.state.tasks) == tasks


def test_a_prepared_set_waits_through_a_restart_and_then_captures_the_latest_writes(sim: Simulation) -> None:
    prepare(sim)
    sim.step(300)
    sim.inject("kill", A, 5)
    sim.step(300)
    assert is_prepared(sim.inputs, read_set(sim)) and not list_holders(sim)
    latest_writes = sim.hosts[A].copy(ID).data

    advance(sim)
    advance(sim)

    assert {operation.step for operation in read_set(sim)} == {OperationStep.DONE}
    assert latest_writes and set(latest_writes) <= set(sim.hosts[A].copy(ID).snapshots["nightly"])


@pytest.mark.parametrize("is_captured", [False, True])
def test_cancelling_one_operation_cancels_the_set_and_leaves_nothing(sim: Simulation, is_captured: bool) -> None:
    prepare(sim)
    if is_captured:
        advance(sim)
        run_until(sim, lambda: len(list_holders(sim)) == len(NAMES))

    sim.commit(requests.build_cancel(sim.inputs, read_set(sim)[1].id))
    sim.settle()

    assert all(operation.is_cancelled for operation in read_set(sim))
    assert not list_holders(sim)


def test_a_set_fails_if_a_node_loses_its_capture_after_the_other_has_completed(sim: Simulation) -> None:
    prepare(sim)
    advance(sim)
    run_until(sim, lambda: len(list_holders(sim)) == len(NAMES))
    sim.hosts[B].copy(sim.volume(SPARE).id).snapshots.clear()
    sim.inject("kill", B, 2)

    sim.settle()

    assert all("did not begin" in operation.error for operation in read_set(sim))
    assert not list_holders(sim)


def test_restoring_one_volume_of_a_set_restores_only_its_placement_group(sim: Simulation) -> None:
    finish(sim, sim.request_set(NAMES, "nightly")[0])

    restore = requests.build_snapshot_restore(sim.inputs, DATA, "nightly").operation

    assert [ref.name for ref in restore.volumes] == [DATA, "data1"]
