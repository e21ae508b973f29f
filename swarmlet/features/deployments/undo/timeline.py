"""List the times to which a stack's data can be restored, each with the deployment that ran then, and choose one.

Invariants:
- A restore point has all volumes of its set, from one instant. The rest of a broken set is never offered.
- A choice by time never falls on data from the middle of a rollout, which may be half migrated, nor on data that a
  restore had already replaced by that time.
- A request gets the data that it names, or is refused. It never gets older data because the right data is out of reach.
- Data that a node still has is listed, whatever has left the history. If its code is unknown, it gets the present code.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import NamedTuple

from swarmlet.errors import Remedy
from swarmlet.features.backup_records.records import (
    BackupSet,
    list_complete_sets,
    list_readable_nodes,
    record_of,
    records_of,
    repositories_of,
)
from swarmlet.features.volumes.core.health import list_joint_losses
from swarmlet.model.backups import Backup, VolumeBackups
from swarmlet.model.deployments import (
    LAST_RELEASE_ID,
    SAVED_DATA,
    Deployment,
    DeploymentStatus,
    RestorePointKind,
    SavedData,
)
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.quantities import format_time
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind, name_point
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import list_stack_volumes
from swarmlet.model.volumes import (
    SnapshotInfo,
    Volume,
)
from swarmlet.workloads.admission import RefusalKind
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import apply_deployment
from swarmlet.workloads.controllers.stacks.deployments import refuse
from swarmlet.workloads.controllers.stacks.lifecycle import require_activated
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, live_report, node_name

UNSETTLED_STATUSES = (
    DeploymentStatus.STOPPING,
    DeploymentStatus.ROLLING_OUT,
    DeploymentStatus.OBSERVING,
    DeploymentStatus.ROLLING_BACK,
    DeploymentStatus.SUPERSEDED,
)
"""The statuses in which a deployment's new tasks may have begun to convert the data, and not finished."""
SET_ASIDE_KINDS = (RestorePointKind.REPLACED, RestorePointKind.DIVERGED)
"""The kinds of data from which the present data does not descend."""
RESTORE_POINT_KINDS = {
    SnapshotKind.DEPLOY: RestorePointKind.SNAPSHOT,
    SnapshotKind.REPLACED: RestorePointKind.REPLACED,
    SnapshotKind.DIVERGED: RestorePointKind.DIVERGED,
}


class SavedVolume(NamedTuple):
    """One volume's part of a restore point."""

    source: str
    """The name of the snapshot, or the id of the backup."""
    node: NodeId | None = None
    """An available node that has the snapshot."""
    backup: Backup | None = None
    may_lack_writes: bool = False
    """Whether a database has failed to write its memory to disk for the snapshot."""
    unlogged_table_count: int | None = None
    """The number of tables that PostgreSQL empties when it starts on this data. None until its node has counted."""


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
    """The number of the deployment that came next. 0 if that number now means another one, or is not known."""
    unavailable: str = ""
    permanent_id: str = ""
    """An id that outlasts the history, if `id` does not."""
    is_out_of_reach: bool = False
    """Whether it is unavailable only because a node is not up."""
    has_present_code: bool = False
    """Whether `deployment` is just the latest one, because it is not known which one ran on the data."""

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
    force: bool = False
    """Let a choice by time pass over newer data that is out of reach."""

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
    history = History(inputs.state, stack, inputs.now)
    points = list(_list_snapshots(inputs, history))
    points += _list_unrecorded_snapshots(inputs, history, points)
    points += _list_points_in_time(inputs, stack, history)

    records = saved.records if saved else [stored.value for stored in records_of(inputs.state).values()]
    saved_history = History(saved.state, stack, saved.saved_at) if saved else None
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

    successions = list(History(state, stack, inputs.now).list_successions())
    deployments = [*state.list_activated_deployments(stack), *(succession.successor for succession in successions)]
    if saved is not None:
        deployments += saved.state.list_activated_deployments(stack)
    if selector.before is not None:
        return _choose_before(inputs, stack, selector.before, points, deployments)

    at = selector.at or 0.0
    # Times are shown rounded down to the second. One that a user has copied must not select the data before it.
    if at == int(at):
        earlier_points = [point for point in points if int(point.taken_at) <= at]
    else:
        earlier_points = [point for point in points if point.taken_at <= at]
    candidates = _list_candidates(earlier_points, deployments, at)
    chosen = next(filter(_is_usable, candidates), None)
    subject = format_time(at, "second")
    if chosen is None:
        raise refuse(stack, f"has no data to restore from before {subject}. {_explain_lack(points, earlier_points)}")

    for point in candidates[: candidates.index(chosen)] if not selector.force else ():
        newest = f"cannot be restored to {subject}. Its newest data is from {format_time(point.taken_at, 'second')}"
        if point.is_out_of_reach:
            forcing = Remedy("wait for that node, or force the request if it is off for good", "force", True)
            raise refuse(stack, f"{newest}. {point.unavailable} {_offer(chosen)}.").with_remedy(forcing)
        if not point.unavailable:
            remedy = f"To restore it with the present code, run '{format_restore_command(point)}'. {_offer(chosen)}"
            raise refuse(stack, f"{newest}, but the code of that time is not known. {remedy}")
    return chosen


