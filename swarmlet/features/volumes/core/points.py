"""Which volumes a stack's points in time cover, how often they are taken, and for how long they are kept.

A point is a set of the whole stack, so all its volumes follow one schedule: the shortest `snapshot_interval` and the
longest `keep_snapshots` that any of them has. Every node derives the same plan from the committed state.
"""

from collections.abc import Iterable, Sequence

from msgspec import Struct

from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, find_initializing_volumes, list_stack_volumes
from swarmlet.model.volumes import SnapshotInfo, Volume, VolumeClass, VolumeRef


class PointPlan(Struct, frozen=True):
    """The points in time that a stack asks for."""

    stack: StackName
    volumes: tuple[Volume, ...]
    """The stack's volumes that have not opted out of snapshots, by name."""
    interval_s: float
    keep_s: float

    @property
    def refs(self) -> tuple[VolumeRef, ...]:
        """The volumes at their current epochs."""
        return tuple(volume.ref for volume in self.volumes)

    @property
    def nodes(self) -> list[NodeId]:
        """The nodes of the volumes. The first one decides when a point is due, and coordinates it."""
        return sorted({volume.node for volume in self.volumes})

    @property
    def plain_volumes(self) -> list[str]:
        """The volumes that are not declared as btrfs. The stack has no points while there are any."""
        return [volume.name for volume in self.volumes if volume.options.volume_class is not VolumeClass.BTRFS]

    def is_due(self, points: Sequence[SnapshotInfo], now: float) -> bool:
        """Return whether none of a volume's points was taken within the interval before the Unix time `now`."""
        # A point that lies in the future, after the clock was set back, must not prevent new ones.
        return all(abs(now - info.created_at) >= self.interval_s for info in points)


def plan_points(state: ClusterState, stack: StackName, usage: VolumeUsage | None = None) -> PointPlan | None:
    """Return a stack's plan, or None if none of its volumes asks for points in time."""
    volumes = [volume for volume in list_stack_volumes(state, stack, usage) if volume.options.has_snapshots]
    settings = [volume.options for volume in volumes if volume.options.volume_class is VolumeClass.BTRFS]
    keep_s = max((options.keep_snapshots_s for options in settings), default=0.0)
    if not keep_s:
        return None
    interval_s = min(options.snapshot_interval_s for options in settings)
    return PointPlan(stack, tuple(volumes), interval_s, keep_s)


def can_take_point(state: ClusterState, plan: PointPlan) -> bool:
    """Return whether all volumes of a plan are ready for a point."""
    if state.find_unsanitized_clone(plan.stack):  # a point would keep the data that the sanitizer removes
        return False
    # A database cannot recover from a copy that was taken during its first start.
    initializing_ids = find_initializing_volumes(state)
    for volume in plan.volumes:
        # The volume's own class differs from the declared one while a conversion is pending.
        if volume.volume_class is not VolumeClass.BTRFS or volume.operation or volume.id in initializing_ids:
            return False
    return not plan.plain_volumes


def list_points(snapshots: Iterable[SnapshotInfo]) -> list[SnapshotInfo]:
    """Return the points in time among a volume's snapshots, oldest first."""
    points = [info for info in snapshots if find_snapshot_kind(info.name) is SnapshotKind.POINT]
    return sorted(points, key=lambda info: info.created_at)
