"""The leader's periodic task that deletes the records of unused images. `catalog.garbage` decides which."""

import asyncio
import time
from collections.abc import Callable
from math import inf

import structlog

from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.features.images.catalog.garbage import SHORT_RETENTION, Retention, find_garbage
from swarmlet.model.images import IMAGE_MANIFESTS
from swarmlet.model.observed import Liveness

CHECK_INTERVAL_S = 60.0
"""How often the leader looks for disk pressure and new images, and retries a collection that has failed."""
COLLECTION_INTERVAL_S = 3600.0

log = structlog.get_logger()


def build_collection_duty(membership: Memberlist, has_reported_pressure: Callable[[], bool]) -> LeaderDuty:
    """Return the duty that collects garbage: hourly, after new images, and while a node is short of disk space."""
    return LeaderDuty(
        name="image_collection",
        purpose="collect unused images",
        begin=lambda term: _Collector(term, membership, has_reported_pressure).step,
        has_work=lambda state: state.image_blobs or state.image_manifests,
        delay_s=CHECK_INTERVAL_S,
        pause_s=CHECK_INTERVAL_S,
        interval_s=CHECK_INTERVAL_S,
    )


class _Collector:
    """Runs garbage collection during one Raft leadership term."""

    def __init__(self, term: Term, membership: Memberlist, has_reported_pressure: Callable[[], bool]) -> None:
        self._term = term
        self._membership = membership
        self._has_reported_pressure = has_reported_pressure
        self._last_collection_at = -inf  # so that the first step collects
        self._collected_revision = 0
        """The revision of the cluster state from which the last finished collection was planned."""

    async def step(self) -> StepResult:
        """Collect garbage if the interval has passed, or at once if there are new images or too little space."""
        nodes = self._membership.observed().nodes.values()
        # `readings.disk` is set only while a node's disk is past an alert threshold.
        is_disk_filling = any(node.liveness is Liveness.ALIVE and node.node_problems.readings.disk for node in nodes)
        has_disk_pressure = is_disk_filling or self._has_reported_pressure()
        manifests = self._term.state.tables[IMAGE_MANIFESTS].objects.values()
        has_new_images = any(manifest.revision > self._collected_revision for manifest in manifests)
        is_due = time.monotonic() - self._last_collection_at >= COLLECTION_INTERVAL_S
        if has_disk_pressure or has_new_images or is_due:
            await self._collect(SHORT_RETENTION if has_disk_pressure else Retention())
        return StepResult()

    async def _collect(self, retention: Retention) -> None:
        """Delete the unused records. If a concurrent push or deploy invalidates the plan, the next step retries."""
        revision = self._term.state.revision
        garbage = await asyncio.to_thread(find_garbage, self._term.state.copy(), self._term.now(), retention)
        for transaction in garbage.transactions:
            if not await self._term.commit(transaction):
                return
        self._last_collection_at = time.monotonic()
        self._collected_revision = revision
        if garbage.manifests or garbage.blobs:
            log.info("images_collected", manifests=len(garbage.manifests), size_bytes=garbage.size_bytes)