def format_restore_command(point: RestorePoint) -> str:
    """Format the command that restores exactly this data, for as long as it exists."""
    return f"swarmlet restore {point.stack} --from {point.permanent_id or point.id}"


def _choose_before(
    inputs: ReconcileInput, stack: StackName, number: int, points: list[RestorePoint], deployments: list[Deployment]
) -> RestorePoint:
    """Return the snapshot before a deployment, or the data that it has replaced. Raises `AdmissionError`."""
    own_point = next((point for point in points if point.before_deployment == number), None)
    if own_point is not None and not own_point.unavailable:
        return own_point
    if own_point is not None:
        at = own_point.taken_at
        cause = own_point.unavailable
    else:
        at = require_activated(inputs.state, stack, number, inputs.now).activated_at
        cause = "That deployment has taken no snapshot."

    earlier_points = [point for point in points if point.taken_at <= at and point is not own_point]
    older = next(filter(_is_usable, _list_candidates(earlier_points, deployments, at)), None)
    remedy = _offer(older) if older else _explain_lack(points, earlier_points)
    raise refuse(stack, f"has no data to restore from just before deployment {number}. {cause} {remedy}")


def _list_candidates(
    earlier_points: list[RestorePoint], deployments: list[Deployment], at: float
) -> list[RestorePoint]:
    """Return the points that could be what a user means by a Unix time, whether or not they are available."""
    candidates = []
    for point in _drop_abandoned(earlier_points, deployments, at):
        # Without a record, it is unknown whether replaced data was the stack's data at that time.
        is_unplaced = point.has_present_code and point.kind in SET_ASIDE_KINDS
        if not point.is_mid_rollout and not is_unplaced:
            candidates.append(point)
    return candidates


def _is_usable(point: RestorePoint) -> bool:
    return not point.unavailable and not point.has_present_code


def _offer(older: RestorePoint) -> str:
    return f"For the older data of {format_time(older.taken_at, 'second')}, run '{format_restore_command(older)}'"


def find_repository(point: RestorePoint) -> str:
    """Return the repository of a backup; empty for any other restore point."""
    backup = next(iter(point.volumes.values())).backup
    return backup.repository if backup else ""


def _require_point(stack: StackName, points: Iterable[RestorePoint], id_: str) -> RestorePoint:
    """Return the available restore point with an id, or the set of the backup with that id."""
    for point in points:
        backup_ids = [part.source for part in point.volumes.values() if part.backup]
        if id_ not in (point.id, point.permanent_id, *backup_ids):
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
    restores = [deployment for deployment in deployments if deployment.is_restore]
    for restore in sorted(restores, key=lambda deployment: deployment.activated_at, reverse=True):
        # Otherwise it came later, or a later restore has gone back to before it.
        if restore.activated_at < at:
            points = [point for point in points if not _is_abandoned_by(point, restore)]
            at = restore.data_at
    return points


def _is_abandoned_by(point: RestorePoint, restore: Deployment) -> bool:
    # The id decides for the restored point itself, whose time may be reported by another node by now.
    is_restored_point = restore.restore is not None and restore.restore.point in (point.id, point.permanent_id)
    return not is_restored_point and restore.data_at < point.taken_at <= restore.activated_at


def _explain_lack(points: Sequence[RestorePoint], earlier_points: Sequence[RestorePoint]) -> str:
    """Say why no restore point of a time can be chosen. Both lists are sorted newest first."""
    if not points:
        return "The cluster knows no other snapshot, point in time or backup of it"
    if not earlier_points:
        return f"Its oldest is from {format_time(points[-1].taken_at, 'second')}"
    for point in earlier_points:
        if not point.unavailable:
            flaw = "from the middle of a rollout" if point.is_mid_rollout else "data that a restore has replaced"
            flaw = "from a time whose code is not known" if point.has_present_code else flaw
            return f"{point.id} is {flaw}. To use it anyway, run '{format_restore_command(point)}'"
    return earlier_points[0].unavailable.rstrip(".")


