"""A damaged engine costs a task no restart, and stays reported until the node can run the image."""

from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.observed import Phase
from swarmlet.model.spec import RestartCondition, RestartPolicy
from tests.node.node_builders import a_task
from tests.node.test_loop import a_node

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


async def test_report_ends_when_nothing_needs_the_image() -> None:
    async with a_node() as node:
        node.loop.damage.report(TASK.template.image, DAMAGE)

        await node.loop.damage.recheck([])

        assert not node.loop.problems()
