"""The owner, the lifetime and the rank under disk pressure of each kind of snapshot (`POLICIES`). Pure.

An owner may release its own snapshot when it is done, as an operation does with the snapshots of a failed set
(`core/copy_planner.py`). Any other snapshot goes only by these rules, or at a user's request.

Invariants:
- A snapshot with an unknown name, or of a volume that the cluster does not know, is kept.
- A snapshot that an unfinished restore reads is kept, and none expires before its operation has ended.
- The snapshots that can undo a stack's latest deployments ("undo snapshots") do not expire, and go only from a full
  disk.
- Each kind is counted by itself, so that no snapshot shortens the life of one of another kind.

Points in time are thinned as they age: all for `RECENT_POINTS` intervals, then every tenth for `MEDIUM_POINTS` such
steps, and finally `OLD_POINTS` for the whole period. With the defaults, that is one per minute for 15 minutes, one per
ten minutes for two hours, and then one per hour.

The snapshots before updates are thinned over a year, because nobody may look at an application for months after an
update has damaged its data.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from enum import Enum, IntEnum, auto
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.deployments import SAVED_DATA, Deployment, DeploymentStatus, SnapshotRef, WatchStep
from swarmlet.model.ids import StackName, VolumeId
from swarmlet.model.snapshot_names import UNFINISHED_POINT_NAME, SnapshotKind, find_snapshot_kind, name_replaced_data
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import (
    SnapshotInfo,
    Volume,
    VolumeOptions,
    VolumeRef,
    compute_reserve_bytes,
    is_short_of_space,
)

RECENT_POINTS = 15
"""All points of this many latest snapshot intervals are kept."""
THINNING_FACTOR = 10
"""Before those, one point is kept per "medium period", which lasts this many intervals."""
MEDIUM_POINTS = 12
"""A point is old after this many medium periods."""
OLD_POINTS = 24
"""About this many old points are kept, spread over the whole retention time."""
DEPLOY_SNAPSHOTS_MAX = 10
DEPLOY_SNAPSHOT_KEPT_S = 7 * 86_400.0
UPDATE_SNAPSHOT_KEPT_S = 365 * 86_400.0
UPDATE_WEEK_S = 7 * 86_400.0
UPDATE_WEEKS = 8
"""Besides the latest snapshots before updates, the first of each week is kept for this many weeks."""
UPDATE_MONTH_S = 4 * UPDATE_WEEK_S
"""After those, the first of each such period. It has whole weeks, so its first snapshot is also the first of a week."""
EXPORT_KEPT_S = 1200.0
"""Twice the time that the API gives a client to begin its download. A download keeps its files until it ends."""
FULL_RESERVES = 0.5
"""Undo snapshots go below this share of the reserve. Transfers stop at the full reserve, and do not push them out."""


class Owner(Enum):
    """The party for which a snapshot exists."""

    USER = auto()
    """It is earlier data of the volume, which a user may want back."""
    CLUSTER = auto()
    """It is earlier data of the volume, which the cluster keeps for a while."""
    TRANSFER = auto()
    """It exists only while it is being copied, and the copier releases it. Its deletion is no loss."""


class Rank(IntEnum):
    """The order in which snapshots are dropped from a disk that fills up. Within a rank, the oldest goes first."""

    UNDONE = auto()
    CLONE_HISTORY = auto()
    """Any `HISTORY` of a clone."""
    HISTORY = auto()
    UNDO = auto()
    """The `HISTORY` that can undo a stack's latest deployments."""


class CollectionFacts(Struct, frozen=True):
    """Everything that decides which snapshots of one copy have expired.

    The state must be at least as new as the list of snapshots, so that it has the owner of each.
    """

    state: ClusterState
    volume: Volume
    snapshots: Sequence[SnapshotInfo]
    now: float
    """By the clock that has dated the snapshots."""
    schedule: VolumeOptions
    """The volume's options, with its stack's schedule of points in time."""
    idle_s: Mapping[str, float] = {}
    """By name: for how long the node has seen a snapshot since its operation ended. No step of a clock affects it."""
    partial_snapshots: Sequence[str] = ()
    is_taking_point: bool = False


Lifetime = Callable[[Sequence[SnapshotInfo], CollectionFacts], list[SnapshotInfo]]
"""Selects the expired ones among a copy's snapshots of one kind, which are sorted oldest first."""


class SnapshotPolicy(Struct, frozen=True):
    """The fate of one kind of snapshot."""

    owner: Owner
    lifetime: Lifetime
    rank: Rank | None
    """None if it is never dropped for space."""


