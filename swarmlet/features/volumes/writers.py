"""What volume operations need from the tasks that write to volumes. `task_writers` implements it."""

from collections.abc import Collection
from typing import Protocol

from swarmlet.features.volumes.storage.freezing import Work
from swarmlet.model.ids import VolumeId


class Writers(Protocol):
    """The containers on this node that write to volumes."""

    async def flush(self, volumes: Collection[VolumeId]) -> str:
        """Have known databases write their memory to disk. Return a warning if the volumes may still lack data."""

    async def freeze(
        self, volumes: Collection[VolumeId], work: Work, limit_s: float, *, when_ready: Work | None = None
    ) -> None:
        """Run work while the volumes' writers are frozen. Raises `StorageError` if a container may have written.

        `when_ready` is awaited just before the freeze, once nothing on this node can delay that any more.
        """

    def is_idle(self, volume: VolumeId) -> bool:
        """Return whether it is known that no container writes to a volume now."""

    async def have_started(self, volume: VolumeId) -> bool:
        """Return whether a volume has writers, and all have finished their start."""
