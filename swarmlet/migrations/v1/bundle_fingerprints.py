"""The fingerprints that version 1 has given the contents of relative paths.

They cannot be converted, because the present ones also cover what Git tracks, which only a client knows. So a client
sends both, and a stored version stays in use for as long as its content is the same.
"""

import hashlib
from collections.abc import Iterable

from msgspec import msgpack

from swarmlet.model.bundles import Entry


def compute_first_fingerprint(entries: Iterable[Entry]) -> str:
    """Return the `Bundle.first_fingerprint` of a listing's entries."""
    rows = []
    for entry in entries:
        if not entry.is_database:
            # The last two are the modification time, which was left out, and `is_database`.
            rows.append((entry.path, entry.signature, entry.size_bytes, entry.mode, entry.uid, entry.gid, 0, False))
    return hashlib.sha256(msgpack.encode(rows)).hexdigest()