class SnapshotSet(Struct, frozen=True):
    """The snapshots of a stack from one instant. They are dropped together, since a part of them is of no use."""

    stack: StackName
    name: str
    """Their common name. For undone data, whose names differ by volume, the id of its restore point."""
    kind: SnapshotKind
    rank: Rank
    created_at: float
    volumes: tuple[VolumeId, ...]
    """The volumes that have their part on the disk in question."""
    names: Mapping[VolumeId, str]
    """The name of each volume's part, on whichever disk."""

    @property
    def is_undo(self) -> bool:
        """Whether it can undo one of the stack's latest deployments."""
        return self.rank is Rank.UNDO


# Lifetimes


def _until_deleted(_snapshots: Sequence[SnapshotInfo], _facts: CollectionFacts) -> list[SnapshotInfo]:
    return []


def _last_ten_for_a_week(snapshots: Sequence[SnapshotInfo], facts: CollectionFacts) -> list[SnapshotInfo]:
    expired = list(snapshots[:-DEPLOY_SNAPSHOTS_MAX])
    for info in snapshots[-DEPLOY_SNAPSHOTS_MAX:]:
        if facts.now - info.created_at > DEPLOY_SNAPSHOT_KEPT_S:
            expired.append(info)
    undo_names = find_undo_names(facts.state, facts.volume.stack) if expired else set()
    return [info for info in expired if info.name not in undo_names]


def _thinned_with_age(snapshots: Sequence[SnapshotInfo], facts: CollectionFacts) -> list[SnapshotInfo]:
    """Divide time into periods, which are longer for older points, and keep one point of each.

    The members of a group keep the same points, because the choice depends only on the times.
    """
    interval_s = facts.schedule.snapshot_interval_s
    keep_s = facts.schedule.keep_snapshots_s
    medium_period_s = interval_s * THINNING_FACTOR
    old_period_s = max(medium_period_s, keep_s / OLD_POINTS)
    periods_with_point = set[tuple[float, float]]()  # each as its length and its number since the Unix epoch
    expired = []
    for info in snapshots:
        age_s = facts.now - info.created_at
        is_recent = age_s <= interval_s * RECENT_POINTS
        is_old = age_s > medium_period_s * MEDIUM_POINTS
        period_s = old_period_s if is_old else medium_period_s
        # The oldest point of a period stays, so that a point which is kept now is not replaced by a later one.
        period = period_s, info.created_at // period_s
        is_redundant = not is_recent and period in periods_with_point
        if age_s > keep_s or is_redundant:
            expired.append(info)
        periods_with_point.add(period)
    return expired


def _thinned_over_a_year(snapshots: Sequence[SnapshotInfo], facts: CollectionFacts) -> list[SnapshotInfo]:
    """Keep the snapshots of the last ten updates, and of the first update of each week and later of each month.

    The choice depends on the stack's records and not on this copy's snapshots, so that all volumes keep the same sets.
    """
    times = _date_update_snapshots(facts.state, facts.volume.stack)
    names = sorted(times, key=lambda name: (times[name], name))
    latest_names = names[-DEPLOY_SNAPSHOTS_MAX:]
    kept_names = find_undo_names(facts.state, facts.volume.stack)
    periods_with_snapshot = set[tuple[float, float]]()  # each as its length and its number since the Unix epoch
    for name in names:
        age_s = facts.now - times[name]
        period_s = UPDATE_WEEK_S if age_s <= UPDATE_WEEKS * UPDATE_WEEK_S else UPDATE_MONTH_S
        # The first snapshot of a period has the data that none of the period's updates has touched.
        period = period_s, times[name] // period_s
        is_redundant = name not in latest_names and period in periods_with_snapshot
        if age_s <= UPDATE_SNAPSHOT_KEPT_S and not is_redundant:
            kept_names.add(name)
        periods_with_snapshot.add(period)
    return [info for info in snapshots if info.name not in kept_names]


def _until_run_ends(snapshots: Sequence[SnapshotInfo], facts: CollectionFacts) -> list[SnapshotInfo]:
    if any(key.startswith(VOLUME_BACKUPS) for key in facts.state.unreadable):
        return []  # a record from a newer release may have a run
    read_names = set[str]()
    for stored in facts.state.tables[VOLUME_BACKUPS].objects.values():
        if run := stored.value.run:
            read_names.add(run.snapshot)
    return [info for info in snapshots if info.name not in read_names]


