"""The client side of the RPCs on volumes. `server` has their handlers.

Data travels on bulk streams, which yield to Raft and gossip on the same connection. All calls raise `SwarmletError`.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from pydantic import Field

from swarmlet._util.channel import Channel
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import EMPTY, DuplexRpc, PeerNetwork, Rpc, StreamRpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.errors import TransferFailed
from swarmlet.features.volumes.storage.jobs import CHUNK_BYTES, JOB_TIMEOUT_S, QUICK_JOB_TIMEOUT_S
from swarmlet.features.volumes.storage.link import STALL_TIMEOUT_S, connect
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId
from swarmlet.model.volumes import VolumeOperation, VolumeRef

T = TypeVar("T")
END_OF_UPLOAD = b""
ESTIMATE_TIMEOUT_S = 20.0


class VolumeRequest(FrozenModel):
    """The request of every volume RPC."""

    ref: VolumeRef
    revision: int
    """The caller's store revision. The handler catches up to it before it checks the request."""
    name: str = ""
    """The name of the snapshot, the id of the operation that an upload belongs to, or a path in the volume."""
    is_final: bool = False
    """Whether this is the last pass of a move, after the volume's tasks have stopped."""
    group: tuple[VolumeRef, ...] = ()
    """The other volumes of a snapshot: one to estimate, or a new one that a replica asks for (`name` is empty)."""


class SetRequest(FrozenModel):
    """A coordinator's call to another node of a set of snapshots."""

    name: str
    """The id of the set, or the stack of a point in time."""
    volumes: tuple[VolumeRef, ...] = ()
    """For a point in time: its volumes on all nodes."""


class ConfirmRequest(FrozenModel):
    """The request to confirm the writes so far to some volumes of one primary."""

    volumes: tuple[VolumeRef, ...]
    revision: int
    """The caller's store revision."""
    age_s: float = Field(allow_inf_nan=False)
    """How long ago the first of those writes may have happened."""


class SyncChange(FrozenModel):
    """A primary's request to record other replicas as in sync."""

    ref: VolumeRef
    generation: int
    """The `sync_generation` that it replaces."""
    nodes: tuple[NodeId, ...]


class SyncRequest(FrozenModel):
    """The changes of one node, which the leader commits together."""

    changes: tuple[SyncChange, ...]


class SnapshotCost(FrozenModel):
    """A node's answer to `ESTIMATE_SNAPSHOT`. `SnapshotEstimate` describes the fields."""

    size_bytes: int | None = Field(ge=0, lt=1 << 63)
    copy_bytes: int = Field(ge=0, lt=1 << 63)
    room_bytes: int = Field(ge=0, lt=1 << 63)
    has_room: bool
    duration_s: float = Field(ge=0, allow_inf_nan=False)


class DatabaseVersion(FrozenModel):
    """A node's answer to `READ_DATABASE_VERSION`."""

    major: str = Field(pattern=r"^([0-9]{1,3}(\.[0-9])?)?$")
    """Empty if the directory has no PostgreSQL database."""


class Emptiness(FrozenModel):
    """A node's answer to `CHECK_EMPTY`."""

    is_empty: bool


class UnloggedTables(FrozenModel):
    """A node's answer to `COUNT_UNLOGGED_TABLES`."""

    count: int = Field(ge=0, lt=1 << 63)


# A member may fetch a volume only if an operation or a replica assignment sends it there.
FETCH_DATA = DuplexRpc("volume.fetch-data", VolumeRequest, TrustLevel.MEMBER)
FETCH_REPLICA = DuplexRpc("volume.fetch-replica", VolumeRequest, TrustLevel.MEMBER)
FETCH_ROUND = DuplexRpc("volume.fetch-round", VolumeRequest, TrustLevel.MEMBER)
"""Waits for the next round of a gated group. `name` is the same for all volumes of that round, which `group` lists."""
FETCH_DEPLOY_SNAPSHOT = DuplexRpc("volume.fetch-deploy-snapshot", VolumeRequest, TrustLevel.MEMBER)
FETCH_SNAPSHOT = StreamRpc("volume.fetch-snapshot", VolumeRequest, bytes, TrustLevel.MEMBER, STALL_TIMEOUT_S)
# A node follows these only if its committed state makes the caller the coordinator of that set.
CAPTURE_SET = DuplexRpc("volume.capture-set", SetRequest, TrustLevel.MEMBER)
TAKE_POINT = DuplexRpc("volume.take-point", SetRequest, TrustLevel.MEMBER)
# Any node may be where a request enters. The leader accepts changes only from a volume's primary.
CONFIRM_WRITES = Rpc("volume.confirm-writes", ConfirmRequest, EMPTY, TrustLevel.MEMBER, timeout_s=25.0)
RECORD_SYNC = Rpc("volume.record-sync", SyncRequest, EMPTY, TrustLevel.MEMBER, timeout_s=5.0)
# Voters call these for API users.
UPLOAD = DuplexRpc("volume.upload", VolumeRequest, TrustLevel.VOTER)
EXPORT = StreamRpc("volume.export", VolumeRequest, bytes, TrustLevel.VOTER, STALL_TIMEOUT_S)
DELETE_SNAPSHOT = Rpc("volume.delete-snapshot", VolumeRequest, EMPTY, TrustLevel.VOTER, QUICK_JOB_TIMEOUT_S)
ESTIMATE_SNAPSHOT = Rpc("volume.estimate-snapshot", VolumeRequest, SnapshotCost, TrustLevel.VOTER, ESTIMATE_TIMEOUT_S)
CHECK_EMPTY = Rpc("volume.check-empty", VolumeRequest, Emptiness, TrustLevel.VOTER, ESTIMATE_TIMEOUT_S)
COUNT_UNLOGGED_TABLES = Rpc(
    "volume.count-unlogged-tables", VolumeRequest, UnloggedTables, TrustLevel.VOTER, ESTIMATE_TIMEOUT_S
)
READ_DATABASE_VERSION = Rpc(
    "volume.read-database-version", VolumeRequest, DatabaseVersion, TrustLevel.VOTER, ESTIMATE_TIMEOUT_S
)


