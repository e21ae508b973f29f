"""Volume operations on three real agents, with real transfers. The agents run in this process and have no tasks."""

import asyncio
import io
import os
import subprocess
import tarfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from lab.ports import a_free_address
from swarmlet.agent.agent import Agent
from swarmlet.cluster.identity.bootstrap import FIRST_TOKEN, bootstrap_cluster
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import FETCH_DATA, VolumeCalls
from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.core.operations import NewOperation
from swarmlet.features.volumes.snapshots.estimates import estimate_snapshot
from swarmlet.main.agent_process import join_if_needed
from swarmlet.main.features import load_features
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.objects import Drain
from swarmlet.model.volumes import (
    CopyRole,
    OperationStep,
    RestoreSource,
    RestoreSourceKind,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeOptions,
)
from swarmlet.node.config import Config
from swarmlet.node.config.cluster_keys import extract_values
from swarmlet.node.config.loader import ConfigFile
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import has_role, is_available, is_lost

pytestmark = pytest.mark.cluster
NAME, STACK = "shop_data", StackName("shop")
DEADLINE_S = 60.0
CONFIG = """
name = "{name}"
address = "{address}"
data_dir = "{directory}/{name}"
api.listen = "{api}"
runtime.kind = "process"
volumes.pool_size = "256MiB"
scheduling.agent_grace = "5s"
scheduling.observation = 0.2
outbound.allow = ["127.0.0.1"]
"""


async def until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        await asyncio.sleep(0.02)


class Trio:
    """Three voters. Requests go through the third, which always runs."""

    def __init__(self, directory: Path, group: asyncio.TaskGroup) -> None:
        self._directory, self._group = directory, group
        self._configs: list[Config] = []
        self._running: dict[int, tuple[asyncio.Event, asyncio.Task[None]]] = {}
        self.agents: dict[int, Agent] = {}

    async def form(self) -> None:
        first, joining = a_free_address(), ""
        for index in range(3):
            address = a_free_address() if index else first
            text = CONFIG.format(name=f"node{index}", address=address, api=a_free_address(), directory=self._directory)
            self._configs.append(config := Config.parse(ConfigFile(self._directory / "node.toml", text + joining)))
            if index == 0:
                bootstrap = partial(bootstrap_cluster, config.data_dir, config.cluster, config.name, [FIRST_TOKEN])
                (token,) = await asyncio.to_thread(bootstrap, settings=extract_values(config))
                joining = f'join = ["{first}"]\njoin_token = "{token}"\n'
            await self.start(index)
        await until("all vote", lambda: len(self.inputs.voters) == 3)
        await until("all are up", lambda: all(is_available(self.inputs, self.node(index)) for index in range(3)))

    async def start(self, index: int) -> None:
        stop, config = asyncio.Event(), self._configs[index]

        async def run() -> None:
            await join_if_needed(config, stop)
            async with Agent.open(config, None, load_features()) as self.agents[index]:
                await self.agents[index].run(stop)

        self.agents.pop(index, None)
        self._running[index] = stop, self._group.create_task(run())
        await until(f"node{index} runs", lambda: index in self.agents)

    async def stop(self, index: int) -> None:
        stop, running = self._running[index]
        stop.set()
        await running

    @property
    def inputs(self) -> ReconcileInput:
        return self.agents[2].context.take_snapshot().reconcile_input

    @property
    def volume(self) -> Volume:
        return self.inputs.state.volumes[NAME].value

    def node(self, index: int) -> NodeId:
        return self.agents[index].cluster.node_id

    def data(self, index: int) -> Path:
        return self.home(index) / "data"

    def home(self, index: int) -> Path:
        return self.directory_of(index) / self.volume.id

    def directory_of(self, index: int) -> Path:
        return self._configs[index].volumes.dir

    def snapshots(self, index: int) -> list[str]:
        report = self.inputs.observed.copy_report(self.node(index), self.volume.id)
        return [info.name for info in report.snapshots] if report else []

    async def begin(self, request: NewOperation) -> VolumeOperation:
        assert (await self.agents[2].context.consensus.submit(request.transaction)).succeeded
        return request.operation

    async def finish(self, operation: VolumeOperation) -> VolumeOperation:
        stored = self.inputs.state.volume_operations
        await until(f"the {operation.kind} ends", lambda: stored[operation.id].value.is_finished)
        return stored[operation.id].value

    async def run(self, request: NewOperation, primary: int) -> None:
        await self.succeed(await self.begin(request), primary)

    async def succeed(self, operation: VolumeOperation, primary: int) -> None:
        finished = await self.finish(operation)
        assert (finished.step, finished.error) == (OperationStep.DONE, "")
        await self.wait_for_role(primary, CopyRole.PRIMARY)

    async def wait_for_role(self, index: int, role: CopyRole) -> None:
        await until(f"node{index} is {role}", lambda: has_role(self.inputs, self.node(index), self.volume, role))

    async def export(self, index: int, snapshot: str) -> bytes:
        async with aclosing(
            self.agents[2].context.get(VolumeCalls).export(self.node(index), self.volume.ref, snapshot)
        ) as chunks:
            archive = b"".join([chunk async for chunk in chunks])
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            rows = tar.extractfile("./rows")
            assert rows is not None
            return rows.read()


