"""The retention of automatic snapshots: periodic ones ("points in time"), and those taken before a deploy.

Named snapshots and the snapshots of replaced data never expire, and are never dropped for space. The snapshots that
can undo a stack's latest deployments ("undo snapshots") do not expire either, and go only when the disk is full.

Points in time are thinned as they age: all for `RECENT_POINTS` intervals, then every tenth for `MEDIUM_POINTS` such
steps, and finally `OLD_POINTS` for the whole period. With the defaults, that is one per minute for 15 minutes, one per
ten minutes for two hours, and then one per hour.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec import Struct

from swarmlet.features.volumes.core.points import list_points
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import StackName, VolumeId
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import (
    CLONE_SNAPSHOT_PREFIX,
    DEPLOY_SNAPSHOT_PREFIX,
    POINT_SNAPSHOT_PREFIX,
    SnapshotInfo,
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
FULL_RESERVES = 0.5
"""Undo snapshots go below this share of the reserve. Transfers stop at the full reserve, and do not push them out."""


class SnapshotSet(Struct, frozen=True):
    """The automatic snapshots that one disk has of a stack at one instant. They are dropped together."""

    stack: StackName
    name: str
    created_at: float
    volumes: tuple[VolumeId, ...]
    is_undo: bool


def select_expired(
    snapshots: Sequence[SnapshotInfo], options: VolumeOptions, now: float, undo_names: Collection[str] = ()
) -> list[str]:
    """Return the names of the snapshots that are no longer kept at the Unix time `now`, except for `undo_names`.

    The members of a group keep the same points, because the choice depends only on the times.
    """
    deploy_snapshots = _select(snapshots, DEPLOY_SNAPSHOT_PREFIX)
    expired = deploy_snapshots[:-DEPLOY_SNAPSHOTS_MAX]
    for info in deploy_snapshots[-DEPLOY_SNAPSHOTS_MAX:]:
        if now - info.created_at > DEPLOY_SNAPSHOT_KEPT_S:
            expired.append(info)

    # Thin out the points: time is divided into periods, which are longer for older points, and each keeps one point.
    interval_s = options.snapshot_interval_s
    medium_period_s = interval_s * THINNING_FACTOR
    old_period_s = max(medium_period_s, options.keep_snapshots_s / OLD_POINTS)
    periods_with_point = set[tuple[float, float]]()  # each as its length and its number since the Unix epoch
    for info in list_points(snapshots):
        age_s = now - info.created_at
        is_recent = age_s <= interval_s * RECENT_POINTS
        is_old = age_s > medium_period_s * MEDIUM_POINTS
        period_s = old_period_s if is_old else medium_period_s
        # The oldest point of a period stays, so that a point which is kept now is not replaced by a later one.
        period = period_s, info.created_at // period_s
        is_redundant = not is_recent and period in periods_with_point
        if age_s > options.keep_snapshots_s or is_redundant:
            expired.append(info)
        periods_with_point.add(period)
    return [info.name for info in expired if info.name not in undo_names]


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


def list_droppable_sets(state: ClusterState, snapshots: Mapping[VolumeId, Sequence[SnapshotInfo]]) -> list[SnapshotSet]:
    """Group the automatic snapshots on one disk into sets, in the order in which they are dropped.

    The sets of clones go first and the undo snapshots last. Otherwise the oldest goes first, whatever its stack.
    A volume that the cluster does not know is never touched.
    """
    names_in_use = list_snapshots_in_use(state)
    members = defaultdict[tuple[StackName, str], dict[VolumeId, float]](dict)  # each volume with its snapshot's time
    for stored in state.volumes.values():
        volume = stored.value
        for info in snapshots.get(volume.id, ()):
            is_automatic = info.name.startswith((DEPLOY_SNAPSHOT_PREFIX, POINT_SNAPSHOT_PREFIX))
            if is_automatic and info.name not in names_in_use:
                members[volume.stack, info.name][volume.id] = info.created_at

    stacks = {stack for stack, _name in members}
    undo_names = {stack: find_undo_names(state, stack) for stack in stacks}
    sets = []
    for (stack, name), times in members.items():
        is_undo = name in undo_names[stack] and not state.is_copy(stack)
        sets.append(SnapshotSet(stack, name, min(times.values()), tuple(times), is_undo))
    return sorted(sets, key=lambda entry: (not state.is_copy(entry.stack), entry.is_undo, entry.created_at))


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
    return not name.startswith(CLONE_SNAPSHOT_PREFIX)


def _list_deploy_snapshots(deployment: Deployment) -> list[str]:
    """Return the names of the snapshots that were taken for a deployment. A restore has replaced data instead."""
    return [ref.name for ref in deployment.snapshots.values() if ref.name.startswith(DEPLOY_SNAPSHOT_PREFIX)]


def _select(snapshots: Iterable[SnapshotInfo], prefix: str) -> list[SnapshotInfo]:
    """Return the snapshots whose names have a prefix, oldest first."""
    return sorted((info for info in snapshots if info.name.startswith(prefix)), key=lambda info: info.created_at)