class _Succession(NamedTuple):
    """A deployment with snapshots, and the one that ran on their data."""

    successor: Deployment
    release: Deployment | None
    is_in_history: bool
    has_number: bool
    """Whether `--before` with the successor's number means this one."""
    nodes: tuple[NodeId, ...]


class History:
    """The deployments that have run on a stack's data, according to one cluster state."""

    def __init__(self, state: ClusterState, stack: StackName, now: float) -> None:
        self.state = state
        self.stack = stack
        activated = state.list_activated_deployments(stack)
        self._positions = {deployment.position for deployment in activated}
        self.started = list[Deployment]()
        for deployment in activated:
            if deployment.started_at:
                self.started.append(require_activated(state, stack, deployment.number, now))
        records = state.tables[SAVED_DATA].by["stack"].get(stack, {})
        self._records: dict[str, SavedData] = {id_: stored.value for id_, stored in records.items()}
        last_record = self._records.get(LAST_RELEASE_ID)
        self._last_release = last_record.release if last_record else None
        """The deployment that ran when the stack was last removed, until a record of the next one has it."""

    @property
    def latest(self) -> Deployment | None:
        """The deployment that runs on the present data, or that ran on it until the stack was removed."""
        return self.started[-1] if self.started else self._last_release

    def find_at(self, at: float) -> Deployment | None:
        """Return the deployment that ran at a Unix time, unless it has left the history."""
        earlier = [deployment for deployment in self.started if deployment.started_at <= at]
        return earlier[-1] if earlier and not self._is_followed_by_gap(earlier[-1]) else None

    def find_recorded_at(self, at: float) -> Deployment | None:
        """Return the deployment that ran at a Unix time, if a record of saved data still has it."""
        for record in self._records.values():
            successor = record.successor or next(iter(self.started), None)
            ended_at = successor.started_at if successor else inf
            if record.release is not None and record.release.started_at <= at < ended_at:
                return record.release
        return None

    def find_before(self, successor: Deployment) -> Deployment | None:
        """Return the deployment on whose data another one has started, unless it has left the history."""
        earlier = [deployment for deployment in self.started if deployment.position < successor.position]
        if earlier:
            return None if self._is_followed_by_gap(earlier[-1]) else earlier[-1]
        is_first = self._positions.issuperset(range(1, successor.position))
        return self._last_release if is_first else None

    def list_successions(self) -> Iterator[_Succession]:
        """Yield the deployments with snapshots, both in the history and in the records that outlast it."""
        records = dict(self._records)
        for successor in self.started:
            record = records.pop(successor.saved_data_id, None)
            release = self.find_before(successor) or (record.release if record else None)
            if successor.snapshots:
                yield _Succession(successor, release, True, True, record.nodes if record else ())

        # The numbers of a removed stack keep their meaning until it is deployed again.
        stored_stack = self.state.stacks.get(self.stack)
        latest_created = max((record.stack_created for record in self._records.values()), default=0)
        numbered_stack = stored_stack.created if stored_stack else latest_created
        for record in records.values():
            if record.successor is not None:
                has_number = record.stack_created == numbered_stack
                yield _Succession(record.successor, record.release, False, has_number, record.nodes)

    def _is_followed_by_gap(self, deployment: Deployment) -> bool:
        """Return whether a successor has been pruned, so that it is unknown for how long a deployment ran."""
        later_positions = [later.position for later in self.started if later.position > deployment.position]
        end = min(later_positions, default=max(self._positions))
        return not self._positions.issuperset(range(deployment.position, end))


def is_in_history(state: ClusterState, deployment: Deployment) -> bool:
    """Return whether a deployment's number still means it. Numbers begin again after a stack is removed."""
    namesake = state.deployments.get(deployment.stack, {}).get(deployment.number)
    return namesake is not None and namesake.value.created_at == deployment.created_at


def _find_status(deployment: Deployment | None, at: float) -> DeploymentStatus | None:
    """Return the status that a deployment had at a Unix time."""
    changes = deployment.timeline if deployment else ()
    return next((change.status for change in reversed(changes) if change.at <= at), None)


