"""A digest of a directory tree's names, content and metadata, by which two nodes verify a copy of a volume.

Hashing a whole volume would prolong the downtime of a move, so an earlier pass caches the hashes of files by inode and
change time (ctime), which no program can set. Like Git's index, the cache omits files that changed shortly before it
was built, because a second write might not change their ctime.
"""

import hashlib
import json
import os
import stat
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from swarmlet.features.volumes.storage.helper.linux import sync_file_system

CACHE_NAME = "hashes.json"
BLOCK_BYTES = 128 * 1024
CACHED_FILES_MAX = 2_000_000
TIMESTAMP_RESOLUTION_NS = 1_100_000_000
"""Two writes to a file within this time may leave it with the same change time."""
COPIED_ATTRIBUTES = ("user.", "security.capability", "system.posix_acl_")
"""The prefixes of the extended attributes that a transfer copies. The digest ignores all other attributes."""


def compute_digest(tree: Path, *, is_final: bool) -> str:
    """Return the digest of the files in `tree/data`, or only prepare for computing it.

    With `is_final`, nothing may write to the files during the call. Without it, programs may still be writing, so the
    call only caches the hashes of files, which makes the final call fast, and returns an empty string.
    """
    cache: dict[str, str] = {}
    with suppress(OSError, ValueError):
        cache = json.loads((tree / CACHE_NAME).read_bytes())
    if not is_final:
        _fill_cache(tree, cache)
        return ""

    digest = hashlib.sha256()
    first_path_by_inode = dict[tuple[int, int], bytes]()
    for path, status in walk_tree(tree / "data", is_live=False):
        fields: list[object] = [path, status.st_mode]
        if os.geteuid() == 0:  # only root can copy files with their owners
            fields += [status.st_uid, status.st_gid]
        if stat.S_ISREG(status.st_mode):
            fields += [status.st_size, cache.get(_cache_key(status)) or _describe_file(path)]
            # Inode numbers differ between nodes, so hard links are identified by the first path of their inode.
            if status.st_nlink > 1:
                fields.append(first_path_by_inode.setdefault((status.st_dev, status.st_ino), path))
            else:
                fields.append(path)
        elif stat.S_ISLNK(status.st_mode):
            fields += [os.readlink(path), read_attributes(path)]  # noqa: PTH115 - Path would normalize the target
        else:
            device_number = 0 if stat.S_ISDIR(status.st_mode) else status.st_rdev
            fields += [device_number, read_attributes(path)]
        digest.update(repr(fields).encode())
    return digest.hexdigest()


def _fill_cache(tree: Path, previous_cache: dict[str, str]) -> None:
    """Hash the files that have not changed recently, and write the hashes to the tree's cache file."""
    # Host clock: it is compared with the files' change times.
    cacheable_before_ns = time.time_ns() - TIMESTAMP_RESOLUTION_NS
    # A write through a memory mapping updates the file's change time only if the page is clean. After the sync, every
    # further write therefore invalidates the cached hash.
    sync_file_system(tree)
    cache: dict[str, str] = {}
    for path, status in walk_tree(tree / "data", is_live=True):
        is_cacheable = stat.S_ISREG(status.st_mode) and status.st_ctime_ns < cacheable_before_ns
        if is_cacheable and len(cache) < CACHED_FILES_MAX:
            with suppress(OSError):  # a file that has changed or vanished meanwhile stays out of the cache
                key = _cache_key(status)
                cache[key] = previous_cache.get(key) or _describe_file(path, key)
    # The disk may be full. A partly written cache is harmless, because it is not valid JSON and is ignored.
    with suppress(OSError):
        (tree / CACHE_NAME).write_text(json.dumps(cache))


def walk_tree(
    root: Path, *, is_live: bool, is_included: Callable[[bytes], bool] = lambda _path: True
) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the path and status of every included entry, in an order that depends only on the names.

    With `is_live`, programs may be changing the tree, so an entry that cannot be read is skipped instead of raising.
    """
    pending = [os.fsencode(root)]  # the stack of a depth-first walk
    while pending:
        path = pending.pop()
        try:
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                children = (path + b"/" + name for name in sorted(os.listdir(path)))  # noqa: PTH208 - names are bytes
                pending += filter(is_included, children)
        except OSError:
            if not is_live:
                raise
        else:
            yield path, status


def _cache_key(status: os.stat_result) -> str:
    """Return a key that identifies a file and changes whenever the file is modified."""
    return f"{status.st_dev}:{status.st_ino}:{status.st_ctime_ns}:{status.st_size}"


def _describe_file(path: bytes, expected_key: str | None = None) -> str:
    """Return a regular file's content hash and extended attributes, which are cached since they are slow to read."""
    return hash_file(path, expected_key) + "".join(map(repr, read_attributes(path)))


def hash_file(path: bytes, expected_key: str | None = None) -> str:
    """Return a hash of a file's content.

    Raises `FileNotFoundError` if `expected_key` is given and the file has been modified or replaced since that cache
    key was computed.
    """
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        if expected_key and expected_key != _cache_key(os.fstat(file.fileno())):
            raise FileNotFoundError(path)
        # The hash must detect accidents, not forgeries. Each block is therefore reduced with CRC-32, which is up to
        # eight times as fast as SHA-256, and only the checksums go through SHA-256.
        digest = hashlib.sha256()
        while block := file.read(BLOCK_BYTES):
            digest.update(zlib.crc32(block).to_bytes(4))
        return digest.hexdigest()[:16]


def read_attributes(path: bytes | str) -> list[tuple[str, bytes]]:
    """Return the name and value of each extended attribute that a transfer copies, sorted by name."""
    attributes = []
    for name in sorted(os.listxattr(path, follow_symlinks=False)):
        if name.startswith(COPIED_ATTRIBUTES):
            attributes.append((name, os.getxattr(path, name, follow_symlinks=False)))
    return attributes
