"""Download image blobs to this node: one download per blob, which resumes from the next source when one fails.

A blob of an upstream repository is fetched from its registry by one voter, the "fetcher", on which all nodes agree.
The other nodes "follow" that download: they receive its bytes while it is still running.

Any registry can serve a manifest that names the digest of a private layer. So an upstream repository may use a stored
blob only if some upstream registry has delivered those bytes. An upstream repository also shares no running download
with another repository, since a hostile registry could then make a popular layer slow or fail for everyone.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from enum import Enum, auto
from functools import partial
from random import SystemRandom
from weakref import WeakValueDictionary

import structlog
from msgspec import Struct, field

from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event
from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import (
    BlobError,
    BlobUnavailable,
    DigestMismatch,
    StorageFailed,
    TransferFailed,
)
from swarmlet.features.images.catalog.queries import linked_size
from swarmlet.features.images.distribution.calls import HEARTBEAT_S, READ, BlobCalls
from swarmlet.features.images.distribution.placement import rank_fetchers, rank_nodes
from swarmlet.features.images.store import BlobStore, Upload
from swarmlet.model.ids import NodeId
from swarmlet.model.images import is_pushed

UpstreamSource = Callable[[str, str, int], AsyncGenerator[bytes, None]]
"""Takes a repository, a digest and an offset, and yields the upstream registry's bytes from that offset on.

The digest may be that of a manifest. It raises `SwarmletError`. The caller verifies the bytes, detects stalls and
resumes. It runs on voters, and on a worker only if no voter delivers the blob.
"""

TRANSFERS_MAX = 4
"""Concurrent transfers from each kind of source, for each repository.

With a shared limit, nodes that read each other's running downloads could deadlock, and one large or slow image would
delay all pulls.
"""
RESUMES_MAX = 16
"""How often one download may return to a source that has failed."""
OTHER_NODES_MAX = 16
"""How many nodes besides the holders are asked for a cached copy."""
UPSTREAM_STALL_S = 120.0
"""How long an upstream registry may send nothing. A pull-through cache may first fetch a whole layer."""
ABANDONED_S = 360.0
"""A download ends this long after its last caller has stopped waiting. This exceeds a task's retry backoff."""
HEARTBEAT = b""
"""An empty chunk, which tells a peer that reads (follows) a running download that the download is alive."""
UNRECORDED_MAX = 4096
"""How many digests of recent upstream downloads are remembered in memory."""
REASONS_SHOWN_MAX = 4

log = structlog.get_logger()


class SourceKind(Enum):
    """How a source gets the bytes."""

    COPY = auto()
    """A peer sends the copy that it has stored."""
    FETCHER = auto()
    """A voter downloads the blob from the upstream registry, and relays it."""
    UPSTREAM = auto()
    """This node downloads the blob from the upstream registry."""


class Source(Struct, frozen=True):
    """A peer, or the upstream registry as reached by this node."""

    kind: SourceKind
    node: NodeId


