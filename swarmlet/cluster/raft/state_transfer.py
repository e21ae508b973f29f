"""Streaming of the whole store from one node to another, outside the Raft log.

The requester names a minimum log index, for which the sender waits briefly. Both keep working during the transfer.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing

from msgspec import Struct

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.core.durable import EntryKind
from swarmlet.cluster.store import SnapshotLoader, Store, decode_transaction
from swarmlet.cluster.transport import PeerNetwork, StreamRpc, TrustLevel, decode_message, encode_message
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId

APPLY_TIMEOUT_S = 5.0
"""How long to wait for a node to apply the requested index."""
TRANSFER_TIMEOUT_S = 120.0
REPLAY_BATCH_ENTRIES = 50
"""The number of log entries replayed before yielding to the event loop."""


class _StateRequest(Struct, frozen=True):
    from_index: int


class _StateHeader(Struct, frozen=True):
    """The first item of the stream. The chunks of a snapshot follow."""

    index: int
    state_hash: str


# Any member may fetch the state, since every member also receives the Raft log. The stream needs no stall timeout,
# because `TRANSFER_TIMEOUT_S` limits its total duration.
STATE = StreamRpc("store.state", _StateRequest, bytes, TrustLevel.MEMBER, stall_timeout_s=None)


class StateTransferFailed(SwarmletError):
    """A state transfer failed. Another peer or a later attempt may succeed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"state transfer failed: {reason}")


class StateTransfer:
    """The client and server of the RPC that copies the whole store between nodes."""

    def __init__(self, consensus: Consensus, network: PeerNetwork) -> None:
        self._consensus = consensus
        self._network = network
        network.serve(STATE, self._serve_state)

    async def fetch(self, peer: NodeId, from_index: int) -> tuple[Store, int]:
        """Fetch a peer's store and its applied index, which is at least `from_index`.

        Raises `StateTransferFailed`, `UnreadableSnapshot`, `TimeoutError` or a transport error.
        """
        request = _StateRequest(from_index)
        async with asyncio.timeout(TRANSFER_TIMEOUT_S), aclosing(self._network.stream(peer, STATE, request)) as items:
            header = decode_message(_StateHeader, await anext(items, b""), STATE.name)
            loader = SnapshotLoader()
            async for chunk in items:
                loader.feed(chunk)
                await asyncio.sleep(0)

        store = loader.finish()
        if store.state_hash() != header.state_hash:
            raise StateTransferFailed(f"the state sent by {peer} does not match its hash")
        return store, header.index

    async def replay_log(self, store: Store, index: int) -> None:
        """Apply the log after `index` to a store, up to this node's applied index. Raises `StateTransferFailed`."""
        consensus = self._consensus
        async with asyncio.timeout(APPLY_TIMEOUT_S):
            await self._wait_applied(index)
        # This node keeps applying new entries meanwhile, so repeat until the store has caught up.
        while index < consensus.applied_index:
            entries = consensus.raft.applied_entries(index)
            if entries is None:
                raise StateTransferFailed(f"the log after {index} was compacted meanwhile")
            for entry in entries[:REPLAY_BATCH_ENTRIES]:
                if entry.index > consensus.applied_index:
                    continue  # the store must not get ahead of this node's own
                if entry.kind is EntryKind.NORMAL:
                    store.apply(entry.index, decode_transaction(entry.data))
                index = entry.index
            if index < consensus.applied_index:
                await asyncio.sleep(0)

    async def _wait_applied(self, index: int) -> None:
        with subscribe_to_signals(self._consensus.applied) as applied:
            while self._consensus.applied_index < index:
                applied.clear()
                await applied.wait()

    async def _serve_state(self, _sender: NodeId, request: _StateRequest) -> AsyncGenerator[bytes, None]:
        """Stream this node's store, once it has applied the requested index: a header, then snapshot chunks."""
        try:
            async with asyncio.timeout(APPLY_TIMEOUT_S):
                await self._wait_applied(request.from_index)
        except TimeoutError as error:
            raise StateTransferFailed(f"this peer has not applied entry {request.from_index} yet") from error
        machine = self._consensus.machine
        if machine.is_diverged:
            raise StateTransferFailed("this peer's own state may have diverged")

        # The view is a fixed copy, so the chunks match the header although the store changes during the transfer.
        view = machine.store.view()
        yield encode_message(_StateHeader, _StateHeader(machine.applied_index, machine.store.state_hash()))
        for chunk in view.snapshot_chunks():
            yield chunk
            await asyncio.sleep(0)
