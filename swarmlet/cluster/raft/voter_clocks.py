"""The cluster's clock (`cluster_time`): the leader polls the voters' clocks, and the other nodes poll the leader."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

import structlog

from swarmlet._util.waiting import seconds_until_next_interval, subscribe_to_signals, wait_for_event
from swarmlet.cluster.raft.cluster_time import ClusterTime, majority_confirms_clock
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import EMPTY, CallFailed, PeerNetwork, Rpc, TrustLevel
from swarmlet.model.ids import NodeId

CLOCK = Rpc("voters.clock", EMPTY, float, TrustLevel.MEMBER, timeout_s=0.5)
"""Returns a node's own clock."""
CLUSTER_TIME = Rpc("voters.cluster-time", EMPTY, float, TrustLevel.MEMBER, timeout_s=1.5)
"""Returns the leader's corrected clock. The leader may first have to poll the voters."""
CHECK_INTERVAL_S = 5.0
CONFIRMATION_TIMEOUT_S = 2.0

log = structlog.get_logger()


class VoterClocks:
    """Every node's source of wall time, corrected to the majority of the voters' clocks."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, wall: Callable[[], float] = time.time) -> None:
        """Register the clock RPCs. `wall` reads this node's own clock."""
        self._consensus = consensus
        self._network = network
        self._wall = wall
        self._time = ClusterTime(wall(), time.monotonic())
        self._leadership: tuple[int, NodeId | None] = (0, None)
        """The term and its leader."""
        self._comparing = asyncio.Lock()
        network.serve(CLOCK, self._on_clock_request)
        network.serve(CLUSTER_TIME, self._on_cluster_time_request)

    def now(self) -> float:
        """Return the Unix time according to the majority of voters."""
        return self._time.from_local_time(self._wall())

    @property
    def clock_jumped_at(self) -> float:
        """The cluster time just after the last detected clock jump, or 0 if there was none."""
        return self._time.clock_jumped_at

    async def run(self) -> None:
        """Follow the leader's time until cancelled. On the leader, the duties keep it up to date."""
        with subscribe_to_signals(self._consensus.role_changed) as role_changed:
            while True:
                role_changed.clear()
                if not self._consensus.is_leader:
                    await self._follow_leader()
                await wait_for_event(role_changed, seconds_until_next_interval(CHECK_INTERVAL_S))

    async def confirm(self) -> None:
        """Update the time now if this node's clock has jumped or the leader has changed. Usually this does not wait."""
        self._note_leadership()
        if not self._time.is_in_doubt(self._wall(), time.monotonic()):
            return
        # A node that is cut off must still serve reads, so a failure leaves the time as it is.
        with suppress(TimeoutError):
            async with asyncio.timeout(CONFIRMATION_TIMEOUT_S):
                if self._consensus.is_leader:
                    await self.compare()
                else:
                    await self._follow_leader()

    async def compare(self) -> None:
        """Compare the voters' clocks if that is due, as it is in each new term. The leader calls this before deciding.

        Raises:
            TimeoutError: If too few voters have responded yet.
        """
        self._note_leadership()
        if self._is_comparison_due():
            async with self._comparing:  # one poll serves all duties
                if self._is_comparison_due():
                    await self._compare()

    async def _follow_leader(self) -> None:
        async with self._comparing:  # one call serves all requests
            self._note_leadership()
            if not self._is_comparison_due():
                return
            leader_time = await self._fetch_leader_time()
            # A node that has been elected meanwhile must ask the voters.
            if not self._consensus.is_leader:
                self._time.follow(leader_time, self._wall(), time.monotonic())

    async def _fetch_leader_time(self) -> float | None:
        leader = self._consensus.leader_id
        if leader is None or leader == self._consensus.node_id:
            return None
        try:
            return await self._network.call(leader, CLUSTER_TIME, None)
        except CallFailed:
            return None

    def _note_leadership(self) -> None:
        leadership = (self._consensus.raft.term, self._consensus.leader_id)
        if leadership != self._leadership:
            self._leadership = leadership
            self._time.begin_term()

    def _is_comparison_due(self) -> bool:
        return self._time.is_comparison_due(self._wall(), time.monotonic())

    async def _compare(self) -> None:
        before_s = self._time.correction_s
        ahead_s = await self._poll_offsets_s()
        voters = len(self._consensus.raft.membership.voters)
        if not self._time.compare(ahead_s, voters, self._wall(), time.monotonic()):
            raise TimeoutError("a majority of voters has not reported its time yet")
        if self._time.correction_s != before_s:
            log.warning("clock_skew_corrected", correction_s=round(self._time.correction_s), voters=len(ahead_s) + 1)

    def problem(self) -> str | None:
        """Return a message if this node's clock differs from the majority's, otherwise None."""
        correction_s = self._time.correction_s
        if not correction_s:
            return None
        direction = "behind" if correction_s > 0 else "ahead of"
        return (
            f"this node's clock is {abs(correction_s):.0f} s {direction} most voters' clocks: using their time "
            "instead; correct the clock (timedatectl, or chrony)"
        )

    async def fetch_clock_offsets_s(self) -> list[float]:
        """Return the clock offsets of the responding voters, or none if this process stalled meanwhile."""
        began = time.monotonic()
        others = self._consensus.raft.membership.voters - {self._consensus.node_id}
        responses = await asyncio.gather(*map(self._fetch_offset_s, others))

        offsets_s: list[float] = []
        if time.monotonic() < began + 4 * CLOCK.timeout_s:
            for response in responses:
                offsets_s += response
        return offsets_s

    async def _poll_offsets_s(self) -> list[float]:
        """Return the other voters' clock offsets, omitting those that respond slowly."""
        voters = self._consensus.raft.membership.voters
        requests = [asyncio.create_task(self._fetch_offset_s(voter)) for voter in voters - {self._consensus.node_id}]
        offsets_s: list[float] = []
        try:
            for response in asyncio.as_completed(requests):
                offsets_s += await response
                if majority_confirms_clock(offsets_s, len(voters)):
                    break
        finally:
            for task in requests:
                task.cancel()
            await asyncio.gather(*requests, return_exceptions=True)
        return offsets_s

    async def _fetch_offset_s(self, voter: NodeId) -> list[float]:
        """Return a voter's clock offset as a one-element list, or an empty list if it does not respond."""
        try:
            return [await self._network.call(voter, CLOCK, None) - self._wall()]
        except CallFailed:
            return []

    async def _on_clock_request(self, _sender: NodeId, _request: None) -> float:
        return self._wall()

    async def _on_cluster_time_request(self, _sender: NodeId, _request: None) -> float:
        if self._consensus.is_leader:
            await self.confirm()
        return self.now()
