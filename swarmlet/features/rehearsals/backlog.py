"""Collect copies of a stack's live requests from the ingress, and keep them until a trial's clones can take them.

A clone that misses one write gives other ids to all later rows, and then refuses the requests that name them. So writes
are collected from before the data is copied, and while the clones are busy. Nothing here logs or stores a request.
"""

import asyncio
import random
from collections import Counter, deque
from contextlib import suppress
from typing import NamedTuple

from swarmlet._util.channel import run_all
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.dataplane.ingress.mirror import WRITES_MAX, MirroredRequest, merge_mirrored
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.observed import Liveness
from swarmlet.network.routing.stats_rpc import MIRRORED_REQUESTS, SampleQuery

PAUSE_S = 2.0
PAUSE_PER_NODE_S = 0.1
CHOSEN_READS_MAX = 12
"""How many reads of one collection are sent."""
BATCH_SIZE = CHOSEN_READS_MAX + WRITES_MAX
REQUESTS_MAX = 10 * BATCH_SIZE
BYTES_MAX = 4 << 20


class Arrival(NamedTuple):
    """A request, with the Unix time at which production has received it."""

    at: float
    request: MirroredRequest


class Backlog:
    """The requests of one trial that have not been sent yet."""

    def __init__(self, agent: AgentContext, network: PeerNetwork, stack: StackName) -> None:
        self._agent = agent
        self._network = network
        self._stack = stack
        self._arrivals = deque[Arrival]()
        self._has_requests = asyncio.Event()

    async def run(self) -> None:
        """Collect requests until cancelled."""
        while True:
            self.add(await self._collect(), self._agent.clocks.now())
            await asyncio.sleep(PAUSE_S + PAUSE_PER_NODE_S * len(self._agent.consensus.replica.state.nodes))

    def add(self, requests: list[MirroredRequest], now: float) -> None:
        """Keep one collection's requests as far as there is room. Reads get less, since nothing depends on them."""
        size_bytes = sum(arrival.request.size_bytes for arrival in self._arrivals)
        chosen_indexes = _choose_reads(requests) if len(self._arrivals) < BATCH_SIZE else set()
        for index, request in enumerate(requests):
            has_room = len(self._arrivals) < REQUESTS_MAX and size_bytes + request.size_bytes <= BYTES_MAX
            if has_room and (index in chosen_indexes or request.method != b"GET"):
                self._arrivals.append(Arrival(now - request.age_s, request))
                size_bytes += request.size_bytes
                self._has_requests.set()

    async def take(self) -> list[Arrival]:
        """Wait for requests, and return a batch of the oldest."""
        await self._has_requests.wait()
        batch = [self._arrivals.popleft() for _ in range(min(BATCH_SIZE, len(self._arrivals)))]
        if not self._arrivals:
            self._has_requests.clear()
        return batch

    async def _collect(self) -> list[MirroredRequest]:
        snapshot = self._agent.take_snapshot()
        stored = snapshot.state.stacks.get(self._stack)

        async def fetch(node: NodeId) -> list[MirroredRequest]:
            observed = snapshot.observed.nodes.get(node)
            if stored and observed and observed.serves_ingress and observed.liveness is Liveness.ALIVE:
                with suppress(CallFailed):
                    return await self._network.call(node, MIRRORED_REQUESTS, SampleQuery(self._stack, stored.created))
            return []

        return merge_mirrored(await run_all(*map(fetch, snapshot.state.nodes)))


def _choose_reads(requests: list[MirroredRequest]) -> set[int]:
    """Return the indexes of reads of as many shapes as possible. The first ones would be the same in each page view."""
    indexes = [index for index, request in enumerate(requests) if request.method == b"GET"]
    random.shuffle(indexes)
    counts = Counter[str]()
    ranks = {}
    for index in indexes:
        counts[requests[index].label] += 1
        ranks[index] = counts[requests[index].label]
    return set(sorted(indexes, key=ranks.__getitem__)[:CHOSEN_READS_MAX])
