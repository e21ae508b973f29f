"""Connect the nodes of a set of snapshots, and capture this node's part. `storage/barrier.py` has the protocol.

The coordinator is the first of the set's nodes, and calls the others. For an operation, each node begins by itself,
and takes up only a call from the coordinator that the committed operation names. For a point in time, see
`snapshots/points.py`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from msgspec import Struct, field

from swarmlet._util.channel import Channel, run_with_background
from swarmlet._util.waiting import ChangeSignal, wait_for_event, wait_until
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import DuplexRpc, PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import CAPTURE_SET, SetRequest
from swarmlet.features.volumes.copying import Progress, ignore_progress
from swarmlet.features.volumes.errors import StorageError, TransferFailed
from swarmlet.features.volumes.storage.barrier import Barrier, Stage
from swarmlet.features.volumes.storage.link import Link, connect, open_link
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.features.volumes.writers import Writers
from swarmlet.model.ids import NodeId
from swarmlet.model.volumes import VolumeOperation, VolumeRef
from swarmlet.workloads.controllers.volumes.data_nodes import node_name

BEGIN_TIMEOUT_S = 20.0
"""How long a node waits for the others to begin an attempt."""
COPY_TIMEOUT_S = 1800.0
"""How long a node waits for the others to flush, copy or sync. The leader fails the set earlier if one is lost."""

Capture = Callable[[Barrier | None], Awaitable[None]]
"""Takes this node's part of a set. The barrier is None if the set has no other node."""


class _Call(Struct):
    """A coordinator's call, whose handler lends its channel to this node's operation."""

    channel: Channel
    is_taken: asyncio.Event = field(default_factory=asyncio.Event)
    is_returned: asyncio.Event = field(default_factory=asyncio.Event)
    has_ended: asyncio.Event = field(default_factory=asyncio.Event)


class SnapshotSets:
    """Takes this node's snapshots at the same instant as those of other nodes."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, store: VolumeStore, writers: Writers) -> None:
        self._consensus = consensus
        self._network = network
        self._store = store
        self._writers = writers
        self._calls: dict[tuple[NodeId, str], _Call] = {}
        """The calls that no operation has taken up yet, by caller and set id."""
        self._called = ChangeSignal()
        network.serve(CAPTURE_SET, self._hold_call)

    async def capture_operation(self, operation: VolumeOperation, progress: Progress) -> None:
        """Make one attempt to flush and capture an operation's volumes, together with the rest of its set."""

        async def capture(barrier: Barrier | None) -> None:
            warning = await self._writers.flush([ref.id for ref in operation.volumes])
            request = SnapshotRequest(operation.snapshot, operation.set_id, warning, barrier=barrier)
            await self.take_part(operation.volumes, request, progress)

        coordinator, *others = operation.set_nodes
        if coordinator == self._consensus.node_id:
            await self.coordinate(others, CAPTURE_SET, SetRequest(name=operation.set_id), capture, COPY_TIMEOUT_S)
        else:
            await self._follow_call(coordinator, operation.set_id, capture)

    async def take_part(
        self, refs: Sequence[VolumeRef], request: SnapshotRequest, progress: Progress = ignore_progress
    ) -> None:
        """Take the snapshots of this node's volumes, with their writers frozen."""
        when_ready = partial(request.barrier.wait, Stage.READY) if request.barrier else None
        freeze = partial(self._writers.freeze, [ref.id for ref in refs], when_ready=when_ready)
        idle_volumes = [ref.id for ref in refs if self._writers.is_idle(ref.id)]
        await self._store.take_snapshots(refs, request._replace(idle_volumes=idle_volumes), freeze, progress)

    async def coordinate(
        self,
        others: Sequence[NodeId],
        rpc: DuplexRpc[SetRequest],
        request: SetRequest,
        capture: Capture,
        timeout_s: float,
    ) -> None:
        """Call the set's other nodes, and run this node's part as their coordinator."""
        links = dict[str, Link]()
        barrier = Barrier(links, is_coordinator=True)

        async def bridge(node: NodeId, channel: Channel) -> None:
            try:
                await self._network.duplex(node, rpc, request, channel)
            except SwarmletError as error:
                if not barrier.is_complete:
                    raise TransferFailed(f"node {self._name(node)} does not take part: {error}") from None

        async def call_nodes(nodes: Sequence[NodeId]) -> None:
            if not nodes:
                await capture(barrier if others else None)
            elif error := await connect(partial(bridge, nodes[0]), partial(use_channel, nodes)):
                raise error

        async def use_channel(nodes: Sequence[NodeId], channel: Channel) -> StorageError | None:
            try:
                async with open_link(channel, timeout_s) as link:
                    links[self._name(nodes[0])] = link
                    await call_nodes(nodes[1:])
            except StorageError as error:
                return error  # raising it here would cut the link before the other node has read the cause
            return None

        await call_nodes(others)

    async def follow(self, coordinator: NodeId, channel: Channel, capture: Capture, timeout_s: float) -> None:
        """Run this node's part on an accepted call of the coordinator."""
        async with open_link(channel, timeout_s) as link:
            links: Mapping[str, Link] = {self._name(coordinator): link}
            await capture(Barrier(links, is_coordinator=False))

    async def _follow_call(self, coordinator: NodeId, set_id: str, capture: Capture) -> None:
        """Wait for the coordinator's call, and run this node's part until it is done or the call ends too early."""
        key = coordinator, set_id
        try:
            async with asyncio.timeout(BEGIN_TIMEOUT_S):
                await wait_until(lambda: key in self._calls, self._called)
        except TimeoutError:
            raise TransferFailed(f"node {self._name(coordinator)} did not begin its part of the snapshot") from None

        call = self._calls.pop(key)
        call.is_taken.set()

        async def watch_call(barrier: Barrier | None) -> None:
            await call.has_ended.wait()
            if not (barrier and barrier.is_complete):
                raise TransferFailed(f"node {self._name(coordinator)} has left the snapshot")

        async def capture_while_called(barrier: Barrier | None) -> None:
            async def run_capture() -> None:
                await capture(barrier)

            await run_with_background(run_capture(), watch_call(barrier))

        try:
            await self.follow(coordinator, call.channel, capture_while_called, COPY_TIMEOUT_S)
        finally:
            call.is_returned.set()

    async def _hold_call(self, caller: NodeId, request: SetRequest, channel: Channel) -> None:
        """Keep a call open while this node's operation uses it. A call that no operation expects has no effect."""
        key = caller, request.name
        call = _Call(channel)
        await channel.accept()
        self._calls[key] = call
        self._called.notify()
        try:
            if not await wait_for_event(call.is_taken, BEGIN_TIMEOUT_S):
                raise TransferFailed("it did not begin its part of the snapshot")
            await call.is_returned.wait()  # every wait of the operation has a deadline
        finally:
            call.has_ended.set()
            if self._calls.get(key) is call:
                del self._calls[key]

    def _name(self, node: NodeId) -> str:
        return node_name(self._consensus.replica.state, node)
