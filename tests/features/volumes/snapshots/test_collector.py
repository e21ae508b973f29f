"""The deletion of snapshots, with a real node, workers and store."""

import asyncio
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple, cast

import pytest

from swarmlet._util.channel import run_with_background
from swarmlet.features.volumes import copy_worker, local_copies
from swarmlet.features.volumes.actions import ActionRunner
from swarmlet.features.volumes.confinement.reports import LimitReports
from swarmlet.features.volumes.confinement.space import CopySpace
from swarmlet.features.volumes.errors import NotEnoughSpace
from swarmlet.features.volumes.local_copies import LocalCopies
from swarmlet.features.volumes.snapshot_sets import SnapshotSets
from swarmlet.features.volumes.snapshots import collector, lifetimes
from swarmlet.features.volumes.snapshots.points import PointTaker
from swarmlet.features.volumes.snapshots.space import SnapshotSpace
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.deployments import Deployment, SavedData, SnapshotRef, TrafficWatch
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import Volume
from swarmlet.node.local_tasks import LocalTaskTable
from tests.cluster.in_process_nodes import Node, running_nodes, until
from tests.features.volumes.storage.support import FIRST, ID, LOCAL, SECOND, THIRD, copy_of, create
from tests.node.runtime.fake_runtime import FakeRuntime


class Host(NamedTuple):
    node: Node
    store: VolumeStore
    copies: LocalCopies

    async def list_names(self) -> list[str]:
        return [info.name for info in (await copy_of(self.store)).snapshots]


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    store = VolumeStore(tmp_path / "volumes")
    await create(store, LOCAL)
    try:
        async with running_nodes(tmp_path, 1) as cluster:
            node = await cluster.led()
            volume = Volume(
                name=FIRST.name,
                id=ID,
                stack="shop",
                node=node.id,
                created_at=0,
                is_provisioned=True,
                is_initialized=True,
            )
            await node.consensus.submit(build_write(volume, None))
            runner = cast("ActionRunner", None)  # the volume needs no action
            yield Host(node, store, LocalCopies(node.consensus, node.membership, store, runner, LocalTaskTable()))
    finally:
        await store.close()


async def test_leftovers_are_collected_without_cutting_a_download(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lifetimes, "EXPORT_KEPT_S", 0.01)
    monkeypatch.setattr(collector, "ROUND_S", 0.01)
    node, store, copies = host
    rows = b"r" * (4 << 20)
    ((await store.mount_path(FIRST)) / "rows").write_bytes(rows)
    for name in ("for-export-1", "for-backup-1", "for-clone-1", "export-20260301"):
        await store.take_snapshots([FIRST], SnapshotRequest(name))
    download = store.export_tar(FIRST, "for-export-1")
    first = await anext(download)
    points = PointTaker(node.consensus, node.network, copies, cast("SnapshotSets", None))

    def has_one_snapshot() -> bool:
        copy = copies.workers[ID].copy if ID in copies.workers else None
        return copy is not None and len(copy.snapshots) == 1

    collecting = collector.SnapshotCollector(node.consensus, copies, points).run()
    await asyncio.wait_for(run_with_background(until(has_one_snapshot), copies.run(), collecting), 30)

    assert await host.list_names() == ["export-20260301"]
    assert rows in first + b"".join([chunk async for chunk in download])


async def test_a_full_disk_loses_undone_data_but_not_that_of_a_person_s_restore(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, store, copies = host
    for ref in (SECOND, THIRD):
        await store.begin_incoming(ref, LOCAL, "restore")
        await store.finish_incoming(ID, "restore")
        await store.activate(ref)
    watch = TrafficWatch(step="confirmed", since=0)
    failed = Deployment(stack="shop", number=3, created_at=0, watch=watch, rolled_back_by=4)
    replaced = {FIRST.name: SnapshotRef(volume=ID, name="before-epoch-3")}
    restore = Deployment(stack="shop", number=4, created_at=0, data_at=1, snapshots=replaced)
    record = SavedData(stack="shop", id=restore.saved_data_id, stack_created=1, successor=restore, release=failed)
    await node.consensus.submit(build_write(record, None))
    full_disk = shutil.disk_usage(store.directory)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: full_disk)
    reports = LimitReports(lambda _limits: None)
    stack_copies = CopySpace(node.consensus, store, FakeRuntime(node_id=node.id), LocalTaskTable(), reports)
    assert await host.list_names() == ["before-epoch-2", "before-epoch-3"]

    await SnapshotSpace(node.consensus, copies, stack_copies).relieve(LOCAL)

    assert await host.list_names() == ["before-epoch-2"]


async def test_a_disk_s_space_and_inodes_are_reported_without_waiting_for_the_next_walk(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_copies, "SPACE_INTERVAL_S", 0.01)
    monkeypatch.setattr(copy_worker, "MEASURE_INTERVAL_S", 3600.0)
    monkeypatch.setattr(copy_worker, "URGENT_MEASURE_SHARE", 0.25)  # each change comes before a walk is allowed
    _, store, copies = host
    ((await store.mount_path(FIRST)) / "rows").touch()
    blocks, inodes = 1000 * 1000, 1000
    free = {"blocks": 900_000, "inodes": 900}

    def statvfs(_path: object) -> os.statvfs_result:
        counts = (blocks, free["blocks"], free["blocks"], inodes, free["inodes"], free["inodes"])
        return os.statvfs_result((4096, 4096, *counts, 0, 255))

    async def wait_for_report(**fields: int | None) -> None:
        def is_reported() -> bool:
            report = copies.workers[ID].report if ID in copies.workers else None
            return report is not None and report.model_dump(include=set(fields)) == fields

        await until(is_reported)

    async def fill_and_free() -> None:
        await wait_for_report(free_bytes=900_000 * 4096, free_inodes=None, is_empty=False)
        free["blocks"] = 0
        await wait_for_report(free_bytes=0)
        free.update(blocks=800_000, inodes=0)
        await wait_for_report(free_bytes=800_000 * 4096, free_inodes=0, file_count=2)
        with pytest.raises(NotEnoughSpace, match="inodes for only 0 more files"):
            await store.require_space(ID, LOCAL, 0)
        stack_copies = CopySpace(
            host.node.consensus,
            store,
            FakeRuntime(node_id=host.node.id),
            LocalTaskTable(),
            LimitReports(lambda _: None),
        )
        assert not (await SnapshotSpace(host.node.consensus, copies, stack_copies).estimate([FIRST])).has_room
        free["inodes"] = 900
        await wait_for_report(free_inodes=None)

    monkeypatch.setattr(os, "statvfs", statvfs)
    await asyncio.wait_for(run_with_background(fill_and_free(), copies.run()), 30)
