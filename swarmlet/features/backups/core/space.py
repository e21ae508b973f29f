"""Keeps the backups that nobody has asked for within a share of each node's disk.

The leader has the nodes measured before such a backup, so that a stack that does not fit is neither frozen nor copied.
Where room is short, the oldest sets go first, unless that could not make enough. Each stack keeps the sets that a
restore would need. How much a backup adds is only an estimate, so the node that stores it enforces the bound too.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct

from swarmlet.features.backup_records.records import (
    BackupSet,
    build_state_outdated,
    find_backups_in_use,
    list_sets,
    list_stack_records,
    record_of,
    records_of,
)
from swarmlet.features.backups.core.access import volume_path
from swarmlet.features.backups.core.placement import choose_storage_nodes
from swarmlet.model.backups import BACKUPS_MAX, DEFAULT_REPOSITORY, VolumeBackups
from swarmlet.model.ids import NodeId
from swarmlet.model.quantities import format_name_list, format_size
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import SHORT_OF_SPACE_RESERVES, Volume, compute_reserve_bytes
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import live_report, node_name

DISK_SHARE = 0.2
FREE_SHARE_MIN = 0.1
"""The fraction of a disk that these backups leave free."""
HEADROOM_SHARE = 0.02
"""The fraction of the share that must be left for a backup to begin."""
THINNED_SHARE = 0.25
"""The fraction of a node's expendable sets that are deleted before it is measured again."""


class NodeSpace(Struct, frozen=True):
    """A node's measurement of the automatic repository on its disk."""

    used_bytes: int
    free_bytes: int
    capacity_bytes: int
    has_restic: bool = True
    demands: dict[str, int] = {}
    """By restic repository, an estimate of the bytes that the next backup adds."""

    @property
    def share_bytes(self) -> int:
        """The most that the backups may take."""
        return int(DISK_SHARE * self.capacity_bytes)

    @property
    def room_bytes(self) -> int:
        """The bytes that they may still add. It is negative if they have too much."""
        # Backups must stop before clones and snapshots are dropped for lack of space.
        reserve_bytes = (SHORT_OF_SPACE_RESERVES + 1) * compute_reserve_bytes(self.capacity_bytes)
        kept_free_bytes = max(reserve_bytes, int(FREE_SHARE_MIN * self.capacity_bytes))
        return min(self.share_bytes - self.used_bytes, self.free_bytes - kept_free_bytes)


Spaces = Mapping[NodeId, NodeSpace]
"""The measurements of the nodes that have answered. Any other node is tried, and enforces the bound itself."""


class RoomPlan(NamedTuple):
    """Where a stack's next backup fits."""

    nodes_by_volume: dict[str, tuple[NodeId, ...]]
    obstacle: str = ""
    """Why it cannot be made."""
    crowded_node: NodeId | None = None
    """A chosen node on which old sets must be deleted first."""


def plan_room(inputs: ReconcileInput, usage: VolumeUsage, volumes: Sequence[Volume], spaces: Spaces) -> RoomPlan:
    """Choose the nodes for a stack's backup among those that have room for it, or can get it."""
    state = inputs.state
    for volume in volumes:
        if volume.node in spaces and not spaces[volume.node].has_restic:
            node = node_name(state, volume.node)
            return RoomPlan({}, f"restic is not installed on {node}. Run 'apt-get install restic' there")

    full_nodes = set()
    crowded_nodes = set()
    for node, space in spaces.items():
        new_bytes, demanded_bytes = _estimate_growth(inputs, volumes, node, space)
        needed_bytes = new_bytes + int(HEADROOM_SHARE * space.share_bytes)
        if space.room_bytes >= max(needed_bytes, demanded_bytes):
            continue
        # A stack that would not fit beside the others' newest backups must not cost them their history.
        kept_bytes = _sum_newest_bytes(state, node) if new_bytes else 0
        could_fit = space.room_bytes + space.used_bytes - kept_bytes >= needed_bytes
        if could_fit and _can_thin(state, node):
            crowded_nodes.add(node)
        elif space.room_bytes < needed_bytes:
            full_nodes.add(node)

    nodes_by_volume = choose_storage_nodes(inputs, usage, volumes, full_nodes)
    if not all(nodes_by_volume.values()):
        return RoomPlan({}, _describe_lack_of_room(state, {node: spaces[node] for node in full_nodes}))
    chosen_nodes = set[NodeId]().union(*nodes_by_volume.values())
    return RoomPlan(nodes_by_volume, crowded_node=min(crowded_nodes & chosen_nodes, default=None))


