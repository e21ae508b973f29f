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
STALLED_POLL_S = 4 * CLOCK.timeout_s
"""The duration from which a poll of the voters' clocks shows that this process was paused.

The calls run concurrently and each ends within `CLOCK.timeout_s`. The factor is a margin for ordinary delays.
"""

log = structlog.get_logger()


class VoterClocks:
    """Every node's source of wall time, corrected to the majority of the voters' clocks."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, wall: Callable[[], float]) -> None:
        """Register the clock RPCs. `wall` reads this node's own clock."""
        self._consensus = consensus
        self._network = network
        self._wall = wall
        self._time = ClusterTime(wall(), time.monotonic())
        self._leadership: tuple[int, NodeId | None] = (0, None)
        """The Raft term and leader at the last check. A change of either forces a new clock comparison."""
        self._comparison_lock = asyncio.Lock()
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
        """Follow the leader's time until cancelled. On the leader, the control loops call `compare` instead."""
        with subscribe_to_signals(self._consensus.role_changed) as role_changed:
            while True:
                role_changed.clear()
                if not self._consensus.is_leader:
                    await self._follow_leader()
                await wait_for_event(role_changed, seconds_until_next_interval(CHECK_INTERVAL_S))

    async def confirm(self) -> None:
        """Update the time now if this node's clock has jumped or the leader has changed. Usually this does not wait."""
        self._detect_leader_change()
        if not self._time.needs_confirmation(self._wall(), time.monotonic()):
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
        self._detect_leader_change()
        if self._is_comparison_due():
            async with self._comparison_lock:  # concurrent callers share one poll of the voters
                if self._is_comparison_due():
                    await self._compare_with_voters()

    async def _follow_leader(self) -> None:
        """Fetch the leader's time and correct this node's time to it, if a comparison is due."""
        async with self._comparison_lock:  # concurrent callers share one request to the leader
            self._detect_leader_change()
            if not self._is_comparison_due():
                return
            leader_time = await self._fetch_leader_time()
            # If this node became the leader during the request, it must compare with the voters instead.
            if not self._consensus.is_leader:
                self._time.follow(leader_time, self._wall(), time.monotonic())

    async def _fetch_leader_time(self) -> float | None:
        """Return the leader's cluster time, or None if no other node leads or the leader does not respond."""
        leader = self._consensus.leader_id
        if leader is None or leader == self._consensus.node_id:
            return None
        try:
            return await self._network.call(leader, CLUSTER_TIME, None)
        except CallFailed:
            return None

    def _detect_leader_change(self) -> None:
        """Make a clock comparison due if the term or the leader has changed since the last call."""
        leadership = (self._consensus.raft.term, self._consensus.leader_id)
        if leadership != self._leadership:
            self._leadership = leadership
            self._time.begin_term()

    def _is_comparison_due(self) -> bool:
        return self._time.is_comparison_due(self._wall(), time.monotonic())

    async def _compare_with_voters(self) -> None:
        """Poll the voters' clocks and update the correction. Raises `TimeoutError` if too few have responded."""
        previous_correction_s = self._time.correction_s
        voter_offsets_s = await self._poll_offsets_s()
        voters = len(self._consensus.raft.membership.voters)
        if not self._time.compare(voter_offsets_s, voters, self._wall(), time.monotonic()):
            raise TimeoutError("a majority of voters has not reported its time yet")
        if self._time.correction_s != previous_correction_s:
            compared_count = len(voter_offsets_s) + 1  # including this node
            log.warning("clock_skew_corrected", correction_s=round(self._time.correction_s), voters=compared_count)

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
        """Wait for all other voters and return their clock offsets, for alerts. Empty if this process stalled."""
        started_at = time.monotonic()
        others = self._consensus.raft.membership.voters - {self._consensus.node_id}
        responses = await asyncio.gather(*map(self._fetch_offset_s, others))

        # A pause between a voter's response and the reading of the local clock would look like clock skew.
        if time.monotonic() >= started_at + STALLED_POLL_S:
            return []
        return [offset_s for offset_s in responses if offset_s is not None]

    async def _poll_offsets_s(self) -> list[float]:
        """Return the other voters' clock offsets. Stop waiting once a majority agrees with the local clock."""
        voters = self._consensus.raft.membership.voters
        requests = [asyncio.create_task(self._fetch_offset_s(voter)) for voter in voters - {self._consensus.node_id}]
        offsets_s: list[float] = []
        try:
            for response in asyncio.as_completed(requests):
                offset_s = await response
                if offset_s is not None:
                    offsets_s.append(offset_s)
                if majority_confirms_clock(offsets_s, len(voters)):
                    break
        finally:
            for task in requests:
                task.cancel()
            await asyncio.gather(*requests, return_exceptions=True)
        return offsets_s

    async def _fetch_offset_s(self, voter: NodeId) -> float | None:
        """Return how far a voter's clock is ahead of this node's, or None if the voter does not respond."""
        try:
            return await self._network.call(voter, CLOCK, None) - self._wall()
        except CallFailed:
            return None

    async def _on_clock_request(self, _sender: NodeId, _request: None) -> float:
        return self._wall()

    async def _on_cluster_time_request(self, _sender: NodeId, _request: None) -> float:
        if self._consensus.is_leader:
            await self.confirm()
        return self.now()
