"""Tracking of the writes and reads that are waiting for the Raft core.

While a disk write is in progress, new proposals are batched for the next one. The batch is bounded, so a stalled disk
can't exhaust memory: excess writes are rejected at once. Proposals that no client awaits any more are dropped.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from swarmlet.cluster.raft.core.durable import Entry
from swarmlet.cluster.raft.core.events import ProposalAccepted, Propose, RejectionReason, RequestRefused
from swarmlet.cluster.raft.leader_calls import RaftRequestRejected, TooManyWrites
from swarmlet.cluster.store import TransactionResult, encode_result
from swarmlet.model.ids import NodeId
from swarmlet.model.transaction import Transaction

BATCH_MAX = 8_192
BATCH_BYTES_MAX = 64 * 1024 * 1024


class PendingProposal(Struct):
    """A proposal waiting to be applied. It fails if an entry of another term takes its index."""

    result: asyncio.Future[bytes]
    """The encoded transaction result; empty for a membership change."""
    transaction: Transaction | None
    term: int = 0
    """The term in which the core appended the proposal to the log, or 0 until then."""


class PendingRaftRequests:
    """The table of pending Raft proposals and reads, with the futures that their clients await."""

    def __init__(self, leader: Callable[[], NodeId | None]) -> None:
        """Create an empty table. `leader` returns the current leader, which rejections name."""
        self._leader = leader
        self._last_request_number = 0
        self._proposed: dict[int, PendingProposal] = {}
        """Proposals not yet in the log, by request number."""
        self._in_log: dict[int, PendingProposal] = {}
        """Proposals in the log, by index."""
        self._pending_reads: dict[int, asyncio.Future[int]] = {}
        self._batch: list[Propose] = []
        """The proposals that arrived during the current disk write. They are passed to the core when it ends."""
        self._batch_bytes = 0

    def add_proposal(self, transaction: Transaction | None) -> tuple[int, asyncio.Future[bytes]]:
        """Register a proposal and return its request number and result future."""
        self._last_request_number += 1
        proposal = PendingProposal(asyncio.get_running_loop().create_future(), transaction)
        self._proposed[self._last_request_number] = proposal
        return self._last_request_number, proposal.result

    def add_to_batch(self, proposal: Propose) -> None:
        """Add a proposal to the batch for the next disk write. Raises `TooManyWrites`."""
        size_bytes = self._batch_bytes + len(proposal.data)
        if len(self._batch) >= BATCH_MAX or size_bytes > BATCH_BYTES_MAX:
            # Undo `add_proposal`, since the core will never see this proposal.
            self._proposed.pop(proposal.request).result.cancel()
            raise TooManyWrites
        self._batch.append(proposal)
        self._batch_bytes = size_bytes

    def take_batch(self) -> list[Propose]:
        """Empty the batch and return the proposals that are still awaited."""
        batch = self._batch
        self._batch = []
        self._batch_bytes = 0

        # A future that is already done means that its client has timed out or was cancelled.
        abandoned = [proposal.request for proposal in batch if self._proposed[proposal.request].result.done()]
        for request in abandoned:
            del self._proposed[request]
        if not abandoned:
            return batch
        return [proposal for proposal in batch if proposal.request in self._proposed]

    def on_accepted(self, effect: ProposalAccepted) -> Transaction | None:
        """Record a proposal's log index and term, and return its transaction, if any."""
        proposal = self._proposed.pop(effect.request)
        self._in_log[effect.index] = proposal
        proposal.term = effect.term
        return proposal.transaction

    def on_applied(self, entry: Entry, result: TransactionResult | None) -> None:
        """Resolve the proposal at an applied entry's index, or fail it if the entry is from another term."""
        proposal = self._in_log.pop(entry.index, None)
        if proposal is None or proposal.result.done():
            return
        if proposal.term == entry.term:
            proposal.result.set_result(b"" if result is None else encode_result(result))
        else:
            proposal.result.set_exception(RaftRequestRejected(RejectionReason.NOT_LEADER, self._leader()))

    def on_rejected(self, refusal: RequestRefused) -> None:
        """Fail a proposal or read that the core has rejected."""
        proposal = self._proposed.pop(refusal.request, None)
        future = proposal.result if proposal else self._pending_reads.pop(refusal.request)
        _reject(future, refusal.reason, refusal.leader_id)

    def on_snapshot_installed(self, last_index: int) -> None:
        """Fail the proposals up to `last_index`, whose outcome is unknown because a snapshot replaced them."""
        for index in [index for index in self._in_log if index <= last_index]:
            _reject(self._in_log.pop(index).result, RejectionReason.NOT_LEADER, self._leader())

    def read(self) -> tuple[int, asyncio.Future[int]]:
        """Register a ReadIndex request and return its request number and result future."""
        self._last_request_number += 1
        ready: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._pending_reads[self._last_request_number] = ready
        return self._last_request_number, ready

    def read_ready(self, request: int, index: int) -> None:
        """Resolve a read with the log index that it must wait for."""
        ready = self._pending_reads.pop(request)
        if not ready.done():
            ready.set_result(index)

    def reject_all(self) -> None:
        """Fail all pending requests because the core has stopped."""
        proposals = (*self._proposed.values(), *self._in_log.values())
        futures: list[asyncio.Future[Any]] = [
            *(proposal.result for proposal in proposals),
            *self._pending_reads.values(),
        ]
        self._batch = []
        self._batch_bytes = 0
        for table in (self._proposed, self._in_log, self._pending_reads):
            table.clear()
        for result in futures:
            _reject(result, RejectionReason.NOT_LEADER, None)


def _reject(future: asyncio.Future[Any], reason: RejectionReason, leader: NodeId | None) -> None:
    if not future.done():
        future.set_exception(RaftRequestRejected(reason, leader))