def build_thinning(state: ClusterState, node: NodeId, now: float) -> Transaction | None:
    """Discard the oldest expendable sets on a node. Return None while earlier ones are still being deleted there."""
    if _list_pruning_records(state, node):
        return None
    expendable_sets = _list_expendable_sets(state, node)
    count = max(1, int(THINNED_SHARE * len(expendable_sets)))
    set_ids = {backup_set.id for backup_set in expendable_sets[:count]}

    steps = [build_state_outdated(state, DEFAULT_REPOSITORY, now)]
    for stored in records_of(state).values():
        record = stored.value
        if thinned := [backup for backup in record.backups if backup.set_id in set_ids]:
            remaining = tuple(backup for backup in record.backups if backup not in thinned)
            steps.append(stored.build_update(backups=remaining, discarded=(*record.discarded, *thinned)[-BACKUPS_MAX:]))
    return merge_all(steps, f"delete the oldest automatic backups, to make room on {node_name(state, node)}")


def _estimate_growth(
    inputs: ReconcileInput, volumes: Sequence[Volume], node: NodeId, space: NodeSpace
) -> tuple[int, int]:
    """Return the size of the volumes that a node has no backup of, and the node's estimate of the changes."""
    new_bytes = 0
    demanded_bytes = 0
    for volume in volumes:
        record = record_of(inputs.state, volume)
        backups = record.backups_of(volume.id) if record else []
        if record:
            demanded_bytes += space.demands.get(volume_path(record), 0)
        if any(node in backup.copies for backup in backups):
            continue
        report = live_report(inputs, volume.node, volume)
        sizes = [backup.size_bytes for backup in backups[-1:]]
        if report and report.used_bytes is not None:
            sizes.append(report.used_bytes)
        new_bytes += min(sizes, default=0)  # a dump is smaller than its volume, and a sparse file is larger
    return new_bytes, demanded_bytes


def _sum_newest_bytes(state: ClusterState, node: NodeId) -> int:
    """Return the size of the volumes' newest backups on a node, before compression."""
    size_bytes = 0
    for stored in records_of(state).values():
        size_bytes += sum(backup.size_bytes for backup in stored.value.backups[-1:] if node in backup.copies)
    return size_bytes


def _can_thin(state: ClusterState, node: NodeId) -> bool:
    """Return whether room is being made on a node, or can be."""
    if records := _list_pruning_records(state, node):
        # While deleting fails, discarding further sets would gain nothing.
        return not any(record.prune_error for record in records)
    return bool(_list_expendable_sets(state, node))


def _list_pruning_records(state: ClusterState, node: NodeId) -> list[VolumeBackups]:
    """Return the records with discarded backups that a node may still have."""
    records = []
    for stored in records_of(state).values():
        if any(node in backup.copies for backup in stored.value.discarded):
            records.append(stored.value)
    return records


def _list_expendable_sets(state: ClusterState, node: NodeId) -> list[BackupSet]:
    """Return the sets on a node that nobody has asked for and that their stacks can do without, oldest first."""
    expendable_sets = []
    for stack in {stored.value.stack for stored in records_of(state).values()}:
        records = list_stack_records(state, stack)
        needed_ids = _find_needed_ids(state, records)
        for backup_set in list_sets(records, stack):
            backups = backup_set.backups.values()
            is_unasked = backup_set.repository == DEFAULT_REPOSITORY and all(backup.is_unasked for backup in backups)
            if is_unasked and backup_set.id not in needed_ids and any(node in backup.copies for backup in backups):
                expendable_sets.append(backup_set)
    return sorted(expendable_sets, key=lambda backup_set: (backup_set.taken_at, backup_set.id))


def _find_needed_ids(state: ClusterState, records: Sequence[VolumeBackups]) -> set[str]:
    """Return the ids of a stack's sets that are being read, or that have a volume's last backup of some quality.

    For each present or removed volume, that is its newest backup, its newest that is not suspect, and its newest that
    has passed a test. Only complete sets count.
    """
    stack = records[0].stack
    complete_sets = {backup_set.id: backup_set for backup_set in list_sets(records, stack) if backup_set.is_complete}
    needed_ids = set[str]()
    for record in records:
        ids_in_use = find_backups_in_use(state, record)
        newest_ids = {}
        newest_sound_ids = {}
        newest_tested_ids = {}
        for backup in record.backups:
            if backup.id in ids_in_use:
                needed_ids.add(backup.set_id)
            if backup.set_id not in complete_sets:
                continue
            owner = record.owner_of(backup)
            newest_ids[owner] = backup.set_id
            if not any(member.doubt for member in complete_sets[backup.set_id].backups.values()):
                newest_sound_ids[owner] = backup.set_id
            if backup.has_passed_test:
                newest_tested_ids[owner] = backup.set_id
        needed_ids.update(newest_ids.values(), newest_sound_ids.values(), newest_tested_ids.values())
    return needed_ids


def _describe_lack_of_room(state: ClusterState, spaces: Spaces) -> str:
    phrases = []
    for node, space in spaces.items():
        phrases.append(f"{node_name(state, node)} has {format_size(max(0, space.room_bytes))} left")
    return (
        f"It does not fit into the part of the other nodes' disks that is set aside for backups "
        f"({format_name_list(sorted(phrases))}). Set a destination with 'swarmlet backup repository set default URL'"
    )
