"""Backups on nodes survive the loss of nodes, or `status` says that they may not."""

from itertools import combinations

import pytest

from swarmlet.features.backup_records.problems import describe_problems
from swarmlet.features.backup_records.records import list_complete_sets, list_stack_records, records_of
from swarmlet.features.backups.core.listings import Location, merge_listings
from swarmlet.features.backups.core.requests import build_backup_restore
from swarmlet.features.backups.core.results import RunResult, build_result
from swarmlet.model.backups import BackupPolicy
from swarmlet.model.ids import NodeId
from swarmlet.model.service.placement import HOSTNAME, Constraint, Placement
from swarmlet.model.transaction import build_write
from swarmlet.workloads.admission import AdmissionError
from tests.features.backups.support import (
    DATA,
    HOOK,
    A,
    B,
    C,
    D,
    a_backup,
    add_volume,
    change_service,
    cluster_with,
    end_tests,
    finish_deploy,
    lead,
    problems,
    record,
    report,
    start_run,
)
from tests.features.volumes.core.simulation import STACK, Simulation


def cluster_of(nodes: str) -> Simulation:
    sim = cluster_with(HOOK)
    finish_deploy(sim)
    for node in sim.state.nodes.keys() - set(nodes):
        sim.commit(sim.state.nodes[node].build_delete())
    return sim


def weak_redundancy(sim: Simulation) -> str:
    return " ".join(line for line in describe_problems(sim.state, sim.now) if "may not survive" in line)


@pytest.mark.parametrize(
    ("nodes", "data_nodes", "copy_count"),
    [("ab", "a", 2), ("ab", "ab", 2), ("abc", "a", 2), ("abc", "ab", 3), ("abc", "abc", 3), ("abcd", "abc", 3)],
)
def test_a_complete_set_survives_with_the_fewest_copies(nodes: str, data_nodes: str, copy_count: int) -> None:
    sim = cluster_with(BackupPolicy())
    for node in data_nodes[1:]:
        add_volume(sim, f"on{node}", NodeId(node))
    for node in sim.state.nodes.keys() - set(nodes):
        sim.commit(sim.state.nodes[NodeId(node)].build_delete())
        del sim.hosts[NodeId(node)]

    report(sim, start_run(sim))

    (backup_set,) = list_complete_sets(list_stack_records(sim.state, STACK), STACK)
    losses = [set(pair) for pair in combinations(nodes, 2) if set(pair) & set(data_nodes)]
    for lost in losses if len(nodes) > 2 else map(set, nodes):
        assert all(set(backup.nodes) - lost for backup in backup_set.backups.values()), lost
    assert {len(backup.nodes) for backup in backup_set.backups.values()} == {copy_count}
    assert weak_redundancy(sim) == ""


def test_constraints_that_leave_two_nodes_are_reported_without_an_alert_or_further_backups() -> None:
    sim = cluster_with(HOOK)
    finish_deploy(sim)
    constraints = tuple(Constraint(attribute=HOSTNAME, value=node, equal=False) for node in (C, D))
    change_service(sim, placement=Placement(constraints=constraints))

    report(sim, start_run(sim))

    assert "the node with its data and one other" in weak_redundancy(sim)
    assert (problems(sim), lead(sim).run) == ("", None)


def test_a_third_node_gets_a_copy_at_once() -> None:
    sim = cluster_with(HOOK)
    finish_deploy(sim)
    third = sim.state.nodes[C].value
    for node in (C, D):
        sim.commit(sim.state.nodes[node].build_delete())
    report(sim, start_run(sim))
    assert lead(sim).run is None

    sim.commit(build_write(third, None))

    run = lead(sim).run
    assert run is not None and run.repository_nodes == (B, C)


def test_the_removal_of_a_node_with_a_copy_starts_a_backup() -> None:
    sim = cluster_of("abcd")
    report(sim, start_run(sim))

    sim.commit(sim.state.nodes[B].build_delete())

    assert "the loss of one node" in weak_redundancy(sim)
    run = lead(sim).run
    assert run is not None and run.repository_nodes == (C, D)


def test_a_failed_copy_keeps_the_backup_and_is_reported_but_not_repeated_at_once() -> None:
    sim = cluster_of("abc")
    run = start_run(sim)
    backup = a_backup("", 0, copies={B: "1" * 8, D: "2" * 8})  # the run has not assigned `d`
    result = RunResult(run=run.id, backups={DATA: backup}, copy_errors={DATA: "on c: the disk is full"})

    transaction = build_result(sim.state, A, result, sim.now)
    assert transaction is not None and sim.commit(transaction)
    lead(sim)
    end_tests(sim)

    assert [backup.nodes for backup in lead(sim).backups] == [[B]] and record(sim).run is None
    assert "lacks a copy: on c: the disk is full" in problems(sim)


def test_a_backup_is_restored_while_any_copy_is_available() -> None:
    sim = cluster_of("abcd")
    report(sim, start_run(sim))
    sim.inject("power", B, 600)
    sim.step(60)
    assert build_backup_restore(sim.inputs, DATA, "latest")

    sim.commit(sim.state.nodes[C].build_delete())

    with pytest.raises(AdmissionError, match="only on nodes that are not available"):
        build_backup_restore(sim.inputs, DATA, "latest")


def test_a_backup_is_missing_only_once_all_its_copies_are_and_returns_with_any() -> None:
    sim = cluster_of("abc")
    report(sim, run := start_run(sim))
    on_b, on_c = (Location(DATA, "default", node) for node in (B, C))
    copy_on_c = record(sim).backups[0].model_copy(update={"copies": {C: run.id}})

    (degraded,) = merge_listings([record(sim)], {on_b: []})
    (lost,) = merge_listings([degraded], {on_c: []})
    (unchecked,) = merge_listings([lost], {})
    (returned,) = merge_listings([unchecked], {on_c: [copy_on_c]})

    assert (degraded.backups[0].nodes, degraded.missing) == ([C], ())
    assert (lost.missing, unchecked.missing, returned.missing) == ((run.id,), (run.id,), ())
    sim.commit(build_write(degraded, records_of(sim.state)[DATA]))
    assert lead(sim).run is not None
