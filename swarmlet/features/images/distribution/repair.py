"""The leader's periodic task that restores lost copies of image blobs, and moves copies off draining nodes."""

import time
from collections import deque
from math import inf
from typing import NamedTuple

import structlog

from swarmlet._util.channel import run_all
from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.features.images.distribution import placement
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.model.ids import NodeId
from swarmlet.model.images import ImageBlob

PAUSE_S = 0.5
INTERVAL_S = 30.0
REPAIRS_MAX = 4
"""How many blobs are repaired concurrently."""
REPAIR_RETRY_S_MAX = 600.0

log = structlog.get_logger()


def build_repair_duty(distributor: Distributor) -> LeaderDuty:
    """Return the duty that gives each blob its number of copies."""
    return LeaderDuty(
        name="blob_repair",
        purpose="restore lost copies of images",
        begin=lambda term: _Repairs(term, distributor).step,
        has_work=lambda state: state.image_blobs,
        signals=(distributor.calls.membership.liveness_changed,),
        pause_s=PAUSE_S,
        interval_s=INTERVAL_S,
    )


class _Retry(NamedTuple):
    """The backoff of one blob's repair."""

    due_at: float
    delay_s: float


class _Repairs:
    """Repairs blobs that have too few copies, during one Raft leadership term."""

    def __init__(self, term: Term, distributor: Distributor) -> None:
        self._term = term
        self._distributor = distributor
        self._retries: dict[str, _Retry] = {}
        """By digest, for each blob that needs a repair."""
        self._candidates: set[NodeId] = set()
        """The nodes that could take a copy at the last step."""

    async def step(self) -> StepResult:
        """Repair the blobs whose backoff has ended, and return when the next backoff ends."""
        state = self._term.state
        stable = placement.find_stable_nodes(state, self._term.now())
        blobs = [blob.value for blob in state.image_blobs.values() if placement.needs_repair(blob.value, stable)]
        candidates = stable & self._distributor.calls.reachable_nodes()

        # All backoffs end when the candidates change, since a node that has returned may have a copy.
        previous_retries = self._retries if candidates == self._candidates else {}
        first_attempt = _Retry(due_at=0.0, delay_s=1.0)
        self._retries = {blob.digest: previous_retries.get(blob.digest, first_attempt) for blob in blobs}
        self._candidates = candidates

        # Pushed blobs, which need more copies than cached ones, go first.
        due = (blob for blob in blobs if self._retries[blob.digest].due_at <= time.monotonic())
        queue = deque(sorted(due, key=lambda blob: -blob.copies))
        worker_count = min(REPAIRS_MAX, len(queue))
        await run_all(*(self._repair_queue(queue) for _ in range(worker_count)))

        retry_at = min((retry.due_at for retry in self._retries.values()), default=inf)
        # Backoffs use this host's monotonic clock, whereas `wake_at` is in the cluster's time.
        wait_s = max(PAUSE_S, retry_at - time.monotonic())
        return StepResult(wake_at=self._term.now() + wait_s)

    async def _repair_queue(self, queue: deque[ImageBlob]) -> None:
        """Take blobs from a queue that several coroutines share, and replicate each."""
        while queue:
            blob = queue.popleft()
            nodes = placement.rank_holders(self._term.state, blob.digest, self._candidates, preferred=())
            confirmed, reasons = await self._distributor.replicate(blob.digest, blob.copies, nodes)
            await self._record_holders(blob.digest, confirmed)
            log.info("blob_repair_ended", digest=blob.digest, copies=len(confirmed), failures=reasons)
            outcome = "repaired" if len(confirmed) == blob.copies else "repairs_failed"
            self._distributor.counters[outcome] += 1

            # Back off in any case. If the blob is now repaired, the next step drops its entry.
            delay_s = min(2 * self._retries[blob.digest].delay_s, REPAIR_RETRY_S_MAX)
            self._retries[blob.digest] = _Retry(time.monotonic() + delay_s, delay_s)

    async def _record_holders(self, digest: str, confirmed: list[NodeId]) -> None:
        """Add the nodes that have confirmed a copy to a blob's record, unless the record was deleted meanwhile."""
        state = self._term.state
        stored = state.image_blobs.get(digest)
        if stored is None:
            return
        stable = placement.find_stable_nodes(state, self._term.now())
        holders = placement.merge_holders(state, stored.value, confirmed, stable)
        if holders != stored.value.holders:
            await self._term.commit(stored.build_update(holders=holders))
