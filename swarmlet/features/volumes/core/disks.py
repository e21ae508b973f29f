"""Finds the disks for volumes that are short of space or inodes, and describes each once for all its volumes.

Each copy's report has the space of its file system. The reports of one node with the same capacity are of one disk.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from swarmlet.model.disk_space import DiskSpace, Fullness
from swarmlet.model.ids import NodeId
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import CopyReport, Volume, VolumeClass
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import live_report, node_name

STACKS_SHOWN_MAX = 5
VOLUMES_SHOWN_MAX = 3
NOTABLE_SHARE = 0.05
"""A volume with less than this share of what is used on a disk is not named as its cause."""


class CopyOnDisk(NamedTuple):
    """A volume, and a node's report on its copy."""

    volume: Volume
    report: CopyReport


class ShortDisk(Struct, frozen=True):
    """A disk that is full or nearly full, and holds the data or a replica of a production volume."""

    node: NodeId
    space: DiskSpace
    copies: tuple[CopyOnDisk, ...]
    """All copies on it, including those of clones, the largest first."""
    affected: tuple[Volume, ...]
    """The production volumes that are written or replicated to it."""

    @property
    def is_full(self) -> bool:
        """Whether services can hardly write any more. They do not write to a disk that has only replicas."""
        return self.space.fullness is Fullness.FULL and any(volume.node == self.node for volume in self.affected)

    @property
    def is_pool(self) -> bool:
        """Whether it is the file system for btrfs volumes."""
        return all(volume.volume_class is VolumeClass.BTRFS for volume in self.affected)


def find_short_disks(inputs: ReconcileInput) -> list[ShortDisk]:
    """Return the disks of available nodes that are full or nearly full."""
    copies_by_disk = defaultdict[tuple[NodeId, int], list[CopyOnDisk]](list)
    spaces_by_disk = defaultdict[tuple[NodeId, int], list[DiskSpace]](list)
    for _, stored in sorted(inputs.state.volumes.items()):
        volume = stored.value
        for node in (volume.node, *volume.replica_nodes):
            report = live_report(inputs, node, volume)
            space = DiskSpace.from_report(report) if report else None
            if report and space:
                copies_by_disk[node, space.capacity_bytes].append(CopyOnDisk(volume, report))
                spaces_by_disk[node, space.capacity_bytes].append(space)

    disks = []
    for (node, capacity_bytes), copies in sorted(copies_by_disk.items(), key=lambda entry: entry[0]):
        # The reports arrive one by one, so the worst counts.
        space = max(spaces_by_disk[node, capacity_bytes], key=lambda space: (space.fullness, -space.free_bytes))
        affected = tuple(volume for volume, _ in copies if not inputs.state.is_copy(volume.stack))
        if space.fullness is not Fullness.ROOMY and affected:
            copies.sort(key=lambda copy: -space.find_share(copy.report))
            disks.append(ShortDisk(node, space, tuple(copies), affected))
    return disks


def describe_disk(state: ClusterState, disk: ShortDisk, can_read: Callable[[str], bool]) -> str:
    """Say how full a disk is, which stacks that affects, and what fills it. Unreadable stacks are not named."""
    name = "btrfs file system" if disk.is_pool else "disk"
    headline = f"The {name} for volumes on {node_name(state, disk.node)} has {disk.space.describe_rest()}."
    return f"{headline} {describe_contents(disk, can_read)}"


def describe_contents(disk: ShortDisk, can_read: Callable[[str], bool]) -> str:
    """Say which stacks a disk affects, and what fills it. Unreadable stacks are not named."""
    space = disk.space
    stacks = sorted({volume.stack for volume in disk.affected if can_read(volume.stack)})
    amounts = {}
    for volume, report in _list_notable_copies(disk, can_read):
        amounts[f"{space.format_amount(space.find_share(report))} in {volume.name}"] = space.find_share(report)

    visible_amounts = [space.find_share(report) for volume, report in disk.copies if can_read(volume.stack)]
    other_amount = space.used_amount - sum(visible_amounts)
    if other_amount >= NOTABLE_SHARE * space.used_amount:
        is_all_visible = len(visible_amounts) == len(disk.copies)
        place = "snapshots, backups, images and other files" if is_all_visible else "other data"
        amounts[f"{space.format_amount(other_amount)} in {place}"] = other_amount

    effect = f"That affects {format_name_list(stacks, STACKS_SHOWN_MAX)}."
    if not amounts:
        return f"{effect} Many small volumes fill it."
    return f"{effect} It holds {', '.join(sorted(amounts, key=lambda phrase: -amounts[phrase]))}."


def advise_on_disk(state: ClusterState, disk: ShortDisk, can_read: Callable[[str], bool]) -> str:
    """Return a sentence with the ways to make room on a disk, beginning with what fills it."""
    notable_copies = _list_notable_copies(disk, can_read)
    largest = notable_copies[0] if notable_copies else None
    volumes_amount = sum(disk.space.find_share(report) for _, report in disk.copies)
    is_filled_by_volumes = 2 * volumes_amount >= disk.space.used_amount

    remedies = []
    if largest and is_filled_by_volumes:
        remedies.append(f"delete files in {largest.volume.name}")
        if largest.volume.node == disk.node and len(state.nodes) > 1:
            remedies.append(f"run 'swarmlet volume move {largest.volume.name}'")
    if any(report.snapshots for volume, report in disk.copies if can_read(volume.stack)):
        remedies.append("remove snapshots ('swarmlet volume ls --snapshots')")
    # Unused images are already removed automatically from a disk as full as this, so pruning them is no remedy.
    if not is_filled_by_volumes and not disk.is_pool:
        remedies.append("delete other files on that disk ('swarmlet image ls' lists the tagged images, which stay)")
    remedies.append("raise volumes.pool_size" if disk.is_pool else "enlarge the disk")
    advice = ", or ".join(remedies)
    return f"{advice[0].upper()}{advice[1:]}."


def _list_notable_copies(disk: ShortDisk, can_read: Callable[[str], bool]) -> list[CopyOnDisk]:
    copies = []
    for copy in disk.copies:
        if can_read(copy.volume.stack) and disk.space.find_share(copy.report) >= NOTABLE_SHARE * disk.space.used_amount:
            copies.append(copy)
    return copies[:VOLUMES_SHOWN_MAX]
