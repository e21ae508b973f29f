"""A damaged copy, or a host without loop devices, holds up neither production nor other copies."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from swarmlet.features.volumes.confinement.reports import LimitReports
from swarmlet.features.volumes.confinement.space import CopySpace
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.jobs import HelperClient
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import StackName
from swarmlet.node.local_tasks import LocalTaskTable
from tests.cluster.in_process_nodes import Node, running_nodes, until
from tests.features.volumes.storage.support import LOCAL, MIB, run, unmount
from tests.node.runtime.fake_runtime import FakeRuntime

pytestmark = pytest.mark.root

DAMAGED = StackName("restore-test--shop-1")
HEALTHY = StackName("restore-test--shop-2")
DISK_BYTES = 512 * MIB


@dataclass
class Host:
    node: Node
    store: VolumeStore

    def start_agent(self) -> CopySpace:
        runtime = FakeRuntime(node_id=self.node.id)
        runtime.name = "podman"
        return CopySpace(self.node.consensus, self.store, runtime, LocalTaskTable(), LimitReports(lambda _limits: None))


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    store = VolumeStore(tmp_path / "volumes")
    store.directory.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "volumes", store.directory)
    try:
        async with running_nodes(tmp_path, 1) as cluster:
            yield Host(await cluster.led(), store)
    finally:
        await store.close()
        unmount(store.directory)


async def test_copy_that_has_turned_read_only_fails_only_its_own_starts(host: Host) -> None:
    space = host.start_agent()
    run("mount", "-o", "remount,ro", host.store.disk.confined_path(await space.confine(DAMAGED)))

    healthy_path = host.store.disk.confined_path(await space.confine(HEALTHY))

    assert 0 < shutil.disk_usage(healthy_path).free < DISK_BYTES / 3
    with pytest.raises(StorageError, match="Read-only"):
        await space.confine(DAMAGED)


async def test_copy_that_cannot_be_mounted_never_starts_and_is_evicted(host: Host) -> None:
    mount_point = host.store.disk.confined_path(await host.start_agent().confine(DAMAGED))
    run("umount", mount_point)
    image = mount_point.with_name("disk.img")
    image.unlink()  # a mount namespace of another test may still hold the intact file system
    image.write_bytes(bytes(MIB))
    space = host.start_agent()
    for _ in range(2):
        with pytest.raises(StorageError, match="mount"):
            await space.confine(DAMAGED)
    assert space.problems() == []

    await space.relieve(LOCAL, DISK_BYTES)

    assert not image.exists()


async def test_unreadable_marker_keeps_the_copy_and_does_not_fail_production(host: Host) -> None:
    space = host.start_agent()
    mount_point = host.store.disk.confined_path(await space.confine(HEALTHY))
    (host.store.directory / "v1/marker.json").mkdir(parents=True)

    await space.relieve(LOCAL, DISK_BYTES)

    assert mount_point.is_mount()


async def test_production_with_enough_space_does_not_wait_for_a_stalled_copy(host: Host) -> None:
    space = host.start_agent()
    mount_point = host.store.disk.confined_path(await space.confine(DAMAGED))
    run("fsfreeze", "--freeze", mount_point)
    start = asyncio.create_task(space.confine(HEALTHY))  # stalls when it lowers the frozen copy's limit
    try:
        await until(lambda: len(list(host.store.directory.glob("stack.copies/*"))) == 2)

        await asyncio.wait_for(space.relieve(LOCAL, MIB), 10)

        assert not start.done()
    finally:
        run("fsfreeze", "--unfreeze", mount_point)
        await start


async def test_loop_control_without_a_driver_counts_as_no_loop_devices(tmp_path: Path) -> None:
    (tmp_path / "stack.copies/copy").mkdir(parents=True)
    # Major number 60 is reserved for experiments, so no driver answers.
    script = 'mount -t tmpfs dev /dev && mknod /dev/null c 1 3 && mknod /dev/loop-control c 60 0 && exec "$@"'
    helper = HelperClient(tmp_path, ("unshare", "--mount", "sh", "-c", script, "sh"))
    try:
        assert await helper.run("mount-confined", copy="copy", may_create=True) == "absent"
    finally:
        await helper.close()