@asynccontextmanager
async def three_agents(directory: Path) -> AsyncIterator[Trio]:
    try:
        async with asyncio.TaskGroup() as group:
            trio = Trio(directory, group)
            await trio.form()
            yield trio
            for index in range(3):
                await trio.stop(index)
    finally:
        await asyncio.to_thread(unmount_pools, directory)


def unmount_pools(directory: Path) -> None:
    for pool in directory.glob("*-volumes/btrfs.pool"):
        subprocess.run(["umount", "--lazy", pool], check=False)


async def archive_of(rows: bytes, *, is_cut: bool = False) -> AsyncIterator[bytes]:
    buffer, entry = io.BytesIO(), tarfile.TarInfo("rows")
    entry.size, entry.uid, entry.gid = len(rows), os.getuid(), os.getgid()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        tar.addfile(entry, io.BytesIO(rows))
    yield buffer.getvalue()[: len(rows) // 2 if is_cut else None]


@pytest.mark.full
async def test_a_volume_is_imported_moved_snapshotted_restored_exported_and_deleted(tmp_path: Path) -> None:
    monday = os.urandom(3 << 20)
    async with three_agents(tmp_path) as trio:
        calls, upload = trio.agents[2].context.get(VolumeCalls), RestoreSource(kind=RestoreSourceKind.UPLOAD)

        # A failed import leaves no empty volume behind.
        operation = await trio.begin(requests.build_create(trio.inputs, NAME, STACK, node=trio.node(0), source=upload))
        with pytest.raises(SwarmletError, match="tar"):
            await calls.upload(operation, archive_of(monday, is_cut=True))
        assert (await trio.finish(operation)).error.startswith("on node0: ")
        assert NAME not in trio.inputs.state.volumes

        operation = await trio.begin(requests.build_create(trio.inputs, NAME, STACK, node=trio.node(0), source=upload))
        await calls.upload(operation, archive_of(monday))
        await trio.succeed(operation, primary=0)
        assert (trio.data(0) / "rows").read_bytes() == monday

        # Nothing sends the volume to this node, so it cannot read it.
        with pytest.raises(SwarmletError, match="no operation or replica assignment"):
            await calls.connect(trio.node(0), FETCH_DATA, trio.volume.ref, lambda link: link.receive(), is_final=False)

        await trio.run(requests.build_snapshot(trio.inputs, [NAME], "monday"), primary=0)
        (trio.data(0) / "rows").write_bytes(b"tuesday")
        await trio.run(requests.build_move(trio.inputs, NAME, trio.node(1)), primary=1)
        assert (trio.volume.epoch, (trio.data(1) / "rows").read_bytes()) == (2, b"tuesday")
        await until("the source is deleted", lambda: not trio.data(0).exists())

        # The snapshot has stayed on the first node.
        assert await trio.export(0, "monday") == monday
        await trio.run(requests.build_snapshot_restore(trio.inputs, NAME, "monday"), primary=1)
        assert (trio.data(1) / "rows").read_bytes() == monday
        assert await trio.export(1, "before-epoch-3") == b"tuesday"
        await calls.delete_snapshot(trio.node(1), trio.volume.ref, "before-epoch-3")
        await until("the snapshot is gone", lambda: not trio.snapshots(1))

        # A node that is away deletes its copy when it returns.
        away, present = trio.home(0), trio.home(1)
        await trio.stop(0)
        operation = await trio.begin(requests.build_delete(trio.inputs, NAME))
        assert (await trio.finish(operation)).step is OperationStep.DONE
        assert away.exists() and not present.exists()
        await trio.start(0)
        await until("the returned node has deleted its copy", lambda: not away.exists())
        assert not any(list(trio.directory_of(index).glob("*/marker.json")) for index in range(3))


async def replicate(trio: Trio) -> None:
    """Create a local volume on the first node, and have it converted and replicated to the second."""
    await trio.run(requests.build_create(trio.inputs, NAME, STACK, node=trio.node(0)), primary=0)
    (trio.data(0) / "rows").write_bytes(b"monday")
    options = VolumeOptions(replicas=2, sync_interval_s=1, max_lag_s=120, lease_s=10)
    await trio.agents[2].context.consensus.submit(trio.inputs.state.volumes[NAME].build_update(options=options))
    await trio.wait_for_role(1, CopyRole.REPLICA)
    assert trio.volume.volume_class is VolumeClass.BTRFS


@pytest.mark.skipif(os.geteuid() != 0, reason="btrfs needs root")
async def test_a_replicated_volume_moves_without_loss_and_keeps_what_a_failover_loses(tmp_path: Path) -> None:
    async with three_agents(tmp_path) as trio:
        await replicate(trio)
        (trio.data(0) / "rows").write_bytes(b"tuesday")
        await trio.run(requests.build_move(trio.inputs, NAME), primary=1)
        assert (trio.data(1) / "rows").read_bytes() == b"tuesday"
        await trio.wait_for_role(0, CopyRole.REPLICA)
        assert trio.snapshots(0) == ["before-epoch-2"]

        await trio.stop(1)
        (trio.data(1) / "rows").write_bytes(b"wednesday")
        await until("the primary is lost", lambda: is_lost(trio.inputs, trio.node(1), 0))
        await trio.run(requests.build_promote(trio.inputs, NAME), primary=0)
        assert (trio.data(0) / "rows").read_bytes() == b"tuesday"
        assert trio.volume.last_loss and trio.volume.last_loss.former_node == trio.node(1)

        await trio.start(1)
        await trio.wait_for_role(1, CopyRole.REPLICA)
        assert await trio.export(1, "diverged-epoch-3") == b"wednesday"


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="btrfs needs root")
async def test_the_snapshot_before_a_deployment_is_restored_after_its_node_is_lost(tmp_path: Path) -> None:
    snapshot = "before-deployment-2"
    async with three_agents(tmp_path) as trio:
        await replicate(trio)
        (trio.data(0) / "rows").write_bytes(b"before")
        await trio.run(requests.build_snapshot(trio.inputs, [NAME], snapshot, is_temporary=True), primary=0)
        (trio.data(0) / "rows").write_bytes(b"migrated")
        await until("the replica has the snapshot", lambda: snapshot in trio.snapshots(1))
        reports = [trio.inputs.observed.copy_report(trio.node(index), trio.volume.id) for index in (0, 1)]
        assert reports[0] and reports[1] and set(reports[1].snapshots) < set(reports[0].snapshots)

        await trio.stop(0)
        await until("the primary is lost", lambda: is_lost(trio.inputs, trio.node(0), 0))
        await trio.run(requests.build_promote(trio.inputs, NAME), primary=1)
        (trio.data(1) / "rows").write_bytes(b"after the failover")
        await trio.run(requests.build_snapshot_restore(trio.inputs, NAME, snapshot), primary=1)

        assert (trio.data(1) / "rows").read_bytes() == b"before"


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="btrfs needs root")
async def test_a_replicated_volume_fails_over_and_leaves_a_draining_node_by_itself(tmp_path: Path) -> None:
    async with three_agents(tmp_path) as trio:
        await replicate(trio)
        stopping_at = time.time()
        await trio.stop(0)
        await trio.wait_for_role(1, CopyRole.PRIMARY)
        assert trio.volume.last_loss and trio.volume.last_loss.since < stopping_at < trio.volume.last_loss.until

        node = trio.inputs.state.nodes[trio.node(1)]
        await trio.agents[2].context.consensus.submit(node.build_update(cordoned=True, drain=Drain(since=time.time())))
        await trio.wait_for_role(2, CopyRole.PRIMARY)
        assert (trio.data(2) / "rows").read_bytes() == b"monday"