class VolumeCalls:
    """Calls on the copies of any node, including this one."""

    def __init__(self, consensus: Consensus, network: PeerNetwork) -> None:
        self._consensus = consensus
        self._network = network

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
            # The target replies once it has extracted and synced the archive.
            await asyncio.wait_for(channel.receive(), JOB_TIMEOUT_S)

        try:
            await self.connect(operation.target, UPLOAD, operation.volumes[0], send, name=operation.id)
        except (TimeoutError, EOFError):
            raise TransferFailed("the upload stalled or was cut: try again") from None

    def export(self, node: NodeId, ref: VolumeRef, snapshot: str) -> AsyncGenerator[bytes, None]:
        """Stream a snapshot as a tar archive. Only voters may call this. Use `contextlib.aclosing`."""
        return self._network.stream(node, EXPORT, self._build_request(ref, snapshot))

    async def delete_snapshot(self, node: NodeId, ref: VolumeRef, snapshot: str) -> None:
        """Delete a snapshot, if it exists. Only voters may call this."""
        await self._network.call(node, DELETE_SNAPSHOT, self._build_request(ref, snapshot))

    async def estimate_snapshot(self, node: NodeId, refs: Sequence[VolumeRef]) -> SnapshotCost:
        """Measure the cost of a snapshot of volumes on their node. Only voters may call this."""
        request = self._build_request(refs[0], group=tuple(refs[1:]))
        return await self._network.call(node, ESTIMATE_SNAPSHOT, request)

    async def is_empty(self, node: NodeId, ref: VolumeRef) -> bool:
        """Return whether a volume has no file or directory now. Only voters may call this."""
        answer = await self._network.call(node, CHECK_EMPTY, self._build_request(ref))
        return answer.is_empty

    async def count_unlogged_tables(self, node: NodeId, ref: VolumeRef, snapshot: str) -> int | None:
        """Return how many tables a start on a snapshot would empty; None if its node cannot tell. For voters only."""
        try:
            answer = await self._network.call(node, COUNT_UNLOGGED_TABLES, self._build_request(ref, snapshot))
        except SwarmletError:  # a node of an older release lacks this call
            return None
        return answer.count

    async def read_database_version(self, node: NodeId, ref: VolumeRef, directory: str) -> str:
        """Return the major version of the PostgreSQL files in a volume's directory, or "". For voters only."""
        version = await self._network.call(node, READ_DATABASE_VERSION, self._build_request(ref, directory))
        return version.major

    def fetch_snapshot(self, node: NodeId, ref: VolumeRef, snapshot: str) -> AsyncGenerator[bytes, None]:
        """Stream the snapshot that this node is restoring."""
        return self._network.stream(node, FETCH_SNAPSHOT, self._build_request(ref, snapshot))

    async def connect(
        self,
        node: NodeId,
        rpc: DuplexRpc[VolumeRequest],
        ref: VolumeRef,
        work: Callable[[Channel], Awaitable[T]],
        **fields: Any,
    ) -> T:
        """Connect `work` to a node's handler of a transfer, with more request fields."""
        return await connect(partial(self._network.duplex, node, rpc, self._build_request(ref, **fields)), work)

    def _build_request(self, ref: VolumeRef, name: str = "", **fields: Any) -> VolumeRequest:
        return VolumeRequest(ref=ref, revision=self._consensus.replica.state.revision, name=name, **fields)
