"""The leader's periodic task that deletes the records of unused images. `catalog.garbage` decides which."""

import asyncio
import time
from math import inf

import structlog

from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.features.images.catalog.garbage import SHORT_RETENTION, Retention, find_garbage
from swarmlet.model.observed import Liveness

CHECK_INTERVAL_S = 60.0
"""How often the leader looks for disk pressure, and retries a collection that a push or deploy has invalidated."""
COLLECTION_INTERVAL_S = 3600.0

log = structlog.get_logger()


def build_collection_duty(membership: Memberlist) -> LeaderDuty:
    """Return the duty that collects garbage: hourly, and with a short retention while a node's disk is filling."""
    return LeaderDuty(
        name="image_collection",
        purpose="collect unused images",
        begin=lambda term: _Collector(term, membership).step,
        has_work=lambda state: state.image_blobs or state.image_manifests,
        delay_s=CHECK_INTERVAL_S,
        pause_s=CHECK_INTERVAL_S,
        interval_s=CHECK_INTERVAL_S,
    )


class _Collector:
    """Runs garbage collection during one Raft leadership term."""

    def __init__(self, term: Term, membership: Memberlist) -> None:
        self._term = term
        self._membership = membership
        self._last_collection_at = -inf  # so that the first step collects

    async def step(self) -> StepResult:
        """Collect garbage if the interval has passed, or at once if a node is short of disk space."""
        nodes = self._membership.observed().nodes.values()
        # `readings.disk` is set only while a node's disk is past an alert threshold.
        has_disk_pressure = any(node.liveness is Liveness.ALIVE and node.node_problems.readings.disk for node in nodes)
        if has_disk_pressure or time.monotonic() - self._last_collection_at >= COLLECTION_INTERVAL_S:
            await self._collect(SHORT_RETENTION if has_disk_pressure else Retention())
        return StepResult()

    async def _collect(self, retention: Retention) -> None:
        """Delete the unused records. If a concurrent push or deploy invalidates the plan, the next step retries."""
        garbage = await asyncio.to_thread(find_garbage, self._term.state.copy(), self._term.now(), retention)
        for transaction in garbage.transactions:
            if not await self._term.commit(transaction):
                return
        self._last_collection_at = time.monotonic()
        if garbage.manifests or garbage.blobs:
            log.info("images_collected", manifests=len(garbage.manifests), size_bytes=garbage.size_bytes)
