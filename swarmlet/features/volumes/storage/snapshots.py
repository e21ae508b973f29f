"""Named snapshots of a group of volumes, all from one instant.

A plain directory is copied while its services run, and the last changes while they are frozen. The copy is verified
and synced only after they have been thawed. A btrfs volume needs the freeze only to agree with the other volumes.

The first volume's snapshot is marked as complete last, so it vouches for the others. Until then an attempt starts over.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from swarmlet._util.channel import Channel, run_all, run_with_background
from swarmlet.features.volumes.storage.disk import Disk, new_tree
from swarmlet.features.volumes.storage.errors import TransferFailed
from swarmlet.features.volumes.storage.freezing import Freeze
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S
from swarmlet.features.volumes.storage.link import connect, open_link
from swarmlet.features.volumes.storage.marker import Marker, Tree, TreeKind
from swarmlet.features.volumes.storage.rsync import PASSES_MAX, QUICK_PASS_S, Progress, read_digest, run_rsync
from swarmlet.features.volumes.storage.space import watch_space
from swarmlet.model.volumes import POINT_SNAPSHOT_PREFIX, VolumeRef

# Within these bounds, a freeze may last `FREEZE_LIMIT_FACTOR` times as long as the last pass before it.
FREEZE_LIMIT_MIN_S = 30.0
FREEZE_LIMIT_MAX_S = 600.0
FREEZE_LIMIT_FACTOR = 3


class SnapshotRequest(NamedTuple):
    """The name of a group's snapshot, and what is recorded with it."""

    name: str
    """`POINT_SNAPSHOT_PREFIX` alone takes a point in time."""
    set_id: str = ""
    warning: str = ""


class _Part(NamedTuple):
    """One volume's share of a snapshot."""

    ref: VolumeRef
    data: Tree
    tree: Tree


