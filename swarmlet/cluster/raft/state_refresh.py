"""Keeps a peer's copy of the state up to date while its disk takes no writes.

Such a peer has no part in the log: what it can't write down it may not acknowledge, so it is told no more. It asks the
leader for the whole state, whenever there is a newer one, and so goes on to start and stop its tasks, to route and to
answer. When its disk works again the log tells it the same once more, which the state machine passes over.
"""

import asyncio

import structlog

from swarmlet._util.waiting import listening
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.state_transfer import StateTransfer
from swarmlet.errors import SwarmletError

PAUSE_S = 1.0
RATE_BYTES_S = 1024 * 1024
"""On average: packing and reading a large state takes its time on both sides."""

log = structlog.get_logger()


class StateRefresh:
    def __init__(self, consensus: Consensus, transfer: StateTransfer) -> None:
        self._consensus, self._transfer = consensus, transfer

    async def run(self) -> None:
        """Until cancelled."""
        consensus = self._consensus
        with listening(consensus.role_changed) as changed:
            while True:
                changed.clear()
                if consensus.takes_part:
                    await changed.wait()
                else:
                    await self._refresh()
                    await asyncio.sleep(max(PAUSE_S, consensus.store.size_bytes / RATE_BYTES_S))

    async def _refresh(self) -> None:
        """Returns when there is a newer state, or none after a while."""
        consensus = self._consensus
        leader = consensus.leader_id
        if leader is None or leader == consensus.node_id:
            return
        try:
            consensus.machine.catch_up(*await self._transfer.fetch(leader, consensus.applied_index + 1))
        except (SwarmletError, TimeoutError) as error:
            log.debug("state_not_refreshed", leader=leader, reason=str(error) or "no answer in time")