def _until_restores_end(snapshots: Sequence[SnapshotInfo], _facts: CollectionFacts) -> list[SnapshotInfo]:
    return list(snapshots)  # `select_expired` spares every snapshot that a restore reads


def _until_download_is_overdue(snapshots: Sequence[SnapshotInfo], facts: CollectionFacts) -> list[SnapshotInfo]:
    return [info for info in snapshots if facts.idle_s.get(info.name, 0.0) > EXPORT_KEPT_S]


def _until_next_migration(snapshots: Sequence[SnapshotInfo], facts: CollectionFacts) -> list[SnapshotInfo]:
    """Keep a snapshot until a later run takes its own, of the volume that it has locked. A run has no time limit."""
    successors = []
    for stored in facts.state.volume_operations.values():
        is_of_volume = any(ref.id == facts.volume.id for ref in stored.value.volumes)
        if is_of_volume and find_snapshot_kind(stored.value.snapshot) is SnapshotKind.MIGRATION:
            successors.append(stored)
    if not (facts.volume.lock and successors):
        return []
    latest = max(successors, key=lambda stored: stored.created).value
    return [info for info in snapshots if info.name != latest.snapshot and info.created_at < latest.started_at]


POLICIES: Mapping[SnapshotKind, SnapshotPolicy] = {
    SnapshotKind.NAMED: SnapshotPolicy(Owner.USER, _until_deleted, rank=None),
    SnapshotKind.REPLACED: SnapshotPolicy(Owner.USER, _until_deleted, rank=None),
    SnapshotKind.DIVERGED: SnapshotPolicy(Owner.USER, _until_deleted, rank=None),
    SnapshotKind.UNUSED: SnapshotPolicy(Owner.USER, _until_deleted, rank=None),
    # Its prefix is not reserved, so a user may have taken it.
    SnapshotKind.MIGRATION: SnapshotPolicy(Owner.USER, _until_next_migration, rank=None),
    SnapshotKind.DEPLOY: SnapshotPolicy(Owner.CLUSTER, _last_ten_for_a_week, Rank.HISTORY),
    SnapshotKind.UPDATE: SnapshotPolicy(Owner.CLUSTER, _thinned_over_a_year, Rank.HISTORY),
    SnapshotKind.POINT: SnapshotPolicy(Owner.CLUSTER, _thinned_with_age, Rank.HISTORY),
    SnapshotKind.UNDONE: SnapshotPolicy(Owner.CLUSTER, _last_ten_for_a_week, Rank.UNDONE),
    SnapshotKind.BACKUP: SnapshotPolicy(Owner.TRANSFER, _until_run_ends, rank=None),
    SnapshotKind.CLONE: SnapshotPolicy(Owner.TRANSFER, _until_restores_end, rank=None),
    SnapshotKind.EXPORT: SnapshotPolicy(Owner.TRANSFER, _until_download_is_overdue, rank=None),
}


# Kinds


def classify(state: ClusterState, volume: Volume, info: SnapshotInfo) -> SnapshotKind:
    """Return a snapshot's kind. Unlike its name, the state shows whether it is from an update, or undone data."""
    kind = find_snapshot_kind(info.name)
    if kind is SnapshotKind.DEPLOY and info.name in _date_update_snapshots(state, volume.stack):
        return SnapshotKind.UPDATE
    is_undone = kind is SnapshotKind.REPLACED and _find_automatic_restore(state, volume, info) is not None
    return SnapshotKind.UNDONE if is_undone else kind


def is_temporary(name: str) -> bool:
    """Return whether a snapshot exists only while it is being copied."""
    return POLICIES[find_snapshot_kind(name)].owner is Owner.TRANSFER


def find_undo_names(state: ClusterState, stack: StackName) -> set[str]:
    """Return the names of a stack's undo snapshots."""
    undo_deployments = []
    applied = []
    last_healthy_position = 0
    for deployment in state.list_activated_deployments(stack):
        # A rollback of the code may be healthy, but leaves the data as the failed deployments have converted it.
        is_code_rollback = deployment.is_rollback and not deployment.is_restore
        if deployment.status is DeploymentStatus.HEALTHY and not is_code_rollback:
            last_healthy_position = deployment.position
        if not _list_deploy_snapshots(deployment):
            continue
        if deployment.has_started:
            applied.append(deployment)
        elif not deployment.ended_at:  # its snapshot is being taken
            undo_deployments.append(deployment)

    undo_deployments += applied[-1:]
    # After several failed deployments, only the first one's snapshot has data that none of them has converted.
    since_healthy = [deployment for deployment in applied if deployment.position > last_healthy_position]
    undo_deployments += since_healthy[:1]
    names = set[str]()
    for deployment in undo_deployments:
        names.update(_list_deploy_snapshots(deployment))
    return names


