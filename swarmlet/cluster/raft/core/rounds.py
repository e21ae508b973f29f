"""Numbers a leader's heartbeats, and knows from their answers when it last led for certain.

A server that answers the heartbeat of a round knew no later term than the leader's when it did, which was after
the round began. So once a quorum has answered a round, nobody else led when it began. Check-quorum (a leader whose last
such round is too old steps down, thesis §6.2), reads (§6.4) and leases (§6.4.1) follow from that one fact.

A lease is for how long a leader surely leads alone, and answers reads without asking anybody. Who has answered a round
sticks to the leader for the shortest election timeout from then on, and that is after the round began. So until that
time has passed since the beginning of the last round that a quorum answered, less a margin for clocks that run at
different rates, nobody else can be elected. Rules of it:
- The leader's own time is the shell's, which goes on while the process is stopped. Its followers' may stand still
  with them: they stick the longer.
- Stickiness ends by time alone: not by a later term, not by a restart (`Server.hears_leader`).
- An election that the leader asked for doesn't wait for stickiness, and the request for it may come late. So a
  handover ends the leases of the whole term, whatever becomes of it.
"""

from collections import deque
from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from swarmlet.cluster.raft.core.events import ReadReady
from swarmlet.cluster.raft.core.membership import committed_index
from swarmlet.cluster.raft.core.server import Server
from swarmlet.model.ids import NodeId


class _Round(NamedTuple):
    number: int
    began_at: float
    began_monotonic_at: float


class HeartbeatRounds:
    """Of one leader, for one term."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.current = 0
        self._answered: dict[NodeId, int] = {}
        self._began: deque[_Round] = deque([_Round(0, server.now, -inf)])
        """From the last confirmed round on; a leader steps down before it grows long."""
        self._may_lease = server.settings.lease_reads

    def begin(self) -> int:
        self.current += 1
        self._answered[self._server.node_id] = self.current
        self._began.append(_Round(self.current, self._server.now, self._server.monotonic_now))
        return self.current

    def answered(self, node: NodeId, round_number: int) -> None:
        if self._answered.get(node, 0) < round_number <= self.current:
            self._answered[node] = round_number

    def confirmed(self) -> int:
        """The last round that a quorum has answered."""
        confirmed = min(committed_index(self._server.membership, self._answered), self.current)
        while self._began[0].number < confirmed:
            self._began.popleft()
        return self._began[0].number

    def unanswered_s(self) -> float:
        """How long ago the last confirmed round began; 0 when none has begun since."""
        return 0.0 if self.confirmed() == self.current else self._server.now - self._began[0].began_at

    def lease_holds(self) -> bool:
        if not self._may_lease:
            return False
        self.confirmed()
        return self._server.monotonic_now - self._began[0].began_monotonic_at < self._server.settings.lease_s

    def give_up_lease(self) -> None:
        """For the rest of the term."""
        self._may_lease = False


class _Read(NamedTuple):
    request: int
    round_number: int
    read_index: int


class PendingReads:
    """Linearizable reads without a log entry (thesis §6.4).

    A read waits for a heartbeat round that began after it arrived, so that this server surely led then, and for the
    commit of the leader's first own entry, so that it knows everything that was ever committed. All reads that arrive
    while a round is under way share the next one.
    """

    def __init__(self) -> None:
        self._arrived: deque[int] = deque()
        self._under_way: deque[_Read] = deque()

    def __len__(self) -> int:
        return len(self._arrived) + len(self._under_way)

    def add(self, request: int) -> None:
        self._arrived.append(request)

    @property
    def wants_round(self) -> bool:
        """Whether reads wait and no round is under way for others."""
        return bool(self._arrived) and not self._under_way

    def join(self, round_number: int, index: int) -> None:
        """Those that have arrived wait for this round, which begins now, and see everything up to `index`."""
        self._under_way.extend(_Read(request, round_number, index) for request in self._arrived)
        self._arrived.clear()

    def take_ready(self, confirmed_round: int, commit_index: int) -> Iterator[ReadReady]:
        while self._under_way:
            read = self._under_way[0]
            if read.round_number > confirmed_round or read.read_index > commit_index:
                return
            self._under_way.popleft()
            yield ReadReady(read.request, read.read_index)

    def take_all(self) -> list[int]:
        """The requests that still wait: to be refused, or answered since nobody has to be asked."""
        waiting = [read.request for read in self._under_way] + list(self._arrived)
        self._under_way.clear()
        self._arrived.clear()
        return waiting
