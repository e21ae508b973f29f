"""Keeping a node's state current while its disk rejects writes.

Such a node can't acknowledge log entries, so it receives none. Instead it fetches the whole state from the leader
whenever there is a newer one, and so keeps running tasks, routing and serving reads. Once the disk works, the state
machine skips the entries that it already has.
"""

import asyncio

import structlog

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.state_transfer import StateTransfer
from swarmlet.errors import SwarmletError

PAUSE_S = 1.0
RATE_BYTES_S = 1024 * 1024
"""Limit on the average transfer rate, since encoding and decoding a large state loads both nodes."""

log = structlog.get_logger()


class StateRefresh:
    """The background task that polls the leader's state while the local disk has failed."""

    def __init__(self, consensus: Consensus, transfer: StateTransfer) -> None:
        self._consensus = consensus
        self._transfer = transfer

    async def run(self) -> None:
        """Refresh the state whenever this node can't participate in Raft, until cancelled."""
        consensus = self._consensus
        with subscribe_to_signals(consensus.role_changed) as changed:
            while True:
                changed.clear()
                if consensus.is_participating:
                    await changed.wait()
                else:
                    await self._refresh()
                    await asyncio.sleep(max(PAUSE_S, consensus.store.size_bytes / RATE_BYTES_S))

    async def _refresh(self) -> None:
        """Fetch and apply a newer state from the leader, giving up after a timeout."""
        consensus = self._consensus
        leader = consensus.leader_id
        if leader is None or leader == consensus.node_id:
            return
        try:
            store, index = await self._transfer.fetch(leader, consensus.applied_index + 1)
            consensus.machine.catch_up(store, index)
        except (SwarmletError, TimeoutError) as error:
            log.debug("state_not_refreshed", leader=leader, reason=str(error) or "timed out")
