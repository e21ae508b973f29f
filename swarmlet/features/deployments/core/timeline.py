"""List the times to which a stack's data can be restored, each with the deployment that ran then, and choose one.

Invariants:
- A restore point has all volumes of its set, from one instant. The rest of a broken set is never offered.
- A choice by time never falls on data from the middle of a rollout, which may be half migrated, nor on data that a
  restore had already replaced by that time.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import NamedTuple

from swarmlet.features.volumes.core.cluster import is_available, live_report, node_name
from swarmlet.features.volumes.protection.records import (
    BackupSet,
    list_complete_sets,
    list_readable_nodes,
    record_of,
    records_of,
    repositories_of,
)
from swarmlet.model.backups import Backup, VolumeBackups
from swarmlet.model.deployments import Deployment, DeploymentStatus, RestorePointKind
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_stack_volumes
from swarmlet.model.volumes import POINT_SNAPSHOT_PREFIX, SnapshotInfo, Volume
from swarmlet.workloads.admission import RefusalKind
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.rollback import apply_deployment, refuse, require_activated

UNSETTLED_STATUSES = (
    DeploymentStatus.STOPPING,
    DeploymentStatus.ROLLING_OUT,
    DeploymentStatus.OBSERVING,
    DeploymentStatus.ROLLING_BACK,
    DeploymentStatus.SUPERSEDED,
)
"""The statuses in which a deployment's new tasks may have begun to convert the data, and not finished."""


class SavedVolume(NamedTuple):
    """One volume's part of a restore point."""

    source: str
    """The name of the snapshot, or the id of the backup."""
    node: NodeId | None = None
    """An available node that has the snapshot."""
    backup: Backup | None = None
    may_lack_writes: bool = False
    """Whether a database has failed to write its memory to disk for the snapshot."""


class RestorePoint(NamedTuple):
    """A stack's data at one instant."""

    id: str
    stack: StackName
    kind: RestorePointKind
    taken_at: float
    volumes: dict[str, SavedVolume]
    deployment: Deployment | None
    """The deployment that ran on the data. None if neither the history nor a saved cluster state has it."""
    status: DeploymentStatus | None = None
    """The status that this deployment had then."""
    is_from_repository: bool = False
    """Whether `deployment` is from a saved cluster state, so that its secrets and keys may not be this cluster's."""
    before_deployment: int = 0
    unavailable: str = ""

    @property
    def is_mid_rollout(self) -> bool:
        """Whether the data may be half migrated."""
        return self.deployment is not None and bool(self.deployment.changed) and self.status in UNSETTLED_STATUSES


class SavedHistory(NamedTuple):
    """What a backup repository knows of a stack."""

    state: ClusterState
    saved_at: float
    records: Sequence[VolumeBackups]
    """The stack's backups, both those in the repository and those that this cluster knows."""
    valid_until: float = inf
    """Later backups are left out. A newer state has ruled them out, while this one would take them for good ones."""


class Selector(NamedTuple):
    """A user's choice of a restore point. An `id` overrides `before` and `at`."""

    before: int | None = None
    at: float | None = None
    id: str = ""
    at_words: str = ""
    repository: str = ""
    """Use only the backups in this repository."""

    @property
    def words(self) -> str:
        """The choice as the user has put it, by which a repeat is recognized even if it now means another time."""
        if self.at_words:
            return f"at {' '.join(self.at_words.lower().split())}"
        if self.before is not None:
            return f"before {self.before}"
        return self.id if self.at is None else f"at {self.at!r}"


def list_restore_points(
    inputs: ReconcileInput, stack: StackName, saved: SavedHistory | None = None
) -> list[RestorePoint]:
    """Return a stack's restore points, newest first. The stack need not exist."""
    history = _History(inputs.state, stack, inputs.now)
    points = [*_list_snapshots(inputs, history), *_list_points_in_time(inputs, stack, history)]

    records = saved.records if saved else [stored.value for stored in records_of(inputs.state).values()]
    saved_history = _History(saved.state, stack, saved.saved_at) if saved else None
    for backup_set in list_complete_sets(records, stack):
        if saved is None or backup_set.taken_at <= saved.valid_until:
            points.append(_describe_backup_set(inputs, backup_set, history, saved_history))
    return sorted(points, key=lambda point: point.taken_at, reverse=True)


