"""The interface to the cluster's blobs: read any of them on this node, and add new ones durably.

It does not check whether a user may read a repository, or whether the repository links to a blob. Callers do.
"""

from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing, suppress

from swarmlet._util.task_scope import TaskScope
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import BlobMissing, NotReplicated, TransferFailed
from swarmlet.features.images.distribution import placement
from swarmlet.features.images.distribution.calls import COPY, BlobCalls
from swarmlet.features.images.distribution.downloads import Downloads, UpstreamSource, is_upstream
from swarmlet.features.images.distribution.early_copies import EarlyCopies
from swarmlet.features.images.distribution.server import BlobServer
from swarmlet.features.images.store import BlobStore, Upload
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.images import MANIFEST_BYTES_MAX, PUSHED_COPIES, ImageBlob, roots_changed
from swarmlet.model.transaction import build_write

READ_ATTEMPTS_MAX = 3
WRITE_ATTEMPTS_MAX = 20
CANDIDATES_MAX = 8
"""How many nodes are asked to take a copy of a blob."""
COUNTERS = ("bytes_from_peers", "bytes_from_upstream", "sources_failed", "digest_mismatches", "downloads_failed")


class Distributor:
    """Reads and stores blobs on behalf of the whole cluster. All methods raise `SwarmletError`, mostly `BlobError`."""

    def __init__(
        self,
        store: BlobStore,
        consensus: Consensus,
        membership: Memberlist,
        network: PeerNetwork,
        clocks: VoterClocks,
        open_upstream: UpstreamSource,
    ) -> None:
        self.store = store
        self.calls = BlobCalls(consensus, membership, network, clocks)
        self.counters = dict.fromkeys((*COUNTERS, "repaired", "repairs_failed"), 0)
        self._scope = TaskScope("images")
        self.downloads = Downloads(store, self.calls, self._scope, self.counters, open_upstream)
        self.server = BlobServer(store, self.calls, self.downloads, self._register_as_holder, self._remove_holder)
        self._early_copies = EarlyCopies(store, self.calls, self._scope)
        self._registering_digests: set[str] = set()
        """The digests of the upstream blobs for which this node is recording itself as a holder."""

    async def close(self) -> None:
        """Cancel all downloads."""
        await self._scope.close()

    # Reading, on any node and without a quorum

    async def ensure(self, repository: str, digest: str) -> int:
        """Bring a verified copy of a blob to this node, from a peer or the upstream registry, and return its size.

        Raises:
            BlobUnavailable: If no source delivers it.
            StorageFailed: If this node cannot store it.
        """
        size_bytes = await self.downloads.ensure(repository, digest)
        self._register_as_holder(repository, digest, size_bytes)
        return size_bytes

    async def read(
        self, repository: str, digest: str, start: int = 0, end: int | None = None
    ) -> AsyncGenerator[bytes, None]:
        """Yield a blob's verified bytes from `start` up to, but excluding, `end`. Use `contextlib.aclosing`.

        If the local copy is missing or turns out to be corrupt, the read continues once it has been fetched.
        """
        for attempt in range(1, READ_ATTEMPTS_MAX + 1):
            await self.ensure(repository, digest)
            try:
                async with aclosing(self.store.read(digest, start, end)) as chunks:
                    async for chunk in chunks:
                        start += len(chunk)  # so that another attempt resumes here
                        yield chunk
            except BlobMissing:
                if attempt == READ_ATTEMPTS_MAX:
                    raise
            else:
                return

    async def stream(self, repository: str, digest: str) -> AsyncGenerator[bytes, None]:
        """Yield a whole blob while it is still being fetched. Use `contextlib.aclosing`.

        The last chunk is held back until the digest is verified, so a reader never gets all of a wrong blob.
        """
        withheld_chunk = b""
        offset = 0
        with suppress(BlobMissing):  # the local copy is corrupt, and `read` replaces it
            async with aclosing(self.downloads.follow(repository, digest)) as chunks:
                async for chunk in chunks:
                    if not chunk:
                        continue  # only a heartbeat
                    if withheld_chunk:
                        yield withheld_chunk
                    withheld_chunk = chunk
                    offset += len(chunk)
        # The rest, beginning with the chunk that was held back, comes from the verified copy.
        async with aclosing(self.read(repository, digest, offset - len(withheld_chunk))) as chunks:
            async for chunk in chunks:
                yield chunk

    async def read_bytes(self, repository: str, digest: str, size_bytes_max: int = MANIFEST_BYTES_MAX) -> bytes:
        """Return a small blob, such as a manifest. Raises `TransferFailed` if it is larger than the limit."""
        if await self.ensure(repository, digest) > size_bytes_max:
            raise TransferFailed(f"blob {digest[:19]} of {repository} is larger than {size_bytes_max} bytes")
        return b"".join([chunk async for chunk in self.read(repository, digest)])

    # Writing, on voters only

    def start_upload(self, repository: str) -> Upload:
        """Start an upload, which `store.uploads` then lists. Append to it, and pass it to `finish_upload`."""
        upload = self.store.start_upload(repository)
        needs_second_copy = not is_upstream(repository)
        if needs_second_copy:
            self._early_copies.start(upload)
        return upload

    async def finish_upload(self, upload: Upload, digest: str = "") -> ImageBlob:
        """Verify an upload and `commit` it. Raises `DigestMismatch` if `digest` is given and the content differs."""
        early_holders = await self._early_copies.finish(upload, digest)
        return await self.commit(upload.repository, upload.digest, preferred_nodes=early_holders)

    async def add(self, repository: str, content: bytes) -> ImageBlob:
        """Store and `commit` a small blob, such as a manifest."""
        return await self.commit(repository, await self.store.put(content))

    async def commit(
        self, repository: str, digest: str, *, is_loaded: bool = False, preferred_nodes: Sequence[NodeId] = ()
    ) -> ImageBlob:
        """Replicate a blob and record it as an upload to a repository, which protects it from garbage collection.

        The blob must be in this node's store or, for a cross-repository mount, have a record. For the cache of an
        upstream repository, the caller guarantees that the content is not private. One copy is then enough, unless
        `is_loaded` says that the blob came from an archive and may not be available upstream. `preferred_nodes`
        probably have a copy already.

        Raises:
            NotReplicated: If the cluster has other nodes, but too few of them can take a copy.
        """
        stored = self.calls.state.image_blobs.get(digest)
        # Without a record, the size comes from this node's file. The empty repository rules out an upstream download.
        size_bytes = stored.value.size_bytes if stored else await self.downloads.ensure("", digest)
        copies = 1 if is_upstream(repository) and not is_loaded else PUSHED_COPIES
        if is_upstream(repository):
            self.downloads.mark_from_upstream(digest)

        # Copy the blob to enough nodes, preferring this one, before anything is recorded.
        required_copies = placement.count_required_copies(self.calls.state, copies)
        preferred = [self.calls.node_id, *preferred_nodes]
        nodes = placement.rank_holders(self.calls.state, digest, self.calls.reachable_nodes(), preferred)
        confirmed_nodes, failure_reasons = await self.replicate(digest, required_copies, nodes)
        if len(confirmed_nodes) < required_copies:
            raise NotReplicated(
                f"blob {digest[:19]} must be stored on {required_copies} nodes, but {len(confirmed_nodes)} took it "
                f"({'; '.join(failure_reasons) or 'no other node is reachable'}): see 'swarmlet machine ls'"
            )

        def add_upload(blob: ImageBlob) -> dict[str, object]:
            """Return the fields to change in the blob's record. `record` calls this again on each retry."""
            return {
                "uploads": blob.uploads | {repository: self.calls.clocks.now()},
                "copies": max(copies, blob.copies),
                "is_upstream": blob.is_upstream or is_upstream(repository),
            }

        initial_record = ImageBlob(digest=digest, size_bytes=size_bytes, copies=copies)
        blob = await self.record(digest, confirmed_nodes, add_upload, initial_record)
        assert blob is not None
        return blob

    async def copy_to(self, node: NodeId, repository: str, digest: str) -> None:
        """Make a node fetch and sync a blob, even if it is a worker whose tasks do not use it.

        `repository` is "" for a blob that some node already stores, as during replication.
        """
        # This node needs its own copy first in two cases: no node may have the blob yet, or the receiver is a worker.
        # The grant below lets a worker read the blob from this node only.
        may_be_only_upstream = repository != ""
        if may_be_only_upstream or self.calls.state.role_of(node) is not NodeRole.VOTER:
            await self.ensure(repository, digest)
        with self.server.grant(node, digest):
            async with aclosing(self.calls.network.stream(node, COPY, self.calls.build_request(digest))) as heartbeats:
                async for _ in heartbeats:  # the stream ends once the node has stored the blob
                    pass

    async def replicate(self, digest: str, count: int, nodes: Sequence[NodeId]) -> tuple[list[NodeId], list[str]]:
        """Ask nodes in order until `count` have a synced copy. Return those nodes, and why the others failed."""
        confirmed_nodes = []
        failure_reasons = []
        for node in nodes[:CANDIDATES_MAX]:
            try:
                await self.copy_to(node, repository="", digest=digest)
                confirmed_nodes.append(node)
            except SwarmletError as error:
                failure_reasons.append(f"{self.calls.name_of(node)}: {error}")
            if len(confirmed_nodes) == count:
                break
        return confirmed_nodes, failure_reasons

    async def record(
        self,
        digest: str,
        confirmed_nodes: Collection[NodeId],
        change: Callable[[ImageBlob], dict[str, object]] = lambda _: {},
        initial_record: ImageBlob | None = None,
    ) -> ImageBlob | None:
        """Add holders to a blob's record, apply the field updates that `change` returns, and return the new record.

        A blob without a record starts from `initial_record`. If that is None too, nothing is written and the result is
        None. The write is retried if another write gets in between.
        """
        for _ in range(WRITE_ATTEMPTS_MAX):
            state = self.calls.state
            stored = state.image_blobs.get(digest)
            previous = stored.value if stored else initial_record
            if previous is None:
                return None
            blob = previous.model_copy(update=change(previous))

            stable_nodes = placement.find_stable_nodes(state, self.calls.clocks.now())
            holders = placement.merge_holders(state, blob, confirmed_nodes, stable_nodes)
            blob = blob.model_copy(update={"holders": holders})
            if stored and blob == previous:
                return blob
            transaction = build_write(blob, stored)
            if blob.uploads != previous.uploads:
                # A new upload makes the blob reachable, so a garbage collection that is in progress must fail.
                transaction = transaction.merge(roots_changed())
            if (await self.calls.consensus.submit(transaction)).succeeded:
                return blob
        raise NotReplicated(f"the record of blob {digest[:19]} keeps changing: try again")

    def _register_as_holder(self, repository: str, digest: str, size_bytes: int) -> None:
        """Record this voter as a holder of a cached upstream blob that has no reachable holder.

        The write runs in the background, so that a pull needs no Raft quorum.
        """
        state = self.calls.state
        node = self.calls.node_id
        if (
            not is_upstream(repository)
            or state.role_of(node) is not NodeRole.VOTER
            or digest in self._registering_digests
        ):
            return
        stored = state.image_blobs.get(digest)
        if stored and stored.value.is_upstream and self.calls.reachable_nodes().intersection(stored.value.holders):
            return  # it is already recorded as an upstream blob, with a reachable holder

        async def register() -> None:
            try:
                with suppress(SwarmletError):  # the next read tries again
                    initial_record = ImageBlob(digest=digest, size_bytes=size_bytes, copies=1)
                    await self.record(digest, [node], lambda _: {"is_upstream": True}, initial_record)
            finally:
                self._registering_digests.remove(digest)

        self._registering_digests.add(digest)
        self._scope.spawn(register())

    async def _remove_holder(self, node: NodeId, digest: str) -> None:
        await self.record(digest, (), lambda blob: {"holders": tuple(id_ for id_ in blob.holders if id_ != node)})
