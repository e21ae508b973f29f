"""What waits for the Raft core: writes and reads, from their request to their answer.

While the disk writes, further writes gather here to share its next one. A disk that stalls must not fill the memory:
over a limit a write is refused at once, and its client told to come back. Nor is it worth proposing what nobody waits
for any longer when the disk works again.
"""

import asyncio
from collections.abc import Callable

from msgspec import Struct

from swarmlet.cluster.raft.core.durable import Entry
from swarmlet.cluster.raft.core.events import ProposalAccepted, Propose, Refusal, RequestRefused
from swarmlet.cluster.raft.leader_calls import NotTaken, TooManyWrites
from swarmlet.cluster.store import TransactionResult, encode_result
from swarmlet.model.ids import NodeId
from swarmlet.model.transaction import Transaction

GATHERED_MAX = 8_192
GATHERED_BYTES_MAX = 64 * 1024 * 1024


class PendingProposal(Struct):
    """Taken into the log it waits to be applied; it is lost when an entry of another term takes its index."""

    result: asyncio.Future[bytes]
    """The encoded result of a transaction; empty for a change of the membership."""
    transaction: Transaction | None
    term: int = 0


class Requests:
    def __init__(self, leader: Callable[[], NodeId | None]) -> None:
        """`leader`: who leads, for those who have to ask again."""
        self._leader = leader
        self._last = 0
        self._proposed: dict[int, PendingProposal] = {}
        """Not taken yet, by request."""
        self._taken: dict[int, PendingProposal] = {}
        """In the log, by index."""
        self._reading: dict[int, asyncio.Future[bytes]] = {}
        self._gathered: list[Propose] = []
        self._gathered_bytes = 0

    def propose(self, transaction: Transaction | None) -> tuple[int, asyncio.Future[bytes]]:
        """The request's number, and what its client waits for."""
        self._last += 1
        proposal = PendingProposal(asyncio.get_running_loop().create_future(), transaction)
        self._proposed[self._last] = proposal
        return self._last, proposal.result

    def gather(self, proposal: Propose) -> None:
        """Keep it for the disk's next write. Raises `TooManyWrites`."""
        size_bytes = self._gathered_bytes + len(proposal.data)
        if len(self._gathered) >= GATHERED_MAX or size_bytes > GATHERED_BYTES_MAX:
            self._proposed.pop(proposal.request).result.cancel()
            raise TooManyWrites
        self._gathered.append(proposal)
        self._gathered_bytes = size_bytes

    def take_gathered(self) -> list[Propose]:
        """Those that somebody still waits for; none is left."""
        gathered, self._gathered, self._gathered_bytes = self._gathered, [], 0
        given_up = [each.request for each in gathered if self._proposed[each.request].result.done()]
        for request in given_up:
            del self._proposed[request]
        return [each for each in gathered if each.request in self._proposed] if given_up else gathered

    def accepted(self, effect: ProposalAccepted) -> Transaction | None:
        """It is in the log. What it carries, if it is a transaction."""
        proposal = self._taken[effect.index] = self._proposed.pop(effect.request)
        proposal.term = effect.term
        return proposal.transaction

    def applied(self, entry: Entry, result: TransactionResult | None) -> None:
        proposal = self._taken.pop(entry.index, None)
        if proposal is None or proposal.result.done():
            return
        if proposal.term == entry.term:
            proposal.result.set_result(b"" if result is None else encode_result(result))
        else:
            proposal.result.set_exception(NotTaken(Refusal.NOT_LEADER, self._leader()))

    def refused(self, refusal: RequestRefused) -> None:
        proposal = self._proposed.pop(refusal.request, None)
        waiting = proposal.result if proposal else self._reading.pop(refusal.request)
        _refuse(waiting, refusal.reason, refusal.leader_id)

    def skipped(self, last_index: int) -> None:
        """A snapshot took the place of all entries up to that one: what became of ours is not known."""
        for index in [index for index in self._taken if index <= last_index]:
            _refuse(self._taken.pop(index).result, Refusal.NOT_LEADER, self._leader())

    def read(self) -> tuple[int, asyncio.Future[bytes]]:
        self._last += 1
        ready = self._reading[self._last] = asyncio.get_running_loop().create_future()
        return self._last, ready

    def read_ready(self, request: int, index: int) -> None:
        ready = self._reading.pop(request)
        if not ready.done():
            ready.set_result(index.to_bytes(8))

    def refuse_all(self) -> None:
        """There is no core any more."""
        waiting = [each.result for each in (*self._proposed.values(), *self._taken.values())]
        waiting += self._reading.values()
        self._gathered, self._gathered_bytes = [], 0
        for unanswered in (self._proposed, self._taken, self._reading):
            unanswered.clear()
        for result in waiting:
            _refuse(result, Refusal.NOT_LEADER, None)


def _refuse(waiting: asyncio.Future[bytes], reason: Refusal, leader: NodeId | None) -> None:
    if not waiting.done():
        waiting.set_exception(NotTaken(reason, leader))