def choose_restore_point(
    inputs: ReconcileInput, stack: StackName, selector: Selector, saved: SavedHistory | None = None
) -> RestorePoint:
    """Return the available restore point that a user means. Raises `AdmissionError`."""
    state = inputs.state
    points = list_restore_points(inputs, stack, saved)
    if selector.repository:
        points = [point for point in points if find_repository(point) == selector.repository]
    if selector.id:
        return _require_point(stack, points, selector.id)

    at = selector.at or 0.0
    causes = []
    if selector.before is not None:
        successor = require_activated(state, stack, selector.before, inputs.now)
        for point in points:
            if point.before_deployment == successor.number:
                if not point.unavailable:
                    return point
                causes.append(point.unavailable)
                points.remove(point)
                break
        at = successor.activated_at

    deployments = state.list_activated_deployments(stack)
    if saved is not None:
        deployments += saved.state.list_activated_deployments(stack)
    # Times are shown rounded down to the second. One that a user has copied must not select the data before it.
    if selector.before is None and at == int(at):
        earlier_points = [point for point in points if int(point.taken_at) <= at]
    else:
        earlier_points = [point for point in points if point.taken_at <= at]
    for point in _drop_abandoned(earlier_points, deployments, at):
        if not point.unavailable and not point.is_mid_rollout:
            return point

    subject = f"deployment {selector.before}" if selector.before is not None else format_time(at, "second")
    causes.append(_explain_lack(stack, points, earlier_points))
    raise refuse(stack, f"has no data to restore from before {subject}. {' '.join(causes)}")


def find_repository(point: RestorePoint) -> str:
    """Return the repository of a backup; empty for any other restore point."""
    backup = next(iter(point.volumes.values())).backup
    return backup.repository if backup else ""


def _require_point(stack: StackName, points: Iterable[RestorePoint], id_: str) -> RestorePoint:
    """Return the available restore point with an id, or the set of the backup with that id."""
    for point in points:
        backup_ids = [part.source for part in point.volumes.values() if part.backup]
        if id_ != point.id and id_ not in backup_ids:
            continue
        if point.unavailable:
            raise refuse(stack, f"cannot be restored to {id_}. {point.unavailable}")
        return point
    raise refuse(stack, f"has no restore point {id_!r}. 'swarmlet restore {stack}' lists them", RefusalKind.UNKNOWN)


def _drop_abandoned(points: list[RestorePoint], deployments: Iterable[Deployment], at: float) -> list[RestorePoint]:
    """Return the points from which the data at a Unix time descends.

    A restore abandons what was written between its restore point and its activation. That usually holds the damage for
    which it was run, so a later `--at now` must not bring it back.
    """
    restores = [deployment for deployment in deployments if deployment.data_at]
    for restore in sorted(restores, key=lambda deployment: deployment.activated_at, reverse=True):
        # Otherwise it came later, or a later restore has gone back to before it.
        if restore.activated_at < at:
            points = [point for point in points if not _is_abandoned_by(point, restore)]
            at = restore.data_at
    return points


def _is_abandoned_by(point: RestorePoint, restore: Deployment) -> bool:
    # The id decides for the restored point itself, whose time may be reported by another node by now.
    is_restored_point = restore.restore is not None and restore.restore.point == point.id
    return not is_restored_point and restore.data_at < point.taken_at <= restore.activated_at


def _explain_lack(stack: StackName, points: Sequence[RestorePoint], earlier_points: Sequence[RestorePoint]) -> str:
    """Say why no restore point of a time can be chosen. Both lists are sorted newest first."""
    if not points:
        return "The cluster knows no other snapshot, point in time or backup of it"
    if not earlier_points:
        return f"Its oldest is from {format_time(points[-1].taken_at, 'second')}"
    for point in earlier_points:
        if not point.unavailable:
            flaw = "from the middle of a rollout" if point.is_mid_rollout else "data that a restore has replaced"
            return f"{point.id} is {flaw}. To use it anyway, run 'swarmlet restore {stack} --from {point.id}'"
    return earlier_points[0].unavailable.rstrip(".")


