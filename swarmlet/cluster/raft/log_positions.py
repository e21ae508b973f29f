"""Querying the leader for each member's Raft replication progress."""

from collections.abc import Mapping

import msgpack
from msgspec import Struct

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.core.replication import PeerProgress
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.model.ids import NodeId

LOG_POSITIONS = "raft.positions"
TIMEOUT_S = 1.0
"""Short, since this only feeds status output, which is better prompt than complete."""


class LogPositions(Struct, frozen=True):
    """The replication progress of all Raft members, as the leader sees it."""

    last_index: int
    """The last index of the leader's log."""
    of: Mapping[NodeId, PeerProgress]


class ReplicationProgressRpc:
    """The client and server of the RPC that returns replication progress."""

    def __init__(self, consensus: Consensus, network: PeerNetwork) -> None:
        self._consensus, self._network = consensus, network
        network.on_call(LOG_POSITIONS, self._on_call)

    async def fetch(self) -> LogPositions | None:
        """Fetch the replication progress from the leader, or return None if no leader responds."""
        leader = self._consensus.leader_id
        if leader is None:
            return None
        try:
            response = await self._network.call(leader, LOG_POSITIONS, b"", TIMEOUT_S)
        except CallFailed:
            return None
        last_index, rows = msgpack.unpackb(response)
        if not rows:
            return None  # no longer the leader
        return LogPositions(last_index, {NodeId(node): PeerProgress(*position) for node, *position in rows})

    async def _on_call(self, _sender: NodeId, _body: bytes) -> bytes:
        raft = self._consensus.raft
        rows = [
            (node, progress.match_index, progress.recently_active)
            for node, progress in raft.replication_progress().items()
        ]
        if self._consensus.is_leader:
            rows.append((self._consensus.node_id, raft.last_index, True))
        return msgpack.packb((raft.last_index, rows))
