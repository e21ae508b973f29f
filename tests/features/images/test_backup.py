"""The selection and the stream of image files in backups."""

from math import inf
from pathlib import Path

import pytest

from swarmlet.cluster.recovery.backup_file import BadBackup
from swarmlet.features.images.backup import (
    FileRestorer,
    FileStreamParser,
    build_cluster_restore,
    find_lacking_image,
    select_files,
)
from swarmlet.features.images.blob_errors import DigestMismatch
from swarmlet.features.images.catalog.garbage import Retention, find_garbage
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.store import BlobStore
from swarmlet.model.ids import NodeId
from swarmlet.model.images import SYSTEM_NAMESPACE
from tests.features.images.oci_builders import CONFIG, NGINX, WEB, Catalog

FILES = (b"two\nlines", b"", b"last")
STREAM = b"sha256:lost -1\n" + b"".join(b"%s %d\n%s" % (compute_digest(f).encode(), len(f), f) for f in FILES)


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_files_are_found_in_chunks_of_any_size(size: int) -> None:
    parser, files = FileStreamParser(), dict[str, bytes]()

    for start in range(0, len(STREAM), size):
        for digest, piece, _ in parser.feed(STREAM[start : start + size]):
            files[digest] = files.get(digest, b"") + piece

    assert files == {compute_digest(file): file for file in FILES}
    assert parser.missing == ["sha256:lost"]


@pytest.mark.parametrize("stream", [b"no size\n", b"x" * 1000, b" 1\n"])
def test_a_malformed_stream_is_refused(stream: bytes) -> None:
    with pytest.raises(BadBackup):
        FileStreamParser().feed(stream)


async def test_a_file_with_the_wrong_content_is_not_restored(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)

    with pytest.raises(DigestMismatch):
        await FileRestorer(store).write(STREAM.replace(b"last", b"lost"))

    assert (await store.list_blobs()).keys() == set(map(compute_digest, FILES[:2]))
    store.close()


def test_a_file_that_is_collected_during_a_backup_is_not_lacking() -> None:
    catalog = Catalog()
    catalog.push_image(WEB, b"old", "latest")
    catalog.push_image(WEB, b"new", "latest")
    assert find_lacking_image(catalog.state, [compute_digest(b"old")]) == WEB

    for transaction in find_garbage(catalog.state, inf, Retention()).transactions:
        assert catalog.submit(transaction)

    assert find_lacking_image(catalog.state, [compute_digest(b"old")]) == ""
    assert find_lacking_image(catalog.state, [compute_digest(b"old"), compute_digest(b"new")]) == WEB


def test_a_restored_cluster_holds_its_pushed_files_and_forgets_what_it_can_fetch_again() -> None:
    catalog, node = Catalog(), NodeId("new")
    pushed = catalog.push_image(WEB, b"web", "1")
    catalog.push_image(NGINX, b"nginx", "1")
    catalog.push_image(f"{SYSTEM_NAMESPACE}/database", b"database", "1")
    files = select_files(catalog.state)

    assert catalog.submit(build_cluster_restore(catalog.state, node, files))

    assert files.keys() == {pushed.digest, compute_digest(b"web"), compute_digest(CONFIG)}
    assert {name: blob.value.holders for name, blob in catalog.state.image_blobs.items()} == dict.fromkeys(
        files, (node,)
    )
    assert catalog.state.image_tags.keys() == {WEB, NGINX}
