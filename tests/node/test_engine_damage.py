"""A damaged engine costs a task no restart, and stays reported until the node can run the image."""

import asyncio

import pytest

from swarmlet._util.waiting import ChangeSignal
from swarmlet.model.ids import NodeId
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.observed import Phase
from swarmlet.model.spec import RestartCondition, RestartPolicy
from swarmlet.node.image_upkeep import ImagePrepuller
from swarmlet.node.runtime.interface import EngineDamaged
from tests.network.network_builders import until
from tests.node.node_builders import a_task
from tests.node.test_loop import QUICK, a_node
from tests.workloads.controllers.controllers_builders import FakeCluster, a_stack
from tests.workloads.controllers.placement.test_nodes import with_facts
from tests.workloads.controllers.services.test_prepull import NEW, OLD, service

DAMAGE = "Its container was damaged."
TASK = a_task()
IMAGE_HASHES = (image_name_hash(TASK.template.image),)


async def test_task_that_never_restarts_runs_once_its_node_has_repaired_itself() -> None:
    template = TASK.template.model_copy(update={"restart": RestartPolicy(condition=RestartCondition.NEVER)})
    async with a_node() as node:
        node.runtime.damage = DAMAGE
        node.loop.set_desired_tasks([TASK.model_copy(update={"template": template})])
        await node.until(lambda: bool(node.loop.problems()))

        assert node.calls("ensure_image", "create", "start")[:6] == ["ensure_image", "create", "start"] * 2
        assert node.loop.damage.image_hashes == IMAGE_HASHES
        assert (node.status().message, node.status().is_engine_damaged) == (DAMAGE, True)
        assert node.loop.counters["engine_faults"] >= 3

        node.runtime.damage = ""
        status = await node.until_phase(Phase.RUNNING)

        assert (status.restarts, status.is_engine_damaged, status.message) == (0, False, "")
        assert not node.loop.problems()


async def test_report_outlasts_its_task_until_a_check_passes() -> None:
    async with a_node() as node:
        node.runtime.damage = DAMAGE
        node.loop.set_desired_tasks([TASK])
        await node.until(lambda: bool(node.loop.problems()))
        node.loop.set_desired_tasks([])
        await node.until(lambda: not node.loop.statuses())

        await node.loop.damage.recheck([("shop", TASK.template)])
        assert node.loop.damage.image_hashes == IMAGE_HASHES

        node.runtime.damage = ""
        await node.loop.damage.recheck([("shop", TASK.template)])
        assert not node.loop.problems()


async def test_pull_ahead_of_a_rollout_reports_the_node_and_no_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_arguments: object) -> str:
        raise EngineDamaged(DAMAGE)

    cluster = FakeCluster.of("n1")
    with_facts(cluster, "n1", prepulls={})
    for image in (OLD, NEW):
        cluster.deploy(a_stack(service(image)))
        cluster.settle()
    results: list[dict[str, str]] = []
    async with a_node() as node:
        prepuller = ImagePrepuller(node.loop.images, node.loop.damage, QUICK, results.append)
        with monkeypatch.context() as patch:
            patch.setattr(node.runtime, "ensure_image", fail)
            pulling = asyncio.create_task(prepuller.run(NodeId("n1"), lambda: cluster.state, ChangeSignal()))
            await until(lambda: node.loop.damage.image_hashes == (image_name_hash(NEW),))
        await until(lambda: bool(results))
        pulling.cancel()
        await asyncio.wait([pulling])

    assert results == [{image_name_hash(NEW): ""}]


async def test_report_ends_when_nothing_needs_the_image() -> None:
    async with a_node() as node:
        node.loop.damage.report(TASK.template.image, DAMAGE)

        await node.loop.damage.recheck([])

        assert not node.loop.problems()


async def test_adopted_task_on_a_damaged_engine_is_known_not_to_serve() -> None:
    async with a_node() as node:
        node.loop.set_desired_tasks([TASK])
        await node.until_phase(Phase.RUNNING)
    node.runtime.exit(TASK.id, None)
    node.runtime.damage = DAMAGE

    async with a_node(node.runtime) as rebooted:
        rebooted.loop.set_desired_tasks([TASK])
        await rebooted.until(lambda: bool(rebooted.loop.problems()))

        assert not any(status.is_unobserved for _, status in rebooted.published if status and status.is_engine_damaged)
