"""The digests of the files in an image's layers. Layers are untrusted, so this runs in a process with limits.

Nothing is extracted. Paths and whiteouts are ignored, since only the contents matter.
"""

import io
import os
import stat
import tarfile
import zlib
from collections.abc import Collection, Sequence
from pathlib import Path

from swarmlet.features.rehearsals.disk.files import hash_whole_content


def hash_layers(layers: Sequence[Path], sizes: Collection[int] | None) -> dict[bytes, int] | None:
    """Return the size of each file and link by its `hash_whole_content`, or None if a layer cannot be read.

    Args:
        sizes: The sizes of the files to hash, in bytes. None means all. Empty files are always left out.
    """
    sizes_by_digest = {}
    try:
        for layer in layers:
            with tarfile.open(layer) as archive:
                for entry in archive:
                    target = os.fsencode(entry.linkname)
                    size_bytes = len(target) if entry.issym() else entry.size
                    if not size_bytes or (sizes is not None and size_bytes not in sizes):
                        continue
                    if entry.issym():
                        sizes_by_digest[hash_whole_content(stat.S_IFLNK, size_bytes, io.BytesIO(target))] = size_bytes
                    elif entry.isfile() and (file := archive.extractfile(entry)):
                        sizes_by_digest[hash_whole_content(stat.S_IFREG, size_bytes, file)] = size_bytes
    except (tarfile.TarError, OSError, EOFError, zlib.error):
        return None
    return sizes_by_digest
