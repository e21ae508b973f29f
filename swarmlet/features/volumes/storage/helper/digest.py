"""A digest of a tree's names, content and metadata, by which two nodes verify a copy.

Hashing a whole volume would prolong the downtime of a move, so an earlier pass caches the hashes of files by inode and
change time, which no program can set. Like Git's index, the cache omits files that changed shortly before it was built.
The file system is synced first, because a write to a mapped page updates the change time only if the page is clean.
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
COPIED_ATTRIBUTES = ("user.", "security.capability", "system.posix_acl_")


def compute_digest(tree: Path, *, is_final: bool) -> str:
    """Return the digest of `tree/data`. Unless it is final, only fill the cache, and tolerate concurrent changes."""
    cache: dict[str, str] = {}
    with suppress(OSError, ValueError):
        cache = json.loads((tree / CACHE_NAME).read_bytes())
    if not is_final:
        _fill_cache(tree, cache)
        return ""

    digest = hashlib.sha256()
    first_links = dict[tuple[int, int], bytes]()
    for path, status in walk_tree(tree / "data", is_live=False):
        fields: list[object] = [path, status.st_mode]
        if os.geteuid() == 0:  # other users cannot preserve owners
            fields += [status.st_uid, status.st_gid]
        if stat.S_ISREG(status.st_mode):
            fields += [status.st_size, cache.get(_cache_key(status)) or _describe_file(path)]
            fields.append(first_links.setdefault((status.st_dev, status.st_ino), path) if status.st_nlink > 1 else path)
        elif stat.S_ISLNK(status.st_mode):
            fields += [os.readlink(path), _read_attributes(path)]  # noqa: PTH115 - Path would normalize the target
        else:
            fields += [0 if stat.S_ISDIR(status.st_mode) else status.st_rdev, _read_attributes(path)]
        digest.update(repr(fields).encode())
    return digest.hexdigest()


def _fill_cache(tree: Path, earlier: dict[str, str]) -> None:
    # Host clock: it is compared with the files' change times.
    settled_before_ns = time.time_ns() - TIMESTAMP_RESOLUTION_NS
    sync_file_system(tree)
    cache: dict[str, str] = {}
    for path, status in walk_tree(tree / "data", is_live=True):
        if stat.S_ISREG(status.st_mode) and status.st_ctime_ns < settled_before_ns and len(cache) < CACHED_FILES_MAX:
            with suppress(OSError):
                key = _cache_key(status)
                cache[key] = earlier.get(key) or _describe_file(path, key)
    with suppress(OSError):  # the disk may be full; a partly written cache does not parse
        (tree / CACHE_NAME).write_text(json.dumps(cache))


def walk_tree(
    root: Path, *, is_live: bool, is_included: Callable[[bytes], bool] = bool
) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield every included entry, in an order that depends only on the names."""
    pending = [os.fsencode(root)]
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
    return f"{status.st_dev}:{status.st_ino}:{status.st_ctime_ns}:{status.st_size}"


def _describe_file(path: bytes, expected_key: str | None = None) -> str:
    """Return the part of a regular file's description that is costly to read."""
    return hash_file(path, expected_key) + "".join(map(repr, _read_attributes(path)))


def hash_file(path: bytes, expected_key: str | None = None) -> str:
    """Return a hash of a file's content. Raises `FileNotFoundError` unless it has the expected cache key."""
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        if expected_key and expected_key != _cache_key(os.fstat(file.fileno())):
            raise FileNotFoundError(path)
        # This detects accidents, not forgeries, and CRC-32 is up to eight times as fast as SHA-256.
        digest = hashlib.sha256()
        while block := file.read(BLOCK_BYTES):
            digest.update(zlib.crc32(block).to_bytes(4))
        return digest.hexdigest()[:16]


def _read_attributes(path: bytes) -> list[tuple[str, bytes]]:
    attributes = []
    for name in sorted(os.listxattr(path, follow_symlinks=False)):
        if name.startswith(COPIED_ATTRIBUTES):
            attributes.append((name, os.getxattr(path, name, follow_symlinks=False)))
    return attributes
