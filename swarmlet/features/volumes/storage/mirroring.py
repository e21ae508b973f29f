"""The agent's side of copying plain directories into snapshots: see `helper/mirror.py`."""

import asyncio
import json
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from swarmlet.features.volumes.errors import StorageError, TransferFailed
from swarmlet.features.volumes.storage.disk import Disk
from swarmlet.features.volumes.storage.helper import PROGRESS_STEP_BYTES
from swarmlet.features.volumes.storage.helper.mirror import Cost
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S
from swarmlet.features.volumes.storage.marker import Tree
from swarmlet.model.ids import VolumeId

RATE_NAME = "copy.rate"
DEFAULT_BYTES_PER_S = 64 << 20
"""The copy rate of a node that has measured none: a slow cloud disk that reads and writes at once."""
ENTRY_WORK_BYTES = 8 << 10
"""Visiting and linking a file takes about as long as copying this much."""
SAMPLE_BYTES_MIN = 128 << 20
"""The time of a smaller copy says more about other programs' unwritten data than about the disk."""
RECALL_S = 120.0
"""For how long one walk of a volume can stand in for another. A deployment's steps follow each other within it."""


class MirrorTrees(NamedTuple):
    """A volume's live data, the snapshot that it is copied into, and the earlier snapshot that may share its files."""

    volume: VolumeId
    live: Tree
    snapshot: Tree | None
    base: Tree | None


@dataclass(frozen=True)
class Forecast:
    """The size of some volumes, and the space and time that their next snapshot needs."""

    size_bytes: int | None
    """None if a btrfs volume has too many files to measure quickly."""
    copy_bytes: int
    duration_s: float
    bases: dict[VolumeId, str]
    """The name of the snapshot that each plain volume would share files with."""


@dataclass(frozen=True)
class Walk:
    """What the latest walk of a volume's files has shown."""

    ended_at: float
    """A monotonic time."""
    cost: Cost
    """The work that was left for the next pass."""
    pass_s: float | None = None
    """The duration of the walk if it was a pass, which has brought the snapshot up to date."""


class Mirrors:
    """Runs and measures the passes into plain snapshots."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._rate_file = disk.directory / RATE_NAME
        self._walks: dict[MirrorTrees, Walk] = {}

    async def estimate(self, volumes: Sequence[MirrorTrees]) -> Cost:
        """Measure the work of the next pass. This visits every file, but reads none."""
        costs = []
        for trees in volumes:
            output = await self._disk.helper.run("estimate-mirror", timeout_s=JOB_TIMEOUT_S, **self._locate(trees))
            costs.append(Cost(**json.loads(output)))
            self._remember(trees, Walk(time.monotonic(), costs[-1]))
        return sum_costs(costs)

    def recall(self, trees: MirrorTrees) -> Walk | None:
        """Return a recent walk for this snapshot, or else the one of a forecast. It may be out of date."""
        self._forget_old_walks()
        return self._walks.get(trees) or self._walks.get(trees._replace(snapshot=None))

    async def run_pass(self, trees: MirrorTrees, count: Callable[[int], None], *, is_final: bool) -> int:
        """Update a snapshot, and return about how many bytes that has read.

        After a final pass, during which nothing may write, the snapshot equals the live data.
        """
        arguments = self._locate(trees)
        earlier = self.recall(trees)
        # A failed pass leaves more work than any earlier walk has seen.
        self._walks.pop(trees, None)
        self._walks.pop(trees._replace(snapshot=None), None)
        began_at = time.monotonic()
        read_bytes = 0
        try:
            async with (
                asyncio.timeout(JOB_TIMEOUT_S),
                self._disk.helper.start("mirror", is_final=is_final, **arguments) as job,
            ):
                while steps := await job.read():
                    read_bytes += len(steps) * PROGRESS_STEP_BYTES
                    count(len(steps) * PROGRESS_STEP_BYTES)
                await job.wait()
        except TimeoutError:
            raise TransferFailed(f"the snapshot did not finish in {JOB_TIMEOUT_S:g} s: check the disk") from None
        except StorageError:
            if not is_final:  # such a pass begins with a sync
                await self._discard([trees])
            raise
        if earlier and not is_final:
            now = time.monotonic()
            self._remember(trees, Walk(now, Cost(size_bytes=earlier.cost.size_bytes), pass_s=now - began_at))
        return read_bytes

    async def sync(self, volumes: Sequence[MirrorTrees]) -> None:
        """Write snapshots to disk. One call covers all that are on the same file system."""
        by_file_system = {trees.live.confined_to: trees for trees in volumes}
        try:
            for trees in by_file_system.values():
                await self._disk.helper.run("sync", timeout_s=JOB_TIMEOUT_S, tree=self._locate(trees)["snapshot"])
        except StorageError:
            await self._discard(volumes)
            raise

    async def _discard(self, volumes: Sequence[MirrorTrees]) -> None:
        """Delete snapshots after a failed sync. The next one would succeed although their data is lost."""
        for trees in volumes:
            self._walks.pop(trees, None)
            if trees.snapshot:
                await self._disk.remove_files(trees.volume, trees.snapshot)

    async def forecast(self, volumes: Sequence[MirrorTrees], cost: Cost) -> Forecast:
        """Convert the measured work into a time, at the rate that this node has reached before."""
        duration_s = _count_work_bytes(cost) / await self._disk.call(self._read_rate)
        bases = {trees.volume: trees.base.name for trees in volumes if trees.base}
        return Forecast(cost.size_bytes, cost.copy_bytes, duration_s, bases)

    async def learn_rate(self, volumes: Sequence[MirrorTrees], cost: Cost, began: float) -> None:
        """Time a large copy that began at a monotonic time and has just ended. The rate survives a restart."""
        if volumes and cost.copy_bytes >= SAMPLE_BYTES_MIN:
            await self.sync(volumes)  # or else the rate would be that of the page cache
            await self._disk.call(self._write_rate, _count_work_bytes(cost) / (time.monotonic() - began))

    def _remember(self, trees: MirrorTrees, walk: Walk) -> None:
        self._forget_old_walks()
        self._walks[trees] = walk

    def _forget_old_walks(self) -> None:
        oldest = time.monotonic() - RECALL_S
        self._walks = {trees: walk for trees, walk in self._walks.items() if walk.ended_at > oldest}

    def _read_rate(self) -> int:
        try:
            return max(1, int(self._rate_file.read_text()))
        except (FileNotFoundError, ValueError):
            return DEFAULT_BYTES_PER_S

    def _write_rate(self, bytes_per_s: float) -> None:
        # The average keeps one copy from the page cache, or one beside a busy neighbour, from deciding alone.
        average = (self._read_rate() + bytes_per_s) / 2
        with suppress(OSError):
            self._rate_file.write_text(str(int(average)))

    def _locate(self, trees: MirrorTrees) -> dict[str, str | None]:
        """Return the names by which the helper knows the trees."""
        roles = {"live": trees.live, "snapshot": trees.snapshot, "base": trees.base}
        return {role: self._disk.locate(trees.volume, tree) if tree else None for role, tree in roles.items()}


def sum_costs(costs: Sequence[Cost]) -> Cost:
    """Add up the work for several volumes."""
    total = Cost()
    for cost in costs:
        total.size_bytes += cost.size_bytes
        total.copy_bytes += cost.copy_bytes
        total.read_bytes += cost.read_bytes
        total.entry_count += cost.entry_count
    return total


def _count_work_bytes(cost: Cost) -> int:
    return cost.read_bytes + cost.entry_count * ENTRY_WORK_BYTES
