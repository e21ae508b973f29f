"""The files of pushed and loaded images as one stream, for backups of the cluster state.

Each file is a line `DIGEST SIZE`, followed by its content. The size -1 marks a file that no node could deliver: one
lost image must not prevent the backup of everything else. Cached upstream images and the cluster's own artifacts are
left out, because they can be fetched again.
"""

from collections.abc import AsyncGenerator, Container, Iterable, Iterator, Mapping
from contextlib import aclosing
from typing import TYPE_CHECKING

from swarmlet.cluster.recovery.backup_file import BadBackup
from swarmlet.features.images.blob_errors import BlobUnavailable
from swarmlet.features.images.catalog.queries import list_files, walk_manifests
from swarmlet.model.ids import NodeId
from swarmlet.model.images import IMAGE_MANIFESTS, IMAGE_TAGS, is_pushed, owning_stack
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Operation, Transaction, put

if TYPE_CHECKING:
    from swarmlet.features.images.distribution.distributor import Distributor
    from swarmlet.features.images.store import BlobStore, Upload

LINE_BYTES_MAX = 128


def select_files(state: ClusterState) -> dict[str, str]:
    """Return the files to back up. Each digest maps to a repository through which the file can be read."""
    manifests = (stored.value for stored in state.tables[IMAGE_MANIFESTS].objects.values())
    # Only images that were loaded from an archive or pushed by a stack cannot be fetched again.
    roots = (manifest for manifest in manifests if manifest.was_loaded or owning_stack(manifest.repository))
    return list_files(walk_manifests(state, roots, with_referrers=True))


def find_lacking_image(state: ClusterState, missing_digests: Iterable[str]) -> str:
    """Return the repository of an image whose files a backup has missed, or an empty text.

    `state` is that after the backup. A file that was garbage-collected meanwhile is not needed any more.
    """
    needed_files = select_files(state)
    return next((needed_files[digest] for digest in missing_digests if digest in needed_files), "")


async def stream_files(
    distributor: "Distributor", files: Mapping[str, str], missing: list[str]
) -> AsyncGenerator[bytes, None]:
    """Yield the stream of the selected files, and add the digests of the unavailable ones to `missing`."""
    for digest, repository in sorted(files.items()):
        try:
            size_bytes = await distributor.ensure(repository, digest)
        except BlobUnavailable:
            missing.append(digest)
            yield f"{digest} -1\n".encode()
            continue
        yield f"{digest} {size_bytes}\n".encode()
        async with aclosing(distributor.read(repository, digest)) as chunks:
            async for chunk in chunks:
                yield chunk


class FileStreamParser:
    """Splits the stream into files, and counts them."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self.missing = list[str]()
        """The digests of the files that the stream marks as unavailable."""
        self._header_line = b""
        """The received part of the next file's header line."""
        self._digest = ""
        """The digest of the file whose content is being read, or "" while a header line is being read."""
        self._remaining_file_bytes = 0

    def feed(self, chunk: bytes) -> list[tuple[str, bytes, bool]]:
        """Split the next chunk of the stream into pieces of files. Raises `BadBackup`.

        Each piece is a tuple of the file's digest, some content, and whether that content ends the file.
        """
        pieces = []
        while chunk:
            if not self._digest:
                line, newline, chunk = chunk.partition(b"\n")
                self._header_line += line
                # An overlong line is parsed without waiting for its end, so that it cannot fill the memory.
                if newline or len(self._header_line) > LINE_BYTES_MAX:
                    self._start_file()
            if self._digest:
                piece = chunk[: self._remaining_file_bytes]
                chunk = chunk[self._remaining_file_bytes :]
                self._remaining_file_bytes -= len(piece)
                ends_file = self._remaining_file_bytes == 0
                pieces.append((self._digest, piece, ends_file))
                if ends_file:
                    self._digest = ""
        return pieces

    def _start_file(self) -> None:
        """Parse a complete header line, `DIGEST SIZE`, and prepare to read the file's content."""
        digest, _, size = self._header_line[:LINE_BYTES_MAX].decode(errors="replace").partition(" ")
        self._header_line = b""
        if size == "-1":  # no node could deliver this file
            self.missing.append(digest)
        elif digest and size.isascii() and size.isdigit():
            self._digest = digest
            self._remaining_file_bytes = int(size)
            self.size_bytes += int(size)
        else:
            raise BadBackup("it is damaged: its images can't be read")


class FileRestorer:
    """Verifies the stream's files and writes them to a node's store: all files, or only those in `digests`."""

    def __init__(self, store: "BlobStore", digests: Container[str] | None = None) -> None:
        self._store = store
        self._digests = digests
        self._parser = FileStreamParser()
        self._upload: Upload | None = None

    async def write(self, chunk: bytes) -> None:
        """Take the next part of the stream. Raises `BadBackup` or `BlobError`."""
        for digest, piece, is_last in self._parser.feed(chunk):
            if self._digests is None or digest in self._digests:
                self._upload = self._upload or self._store.start_upload()
                await self._upload.write(piece)
                if is_last:
                    await self._upload.finish(digest)
                    self._upload = None


def build_cluster_restore(state: ClusterState, node: NodeId, present: Container[str]) -> Transaction:
    """Make a restored cluster's first node the holder of the files in `present`, and delete all other blob records.

    A pushed image that lacks a file stays recorded, so that it is reported as lost and can be pushed again.
    """
    operations: list[Operation] = []
    for digest, stored in state.image_blobs.items():
        if digest in present:
            operations.append(put(stored.key, stored.value.model_copy(update={"holders": (node,)})))
        else:
            operations.append(Delete(stored.key))
    operations += map(Delete, _list_own_artifacts(state))
    return Transaction((), tuple(operations), reason="restore the images")


def _list_own_artifacts(state: ClusterState) -> Iterator[str]:
    """Yield the keys of the tags and manifests that the cluster itself has pushed, which backups leave out."""
    for stored in (*state.tables[IMAGE_TAGS].objects.values(), *state.tables[IMAGE_MANIFESTS].objects.values()):
        repository = stored.value.repository
        is_system_repository = is_pushed(repository) and not owning_stack(repository)
        if is_system_repository:
            yield stored.key
