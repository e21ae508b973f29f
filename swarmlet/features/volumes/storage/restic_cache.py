"""The cache of a repository's index and directories, which restic would otherwise download for every backup.

It lies beside a volume's live data, and is deleted with that. restic before 0.15 fails on a damaged cache, and a power
cut can leave one. So a cache is used again only after its last use by this process has succeeded.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from swarmlet.features.volumes.errors import NotEnoughSpace
from swarmlet.features.volumes.storage.disk import Disk
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S
from swarmlet.features.volumes.storage.marker import TreeKind
from swarmlet.model.ids import VolumeId


class ResticCaches:
    """Lends each volume's cache to one restic at a time."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._intact = set[VolumeId]()
        self._lent = set[VolumeId]()

    @asynccontextmanager
    async def lend(self, volume: VolumeId) -> AsyncIterator[str | None]:
        """Yield the helper's name for the tree that has the cache, or None if restic must work without one."""
        data = (await self._disk.read(volume)).find(TreeKind.DATA)
        if data is None or volume in self._lent:
            yield None
            return

        tree = self._disk.locate(volume, data)
        is_intact = volume in self._intact
        self._intact.discard(volume)
        self._lent.add(volume)
        try:
            with self._disk.using(data):
                await self._disk.require_files(volume, data)
                has_room = await self._has_room(is_btrfs=data.is_btrfs)
                if not (is_intact and has_room):
                    await self._disk.helper.run("remove-restic-cache", timeout_s=JOB_TIMEOUT_S, tree=tree)
                yield tree if has_room else None
            self._intact.add(volume)
        finally:
            self._lent.discard(volume)

    async def _has_room(self, *, is_btrfs: bool) -> bool:
        try:
            await self._disk.require_space(0, is_btrfs=is_btrfs)
        except NotEnoughSpace:
            return False
        return True