class _History:
    """The deployments that have run on a stack's data, according to one cluster state."""

    def __init__(self, state: ClusterState, stack: StackName, now: float) -> None:
        self.state = state
        activated = state.list_activated_deployments(stack)
        self._positions = {deployment.position for deployment in activated}
        self.started = list[Deployment]()
        for deployment in activated:
            if _find_start_time(deployment):
                self.started.append(require_activated(state, stack, deployment.number, now))

    def find_at(self, at: float) -> Deployment | None:
        """Return the deployment that ran at a Unix time, unless it has left the history."""
        earlier = [deployment for deployment in self.started if _find_start_time(deployment) <= at]
        return earlier[-1] if earlier and not self._is_followed_by_gap(earlier[-1]) else None

    def find_before(self, successor: Deployment) -> Deployment | None:
        """Return the deployment that another one has replaced, unless it has left the history."""
        earlier = [deployment for deployment in self.started if deployment.position < successor.position]
        return earlier[-1] if earlier and not self._is_followed_by_gap(earlier[-1]) else None

    def _is_followed_by_gap(self, deployment: Deployment) -> bool:
        """Return whether a successor has been pruned, so that it is unknown for how long a deployment ran."""
        later_positions = [later.position for later in self.started if later.position > deployment.position]
        end = min(later_positions, default=max(self._positions))
        return not self._positions.issuperset(range(deployment.position, end))


def _find_start_time(deployment: Deployment) -> float:
    """Return since when the stack's data has been that of a deployment; 0 if it never was."""
    return deployment.activated_at if deployment.data_at else deployment.applied_at


def _find_status(deployment: Deployment | None, at: float) -> DeploymentStatus | None:
    """Return the status that a deployment had at a Unix time."""
    changes = deployment.timeline if deployment else ()
    return next((change.status for change in reversed(changes) if change.at <= at), None)


def _list_snapshots(inputs: ReconcileInput, history: _History) -> Iterator[RestorePoint]:
    """Yield the snapshots before deployments, and the data that restores have replaced."""
    for successor in history.started:
        if not successor.snapshots:
            continue
        deployment = history.find_before(successor)
        problems = [] if deployment else ["The deployment that ran on this data has left the history."]
        volumes = {}
        capture_times = []
        for name, ref in successor.snapshots.items():
            volumes[name] = SavedVolume(ref.name)
            stored = inputs.state.volumes.get(name)
            # A volume that was removed and created again has the same name, but another id.
            if stored is None or stored.value.id != ref.volume:
                problems.append(f"The volume {name} was removed with its snapshots.")
            elif stored.value.stack != successor.stack:
                problems.append(f"The volume {name} now belongs to another stack.")
            elif holder := _find_snapshot(inputs, stored.value, ref.name):
                node, info = holder
                volumes[name] = SavedVolume(ref.name, node, may_lack_writes=info.may_lack_writes)
                capture_times.append(info.created_at)
            else:
                problems.append(_describe_missing_snapshot(inputs, stored.value))

        # Replaced data was last written when the restore stopped its tasks, however late a node has set it aside.
        replaced_at = _find_start_time(successor)
        is_replaced = bool(successor.data_at)
        yield RestorePoint(
            id=f"before-{successor.number}",
            stack=successor.stack,
            kind=RestorePointKind.REPLACED if is_replaced else RestorePointKind.SNAPSHOT,
            taken_at=replaced_at if is_replaced else min([replaced_at, *capture_times]),
            volumes=volumes,
            deployment=deployment,
            status=_find_status(deployment, replaced_at),
            before_deployment=successor.number,
            unavailable=" ".join(problems[:1]),
        )


def _find_snapshot(inputs: ReconcileInput, volume: Volume, name: str) -> tuple[NodeId, SnapshotInfo] | None:
    """Return an available node that has a snapshot, preferring the volume's own, and its report on the snapshot."""
    for node in (volume.node, *sorted(inputs.state.nodes)):
        report = live_report(inputs, node, volume)
        for info in report.snapshots if report else ():
            if info.name == name:
                return node, info
    return None


def _describe_missing_snapshot(inputs: ReconcileInput, volume: Volume) -> str:
    if not is_available(inputs, volume.node):
        return f"The snapshot of {volume.name} is on {node_name(inputs.state, volume.node)}, which is not up."
    return f"No available node has the snapshot of {volume.name}. It has expired, or was lost with its node."


