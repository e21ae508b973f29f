"""A new kind of exclusively allocated resource needs only a new filter and allocator."""

from collections.abc import Iterable
from functools import partial

import pytest

from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Phase
from swarmlet.model.service.placement import OS
from swarmlet.workloads.controllers.placement import allocations
from swarmlet.workloads.scheduler import ClusterCapacity, ClusterTopology, PlacementRequest, SchedulerNode
from swarmlet.workloads.scheduler.nodes import AllocatedDevices
from swarmlet.workloads.scheduler.placement import RULES
from swarmlet.workloads.scheduler.rules import NodeFilter, SchedulerRules
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template

POOL = ("10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5")


def address_left(request: PlacementRequest, cluster: ClusterTopology) -> Iterable[NodeFilter]:
    """Yield a filter that rejects all nodes once the shared address pool is exhausted."""
    yield NodeFilter(lambda node: None if _free(cluster) else "there is no address left", topology_key=OS)


def an_address(request: PlacementRequest, node: SchedulerNode, cluster: ClusterTopology) -> AllocatedDevices:
    return {"address": (_free(cluster)[0],)}


def _free(cluster: ClusterTopology) -> list[str]:
    return [
        address
        for address in POOL
        if not any(node.is_device_in_use("address", address) for node in cluster.nodes.values())
    ]


def test_custom_allocator_gives_each_task_a_unique_address(monkeypatch: pytest.MonkeyPatch) -> None:
    filters = (*RULES.filters, address_left)
    rules = SchedulerRules(filters, RULES.scores, (*RULES.allocators, an_address))
    monkeypatch.setattr(allocations, "ClusterCapacity", partial(ClusterCapacity, rules=rules))
    cluster, given, unplaceable = FakeCluster.of("n1", "n2"), set[str](), set[str]()

    for version in ("1", "2"):
        cluster.deploy(a_stack(a_service(replicas=4, template=a_template(version))))
        for _ in range(100):
            problem = cluster.reconcile().problems.get(APP)
            unplaceable |= {group.reason for group in problem.unplaceable} if problem else set()
            there = [task for task in cluster.tasks() if _is_there(cluster, task)]
            now = {address for task in there for address in task.devices["address"]}
            assert len(now) == len(there), "each has its own"
            given |= now
            cluster.nodes_act()
            cluster.now += 1

    assert [task.template.image for task in cluster.ready()] == ["web:2"] * 4
    assert given == set(POOL), "what the old ones left was given again"
    assert unplaceable == {"address-left"}, "more would have been replaced at a time"


def _is_there(cluster: FakeCluster, task: Task) -> bool:
    status = cluster.status(task)
    return task.desired is DesiredTaskState.RUN or (status is not None and status.phase is not Phase.STOPPED)
