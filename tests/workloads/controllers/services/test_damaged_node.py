"""A node whose engine cannot run an image loses the tasks that can move, and fails no rollout."""

from functools import partial

import pytest
from msgspec.structs import replace

from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.observed import NodeProblems
from swarmlet.model.revisions import RolloutState
from swarmlet.model.service.rollout import RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.spec import ServiceMode, ServiceSpec
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack
from tests.workloads.controllers.placement.test_nodes import with_facts
from tests.workloads.controllers.services.test_prepull import NEW, OLD, images

N1 = NodeId("n1")
LONG_S = 3 * RolloutPolicy().deadline_s


def a_release(image: str, order: UpdateOrder, mode: ServiceMode = ServiceMode.REPLICATED) -> ServiceSpec:
    spec = a_service(replicas=2, mode=mode, rollout=RolloutPolicy(update=UpdatePolicy(order=order)))
    return spec.model_copy(update={"template": spec.template.model_copy(update={"image": image})})


def set_damaged_images(cluster: FakeCluster, *names: str) -> None:
    problems = NodeProblems(damaged_images=tuple(map(image_name_hash, names)))
    cluster.nodes[N1] = replace(cluster.nodes[N1], node_problems=problems)


def settle_for_long(cluster: FakeCluster) -> None:
    cluster.settle()
    cluster.now += LONG_S
    cluster.settle()


@pytest.mark.parametrize("order", [UpdateOrder.START_FIRST, UpdateOrder.STOP_FIRST])
def test_release_goes_to_the_other_nodes(order: UpdateOrder) -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(a_release(OLD, order)))
    cluster.settle()
    with_facts(cluster, "n1", prepulls={})
    set_damaged_images(cluster, NEW)

    cluster.deploy(a_stack(a_release(NEW, order)))
    settle_for_long(cluster)

    assert [(task.node, task.template.image) for task in cluster.running()] == [("n2", NEW)] * 2


def test_task_leaves_a_node_that_turns_out_to_be_damaged() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_stack(a_release(NEW, UpdateOrder.START_FIRST)))
    cluster.reconcile()
    cluster.reconcile()
    assert {task.node for task in cluster.running()} == {"n1", "n2"}

    set_damaged_images(cluster, NEW)
    cluster.settle()

    assert [task.node for task in cluster.running()] == ["n2", "n2"]


@pytest.mark.parametrize("order", [UpdateOrder.START_FIRST, UpdateOrder.STOP_FIRST])
@pytest.mark.parametrize("mode", [ServiceMode.GLOBAL, ServiceMode.REPLICATED])
def test_task_that_cannot_move_waits_for_the_repair(order: UpdateOrder, mode: ServiceMode) -> None:
    release = partial(a_release, order=order, mode=mode)
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_stack(release(OLD)))
    cluster.settle()
    with_facts(cluster, "n1", prepulls={})
    set_damaged_images(cluster, NEW)

    cluster.deploy(a_stack(release(NEW)))
    settle_for_long(cluster)
    assert OLD in images(cluster)
    assert cluster.state.services[APP].value.spec.template.image == NEW

    set_damaged_images(cluster)
    with_facts(cluster, "n1", prepulls={image_name_hash(NEW): ""})
    cluster.settle()
    assert set(images(cluster)) == {NEW}
    assert cluster.state.rollouts[APP].value.state is RolloutState.DONE


def test_outage_on_a_damaged_node_ends_with_the_previous_release_at_the_deadline() -> None:
    cluster = FakeCluster.of("n1")
    release = partial(a_release, order=UpdateOrder.STOP_FIRST, mode=ServiceMode.GLOBAL)
    cluster.deploy(a_stack(release(OLD)))
    cluster.settle()
    set_damaged_images(cluster, NEW)

    cluster.deploy(a_stack(release(NEW)))
    settle_for_long(cluster)

    assert images(cluster) == [OLD]
