"""The limit on a node's concurrent full copies."""

import asyncio
from pathlib import Path
from typing import Any, cast

from swarmlet.features.volumes.actions import STACK_BULK_TRANSFERS_MAX, ActionRunner
from swarmlet.features.volumes.copying import ignore_progress
from swarmlet.features.volumes.core.assignments import Assignment
from swarmlet.features.volumes.core.copy_planner import Action, ActionKind
from swarmlet.features.volumes.restorers import Restorers
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import NodeId
from swarmlet.model.volumes import RestoreSource, RestoreSourceKind, Volume, VolumeOperation
from tests.features.volumes.storage.support import FIRST, copy_of, create


def assign(volume_id: str, **fields: Any) -> Assignment:
    volume = Volume(name=FIRST.name, id=volume_id, epoch=FIRST.epoch, stack="shop", node="n1", created_at=0)
    operation = VolumeOperation(id="op", stack="shop", volumes=(volume.ref,), started_at=0, step_since=0, **fields)
    return Assignment(NodeId("n1"), volume=volume, operation=operation)


async def test_a_deployment_s_snapshot_does_not_wait_for_slow_restores(tmp_path: Path) -> None:
    started = asyncio.Semaphore(0)

    async def restore_for_ever(*_: object) -> None:
        started.release()
        await asyncio.Event().wait()

    store = VolumeStore(tmp_path)
    restorers = Restorers()
    restorers.register(RestoreSourceKind.BACKUP, restore_for_ever)
    unused = cast("Any", None)
    runner = ActionRunner(store, unused, unused, unused, restorers, lambda _volume, transfer: transfer)
    await create(store)
    restores = []
    try:
        async with asyncio.timeout(20):
            for number in range(STACK_BULK_TRANSFERS_MAX):
                restore = assign(f"other{number}", kind="restore", restore_from=RestoreSource(kind="backup"))
                restores.append(asyncio.create_task(runner.run(Action(ActionKind.FILL), restore, ignore_progress)))
                await started.acquire()

            snapshot = assign(FIRST.id, kind="snapshot", snapshot="before-deployment-2", set_id="set", is_joint=True)
            await runner.run(Action(ActionKind.SNAPSHOT), snapshot, ignore_progress)

        assert (await copy_of(store)).partial_snapshots == ("before-deployment-2",)
    finally:
        for task in restores:
            task.cancel()
        await asyncio.gather(*restores, return_exceptions=True)
        await store.close()
