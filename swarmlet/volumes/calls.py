"""The client side of the RPCs on volumes. `server` has their handlers.

Data travels on bulk streams, which yield to Raft and gossip on the same connection. All calls raise `SwarmletError`.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any, TypeVar

from swarmlet._util.channel import Channel
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.frozen import FrozenModel, encode
from swarmlet.model.ids import NodeId
from swarmlet.model.volumes import VolumeOperation, VolumeRef
from swarmlet.volumes.storage.errors import TransferFailed
from swarmlet.volumes.storage.jobs import CHUNK_BYTES, JOB_TIMEOUT_S, QUICK_JOB_TIMEOUT_S
from swarmlet.volumes.storage.link import STALL_TIMEOUT_S, connect

T = TypeVar("T")
FETCH_DATA, FETCH_REPLICA, FETCH_SNAPSHOT = "volume.fetch-data", "volume.fetch-replica", "volume.fetch-snapshot"
UPLOAD, EXPORT, DELETE_SNAPSHOT = "volume.upload", "volume.export", "volume.delete-snapshot"
END_OF_UPLOAD = b""


class VolumeRequest(FrozenModel):
    """The request of every volume RPC."""

    ref: VolumeRef
    revision: int
    """The caller's store revision. The handler catches up to it before it checks the request."""
    name: str = ""
    """The name of the snapshot, or the id of the operation that an upload belongs to."""
    is_final: bool = False
    group: tuple[VolumeRef, ...] = ()
    """For a replica that names no snapshot: the other volumes to snapshot at the same instant."""


class VolumeCalls:
    """Calls on the copies of any node, including this one."""

    def __init__(self, consensus: Consensus, network: PeerNetwork) -> None:
        self._consensus, self._network = consensus, network

    async def upload(self, operation: VolumeOperation, chunks: AsyncIterable[bytes]) -> None:
        """Send a tar archive, plain or gzipped, into a committed restore from an upload. Only voters may call this.

        Returns once the target has extracted and synced it; the operation then commits by itself. If this raises, the
        operation fails.
        """

        async def send(channel: Channel) -> None:
            async for chunk in chunks:
                for start in range(0, len(chunk), CHUNK_BYTES):
                    await asyncio.wait_for(channel.send(chunk[start : start + CHUNK_BYTES]), QUICK_JOB_TIMEOUT_S)
            await asyncio.wait_for(channel.send(END_OF_UPLOAD), QUICK_JOB_TIMEOUT_S)
            await asyncio.wait_for(channel.receive(), JOB_TIMEOUT_S)

        try:
            await self._connect(operation.target, UPLOAD, self._encode(operation.volumes[0], operation.id), send)
        except (TimeoutError, EOFError):
            raise TransferFailed("the upload stalled or was cut: try again") from None

    def export(self, node: NodeId, ref: VolumeRef, snapshot: str) -> AsyncGenerator[bytes, None]:
        """Stream a snapshot as a tar archive. Only voters may call this. Use `contextlib.aclosing`."""
        return self._stream(node, EXPORT, self._encode(ref, snapshot))

    async def delete_snapshot(self, node: NodeId, ref: VolumeRef, snapshot: str) -> None:
        """Delete a snapshot, if it exists. Only voters may call this."""
        await self._network.call(node, DELETE_SNAPSHOT, self._encode(ref, snapshot), QUICK_JOB_TIMEOUT_S)

    def fetch_snapshot(self, node: NodeId, ref: VolumeRef, snapshot: str) -> AsyncGenerator[bytes, None]:
        """Stream the snapshot that this node is restoring."""
        return self._stream(node, FETCH_SNAPSHOT, self._encode(ref, snapshot))

    async def fetch(
        self, node: NodeId, method: str, ref: VolumeRef, receive: Callable[[Channel], Awaitable[T]], **fields: Any
    ) -> T:
        """Connect `receive` to the primary's `FETCH_DATA` or `FETCH_REPLICA` handler, with more request fields."""
        return await self._connect(node, method, self._encode(ref, **fields), receive)

    def _encode(self, ref: VolumeRef, name: str = "", **fields: Any) -> bytes:
        revision = self._consensus.replica.state.revision
        return encode(VolumeRequest(ref=ref, revision=revision, name=name, **fields))

    async def _connect(self, node: NodeId, method: str, body: bytes, work: Callable[[Channel], Awaitable[T]]) -> T:
        return await connect(partial(self._network.duplex, node, method, body), work)

    async def _stream(self, node: NodeId, method: str, body: bytes) -> AsyncGenerator[bytes, None]:
        async with aclosing(self._network.stream(node, method, body)) as chunks:
            while True:
                try:
                    async with asyncio.timeout(STALL_TIMEOUT_S):
                        chunk = await anext(chunks, None)
                except TimeoutError:
                    raise TransferFailed(f"the archive made no progress for {STALL_TIMEOUT_S:g} s") from None
                if chunk is None:
                    return
                yield chunk