@pytest.mark.full
@pytest.mark.root
async def test_old_snapshots_make_room_for_a_new_one_and_other_nodes_report_that(tmp_path: Path) -> None:
    mib, disk = 1 << 20, tmp_path / "node0-volumes"
    disk.mkdir()
    await asyncio.to_thread(subprocess.check_call, ["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", disk])
    try:
        async with three_agents(tmp_path) as trio:
            await trio.run(requests.build_create(trio.inputs, NAME, STACK, node=trio.node(0)), primary=0)

            async def take(number: int) -> VolumeOperation:
                request = requests.build_snapshot(trio.inputs, [NAME], f"before-deployment-{number}", is_temporary=True)
                return await trio.finish(await trio.begin(request))

            for number in (1, 2, 3):
                (trio.data(0) / "rows").write_bytes(bytes([number]) * 30 * mib)
                assert (await take(number)).error == ""
            # This leaves 70 MiB free, of which 32 MiB are the reserve.
            (trio.data(0) / "rows").write_bytes(b"4" * 40 * mib)

            [estimate] = await estimate_snapshot(trio.agents[2].context, [trio.volume])
            sizes = estimate.size_bytes or 0, estimate.copy_bytes, estimate.room_bytes
            assert estimate.has_room and [round(size / mib) for size in sizes] == [40, 40, 38 + 60]
            assert (await take(4)).error == ""

            def list_problems() -> tuple[str, ...]:
                return trio.inputs.observed.nodes[trio.node(0)].node_problems.messages

            await until("the loss is reported", lambda: "old snapshots of shop were deleted" in str(list_problems()))
            remaining = ["before-deployment-3", "before-deployment-4"]
            await until("twice the reserve is free", lambda: trio.snapshots(0) == remaining)

            # A snapshot that cannot fit costs no other one.
            (trio.data(0) / "rows").write_bytes(b"5" * 65 * mib)
            [estimate] = await estimate_snapshot(trio.agents[2].context, [trio.volume])
            assert not estimate.has_room
            assert "are kept for the services" in (await take(5)).error
            assert trio.snapshots(0) == remaining

            outdated = trio.volume.model_copy(update={"epoch": 7})
            [estimate] = await estimate_snapshot(trio.agents[2].context, [outdated])
            assert "does not fit a request for epoch 7" in estimate.error
    finally:
        await asyncio.to_thread(subprocess.check_call, ["umount", "--lazy", disk])
