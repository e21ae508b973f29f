"""Number the leader's heartbeat rounds to establish when its leadership was last confirmed.

A server that acknowledges a round knew of no later term at some time after the round began. So once a quorum has
acknowledged a round, there was no other leader when it began. Check-quorum (thesis §6.2) and ReadIndex reads (§6.4)
build on this. There are no lease reads (§6.4.1), whose safety would depend on clocks.
"""

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.cluster.raft.core.events import ReadReady
from swarmlet.cluster.raft.core.membership import committed_index
from swarmlet.cluster.raft.core.server import RaftState
from swarmlet.model.ids import NodeId


class _Round(NamedTuple):
    number: int
    began_at: float


class HeartbeatRounds:
    """Tracks which heartbeat rounds a quorum has acknowledged during one leader's term."""

    def __init__(self, server: RaftState) -> None:
        self._server = server
        self.current = 0
        self._acked_rounds: dict[NodeId, int] = {}
        self._began: deque[_Round] = deque([_Round(0, server.now)])
        """The last confirmed round and all later ones. The leader steps down before this grows long."""

    def begin_round(self) -> int:
        """Start a new heartbeat round and return its number."""
        self.current += 1
        self._acked_rounds[self._server.node_id] = self.current
        self._began.append(_Round(self.current, self._server.now))
        return self.current

    def record_ack(self, node: NodeId, round_number: int) -> None:
        """Record a node's acknowledgement of a heartbeat round."""
        if self._acked_rounds.get(node, 0) < round_number <= self.current:
            self._acked_rounds[node] = round_number

    def last_confirmed_round(self) -> int:
        """Return the number of the last round that a quorum has acknowledged."""
        # The quorum calculation for log indices works for round numbers too.
        confirmed = min(committed_index(self._server.membership, self._acked_rounds), self.current)
        # Forget the earlier rounds, so that the first entry of `_began` is always the last confirmed round.
        while self._began[0].number < confirmed:
            self._began.popleft()
        return self._began[0].number

    def time_without_quorum_s(self) -> float:
        """Return the time since the last confirmed round began, or 0 if it is the latest round."""
        return 0.0 if self.last_confirmed_round() == self.current else self._server.now - self._began[0].began_at


class _Read(NamedTuple):
    request: int
    round_number: int
    read_index: int


class PendingReads:
    """The queue of linearizable reads that wait for the ReadIndex protocol (thesis §6.4).

    A read waits for a heartbeat round that began after it arrived, which confirms leadership. It also waits until the
    leader's first entry is committed, so that the leader knows all committed entries. Reads that arrive during a round
    share the next one.
    """

    def __init__(self) -> None:
        self._arrived: deque[int] = deque()
        """The requests that wait for the next round to begin."""
        self._in_flight: deque[_Read] = deque()
        """The reads whose round has begun."""

    def __len__(self) -> int:
        return len(self._arrived) + len(self._in_flight)

    def add(self, request: int) -> None:
        """Queue a read for the next heartbeat round."""
        self._arrived.append(request)

    @property
    def needs_heartbeat_round(self) -> bool:
        """Whether new reads are waiting and no earlier reads are in flight."""
        return bool(self._arrived) and not self._in_flight

    def assign_to_round(self, round_number: int, index: int) -> None:
        """Assign the newly queued reads to the round that starts now, with `index` as their read index."""
        self._in_flight.extend(_Read(request, round_number, index) for request in self._arrived)
        self._arrived.clear()

    def take_ready(self, confirmed_round: int, commit_index: int) -> Iterator[ReadReady]:
        """Remove and yield the reads whose round is confirmed and whose read index is committed."""
        while self._in_flight:
            read = self._in_flight[0]
            if read.round_number > confirmed_round or read.read_index > commit_index:
                return
            self._in_flight.popleft()
            yield ReadReady(read.request, read.read_index)

    def pop_all(self) -> list[int]:
        """Remove and return all pending read requests, to be rejected."""
        waiting = [read.request for read in self._in_flight] + list(self._arrived)
        self._in_flight.clear()
        self._arrived.clear()
        return waiting