class Snapshotter:
    """Takes the named snapshots of a node's volumes."""

    def __init__(self, disk: Disk, stall_timeout_s: float) -> None:
        self._disk = disk
        self._stall_timeout_s = stall_timeout_s

    async def take(
        self, refs: Sequence[VolumeRef], request: SnapshotRequest, freeze: Freeze, progress: Progress
    ) -> None:
        """Take a snapshot of each volume, unless the first one has it."""
        earlier = (await self._disk.read(refs[0].id)).find(TreeKind.SNAPSHOT, request.name)
        if earlier and earlier.is_complete:
            return

        with ExitStack() as in_use:
            parts = []
            for ref in refs:
                parts.append(await self._begin(ref, request, in_use))
            copied = [part for part in parts if not part.data.is_btrfs]
            count = await self._check_space(parts, progress)
            guards = [watch_space(self._disk.directory)] if copied else []
            pause_s = await run_with_background(self._fill(parts, freeze, count), *guards)

            # Host clock: snapshots expire by it, also on a node that is cut off.
            created_at = time.time()
            fields = {"created_at": created_at, "warning": request.warning, "pause_s": pause_s}
            if request.name == POINT_SNAPSHOT_PREFIX:
                # Only now is it known that the snapshot has no later write.
                fields["name"] = f"{request.name}{math.ceil(created_at)}"
            for part in reversed(parts):
                await self._disk.update(part.ref.id, partial(_complete, part.tree, fields))

    async def _begin(self, ref: VolumeRef, request: SnapshotRequest, in_use: ExitStack) -> _Part:
        data = (await self._disk.read(ref.id)).require_data(ref, may_be_sealed=True)
        new = new_tree(TreeKind.SNAPSHOT, is_btrfs=data.is_btrfs, name=request.name, epoch=ref.epoch)

        def begin(marker: Marker) -> Marker:
            earlier = marker.find(TreeKind.SNAPSHOT, request.name)
            if earlier and earlier.set_id != request.set_id and earlier.is_complete:
                raise TransferFailed(f"volume {ref.name} already has a snapshot {request.name!r}")
            if earlier and not earlier.is_complete and (earlier.epoch, earlier.set_id) == (ref.epoch, request.set_id):
                return marker
            return marker.without(earlier).with_tree(new, set_id=request.set_id)

        tree = (await self._disk.update(ref.id, begin)).find(TreeKind.SNAPSHOT, request.name)
        assert tree is not None
        in_use.enter_context(self._disk.using(data, tree))
        await self._disk.require_files(ref.id, data)
        await self._disk.tidy(ref.id)
        if not tree.is_btrfs:
            await self._disk.create_files(ref.id, tree)
        return _Part(ref, data, tree)

    async def _check_space(self, parts: Sequence[_Part], progress: Progress) -> Callable[[int], None]:
        """Raise `NotEnoughSpace` unless all copies fit. Return a function that counts copied bytes."""
        total_bytes = present_bytes = copied_bytes = 0
        for part in parts:
            if not part.data.is_btrfs:
                total_bytes += await self._disk.measure(part.ref.id, part.data)
                present_bytes += await self._disk.measure(part.ref.id, part.tree)
        for is_btrfs in {part.data.is_btrfs for part in parts}:
            await self._disk.require_space(0 if is_btrfs else total_bytes - present_bytes, is_btrfs=is_btrfs)

        def count(size_bytes: int) -> None:
            nonlocal copied_bytes
            copied_bytes += size_bytes
            progress(copied_bytes, max(total_bytes, copied_bytes))

        return count

    async def _fill(self, parts: Sequence[_Part], freeze: Freeze, count: Callable[[int], None]) -> float:
        """Fill the trees, and return for how long the writers were frozen."""
        if len(parts) == 1 and parts[0].data.is_btrfs:
            await self._disk.clone(parts[0].ref.id, parts[0].data, parts[0].tree)
            return 0.0
        pass_s = await self._copy_while_running([part for part in parts if not part.data.is_btrfs], count)
        limit_s = min(max(FREEZE_LIMIT_MIN_S, FREEZE_LIMIT_FACTOR * pass_s), FREEZE_LIMIT_MAX_S)
        return await self._capture(parts, freeze, limit_s, count)

    async def _copy_while_running(self, parts: Sequence[_Part], count: Callable[[int], None]) -> float:
        """Copy until little is left, and return how long the last pass took."""
        pass_s = 0.0
        for _ in range(PASSES_MAX if parts else 0):
            began = time.monotonic()
            for part in parts:
                # First, because it syncs: a write to a mapped page shows in the file's time only if the page is clean.
                await read_digest(self._disk.helper, self._disk.locate(part.ref.id, part.data), is_final=False)
                await self._run_rsync(part, count, is_thorough=False)
            if (pass_s := time.monotonic() - began) < QUICK_PASS_S:
                break
        return pass_s

    async def _capture(
        self, parts: Sequence[_Part], freeze: Freeze, limit_s: float, count: Callable[[int], None]
    ) -> float:
        """Give every tree the content of one instant, and return for how long the writers were frozen."""
        helper = self._disk.helper
        locate = self._disk.locate
        digests = dict[_Part, str]()

        async def capture(part: _Part, is_thorough: bool) -> None:
            if part.data.is_btrfs:
                await self._disk.clone(part.ref.id, part.data, part.tree)
                return
            digests[part], _ = await run_all(
                read_digest(helper, locate(part.ref.id, part.data), is_final=True),
                self._run_rsync(part, count, is_thorough=is_thorough),
            )

        async def capture_all(is_thorough: bool) -> None:
            await run_all(*(capture(part, is_thorough) for part in parts))

        pause_s = 0.0
        for is_thorough in (False, True):  # see `rsync` for the writes that the quick way misses
            for part in parts:  # leaves little to write during the freeze
                await helper.run("sync", timeout_s=JOB_TIMEOUT_S, tree=locate(part.ref.id, part.data))
            began = time.monotonic()
            await freeze(partial(capture_all, is_thorough), FREEZE_LIMIT_MAX_S if is_thorough else limit_s)
            pause_s += time.monotonic() - began

            copy_digests = []
            for part in digests:
                copy_digests.append(
                    await read_digest(helper, locate(part.ref.id, part.tree), is_final=True, syncs=True)
                )
            if copy_digests == list(digests.values()):
                return pause_s
        raise TransferFailed("the copy differs from its source: check that no program of the host writes to the volume")

    async def _run_rsync(self, part: _Part, count: Callable[[int], None], *, is_thorough: bool) -> None:
        async def run(tree: Tree, channel: Channel) -> None:
            name = self._disk.locate(part.ref.id, tree)
            is_sender = tree is part.data
            async with open_link(channel, self._stall_timeout_s) as link:
                await run_rsync(
                    link, self._disk.helper, name, count if is_sender else _ignore, is_sender, is_thorough=is_thorough
                )

        await connect(partial(run, part.data), partial(run, part.tree))


def _complete(tree: Tree, fields: Mapping[str, object], marker: Marker) -> Marker:
    return marker.with_completed(tree, **fields)


def _ignore(_size_bytes: int) -> None:
    pass