def list_snapshots_in_use(state: ClusterState) -> set[str]:
    """Return the names of the snapshots that unfinished restores are reading."""
    names = set[str]()
    for stored in state.volume_operations.values():
        if stored.value.restore_from and not stored.value.is_finished:
            names.update(stored.value.restore_from.names.values())
    return names


# Expiry


def select_expired(facts: CollectionFacts) -> list[str]:
    """Return the names of a copy's snapshots whose lifetime has ended, and of the abandoned incomplete ones."""
    snapshots_by_kind = defaultdict[SnapshotKind, list[SnapshotInfo]](list)
    for info in sorted(facts.snapshots, key=lambda info: info.created_at):
        snapshots_by_kind[classify(facts.state, facts.volume, info)].append(info)
    names = []
    for kind, snapshots in snapshots_by_kind.items():
        names += [info.name for info in POLICIES[kind].lifetime(snapshots, facts)]

    # Operations discard their own incomplete snapshots, which leaves points in time and the snapshots for clones.
    for name in facts.partial_snapshots:
        is_abandoned_point = name == UNFINISHED_POINT_NAME and not facts.is_taking_point
        if is_abandoned_point or find_snapshot_kind(name) is SnapshotKind.CLONE:
            names.append(name)

    names_in_use = list_snapshots_in_use(facts.state) if names else set()
    if operation := facts.state.operation_of(facts.volume):
        names_in_use.add(operation.snapshot)
    return [name for name in names if name not in names_in_use]


# Disk pressure


def list_droppable_sets(state: ClusterState, snapshots: Mapping[VolumeId, Sequence[SnapshotInfo]]) -> list[SnapshotSet]:
    """Group the snapshots on one disk that have a rank into sets, in the order in which they are dropped."""
    sets = dict[tuple[StackName, str], SnapshotSet]()
    for stored in state.volumes.values():
        volume = stored.value
        for info in snapshots.get(volume.id, ()):
            if part := _build_set(state, volume, info):
                known = sets.get((part.stack, part.name))
                sets[part.stack, part.name] = _merge_sets(known, part) if known else part

    names_in_use = list_snapshots_in_use(state)
    unused_sets = [
        snapshot_set for snapshot_set in sets.values() if names_in_use.isdisjoint(snapshot_set.names.values())
    ]
    stacks = {snapshot_set.stack for snapshot_set in unused_sets}
    undo_names = {stack: find_undo_names(state, stack) for stack in stacks}
    ranked_sets = []
    for snapshot_set in unused_sets:
        rank = snapshot_set.rank
        if rank is Rank.HISTORY and state.is_copy(snapshot_set.stack):
            rank = Rank.CLONE_HISTORY
        elif snapshot_set.name in undo_names[snapshot_set.stack]:
            rank = Rank.UNDO
        ranked_sets.append(replace(snapshot_set, rank=rank))
    return sorted(ranked_sets, key=lambda snapshot_set: (snapshot_set.rank, snapshot_set.created_at))


def is_part_of(snapshot_set: SnapshotSet, state: ClusterState, volume: Volume, info: SnapshotInfo) -> bool:
    """Return whether a volume's snapshot goes with a set."""
    return snapshot_set.names.get(volume.id) == info.name and classify(state, volume, info) is snapshot_set.kind


