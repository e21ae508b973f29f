"""The handlers of the RPCs on volumes.

Any member may call the `FETCH` methods, so each checks in committed state that an operation or a replica
assignment sends that volume to the caller. The other methods are for voters, which act for API users.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from functools import partial

from swarmlet._util.channel import Channel
from swarmlet._util.waiting import wait_for_event
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.features.volumes import calls
from swarmlet.features.volumes.calls import DatabaseVersion, SnapshotCost, VolumeRequest
from swarmlet.features.volumes.core.assignments import may_fetch_data, may_fetch_deploy_snapshot, may_fetch_snapshot
from swarmlet.features.volumes.errors import TransferFailed
from swarmlet.features.volumes.local_copies import LocalCopies
from swarmlet.features.volumes.rounds import RoundKeeper
from swarmlet.features.volumes.snapshots.space import SnapshotSpace
from swarmlet.features.volumes.storage.link import STALL_TIMEOUT_S
from swarmlet.model.ids import NodeId
from swarmlet.model.volume_claims import find_initializing_volumes
from swarmlet.model.volumes import RestoreSourceKind, VolumeRef

CATCH_UP_TIMEOUT_S = 10.0
VERSION_READER = "swarmlet.features.volumes.version_reader"


class VolumeServer:
    """Serves this node's copies to other nodes."""

    def __init__(
        self, consensus: Consensus, network: PeerNetwork, copies: LocalCopies, space: SnapshotSpace, rounds: RoundKeeper
    ) -> None:
        self._rounds = rounds
        self._space = space
        self._consensus = consensus
        self._copies = copies
        self._store = copies.context.store
        network.serve(calls.FETCH_DATA, self._send_data)
        network.serve(calls.FETCH_REPLICA, self._send_replica)
        network.serve(calls.FETCH_ROUND, self._send_round)
        network.serve(calls.FETCH_DEPLOY_SNAPSHOT, self._send_deploy_snapshot)
        network.serve(calls.FETCH_SNAPSHOT, self._send_snapshot)
        network.serve(calls.UPLOAD, self._receive_upload)
        network.serve(calls.EXPORT, self._export)
        network.serve(calls.DELETE_SNAPSHOT, self._delete_snapshot)
        network.serve(calls.ESTIMATE_SNAPSHOT, self._estimate_snapshot)
        network.serve(calls.CHECK_EMPTY, self._check_empty)
        network.serve(calls.COUNT_UNLOGGED_TABLES, self._count_unlogged_tables)
        network.serve(calls.READ_DATABASE_VERSION, self._read_database_version)

    async def _catch_up(self, request: VolumeRequest) -> None:
        """Wait until this node's state is at least as new as the caller's."""
        if not await wait_for_event(self._copies.is_current, CATCH_UP_TIMEOUT_S):
            raise TransferFailed("the node has just started and has not reached the leader yet")
        if self._consensus.replica.state.revision < request.revision:
            await self._consensus.read_barrier(CATCH_UP_TIMEOUT_S)

    async def _accept_fetch(self, caller: NodeId, request: VolumeRequest, channel: Channel) -> None:
        """Accept the channel if the cluster state sends all the requested volumes to the caller, or else raise."""
        await self._catch_up(request)
        state = self._consensus.replica.state
        node = self._consensus.node_id
        refs = (request.ref, *request.group)
        for ref in refs:
            if not may_fetch_data(state, node, caller, ref, is_final=request.is_final):
                raise _refusal(request, caller)
        await channel.accept()

    async def _send_data(self, caller: NodeId, request: VolumeRequest, channel: Channel) -> None:
        await self._accept_fetch(caller, request, channel)
        await self._store.send(request.ref, channel, is_final=request.is_final)

    async def _send_replica(self, caller: NodeId, request: VolumeRequest, channel: Channel) -> None:
        await self._accept_fetch(caller, request, channel)
        # The first request of a replication round names no snapshot, and gets new ones for the whole group. Older ones
        # are never reused, because the caller measures its lag from the time of its request.
        name = request.name or await self._take_sync_snapshots(caller, (request.ref, *request.group))
        await self._store.send_replica(request.ref, channel, caller, name)

    async def _send_round(self, caller: NodeId, request: VolumeRequest, channel: Channel) -> None:
        if request.ref not in request.group:
            raise _refusal(request, caller)
        await self._accept_fetch(caller, request, channel)
        with self._rounds.join(caller, request.name, request.ref, request.group) as round_:
            begin = partial(round_.begin, partial(self._take_sync_snapshots, caller, request.group))
            await self._store.send_round(request.ref, channel, caller, begin, round_)

    async def _send_deploy_snapshot(self, caller: NodeId, request: VolumeRequest, channel: Channel) -> None:
        await self._catch_up(request)
        state = self._consensus.replica.state
        if not may_fetch_deploy_snapshot(state, self._consensus.node_id, caller, request.ref, request.name):
            raise _refusal(request, caller)
        await channel.accept()
        await self._store.send_snapshot_to_replica(request.ref, channel, request.name)

    async def _take_sync_snapshots(self, caller: NodeId, refs: Sequence[VolumeRef]) -> str:
        """Snapshot the requested volumes at one instant for replication, and return the snapshots' name."""
        state = self._consensus.replica.state
        volumes = {ref: state.volumes[ref.name].value for ref in refs if ref.name in state.volumes}

        # A copy of a database that is still initializing cannot be recovered. A move may take one anyway, because it
        # ends with another copy after the database has stopped.
        operations = map(state.operation_of, volumes.values())
        is_move = any(operation and operation.target == caller for operation in operations)
        ids = [ref.id for ref in refs]
        if not is_move and find_initializing_volumes(state).intersection(ids):
            raise TransferFailed(f"the services of volume {refs[0].name} have not finished their first start")

        # The caller counts as a replica node even if it is only the target of a move.
        replica_nodes_by_ref = {ref: {caller, *volume.replica_nodes} for ref, volume in volumes.items()}
        freeze = partial(self._copies.context.runner.writers.freeze, ids)
        return await self._store.take_sync_snapshots(replica_nodes_by_ref, caller, freeze)

    async def _send_snapshot(self, caller: NodeId, request: VolumeRequest) -> AsyncGenerator[bytes, None]:
        await self._catch_up(request)
        state = self._consensus.replica.state
        node = self._consensus.node_id
        if not may_fetch_snapshot(state, node, caller, request.ref, request.name):
            raise _refusal(request, caller)
        async with aclosing(self._export(caller, request)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _export(self, _caller: NodeId, request: VolumeRequest) -> AsyncGenerator[bytes, None]:
        await self._catch_up(request)
        async with aclosing(self._store.export_tar(request.ref, request.name)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _delete_snapshot(self, _caller: NodeId, request: VolumeRequest) -> None:
        await self._catch_up(request)
        try:
            await self._store.delete_snapshot(request.ref.id, request.name)
        finally:
            self._copies.refresh(request.ref.id)

    async def _estimate_snapshot(self, _caller: NodeId, request: VolumeRequest) -> SnapshotCost:
        await self._catch_up(request)
        return await self._space.estimate((request.ref, *request.group))

    async def _check_empty(self, _caller: NodeId, request: VolumeRequest) -> calls.Emptiness:
        await self._catch_up(request)
        return calls.Emptiness(is_empty=await self._store.is_empty(request.ref))

    async def _count_unlogged_tables(self, _caller: NodeId, request: VolumeRequest) -> calls.UnloggedTables:
        await self._catch_up(request)
        return calls.UnloggedTables(count=await self._store.count_unlogged_tables(request.ref, request.name))

    async def _read_database_version(self, _caller: NodeId, request: VolumeRequest) -> DatabaseVersion:
        await self._catch_up(request)
        async with asyncio.timeout(calls.ESTIMATE_TIMEOUT_S), self._store.inspect(request.ref, VERSION_READER) as job:
            await job.write(request.name.encode())
            job.close_input()
            output = await job.read()
            await job.wait()
        return DatabaseVersion(major=output.decode())

    async def _receive_upload(self, _caller: NodeId, request: VolumeRequest, channel: Channel) -> None:
        await self._catch_up(request)
        self._copies.update()  # starts the volume's worker if the operation is new
        stored = self._consensus.replica.state.volume_operations.get(request.name)  # the name is the operation's id
        source = stored.value.restore_from if stored else None
        worker = self._copies.workers.get(request.ref.id)
        if not (source and source.kind is RestoreSourceKind.UPLOAD and worker):
            raise TransferFailed(f"operation {request.name} is not waiting for an upload on this node")
        await channel.accept()

        async def read_chunks() -> AsyncIterator[bytes]:
            while (chunk := await channel.receive()) != calls.END_OF_UPLOAD:
                yield chunk

        await worker.receive_upload(request.name, read_chunks())
        await asyncio.wait_for(channel.send(b"done"), STALL_TIMEOUT_S)


def _refusal(request: VolumeRequest, caller: NodeId) -> TransferFailed:
    return TransferFailed(f"no operation or replica assignment sends volume {request.ref.name} to node {caller}")
