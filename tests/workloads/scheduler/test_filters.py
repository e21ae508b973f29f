"""Scheduler filters reject nodes, with readable reasons, by their attributes, settings and existing tasks."""

import pytest

from swarmlet.model.ids import ServiceId
from swarmlet.model.service.placement import Placement, Taint, TaintEffect, Toleration
from swarmlet.model.spec import ALL_DEVICES
from swarmlet.workloads.scheduler import (
    ClusterCapacity,
    ClusterTopology,
    PlacementRequest,
    SchedulerNode,
    SuccessfulPlacement,
    Unplaceable,
)
from tests.workloads.scheduler.scheduler_builders import (
    a_constraint,
    a_node,
    a_request,
    an_affinity,
    an_anti_affinity,
    place,
    refusal,
)

GPU = Taint(key="gpu", value="yes")
NO_EXECUTE = Taint(key="gpu", effect=TaintEffect.NO_EXECUTE)
ZONE = "node.labels.zone"


def wants(*constraints: str, **more: object) -> PlacementRequest:
    return a_request(
        placement=Placement(constraints=tuple(a_constraint(constraint) for constraint in constraints), **more)
    )


def why(request: PlacementRequest, node: SchedulerNode, *others: SchedulerNode) -> str:
    """Return the rejection reason for `node`, or an empty string if the task can be placed."""
    answer = place(request, [node, *others])
    return answer.reasons.get(node.id, "") if isinstance(answer, Unplaceable) else ""


@pytest.mark.parametrize(
    ("request_", "reason"),
    [
        (wants("node.labels.disk==ssd"), ""),
        (wants("node.labels.disk==SSD"), ""),
        (wants("node.labels.disk!=ssd"), "node.labels.disk!=ssd is not satisfied: it is ssd"),
        (wants("node.labels.rack==a"), "node.labels.rack==a is not satisfied: it has no such label"),
        (wants("node.labels.rack!=a"), ""),
        (wants("node.hostname==n1", "node.id==n1", "node.platform.os==linux"), ""),
        (wants("node.hostname==n2"), "node.hostname==n2 is not satisfied: it is n1"),
        (wants("node.platform.arch==x86_64"), ""),
        (wants("node.platform.arch==aarch64"), "node.platform.arch==aarch64 is not satisfied: it is amd64"),
        (wants("node.role==manager"), "node.role==manager is not satisfied: it is worker"),
        (wants(platform="linux/amd64"), ""),
        (wants(platform="linux"), ""),
        (wants(architectures=("amd64", "arm64")), ""),
        (wants(architectures=("arm64",)), "is linux/amd64, which the image is not built for"),
        (wants(architectures=()), "is linux/amd64, which the image is not built for"),
        (wants(platform="linux/arm64/v8"), "is linux/amd64, not linux/arm64/v8"),
        (wants(platform="windows/amd64"), "is linux/amd64, not windows/amd64"),
    ],
)
def test_constraints_and_platform_filter_nodes_with_a_reason(request_: PlacementRequest, reason: str) -> None:
    assert why(request_, a_node("n1", labels={"disk": "ssd"}, role="worker")) == reason


@pytest.mark.parametrize(
    ("taint", "toleration", "tolerated"),
    [
        (GPU, None, False),
        (GPU, Toleration(), True),
        (GPU, Toleration(key="gpu"), True),
        (GPU, Toleration(key="gpu", value="yes"), True),
        (GPU, Toleration(key="gpu", value="no"), False),
        (GPU, Toleration(key="disk"), False),
        (GPU, Toleration(key="gpu", effect=TaintEffect.NO_EXECUTE), False),
        (NO_EXECUTE, Toleration(key="gpu", effect=TaintEffect.NO_EXECUTE), True),
        (NO_EXECUTE, Toleration(effect=TaintEffect.NO_SCHEDULE), False),
    ],
)
def test_taint_rejects_tasks_that_do_not_tolerate_it(
    taint: Taint, toleration: Toleration | None, tolerated: bool
) -> None:
    request = a_request(placement=Placement(tolerations=(toleration,) if toleration else ()))

    reason = why(request, a_node("n1", taints=(taint,)))

    assert reason == ("" if tolerated else f"has the taint {taint}, which is not tolerated")


def test_a_cordoned_node_gets_nothing_but_global_services_tasks() -> None:
    node = a_node("n1", cordoned=True)

    assert why(a_request(), node) == "is cordoned"
    assert why(a_request(is_global=True), node) == ""