def select_for_space(
    sets: Sequence[SnapshotSet], free_bytes: int, capacity_bytes: int, *, frees_at_once: bool
) -> list[SnapshotSet]:
    """Return the next of `list_droppable_sets` to drop from a disk. Call it again once their space is free.

    Unless the disk `frees_at_once`, there is no time to try one set after the other.
    """
    reserve_bytes = compute_reserve_bytes(capacity_bytes)
    old_sets = [snapshot_set for snapshot_set in sets if not snapshot_set.is_undo]
    if not is_short_of_space(free_bytes, capacity_bytes):
        return []
    if not old_sets:
        return list(sets[:1]) if free_bytes < FULL_RESERVES * reserve_bytes else []
    if frees_at_once:
        return old_sets[:1]
    # The newest stays while the reserve is free. Otherwise each new point in time would go as soon as it is taken.
    return old_sets if free_bytes < reserve_bytes else old_sets[: len(old_sets) // 2]


def select_for_new_snapshot(
    state: ClusterState, sets: Sequence[SnapshotSet], refs: Sequence[VolumeRef], bases: Mapping[VolumeId, str]
) -> list[SnapshotSet]:
    """Return those of `list_droppable_sets` that may make room for a new snapshot of volumes.

    An undo snapshot never does, not even for its successor, whose deployment may still fail. Nor does a snapshot in
    `bases`, with which the new one shares its files. A clone never takes the place of production's snapshots.
    """
    stored = state.volumes.get(refs[0].name)
    is_for_production = stored is not None and not state.is_copy(stored.value.stack)
    selected = []
    for snapshot_set in sets:
        is_base = any(bases.get(volume) == snapshot_set.name for volume in snapshot_set.volumes)
        is_outranked = is_for_production or state.is_copy(snapshot_set.stack)
        if is_outranked and not is_base and not snapshot_set.is_undo:
            selected.append(snapshot_set)
    return selected


def may_make_room(name: str) -> bool:
    """Return whether older snapshots may be dropped for a new one. They are not for the one that fills a clone."""
    return find_snapshot_kind(name) is not SnapshotKind.CLONE


def _build_set(state: ClusterState, volume: Volume, info: SnapshotInfo) -> SnapshotSet | None:
    """Return a set with only this snapshot on the disk, and its kind's rank. None if its kind has no rank."""
    kind = classify(state, volume, info)
    rank = POLICIES[kind].rank
    if rank is None:
        return None
    # Each volume counts its own epochs, so the same name may mean a person's restore in another volume.
    if restore := _find_automatic_restore(state, volume, info):
        name = restore.saved_data_id
        names = {ref.volume: ref.name for ref in restore.snapshots.values()}
    else:
        name = info.name
        names = {member.id: name for member in state.volumes_of_stack(volume.stack)}
    return SnapshotSet(volume.stack, name, kind, rank, info.created_at, (volume.id,), names)


def _merge_sets(first: SnapshotSet, second: SnapshotSet) -> SnapshotSet:
    created_at = min(first.created_at, second.created_at)
    return replace(first, created_at=created_at, volumes=(*first.volumes, *second.volumes))


def _find_automatic_restore(state: ClusterState, volume: Volume, info: SnapshotInfo) -> Deployment | None:
    """Return the restore that has replaced a snapshot's data, if it is known to have lost nothing."""
    # A user may have given a snapshot this name, before the restore or in another epoch.
    if info.name != name_replaced_data(info.epoch + 1):
        return None
    ref = SnapshotRef(volume=volume.id, name=info.name)
    for failed, restore in _list_successions(state, volume.stack):
        # Earlier releases restored without measuring the traffic, so the origin alone proves nothing.
        was_measured = failed.watch is not None and failed.watch.step is WatchStep.CONFIRMED
        is_automatic = restore.is_restore and failed.rolled_back_by == restore.number
        has_replaced_it = restore.snapshots.get(volume.name) == ref and info.created_at >= restore.created_at
        if was_measured and is_automatic and has_replaced_it:
            return restore
    return None


def _list_successions(state: ClusterState, stack: StackName) -> Iterator[tuple[Deployment, Deployment]]:
    """Yield each deployment with its successor, from the history and from the records that outlast it."""
    yield from pairwise(state.list_activated_deployments(stack))
    for stored in state.tables[SAVED_DATA].by["stack"].get(stack, {}).values():
        if stored.value.release and stored.value.successor:
            yield stored.value.release, stored.value.successor


def _date_update_snapshots(state: ClusterState, stack: StackName) -> dict[str, float]:
    """Return by snapshot name when each update has started, from the history and from the records that outlast it."""
    deployments = [stored.value for stored in state.deployments.get(stack, {}).values()]
    for record in state.tables[SAVED_DATA].by["stack"].get(stack, {}).values():
        if record.value.successor:
            deployments.append(record.value.successor)
    times: dict[str, float] = {}
    for deployment in deployments:
        if deployment.updates and deployment.has_started:
            times |= {ref.name: deployment.applied_at for ref in deployment.snapshots.values()}
    return times


def _list_deploy_snapshots(deployment: Deployment) -> list[str]:
    """Return the names of the snapshots that were taken for a deployment. A restore has replaced data instead."""
    names = [ref.name for ref in deployment.snapshots.values()]
    return [name for name in names if find_snapshot_kind(name) is SnapshotKind.DEPLOY]
