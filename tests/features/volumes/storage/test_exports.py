"""The temporary snapshots of exports, with a real worker and store."""

import asyncio
from typing import cast

import pytest

from swarmlet._util.channel import run_with_background
from swarmlet.features.volumes import copy_worker
from swarmlet.features.volumes.actions import ActionRunner
from swarmlet.features.volumes.core.assignments import Assignment
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.volumes import Volume
from tests.features.volumes.storage.support import FIRST, ID, LOCAL, copy_of, create


async def test_an_export_s_snapshot_expires_without_cutting_its_download(
    store: VolumeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copy_worker, "EXPORT_KEPT_S", 0.01)
    await create(store, LOCAL)
    rows = b"r" * (4 << 20)
    ((await store.mount_path(FIRST)) / "rows").write_bytes(rows)
    for name in ("for-export-1", "export-20260301"):
        await store.take_snapshots([FIRST], SnapshotRequest(name))
    download = store.export_tar(FIRST, "for-export-1")
    first = await anext(download)
    volume = Volume(name=FIRST.name, id=ID, stack="shop", node="a", created_at=0, is_provisioned=True)
    context = copy_worker.WorkerContext(
        store, cast("ActionRunner", None), lambda _id, _report: None, lambda _id: None, lambda _id: True
    )
    worker = copy_worker.CopyWorker(ID, Assignment(volume.node, volume), context)

    async def wait_for_expiry() -> None:
        while worker.copy is None or len(worker.copy.snapshots) > 1:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    await asyncio.wait_for(run_with_background(wait_for_expiry(), worker.run()), 30)

    assert [info.name for info in (await copy_of(store)).snapshots] == ["export-20260301"]
    assert rows in first + b"".join([chunk async for chunk in download])
