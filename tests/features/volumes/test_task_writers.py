"""The warning of a flush that fails."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.task_writers import VolumeWriters
from swarmlet.model.ids import VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import ContainerId, ContainerState
from swarmlet.node.settings import NodeSettings
from swarmlet.node.tasks.state import DesiredLocalTask, LocalTaskState

DATA = VolumeId("data")


async def flush_failing(image: str, desired: DesiredLocalTask, exit_code: int) -> str:
    """Flush a container whose secrets are gone, and which exits a moment later."""
    template = TaskTemplate(image=image, mounts=[{"kind": "volume", "source": "shop_data", "target": "/data"}])
    volumes = {"/data": {"name": "shop_data", "id": DATA, "epoch": 1}}
    fields = {"service": "shop.db", "revision": "r1", "slot": 1, "node": "n1", "created_at": 0}
    state = LocalTaskState(cast("Any", "t1"), NodeSettings(), absent=True)
    state.task = Task(id="t1", template=template, volumes=volumes, **fields)
    state.desired, state.container, state.container_state = desired, ContainerId("c1"), ContainerState.RUNNING

    def end() -> None:
        state.container_state, state.exit_code = ContainerState.EXITED, exit_code

    async def provide_template(_task: Task) -> TaskTemplate:
        asyncio.get_running_loop().call_soon(end)
        raise SwarmletError("its environment is not available")

    hooks = SimpleNamespace(provide_template=provide_template, redact=lambda text, _task: text)
    tasks = LocalTaskTable()
    tasks.is_listed = True
    tasks.runners[state.task_id] = cast("Any", SimpleNamespace(task_state=state, hooks=hooks))
    return await VolumeWriters(tasks, cast("Any", None), cast("Any", None)).flush([DATA])


@pytest.mark.parametrize(("image", "exit_code"), [("redis:8", 0), ("shop-worker", 137)])
async def test_a_task_that_is_being_removed_has_not_failed_to_save(image: str, exit_code: int) -> None:
    assert await flush_failing(image, DesiredLocalTask.GONE, exit_code) == ""


async def test_a_database_that_is_killed_during_its_removal_may_lack_data() -> None:
    warning = await flush_failing("redis:8", DesiredLocalTask.GONE, 137)

    assert warning == "it may lack data of shop.db (it was killed before it had shut down)"


async def test_a_database_that_should_run_and_cannot_be_flushed_may_lack_data() -> None:
    warning = await flush_failing("redis:8", DesiredLocalTask.RUN, 0)

    assert warning == "it may lack data of shop.db (its environment is not available)"
