"""Nodes with real stores and connections capture a set at one instant, or not at all."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from swarmlet.cluster.transport import PeerNetwork
from swarmlet.features.volumes import snapshot_sets
from swarmlet.features.volumes.copying import ignore_progress
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.snapshot_sets import SnapshotSets
from swarmlet.features.volumes.storage import barrier
from swarmlet.features.volumes.storage.barrier import Stage
from swarmlet.features.volumes.storage.freezing import Work
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.ids import NodeId, StackName, VolumeId
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import OperationKind, SnapshotInfo, VolumeOperation
from tests.cluster.transport.transport_builders import ALICE, BOB, CAROL, a_cluster
from tests.features.volumes.storage.support import FIRST, copy_of, create, read_snapshot

pytestmark = pytest.mark.needs("rsync")
NODES = (ALICE, BOB, CAROL)
Hook = Callable[[], Awaitable[object]]


async def do_nothing() -> None:
    pass


async def hang() -> None:
    await asyncio.Event().wait()


class Node:
    """A node with one volume. It stands in for the volume's containers, and records when they were frozen."""

    def __init__(self, network: PeerNetwork, directory: Path) -> None:
        self.id = network.node_id
        self.store = VolumeStore(directory)
        consensus = SimpleNamespace(node_id=self.id, replica=SimpleNamespace(state=ClusterState()))
        self._sets = SnapshotSets(cast("Any", consensus), network, self.store, self)
        self.freezes: list[tuple[float, float]] = []
        self.before_ready: Hook = do_nothing
        self.before_freeze: Hook = do_nothing
        self.after_thaw: Hook = do_nothing

    async def flush(self, volumes: Collection[VolumeId]) -> str:
        return ""

    def is_idle(self, volume: VolumeId) -> bool:
        return False

    async def have_started(self, volume: VolumeId) -> bool:
        return True

    async def freeze(
        self, volumes: Collection[VolumeId], work: Work, limit_s: float, *, when_ready: Work | None = None
    ) -> None:
        await self.before_ready()
        assert when_ready is not None
        await when_ready()
        await self.before_freeze()
        began = time.monotonic()
        try:
            await work()
        finally:
            self.freezes.append((began, time.monotonic()))
        await self.after_thaw()

    async def write(self, rows: str) -> None:
        path = await self.store.mount_path(FIRST) / "rows"
        path.write_text(rows)
        os.utime(path, (0, 0))  # neither the size nor the time reveals the change

    async def capture(self, nodes: tuple[NodeId, ...] = NODES) -> None:
        operation = VolumeOperation(
            id=self.id,
            kind=OperationKind.SNAPSHOT,
            stack=StackName("shop"),
            volumes=(FIRST,),
            snapshot="nightly",
            set_id="set",
            set_nodes=nodes,
            started_at=0,
            step_since=0,
        )
        await self._sets.capture_operation(operation, ignore_progress)

    async def snapshots(self) -> tuple[SnapshotInfo, ...]:
        return (await copy_of(self.store)).snapshots


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[list[Node]]:
    async with a_cluster() as cluster:
        started = [Node(await cluster.start(node), tmp_path / node) for node in NODES]
        for node in started:
            await create(node.store)
            await node.write("0")
        yield started
        for node in started:
            await node.store.close()


async def capture_all(nodes: list[Node]) -> list[str]:
    """Make one attempt on each node, and return the errors."""
    results = await asyncio.gather(*(node.capture() for node in nodes), return_exceptions=True)
    assert all(result is None or isinstance(result, StorageError) for result in results), results
    return [str(result or "") for result in results]


def share_an_instant(nodes: list[Node]) -> bool:
    freezes = [node.freezes[-1] for node in nodes]
    return max(began for began, _ in freezes) < min(ended for _, ended in freezes)


@pytest.mark.parametrize("late", [0, 2])
async def test_all_writers_are_frozen_at_one_instant_although_a_node_freezes_late(nodes: list[Node], late: int) -> None:
    nodes[late].before_freeze = lambda: asyncio.sleep(0.7)

    assert await capture_all(nodes) == ["", "", ""]

    assert share_an_instant(nodes)
    assert len({await node.snapshots() for node in nodes}) == 1, "the name, the set and the time are the same"


@pytest.mark.parametrize("failing", [0, 1])
async def test_no_node_completes_an_attempt_that_fails_on_another(nodes: list[Node], failing: int) -> None:
    async def fail() -> None:
        nodes[failing].after_thaw = do_nothing
        raise StorageError("a task has started")

    nodes[failing].after_thaw = fail

    assert all("a task has started" in error for error in await capture_all(nodes))
    assert not any([await node.snapshots() for node in nodes])

    for node in nodes:
        await node.write("1")
    assert await capture_all(nodes) == ["", "", ""]
    assert [(await read_snapshot(node.store, "nightly"))["rows"] for node in nodes] == [b"1"] * 3


@pytest.mark.parametrize("restarted", [0, 1])
async def test_a_node_cannot_capture_again_after_the_others_have_completed(
    nodes: list[Node], restarted: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    await capture_all(nodes)
    await nodes[restarted].store.delete_snapshot(FIRST.id, "nightly")  # as if it had died before recording it
    monkeypatch.setattr(snapshot_sets, "BEGIN_TIMEOUT_S", 0.2)

    with pytest.raises(StorageError, match="did not begin"):
        await nodes[restarted].capture()

    assert not await nodes[restarted].snapshots()


async def test_a_node_that_is_not_ready_freezes_nobody(nodes: list[Node], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(barrier.STAGE_TIMEOUTS_S, Stage.READY, 0.3)
    nodes[1].before_ready = lambda: asyncio.sleep(0.6)

    errors = await capture_all(nodes)

    assert all(f"node {BOB} did not reach the stage 'ready'" in error for error in errors)
    assert not any(node.freezes for node in nodes)


@pytest.mark.parametrize("silent", [0, 1])
async def test_the_others_thaw_if_a_node_never_freezes(
    nodes: list[Node], silent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(barrier.STAGE_TIMEOUTS_S, Stage.FROZEN, 0.3)
    nodes[silent].before_freeze = hang
    hanging = asyncio.create_task(nodes[silent].capture())
    others = [node for node in nodes if node is not nodes[silent]]
    attempts = asyncio.create_task(capture_all(others))

    async with asyncio.timeout(10):
        while not all(node.freezes for node in others):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    hanging.cancel()

    assert all(await attempts)
    assert not any([await node.snapshots() for node in nodes])
    await asyncio.gather(hanging, return_exceptions=True)


async def test_a_node_follows_only_the_coordinator_of_its_operation(
    nodes: list[Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, bob, carol = nodes
    monkeypatch.setattr(snapshot_sets, "BEGIN_TIMEOUT_S", 0.3)

    results = await asyncio.gather(carol.capture((CAROL, BOB)), bob.capture((ALICE, BOB)), return_exceptions=True)

    assert all("did not begin" in str(result) for result in results)
    assert not bob.freezes