def _list_points_in_time(inputs: ReconcileInput, stack: StackName, history: _History) -> Iterator[RestorePoint]:
    """Yield the periodic snapshots that exist for every volume of the deployment that ran then."""
    state = inputs.state
    # Find a node for each time and volume, preferring the volume's own.
    holders_by_time = defaultdict[int, dict[str, NodeId]](dict)
    for volume in state.volumes_of_stack(stack):
        for node in (volume.node, *sorted(state.nodes)):
            report = live_report(inputs, node, volume)
            for time in report.points if report else ():
                holders_by_time[time].setdefault(volume.name, node)

    volumes_by_deployment = dict[int, list[Volume]]()
    for time, holders in holders_by_time.items():
        deployment = history.find_at(time)
        if deployment is None:
            continue
        if deployment.number not in volumes_by_deployment:
            volumes_by_deployment[deployment.number] = list_stack_volumes(apply_deployment(state, deployment), stack)
        names = []
        for volume in volumes_by_deployment[deployment.number]:
            has_existed = volume.created_at <= time or _had_predecessor(state, volume, time)
            if volume.options.has_snapshots and has_existed:
                names.append(volume.name)
        if not names or not holders.keys() >= set(names) or _has_lost_volume(state, history, deployment):
            continue

        snapshot = f"{POINT_SNAPSHOT_PREFIX}{time}"
        volumes = {name: SavedVolume(snapshot, holders[name]) for name in names}
        status = _find_status(deployment, time)
        yield RestorePoint(snapshot, stack, RestorePointKind.POINT, time, volumes, deployment, status)


def _had_predecessor(state: ClusterState, volume: Volume, at: float) -> bool:
    """Return whether backups show that a removed volume had a volume's name by a Unix time."""
    record = record_of(state, volume)
    backups = record.backups if record else ()
    return any(backup.volume_id != volume.id and backup.created_at <= at for backup in backups)


def _has_lost_volume(state: ClusterState, history: _History, deployment: Deployment) -> bool:
    """Return whether a volume of an earlier deployment was removed, according to the snapshot that followed it."""
    successor = next((later for later in history.started if later.position > deployment.position), None)
    for name, ref in successor.snapshots.items() if successor else ():
        if name not in state.volumes or state.volumes[name].value.id != ref.volume:
            return True
    return False


def _describe_backup_set(
    inputs: ReconcileInput, backup_set: BackupSet, history: _History, saved_history: _History | None
) -> RestorePoint:
    """Return the restore point of a set of backups, with the deployment from a saved state if this cluster lacks it."""
    names = backup_set.backups.keys()
    deployment = history.find_at(backup_set.taken_at) if _is_of_own_volumes(inputs.state, backup_set) else None
    is_from_repository = False
    if deployment is None and saved_history is not None and names <= saved_history.state.volumes.keys():
        deployment = saved_history.find_at(backup_set.taken_at)
        is_from_repository = deployment is not None
    return RestorePoint(
        id=backup_set.id,
        stack=backup_set.stack,
        kind=RestorePointKind.BACKUP,
        taken_at=backup_set.taken_at,
        volumes={name: SavedVolume(backup.id, backup=backup) for name, backup in backup_set.backups.items()},
        deployment=deployment,
        status=_find_status(deployment, backup_set.taken_at),
        is_from_repository=is_from_repository,
        unavailable=_find_backup_problem(inputs, backup_set),
    )


def _is_of_own_volumes(state: ClusterState, backup_set: BackupSet) -> bool:
    """Return whether this cluster's history applies to a set of backups."""
    for name, backup in backup_set.backups.items():
        if name not in state.volumes:
            return False  # only a saved state has the record of a removed volume, which says what mounts it
        volume = state.volumes[name].value
        if volume.id != backup.volume_id and volume.created_at <= backup.created_at:
            return False  # both volumes existed at the same time, so the backup is from another cluster
    return True


def _find_backup_problem(inputs: ReconcileInput, backup_set: BackupSet) -> str:
    """Return why a set of backups cannot be restored now; empty if it can."""
    state = inputs.state
    for name, backup in backup_set.backups.items():
        stored = state.volumes.get(name)
        if stored and stored.value.stack != backup_set.stack:
            return f"The volume {name} now belongs to another stack."
        if backup.repository not in repositories_of(state):
            return f"The repository {backup.repository} was removed."
        if not list_readable_nodes(inputs, backup):
            holders = ", ".join(node_name(state, node) for node in backup.nodes)
            return f"The backup of {name} is only on nodes that are not up: {holders}."
    return ""
