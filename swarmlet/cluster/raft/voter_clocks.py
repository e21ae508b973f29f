"""Asks the other voters what time it is, for the leader (`controllers.changes.cluster_time`)."""

import asyncio
import struct
import time
from collections.abc import Callable

import structlog

from swarmlet.cluster.raft.cluster_time import ClusterTime, is_confirmed
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import CallFailed, PeerNetwork
from swarmlet.model.ids import NodeId

CLOCK = "voters.clock"
ANSWER_WITHIN_S = 0.5
SECONDS = struct.Struct("!d")

log = structlog.get_logger()


class VoterClocks:
    def __init__(self, consensus: Consensus, network: PeerNetwork, wall: Callable[[], float] = time.time) -> None:
        """`wall`: this node's own clock."""
        self._consensus, self._network, self._wall = consensus, network, wall
        self._time = ClusterTime(wall(), time.monotonic())
        network.on_call(CLOCK, self._tell)

    def now(self) -> float:
        """Wall time, as most voters have it: the right one to decide by."""
        return self._time.at(self._wall())

    @property
    def leapt_at(self) -> float:
        return self._time.leapt_at

    def begin_term(self) -> None:
        self._time.begin_term()

    async def compare(self) -> None:
        """For the leader, before it decides anything: costs nothing where it is not due.

        Raises `TimeoutError` where too few voters have answered yet.
        """
        if not self._time.is_to_compare(self._wall(), time.monotonic()):
            return
        before_s, ahead_s = self._time.correction_s, await self._others()
        voters = len(self._consensus.raft.membership.voters)
        if not self._time.compare(ahead_s, voters, self._wall(), time.monotonic()):
            raise TimeoutError("most voters have yet to say what time it is")
        if self._time.correction_s != before_s:
            log.warning("clock_compared", own_clock_lacks_s=round(self._time.correction_s), voters=len(ahead_s) + 1)

    def problem(self) -> str | None:
        lacks_s = self._time.correction_s
        if not lacks_s:
            return None
        where = f"{abs(lacks_s):.0f} s {'behind' if lacks_s > 0 else 'ahead of'} most voters' clocks"
        return f"this node's clock is {where}: theirs is gone by; set it right (timedatectl, or chrony)"

    async def all_ahead_s(self) -> list[float]:
        """Of the other voters that answer. Of none where this process stood still meanwhile: the answers are old."""
        began, others = time.monotonic(), self._consensus.raft.membership.voters - {self._consensus.node_id}
        answers = await asyncio.gather(*map(self._ahead_s, others))
        return [each for answer in answers for each in answer] if time.monotonic() < began + 4 * ANSWER_WITHIN_S else []

    async def _others(self) -> list[float]:
        """How far ahead their clocks are. Whoever doesn't answer soon is left out."""
        voters = self._consensus.raft.membership.voters
        asked = [asyncio.create_task(self._ahead_s(each)) for each in voters - {self._consensus.node_id}]
        found: list[float] = []
        try:
            for answer in asyncio.as_completed(asked):
                found += await answer
                if is_confirmed(found, len(voters)):
                    break
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        return found

    async def _ahead_s(self, voter: NodeId) -> list[float]:
        """Empty where it gives no answer."""
        try:
            answer = await self._network.call(voter, CLOCK, b"", ANSWER_WITHIN_S)
            return [SECONDS.unpack(answer)[0] - self._wall()]
        except (CallFailed, struct.error):
            return []

    async def _tell(self, _sender: NodeId, _body: bytes) -> bytes:
        return SECONDS.pack(self._wall())