def _list_snapshots(inputs: ReconcileInput, history: History) -> Iterator[RestorePoint]:
    """Yield the snapshots before deployments, and the data that restores have replaced."""
    for successor, release, is_listed, has_number, nodes in history.list_successions():
        problems = []
        away_count = 0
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
            elif away_node := _find_away_holder(inputs, stored.value, ref.name, nodes):
                problems.append(f"The snapshot of {name} is on {node_name(inputs.state, away_node)}, which is not up.")
                away_count += 1
            else:
                problems.append(f"No available node has the snapshot of {name}. It has expired, or went with its node.")

        # Replaced data was last written when the restore stopped its tasks, however late a node has set it aside.
        replaced_at = successor.started_at
        is_replaced = successor.is_restore
        point = RestorePoint(
            id=f"before-{successor.number}" if is_listed else successor.saved_data_id,
            stack=successor.stack,
            kind=RestorePointKind.REPLACED if is_replaced else RestorePointKind.SNAPSHOT,
            taken_at=replaced_at if is_replaced else min([replaced_at, *capture_times]),
            volumes=volumes,
            deployment=release,
            status=_find_status(release, replaced_at),
            before_deployment=successor.number if has_number else 0,
            unavailable=" ".join(problems[:1]),
            permanent_id=successor.saved_data_id,
            is_out_of_reach=0 < away_count == len(problems),
        )
        yield point if release else _with_present_code(point, history)


def _list_unrecorded_snapshots(
    inputs: ReconcileInput, history: History, recorded_points: Iterable[RestorePoint]
) -> list[RestorePoint]:
    """Return the automatic snapshots that only their nodes know, such as the data that `--volume` has replaced."""
    state = inputs.state
    recorded = set[tuple[str, str]]()
    for point in recorded_points:
        recorded.update((name, part.source) for name, part in point.volumes.items())
    for deployment in state.list_activated_deployments(history.stack):
        recorded.update((name, ref.name) for name, ref in deployment.snapshots.items())  # it may not have started yet

    points = dict[str, RestorePoint]()
    for volume in state.volumes_of_stack(history.stack):
        for node, info in _list_reported_snapshots(inputs, volume):
            kind = RESTORE_POINT_KINDS.get(find_snapshot_kind(info.name))
            if kind is None or (volume.name, info.name) in recorded:
                continue
            # The replaced data of one operation has a name for each volume's epoch, but one set id.
            id_ = f"{kind}-{info.set_id or f'{volume.id}-{info.epoch}'}" if kind in SET_ASIDE_KINDS else info.name
            if kind is RestorePointKind.DIVERGED and _is_from_last_failover(volume, node, info):
                # Each service's volumes fail over by an operation of their own, but a database needs its uploads.
                first_loss = next(iter(list_joint_losses(state, volume).values()))
                id_ = f"{kind}-{node_name(state, node)}-{first_loss.until:.0f}"
            point = points.setdefault(id_, RestorePoint(id_, history.stack, kind, info.created_at, {}, None))
            point.volumes.setdefault(volume.name, SavedVolume(info.name, node, may_lack_writes=info.may_lack_writes))
            if kind is RestorePointKind.DIVERGED:  # each volume is dated by its own last write
                points[id_] = point._replace(taken_at=max(point.taken_at, info.created_at))
    return [_with_code_of_its_time(point, history) for point in points.values()]


def _is_from_last_failover(volume: Volume, node: NodeId, info: SnapshotInfo) -> bool:
    """Return whether a node's diverged data is that which the volume's last failover has left behind."""
    loss = volume.last_loss
    if loss is None or loss.former_node != node or info.epoch != volume.epoch - 1:
        return False
    # A forced restore also leaves diverged data, but records no loss. The lease allows for the nodes' clocks.
    return info.created_at <= loss.until + volume.options.lease_s


def _with_code_of_its_time(point: RestorePoint, history: History) -> RestorePoint:
    """Give an unrecorded point the deployment that ran then, if it is known and the point has all its volumes.

    That is so for the snapshot of a deployment that never started, as after a failed conversion.
    """
    deployment = history.find_at(point.taken_at) if point.kind is RestorePointKind.SNAPSHOT else None
    if deployment is not None:
        volumes = list_stack_volumes(apply_deployment(history.state, deployment), point.stack)
        if all(volume.name in point.volumes for volume in volumes if volume.options.has_snapshots):
            return point._replace(deployment=deployment, status=_find_status(deployment, point.taken_at))
    return _with_present_code(point, history)


