"""The handlers of the peer RPCs on blobs.

Voters may read any blob. A worker may read only what it holds, what its tasks use, and what this node is sending to it.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress

from msgspec import Struct

from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import BlobMissing, TransferFailed
from swarmlet.features.images.distribution import calls as rpc
from swarmlet.features.images.distribution.access import may_read_blob
from swarmlet.features.images.distribution.calls import HEARTBEAT_S, BlobCalls, BlobRequest, split_into_messages
from swarmlet.features.images.distribution.downloads import HEARTBEAT, Downloads, is_upstream
from swarmlet.features.images.store import BlobStore
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId

CATCH_UP_S = 2.0
"""How long a handler waits for this node's cluster state to reach the caller's revision."""
CLAIM_S = 3600.0
"""How long a `Claim` lasts at most."""


class Claim(Struct, frozen=True):
    """Protection from garbage collection for a newly received copy of a blob, until the cluster has recorded it."""

    revision: int
    """The store revision at which the copy was requested. A later write of the blob's record ends the claim."""
    expires_at: float


class BlobServer:
    """Serves this node's blobs to its peers, and takes copies for them."""

    def __init__(
        self,
        store: BlobStore,
        calls: BlobCalls,
        downloads: Downloads,
        register_as_holder: Callable[[str, str, int], None],
        remove_holder: Callable[[NodeId, str], Awaitable[None]],
    ) -> None:
        self._store = store
        self._calls = calls
        self._downloads = downloads
        self._register_as_holder = register_as_holder
        """Records this node as a holder of an upstream blob, given the repository, the digest and the size."""
        self._remove_holder = remove_holder
        """Removes a node from the holders of a blob."""
        self.claims: dict[str, Claim] = {}
        """The copies that this node must not delete yet, by digest.

        Without a claim, a copy could be lost when garbage collection deletes the blob's old record while the blob is
        being pushed again.
        """
        self._grants: Counter[tuple[NodeId, str]] = Counter()
        """The temporary permissions to read a blob, counted by node and digest."""
        calls.network.serve(rpc.READ, self.serve_read)
        calls.network.serve(rpc.COPY, self._on_copy)
        calls.network.serve(rpc.RELEASE, self._on_release)

    @contextmanager
    def grant(self, node: NodeId, digest: str) -> Iterator[None]:
        """Let a node read a blob from this node during the `with` block."""
        self._grants += Counter([(node, digest)])
        try:
            yield
        finally:
            self._grants -= Counter([(node, digest)])

    async def _catch_up(self, request: BlobRequest) -> None:
        """Try to bring this node's cluster state up to the caller's revision."""
        if self._calls.state.revision < request.revision:
            with suppress(SwarmletError, TimeoutError):  # reads must work without a quorum
                await self._calls.consensus.read_barrier(CATCH_UP_S)

    async def serve_read(self, caller: NodeId, request: BlobRequest) -> AsyncGenerator[bytes, None]:
        """Stream a blob to a peer that may read it."""
        await self._catch_up(request)
        # A node that reads a blob to keep a copy of it names no repository.
        is_replicating = request.repository == ""
        is_granted = is_replicating and (caller, request.digest) in self._grants
        if not (is_granted or may_read_blob(self._calls.state, caller, request.repository, request.digest)):
            raise TransferFailed(f"no task of node {self._calls.name_of(caller)} uses that blob")
        async with aclosing(self._read(request)) as chunks:
            async for chunk in chunks:
                if chunk == HEARTBEAT:
                    yield HEARTBEAT
                for message in split_into_messages(chunk):
                    yield message

    async def _read(self, request: BlobRequest) -> AsyncGenerator[bytes, None]:
        """Yield a blob from this node's store or, if asked to and this node is a voter, from the upstream registry."""
        repository = request.repository
        digest = request.digest
        is_voter = self._calls.state.role_of(self._calls.node_id) is NodeRole.VOTER
        may_fetch = request.may_fetch and is_voter and is_upstream(repository)
        if await self._downloads.find_local(repository, digest) is None and not may_fetch:
            raise BlobMissing(digest)
        # `is_fetcher` makes this node ask the upstream registry itself, rather than pass that on to another voter.
        async with aclosing(self._downloads.follow(repository, digest, request.offset, is_fetcher=True)) as chunks:
            async for chunk in chunks:
                yield chunk
        if may_fetch and (size_bytes := await self._downloads.find_local(repository, digest)) is not None:
            self._register_as_holder(repository, digest, size_bytes)

    async def _on_copy(self, caller: NodeId, request: BlobRequest) -> AsyncGenerator[None, None]:
        """Download a blob, preferably from the caller, and yield heartbeats until it is stored."""
        await self._catch_up(request)
        revision = max(request.revision, self._calls.state.revision)
        self.claims[request.digest] = Claim(revision, time.monotonic() + CLAIM_S)
        # The empty repository marks the download as replication.
        copying = asyncio.ensure_future(self._downloads.ensure("", request.digest, caller))
        try:
            while True:
                done, _ = await asyncio.wait([copying], timeout=HEARTBEAT_S)
                if done:
                    break
                yield
            copying.result()  # raises if the download has failed
        finally:
            copying.cancel()

    async def _on_release(self, caller: NodeId, request: BlobRequest) -> None:
        """Remove the caller, which has lost its copy, from a blob's holders."""
        await self._catch_up(request)
        await self._remove_holder(caller, request.digest)