class Download(Struct):
    """The progress of a download, for the peers that follow it."""

    repository: str
    digest: str
    upload: Upload
    """The file in the local store that receives the bytes. It is replaced if the download starts over."""
    changed: ChangeSignal = field(default_factory=ChangeSignal)
    kind: SourceKind = SourceKind.COPY
    """The kind of its current source."""
    upstream_error: str = ""
    """Why the upstream registry has failed for this node.

    The peers that read from this download then get the error at once. This node may ask one of them for the blob next,
    and the two must not wait for each other.
    """
    waiter_count: int = 0
    awaited_at: float = field(default_factory=time.monotonic)
    """When a caller last stopped waiting for the download, on the monotonic clock."""

    @contextmanager
    def awaited(self) -> Iterator[None]:
        """Keep the download from being abandoned during the block."""
        self.waiter_count += 1
        try:
            yield
        finally:
            self.waiter_count -= 1
            self.awaited_at = time.monotonic()

    async def until_abandoned(self, chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
        """Yield a source's chunks, or raise `DownloadAbandoned` once no caller has waited for a long time."""
        async for chunk in chunks:
            if not self.waiter_count and time.monotonic() - self.awaited_at > ABANDONED_S:
                raise DownloadAbandoned("nothing has waited for the download for too long")
            yield chunk


class DownloadAbandoned(BlobError):
    """A download was ended because nothing needs it any more."""


def is_upstream(repository: str) -> bool:
    """Return whether a request names an upstream repository, rather than a pushed one or none."""
    return repository != "" and not is_pushed(repository)


def _download_key(repository: str, digest: str) -> tuple[str, str]:
    """Return the key under which callers share a download. Each upstream repository has its own downloads."""
    return digest, repository if is_upstream(repository) else ""


class Downloads:
    """This node's running downloads. They continue for a while when their callers are cancelled."""

    def __init__(
        self,
        store: BlobStore,
        calls: BlobCalls,
        scope: TaskScope,
        counters: dict[str, int],
        open_upstream: UpstreamSource,
    ) -> None:
        self._store = store
        self._calls = calls
        self._scope = scope
        self._counters = counters
        self.open_upstream = open_upstream
        self._running: dict[tuple[str, str], tuple[Download, asyncio.Task[int | SwarmletError]]] = {}
        """Each download with its task, which returns the blob's size or an error. By `_download_key`."""
        self._transfer_limits: WeakValueDictionary[tuple[SourceKind, str], asyncio.Semaphore] = WeakValueDictionary()
        """The limits on concurrent transfers, by kind of source and repository."""
        self._recent_upstream_digests: deque[str] = deque(maxlen=UNRECORDED_MAX)
        """Blobs that an upstream registry has delivered. Their records may be late, or unwritable without a quorum."""

    def may_use_stored(self, repository: str, digest: str) -> bool:
        """Return whether a repository may be served from copies that are already in the cluster.

        An upstream repository may use only blobs that an upstream registry has delivered. Otherwise a hostile manifest
        could obtain another stack's private layer by naming its digest.
        """
        stored = self._calls.state.image_blobs.get(digest)
        return (
            not is_upstream(repository)
            or bool(stored and stored.value.is_upstream)
            or digest in self._recent_upstream_digests
        )

    def mark_from_upstream(self, digest: str) -> None:
        """Note that an upstream registry has delivered a blob."""
        self._recent_upstream_digests.append(digest)

    async def find_local(self, repository: str, digest: str) -> int | None:
        """Return the size of this node's copy, or None if it has none that the repository may use."""
        return await self._store.size_of(digest) if self.may_use_stored(repository, digest) else None

    def count_bytes(self, repository: str, digest: str) -> int:
        """Return how much a blob's running download has received, or 0 without one."""
        running = self._running.get(_download_key(repository, digest))
        if running is None:
            return 0
        download, _task = running
        return download.upload.size_bytes

    async def ensure(self, repository: str, digest: str, preferred_node: NodeId | None = None) -> int:
        """Download a blob unless this node has it, and return its size. `preferred_node` is asked first."""
        while (size_bytes := await self.find_local(repository, digest)) is None:
            download, task = self.start(repository, digest, preferred_node)
            with download.awaited():
                size_or_error = await asyncio.shield(task)
            if isinstance(size_or_error, int):
                return size_or_error
            # If the failed download was started for another repository, try again for this one.
            if download.repository == repository:
                raise size_or_error
        return size_bytes

    async def follow(
        self, repository: str, digest: str, offset: int = 0, *, is_fetcher: bool = False
    ) -> AsyncGenerator[bytes, None]:
        """Yield a blob from `offset` on while it is being downloaded. Use `contextlib.aclosing`.

        The bytes are unverified until the generator ends without an error. `HEARTBEAT` is yielded while the upstream
        registry is silent.

        Args:
            is_fetcher: This node reads the upstream registry on behalf of a peer. If the registry fails, the error is
                raised at once, because the peer has other sources.
        """
        followed_upload: Upload | None = None
        if await self.find_local(repository, digest) is None:
            download, task = self.start(repository, digest, is_fetcher=is_fetcher)
            # Yield the bytes of the partial file as they arrive.
            with download.awaited(), subscribe_to_signals(download.changed) as changed:
                while not task.done():
                    upload = download.upload
                    # A download that starts over replaces its file (`upload`).
                    has_started_over = followed_upload not in (None, upload)
                    if has_started_over:
                        break  # the offset does not apply to the new file
                    changed.clear()
                    if is_fetcher and download.upstream_error:
                        raise BlobUnavailable(download.upstream_error)
                    if chunk := await upload.read_unverified(offset):
                        followed_upload = upload
                        offset = offset + len(chunk)
                        yield chunk
                    elif not await wait_for_event(changed, HEARTBEAT_S) and download.kind is SourceKind.UPSTREAM:
                        yield HEARTBEAT
                # The shield keeps the shared download running if this reader is cancelled.
                size_or_error = await asyncio.shield(task)

            # The download has ended. Fail if it failed, or if the bytes yielded so far came from a rejected attempt.
            # A shared download may have been started for another repository, whose failure does not count here.
            if isinstance(size_or_error, SwarmletError) and download.repository == repository:
                if is_fetcher and download.upstream_error:
                    raise BlobUnavailable(download.upstream_error)
                raise size_or_error
            if followed_upload and followed_upload.digest != digest:  # the file that was yielded is not the blob
                raise TransferFailed(f"a source has sent wrong content for blob {digest[:19]}")
            await self.ensure(repository, digest)  # downloads again if another repository's download has failed

        # Yield whatever remains from the verified blob.
        async with aclosing(self._store.read(digest, offset)) as chunks:
            async for chunk in chunks:
                yield chunk

    def start(
        self, repository: str, digest: str, preferred_node: NodeId | None = None, *, is_fetcher: bool = False
    ) -> tuple[Download, asyncio.Task[int | SwarmletError]]:
        """Return a blob's running download, or start one. Its task returns the size or the error."""
        key = _download_key(repository, digest)
        running = self._running.get(key)
        if running is not None:
            _, task = running
            if not task.done():
                return running
        download = Download(repository, digest, self._store.start_upload())
        sources = self._list_sources(repository, digest, preferred_node, is_fetcher=is_fetcher)
        self._running[key] = download, self._scope.spawn(self._run(download, sources))
        return self._running[key]

    def _list_sources(
        self, repository: str, digest: str, preferred_node: NodeId | None, *, is_fetcher: bool
    ) -> deque[Source]:
        """Return the sources of a blob, in the order in which they are tried."""
        state = self._calls.state
        this_node = self._calls.node_id
        reachable = self._calls.reachable_nodes()
        stored = state.image_blobs.get(digest)
        sources = []

        # First the preferred node, then the recorded holders: the nearest first, and equally near ones at random.
        if self.may_use_stored(repository, digest):
            holders = [node for node in (stored.value.holders if stored else ()) if node in reachable]
            SystemRandom().shuffle(holders)
            holders.sort(key=partial(self._calls.membership.observed().distance_ms, this_node))
            sources += [
                Source(SourceKind.COPY, node) for node in (preferred_node, *holders) if node and node != this_node
            ]
        if is_upstream(repository):
            # Then the voters that download the blob from upstream for the cluster (fetchers), and last this node
            # itself. A node that is one of the fetchers appears twice, and keeps its first position. A node that is
            # already fetching for a peer asks no other fetcher.
            fetchers = () if is_fetcher else rank_fetchers(state, digest, reachable)
            for node in (*fetchers, this_node):
                kind = SourceKind.UPSTREAM if node == this_node else SourceKind.FETCHER
                sources.append(Source(kind, node))
        if stored and self.may_use_stored(repository, digest):
            # Any other node may still have a cached copy.
            others = rank_nodes(digest, reachable - {this_node})[:OTHER_NODES_MAX]
            sources += [Source(SourceKind.COPY, node) for node in others]
        return deque(dict.fromkeys(sources))  # without duplicates

    async def _run(self, download: Download, sources: deque[Source]) -> int | SwarmletError:
        """Run a download to its end, and return the blob's size or the error."""
        try:
            # Another download may have finished while the caller was looking for the file.
            size_bytes = await self.find_local(download.repository, download.digest)
            return await self._try_sources(download, sources) if size_bytes is None else size_bytes
        except SwarmletError as error:
            self._counters["downloads_failed"] += 1
            return error
        finally:
            await download.upload.discard()
            del self._running[_download_key(download.repository, download.digest)]
            download.changed.notify()

    async def _try_sources(self, download: Download, sources: deque[Source]) -> int:
        """Try sources until one completes the blob, and return its size. Raises `BlobUnavailable` if none does."""
        failure_by_source: dict[str, str] = {}
        resumes_left = RESUMES_MAX
        while sources:
            source = sources.popleft()
            download.kind = source.kind
            # A digest mismatch has discarded the partial file, so the download starts over.
            if not download.upload.is_open:
                download.upload = self._store.start_upload()
            download.upload.changed = download.changed
            offset = download.upload.size_bytes
            try:
                return await self._transfer(download, source)
            except (StorageFailed, DownloadAbandoned):
                raise
            except SwarmletError as error:
                name = self._calls.name_of(source.node)
                log.info("blob_source_failed", digest=download.digest, source=name, error=str(error))
                is_mismatch = isinstance(error, DigestMismatch)
                is_upstream_source = source.kind is SourceKind.UPSTREAM
                self._counters["digest_mismatches" if is_mismatch else "sources_failed"] += 1
                failure_by_source.setdefault(f"upstream, from {name}" if is_upstream_source else name, str(error))

                has_resumed_earlier_bytes = offset > 0
                has_delivered_bytes = download.upload.size_bytes > offset
                # A digest mismatch may be due to the earlier bytes, and not to this source. After any other error, only
                # a source that made progress is worth another try.
                may_retry = has_resumed_earlier_bytes if is_mismatch else has_delivered_bytes
                if may_retry and resumes_left > 0:
                    resumes_left -= 1
                    if is_upstream_source or is_mismatch:
                        sources.appendleft(source)  # retried at once
                    else:
                        sources.append(source)  # a peer that broke off is retried after all other sources
                elif is_upstream_source:
                    # The registry is not tried again. Tell the peers that wait for this node's download.
                    download.upstream_error = str(error)
                    download.changed.notify()

        summary = "; ".join(f"{name}: {reason}" for name, reason in list(failure_by_source.items())[:REASONS_SHOWN_MAX])
        advice = "" if is_upstream(download.repository) else ": start the nodes that hold it, or push the image again"
        raise BlobUnavailable(f"cannot get blob {download.digest[:19]} ({summary or 'no other node has it'}){advice}")

    async def _transfer(self, download: Download, source: Source) -> int:
        """Append the rest of a blob from one source, verify its digest, and return its size."""
        repository = download.repository
        digest = download.digest
        upload = download.upload
        # Open a stream from a peer or from the upstream registry, starting after the bytes that are already here.
        if source.kind is not SourceKind.UPSTREAM:
            may_fetch = source.kind is SourceKind.FETCHER
            request = self._calls.build_request(
                digest, repository=repository, offset=upload.size_bytes, may_fetch=may_fetch
            )
            chunks = self._calls.network.stream(source.node, READ, request)
        else:
            chunks = self.open_upstream(repository, digest, upload.size_bytes)

        # The expected size keeps an endless source from filling the disk.
        stored = self._calls.state.image_blobs.get(digest)
        offset = upload.size_bytes
        size_bytes = stored.value.size_bytes if stored else linked_size(self._calls.state, repository, digest)
        transfer_limit = self._transfer_limits.setdefault((source.kind, repository), asyncio.Semaphore(TRANSFERS_MAX))
        try:
            async with transfer_limit, aclosing(chunks):
                # An earlier source may have failed after its last byte. Only the verification then remains.
                has_all_bytes = offset > 0 and offset == size_bytes
                if not has_all_bytes:
                    await upload.append(download.until_abandoned(chunks), size_bytes, UPSTREAM_STALL_S)
        finally:
            counter = "bytes_from_upstream" if source.kind is SourceKind.UPSTREAM else "bytes_from_peers"
            self._counters[counter] += upload.size_bytes - offset

        await upload.finish(digest)
        if is_upstream(repository):
            self.mark_from_upstream(digest)
        return upload.size_bytes
