"""A worker's copy on disk of keys that it has fetched from voters, for a boot at which no voter is reachable.

The file is encrypted for the node's key, which is in the same directory. As on a voter, that protects a stray copy of
the file, but not a stolen disk. Losing the file is harmless.
"""

import asyncio
from collections.abc import Callable, Container, Mapping
from pathlib import Path

import structlog
from msgspec import MsgspecError, msgpack

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import write_atomically
from swarmlet.cluster.pki.node_key import KeyUnwrapError, NodeKey, wrap_for_node

PURPOSE = "cached keys"

log = structlog.get_logger()


class KeyCache:
    """Key material by name, kept in one file."""

    def __init__(self, path: Path, key: NodeKey) -> None:
        self._path = path
        self._key = key
        self._saving = asyncio.Lock()
        self.entries: Mapping[str, bytes] = {}
        try:
            if strict_paths.exists(path):
                self.entries = msgpack.decode(key.unwrap(PURPOSE, path.read_bytes()), type=dict[str, bytes])
        except (OSError, KeyUnwrapError, MsgspecError) as error:
            log.warning("key_cache_ignored", file=str(path), error=str(error))

    async def update(self, added: Mapping[str, bytes], list_desired: Callable[[], Container[str]]) -> None:
        """Add entries, drop the entries whose names `list_desired` does not return, and save the file.

        If the file cannot be written, a warning is logged and the previous entries stay in effect.
        """
        async with self._saving:
            desired = list_desired()
            entries = {name: value for name, value in {**self.entries, **added}.items() if name in desired}
            if entries == self.entries:
                return
            try:
                wrapped = wrap_for_node(self._key.public, PURPOSE, msgpack.encode(entries))
                await asyncio.to_thread(write_atomically, self._path, wrapped)
                self.entries = entries
            except OSError as error:
                log.warning("key_cache_not_saved", file=str(self._path), error=str(error))
