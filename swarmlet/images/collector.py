"""The leader's loop that deletes the records of unused images. `catalog.garbage` decides which."""

import asyncio
import time
from math import inf

import structlog

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.errors import SwarmletError
from swarmlet.images.catalog.garbage import SHORT_RETENTION, Retention, find_garbage
from swarmlet.model.observed import Liveness

CHECK_INTERVAL_S = 60.0
"""How often the leader looks for disk pressure, and retries a collection that a push or deploy has invalidated."""
COLLECTION_INTERVAL_S = 3600.0

log = structlog.get_logger()


class ImageCollector:
    """Collects garbage while this node leads: hourly, and with a short retention while a node's disk is filling."""

    def __init__(self, consensus: Consensus, membership: Memberlist, clocks: VoterClocks) -> None:
        self._consensus, self._membership, self._clocks = consensus, membership, clocks
        self._collected_at, self._problem = -inf, ""

    def problems(self) -> list[str]:
        """Return a message if the last collection failed unexpectedly."""
        return [self._problem] if self._problem else []

    async def run(self) -> None:
        """Collect whenever this node leads a cluster that has images, until cancelled."""
        with subscribe_to_signals(self._consensus.role_changed, self._consensus.replica.changed) as changed:
            while True:
                changed.clear()
                if not self._has_work():
                    self._problem = ""
                    await changed.wait()
                    continue
                await asyncio.sleep(CHECK_INTERVAL_S)
                if self._has_work():
                    await self._collect_if_due()

    def _has_work(self) -> bool:
        state = self._consensus.replica.state
        return self._consensus.is_leader and bool(state.image_blobs or state.image_manifests)

    async def _collect_if_due(self) -> None:
        nodes = self._membership.observed().nodes.values()
        is_pressed = any(node.liveness is Liveness.ALIVE and node.node_problems.readings.disk for node in nodes)
        if not is_pressed and time.monotonic() - self._collected_at < COLLECTION_INTERVAL_S:
            return
        try:
            if await self.collect(SHORT_RETENTION if is_pressed else Retention()):
                self._collected_at, self._problem = time.monotonic(), ""
        except (SwarmletError, TimeoutError) as error:
            log.info("image_collection_interrupted", error=str(error))
        except Exception as error:
            # Uncollected images harm no task, so this must not stop the agent.
            self._problem = f"the leader fails to collect unused images ({error!r}): see its log"
            log.exception("image_collection_failed")

    async def collect(self, retention: Retention) -> bool:
        """Collect once, and return False if a concurrent change invalidated the plan."""
        await self._consensus.read_barrier()
        await self._clocks.compare()
        state = self._consensus.replica.state.copy()
        garbage = await asyncio.to_thread(find_garbage, state, self._clocks.now(), retention)
        for transaction in garbage.transactions:
            if not (await self._consensus.submit(transaction)).succeeded:
                return False
        if garbage.manifests or garbage.blobs:
            log.info("images_collected", manifests=len(garbage.manifests), size_bytes=garbage.size_bytes)
        return True
