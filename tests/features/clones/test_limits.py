"""How copies share a node, and what the leader makes of the limits that nodes report."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from swarmlet.features.clones.lifecycle import advance_clones
from swarmlet.features.clones.limits import find_exceeded_limit
from swarmlet.features.volumes.core.confinement import QuotaUsage, divide_space, identify_copy, may_evict
from swarmlet.features.volumes.storage.helper.confinement import write_cgroup_limits
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.observed import ExceededLimit, LimitKind
from swarmlet.model.state import UnreadableObject
from swarmlet.model.volumes import is_short_of_space
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.features.clones.clone_builders import create_clone, deploy_to_clone, parse_compose
from tests.workloads.controllers.controllers_builders import FakeCluster

COPY = StackName("copy")
SIZES = st.integers(0, 100).map(lambda gib: gib << 30)


def a_cluster_with_a_clone() -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(parse_compose("shop", "services: {web: {image: web}}"))
    cluster.settle()
    create_clone(cluster)
    cluster.settle()
    return cluster


def report(cluster: FakeCluster, kind: LimitKind, copy_id: str = "", *, is_its_node: bool = True) -> ReconcileInput:
    """Let the leader act on one node's report, and return its inputs afterwards."""
    (own_node,) = {task.value.node for task in cluster.state.tasks.values() if task.value.service == "copy.web"}
    nodes = dict(cluster.observed.nodes)
    node = own_node if is_its_node else min(nodes.keys() - {own_node})
    limit = ExceededLimit(copy_id=copy_id or identify_copy(cluster.state, COPY), kind=kind)
    nodes[node] = replace(nodes[node], exceeded_limits={COPY: limit})
    observed = replace(cluster.observed, nodes=nodes)
    for _ in range(2):
        for transaction in advance_clones(ReconcileInput(cluster.state, observed, cluster.now)).transactions:
            assert cluster.commit(transaction)
    return ReconcileInput(cluster.state, observed, cluster.now)


def test_limit_outlasts_the_nodes_report() -> None:
    cluster = a_cluster_with_a_clone()
    inputs = replace(report(cluster, LimitKind.DISK), observed=cluster.observed)
    assert "reached its disk limit" in find_exceeded_limit(inputs, COPY)


def test_eviction_is_known_after_the_clone_has_gone() -> None:
    inputs = report(a_cluster_with_a_clone(), LimitKind.EVICTED)
    assert COPY not in inputs.state.clones
    assert "production needs the space" in find_exceeded_limit(inputs, COPY)


def test_report_about_an_earlier_clone_of_the_name_is_ignored() -> None:
    inputs = report(a_cluster_with_a_clone(), LimitKind.EVICTED, copy_id="earlier")
    assert COPY in inputs.state.stacks
    assert find_exceeded_limit(inputs, COPY) == ""


def test_node_cannot_evict_the_clone_of_another() -> None:
    assert COPY in report(a_cluster_with_a_clone(), LimitKind.EVICTED, is_its_node=False).state.stacks


def test_copy_is_not_evicted_while_an_unreadable_service_may_mount_its_volumes() -> None:
    state = a_cluster_with_a_clone().state
    assert may_evict(state, COPY, ())
    state.unreadable["services/heir.app"] = UnreadableObject("a newer release wrote it", ServiceId("heir.app"))
    assert not may_evict(state, COPY, ())


def test_production_cannot_take_a_name_that_nodes_would_evict() -> None:
    stack = parse_compose("restore-test--shop", "services: {web: {image: web}}")
    with pytest.raises(AdmissionError, match="reserved"):
        deploy_to_clone(FakeCluster.of("n1"), stack)


@given(st.lists(st.builds(QuotaUsage, SIZES, SIZES, SIZES), min_size=1, max_size=5), SIZES)
def test_room_that_copies_get_cannot_cost_a_snapshot(usages: list[QuotaUsage], free_bytes: int) -> None:
    limits = divide_space(usages, free_bytes, 1 << 40)

    room_bytes = sum(limits) - sum(usage.used_bytes for usage in usages)
    unwritten_bytes = sum(max(0, usage.used_bytes - usage.allocated_bytes) for usage in usages)
    assert room_bytes == 0 or not is_short_of_space(free_bytes - room_bytes - unwritten_bytes, 1 << 40)


def test_limits_are_written_to_a_cgroup_of_version_2(tmp_path: Path) -> None:
    expected = {"memory.max": "4096", "memory.swap.max": "0", "cpu.weight": "10", "io.weight": "1", "pids.max": "8192"}
    group = tmp_path / "parent/copies"
    group.mkdir(parents=True)
    (tmp_path / "cgroup.controllers").write_text("cpuset cpu io memory hugetlb pids\n")
    for name in expected:
        (group / name).touch()

    write_cgroup_limits(tmp_path, "parent/copies", 4096)

    assert {file.name: file.read_text() for file in group.iterdir()} == expected
    assert (group.parent / "cgroup.subtree_control").read_text() == "+cpu +io +memory +pids"