def _with_present_code(point: RestorePoint, history: History) -> RestorePoint:
    """Return a restore point whose own code is unknown, with the stack's latest code."""
    if history.latest is None:
        name, part = next(iter(point.volumes.items()))
        remedy = f"Restore each volume, as with 'swarmlet restore --volume {name} --from {part.source}'."
        return point._replace(unavailable=point.unavailable or f"No code is known for this data. {remedy}")
    # The data may be older than any migration, so all of them run again.
    return point._replace(deployment=history.latest.model_copy(update={"completed": ()}), has_present_code=True)


def _list_reported_snapshots(inputs: ReconcileInput, volume: Volume) -> Iterator[tuple[NodeId, SnapshotInfo]]:
    """Yield a volume's snapshots on the available nodes, beginning with its own node."""
    for node in (volume.node, *sorted(inputs.state.nodes)):
        report = live_report(inputs, node, volume)
        for info in report.snapshots if report else ():
            yield node, info


def _find_snapshot(inputs: ReconcileInput, volume: Volume, name: str) -> tuple[NodeId, SnapshotInfo] | None:
    """Return an available node that has a snapshot, preferring the volume's own, and its report on the snapshot."""
    return next(((node, info) for node, info in _list_reported_snapshots(inputs, volume) if info.name == name), None)


def _find_away_holder(inputs: ReconcileInput, volume: Volume, name: str, nodes: Sequence[NodeId]) -> NodeId | None:
    """Return a member that is not up, and that may have a snapshot. `nodes` are where it was taken, if known."""
    for node in sorted(inputs.state.nodes):
        if is_available(inputs, node):
            continue
        last_report = inputs.observed.copy_report(node, volume.id)
        if last_report is None and node in (nodes or (volume.node,)):
            return node
        if last_report is not None and any(info.name == name for info in last_report.snapshots):
            return node
    return None


def _list_points_in_time(inputs: ReconcileInput, stack: StackName, history: History) -> Iterator[RestorePoint]:
    """Yield the periodic snapshots that exist for every volume of the deployment that ran then."""
    state = inputs.state
    # Find a node for each time and volume, preferring the volume's own.
    holders_by_time = defaultdict[int, dict[str, NodeId]](dict)
    for volume in state.volumes_of_stack(stack):
        for node in (volume.node, *sorted(state.nodes)):
            report = live_report(inputs, node, volume)
            for time in report.points if report else ():
                holders_by_time[time].setdefault(volume.name, node)

    volumes_by_release = dict[float, list[Volume]]()  # by the time of its creation, since numbers are reused
    for time, holders in holders_by_time.items():
        deployment = history.find_at(time) or history.find_recorded_at(time)
        release = deployment or history.latest
        if release is None:
            continue
        if release.created_at not in volumes_by_release:
            volumes_by_release[release.created_at] = list_stack_volumes(apply_deployment(state, release), stack)
        names = []
        for volume in volumes_by_release[release.created_at]:
            has_existed = volume.created_at <= time or _had_predecessor(state, volume, time)
            if volume.options.has_snapshots and has_existed:
                names.append(volume.name)
        if not names or not holders.keys() >= set(names) or _has_lost_volume(state, history, time):
            continue

        snapshot = name_point(time)
        volumes = {name: SavedVolume(snapshot, holders[name]) for name in names}
        status = _find_status(deployment, time)
        point = RestorePoint(snapshot, stack, RestorePointKind.POINT, time, volumes, deployment, status)
        yield point if deployment else _with_present_code(point, history)


def _had_predecessor(state: ClusterState, volume: Volume, at: float) -> bool:
    """Return whether backups show that a removed volume had a volume's name by a Unix time."""
    record = record_of(state, volume)
    backups = record.backups if record else ()
    return any(backup.volume_id != volume.id and backup.created_at <= at for backup in backups)


def _has_lost_volume(state: ClusterState, history: History, at: float) -> bool:
    """Return whether a volume of a Unix time was removed, according to the snapshot that followed it."""
    successor = next((later for later in history.started if later.started_at > at), None)
    for name, ref in successor.snapshots.items() if successor else ():
        if name not in state.volumes or state.volumes[name].value.id != ref.volume:
            return True
    return False


def _describe_backup_set(
    inputs: ReconcileInput, backup_set: BackupSet, history: History, saved_history: History | None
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
        is_out_of_reach=any(_is_on_away_member(inputs, backup) for backup in backup_set.backups.values()),
    )


def _is_on_away_member(inputs: ReconcileInput, backup: Backup) -> bool:
    return not list_readable_nodes(inputs, backup) and any(node in inputs.state.nodes for node in backup.nodes)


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