def test_full_disk_accepts_only_global_tasks_and_tasks_with_data_there() -> None:
    node = a_node("n1", disk_failed=True)

    assert why(a_request(), node).startswith("has a disk that is not writable")
    assert why(a_request(is_global=True), node) == ""
    assert why(a_request(data_nodes=frozenset({node.id})), node) == ""


def test_devices_are_counted() -> None:
    node = a_node("n1", devices={"gpu": 2})
    node.update_reservations(a_request("ml.train", devices={"gpu": 1}))

    assert why(a_request(devices={"gpu": 1}), node) == ""
    assert why(a_request(devices={"gpu": 2}), node) == "needs 2 × gpu, 1 of 2 free"
    assert why(a_request(devices={"fpga": 1}), node) == "has no fpga"


def test_request_for_all_devices_needs_and_blocks_every_device() -> None:
    node, everything = a_node("n1", devices={"gpu": 2}), a_request("ml.train", devices={"gpu": ALL_DEVICES})

    assert why(everything, node) == ""
    assert why(everything, a_node("n2")) == "has no gpu"
    node.update_reservations(everything)
    assert why(a_request(devices={"gpu": 1}), node) == "needs 1 × gpu, 0 of 2 free"
    assert why(everything, node) == "needs all × gpu, 0 of 2 free"
    node.update_reservations(everything, -1)
    node.update_reservations(a_request(devices={"gpu": 1}))
    assert why(everything, node) == "needs all × gpu, 1 of 2 free"


def test_host_port_is_exclusive_until_its_task_is_gone() -> None:
    node, holder = a_node("n1"), a_request("dns.app", host_ports=(53,))
    node.update_reservations(holder, leaving=True)

    assert why(a_request(host_ports=(53, 80)), node) == "port 53 is in use on the node"
    node.update_reservations(holder, -1, leaving=True)
    assert why(a_request(host_ports=(53, 80)), node) == ""


def test_a_node_gets_no_more_tasks_of_a_service_than_its_limit() -> None:
    node, limited = a_node("n1"), a_request(placement=Placement(per_node_max=1))
    node.update_reservations(limited, leaving=True)
    assert why(limited, node) == "", "one that is about to be replaced does not hold up its successor"

    node.update_reservations(limited)

    assert why(limited, node) == "has 1 of its tasks, and the limit per node is 1"


def test_required_affinity_places_a_task_with_the_other_service() -> None:
    lone, mate, near = a_node("n1"), a_node("n2", labels={"zone": "a"}), a_node("n3", labels={"zone": "a"})
    mate.update_reservations(a_request("web.db"))

    assert why(a_request(placement=Placement(affinities=(an_affinity("web.db"),))), lone, near) == (
        "no task of web.db is there"
    )
    by_zone = a_request(placement=Placement(affinities=(an_affinity("web.db", ZONE),)))
    assert place(by_zone, [lone, mate, near]) == SuccessfulPlacement(near.id, by_zone)
    mate.update_reservations(a_request("web.db"), -1)
    assert why(by_zone, lone, mate, near) == f"no task of web.db is where {ZONE} is not set"


def test_anti_affinity_is_symmetric() -> None:
    shy, other = (
        a_request("web.shy", placement=Placement(affinities=(an_anti_affinity("web.db"),))),
        a_request("web.db"),
    )
    first, second = a_node("n1"), a_node("n2")
    first.update_reservations(other)
    second.update_reservations(shy)

    assert why(shy, first) == "a task of web.db is there"
    assert why(other, second) == "a task with an anti-affinity to it is there"


def test_anti_affinity_applies_per_zone_and_within_a_service() -> None:
    ledger = ClusterCapacity([a_node(f"n{i}", labels={"zone": "ab"[i % 2]}) for i in range(4)])
    alone = a_request(placement=Placement(affinities=(an_anti_affinity("web.app", ZONE),)))

    placed = [ledger.place(alone) for _ in range(3)]

    assert [isinstance(placement, SuccessfulPlacement) for placement in placed] == [True, True, False]
    assert "a task of web.app is where node.labels.zone is a" in str(placed[2])


def test_task_without_requirements_passes_the_filters() -> None:
    nodes = ClusterTopology([a_node("n1")])
    capacity = ClusterCapacity(nodes.nodes.values())

    assert refusal(capacity, a_node("n1").id, a_request()) is None


def test_only_the_own_stack_s_failed_pull_rejects_a_node() -> None:
    node = a_node("n1", failed_pulls=frozenset({("shop", "hash")}))

    assert why(PlacementRequest(ServiceId("shop.db"), image="hash"), node) == "could not pull the image"
    assert why(PlacementRequest(ServiceId("bank.db"), image="hash"), node) == ""
