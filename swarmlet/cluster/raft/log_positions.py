"""Querying the leader for each member's Raft replication progress."""

from collections.abc import Mapping

from msgspec import Struct

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.core.replication import PeerProgress
from swarmlet.cluster.transport import EMPTY, CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.model.ids import NodeId


class LogPositions(Struct, frozen=True):
    """The replication progress of all Raft members, as the leader sees it."""

    last_index: int
    """The last index of the leader's log."""
    of: Mapping[NodeId, PeerProgress]
    """The progress of each member. Empty if the responding node is no longer the leader."""


# The timeout is short, because the result only feeds status output, where a quick answer matters more than a complete
# one.
LOG_POSITIONS = Rpc("raft.positions", EMPTY, LogPositions, TrustLevel.MEMBER, timeout_s=1.0)


class ReplicationProgressRpc:
    """The client and server of the RPC that returns replication progress."""

    def __init__(self, consensus: Consensus, network: PeerNetwork) -> None:
        self._consensus = consensus
        self._network = network
        network.serve(LOG_POSITIONS, self._on_call)

    async def fetch(self) -> LogPositions | None:
        """Fetch the replication progress from the leader, or return None if no leader responds."""
        leader = self._consensus.leader_id
        if leader is None:
            return None
        try:
            positions = await self._network.call(leader, LOG_POSITIONS, None)
        except CallFailed:
            return None
        return positions if positions.of else None  # empty if the node has lost its leadership meanwhile

    async def _on_call(self, _sender: NodeId, _request: None) -> LogPositions:
        raft = self._consensus.raft
        progress = dict(raft.replication_progress())
        if self._consensus.is_leader:
            progress[self._consensus.node_id] = PeerProgress(raft.last_index, recently_active=True)
        return LogPositions(raft.last_index, progress)
