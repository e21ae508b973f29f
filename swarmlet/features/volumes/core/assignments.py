"""What the cluster expects of one node for each volume, and which transfers that node may serve."""

from collections.abc import Iterable

from msgspec import Struct

from swarmlet.features.volumes.core.operations import deleted_volumes, find_origins
from swarmlet.model.gated_volumes import is_gated
from swarmlet.model.ids import NodeId, VolumeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, find_initializing_volumes
from swarmlet.model.volumes import (
    MANAGED_CLASSES,
    CopyRole,
    OperationKind,
    OperationStep,
    SnapshotInfo,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeRef,
)


class Assignment(Struct, frozen=True):
    """Everything in the cluster that decides what a node does with its copy of one volume."""

    node: NodeId
    volume: Volume | None = None
    """None if the cluster does not know the volume. Its copy is then left alone, unless `is_deleted`."""
    operation: VolumeOperation | None = None
    """The unfinished operation, if this node is its source or target."""
    origin: VolumeOperation | None = None
    """The finished move, failover or restore that began the volume's current epoch."""
    is_deleted: bool = False
    group: tuple[Volume, ...] = ()
    """The volumes of its placement group that this node replicates, or receives as replicas in an operation.

    The worker of the first volume fetches the snapshots of all of them, so that they are from one instant.
    """
    is_gated: bool = False
    """Responses wait for a volume of the group, so its primary decides when a round is due."""
    is_initializing: bool = False
    """A service is starting on the volume for the first time."""
    is_primary_active: bool = False
    """The primary is alive and reports intact data at the current epoch."""
    is_peer_alive: bool = True
    """The node from which this one would fetch data is alive, and so are all nodes of its set of snapshots."""
    failed_sets: frozenset[str] = frozenset()
    """The ids of the volume's sets of snapshots that have failed. Their snapshots may be complete, but are useless."""
    deploy_snapshots: tuple[SnapshotInfo, ...] = ()
    """On a replica: the primary's snapshots from before deployments, which it should have too. Oldest first."""


class Assignments:
    """One node's assignments in a committed state. Build it once per revision."""

    def __init__(self, state: ClusterState, node: NodeId) -> None:
        self._state = state
        self._node = node
        self._origins = find_origins(state)

        self._deleted = set[VolumeId]()
        self._failed_sets = dict[VolumeId, set[str]]()
        for stored_operation in state.volume_operations.values():
            operation = stored_operation.value
            self._deleted.update(ref.id for ref in deleted_volumes(operation))
            if operation.set_id and operation.step is OperationStep.FAILED:
                for ref in operation.volumes:
                    self._failed_sets.setdefault(ref.id, set()).add(operation.set_id)

        self._volumes = dict[VolumeId, Volume]()
        for stored in state.volumes.values():
            if stored.value.volume_class in MANAGED_CLASSES:
                self._volumes[stored.value.id] = stored.value

        # The volumes of which this node is the primary, a replica, or the source or target of an operation.
        self._expected_ids = list[VolumeId]()
        for volume in self._volumes.values():
            if node in (volume.node, *volume.replica_nodes) or self._operation_of(volume):
                self._expected_ids.append(volume.id)
        self._initializing = find_initializing_volumes(state) if self._expected_ids else set()
        self._groups = self._find_groups()

    def find(self, observed: ObservedState, on_disk: Iterable[VolumeId]) -> dict[VolumeId, Assignment]:
        """Return the assignments for the volumes that the node has or should have."""
        return {id_: self._build_assignment(observed, id_) for id_ in dict.fromkeys((*self._expected_ids, *on_disk))}

    def _find_groups(self) -> dict[VolumeId, tuple[Volume, ...]]:
        """Group the volumes that this node receives as replicas, by placement group and primary."""
        replicas_by_name = dict[str, Volume]()
        for id_ in self._expected_ids:
            volume = self._volumes[id_]
            if self._is_received_as_replica(volume):
                replicas_by_name[volume.name] = volume

        # A single volume is a group by itself, so the index of placement groups is built only for several.
        usage = VolumeUsage(self._state) if len(replicas_by_name) > 1 else None
        groups = dict[VolumeId, tuple[Volume, ...]]()
        for name, volume in replicas_by_name.items():
            if volume.id in groups:
                continue
            names_in_placement_group = usage.group_of(volumes=(name,)).volumes if usage else (name,)
            members = []
            for member_name in names_in_placement_group:
                member = replicas_by_name.get(member_name)
                if member and member.node == volume.node:
                    members.append(member)
            group = tuple(members)
            for member in group:
                groups[member.id] = group
        return groups

    def _is_received_as_replica(self, volume: Volume) -> bool:
        """Return whether this node receives btrfs snapshots of a volume, as a replica or as an operation's target."""
        operation = self._operation_of(volume)
        # `_operation_of` finds only operations of which this node is the source or the target. The source is the
        # volume's primary (`volume.node`), so any other node is the target.
        is_target = operation is not None and operation.kind is not OperationKind.RESTORE and volume.node != self._node
        return volume.volume_class is VolumeClass.BTRFS and (self._node in volume.replica_nodes or is_target)

    def _operation_of(self, volume: Volume) -> VolumeOperation | None:
        """Return a volume's unfinished operation if this node is its source or target."""
        operation = self._state.operation_of(volume)
        return operation if operation and self._node in (operation.source, operation.target) else None

    def _build_assignment(self, observed: ObservedState, id_: VolumeId) -> Assignment:
        volume = self._volumes.get(id_)
        if volume is None:
            return Assignment(self._node, is_deleted=id_ in self._deleted)

        operation = self._operation_of(volume)
        group = self._groups.get(id_, ())
        primary_report = observed.copy_report(volume.node, id_)
        data_source = operation.restore_from.node if operation and operation.restore_from else volume.node
        # A restore from an upload or a backup names no source node.
        peers = filter(None, (data_source, *(operation.set_nodes if operation else ())))
        is_intact = (
            primary_report is not None
            and primary_report.role is CopyRole.PRIMARY
            and primary_report.epoch == volume.epoch
        )
        return Assignment(
            self._node,
            volume,
            operation,
            self._origins.get(id_),
            group=group,
            is_gated=any(is_gated(self._state, member) and self._node in member.replica_nodes for member in group),
            is_initializing=any(member.id in self._initializing for member in (volume, *group)),
            is_primary_active=is_intact and observed.liveness(volume.node) is Liveness.ALIVE,
            is_peer_alive=all(observed.liveness(peer) is Liveness.ALIVE for peer in peers),
            failed_sets=frozenset(self._failed_sets.get(id_, ())),
            deploy_snapshots=self._select_deploy_snapshots(volume, primary_report.snapshots if primary_report else ()),
        )

    def _select_deploy_snapshots(self, volume: Volume, snapshots: Iterable[SnapshotInfo]) -> tuple[SnapshotInfo, ...]:
        """Return those of the primary's snapshots that this node should fetch."""
        selected = []
        for info in snapshots:
            # Only a snapshot of the current epoch can be sent as a difference.
            is_usable = info.epoch == volume.epoch and info.set_id not in self._failed_sets.get(volume.id, ())
            if is_usable and may_fetch_deploy_snapshot(self._state, volume.node, self._node, volume.ref, info.name):
                selected.append(info)
        return tuple(selected)


def may_fetch_data(state: ClusterState, node: NodeId, caller: NodeId, ref: VolumeRef, *, is_final: bool) -> bool:
    """Return whether a node may send a volume's data to the caller, as a replica or as the target of a move."""
    stored = state.volumes.get(ref.name)
    if stored is None or stored.value.ref != ref or stored.value.node != node:
        return False
    operation = state.operation_of(stored.value)
    if operation and operation.kind is OperationKind.MOVE and operation.target == caller:
        # The final pass is allowed only in the step in which the volume's tasks have stopped.
        return not is_final or operation.step is OperationStep.FINALIZING
    return not is_final and caller in stored.value.replica_nodes


def may_fetch_deploy_snapshot(state: ClusterState, node: NodeId, caller: NodeId, ref: VolumeRef, name: str) -> bool:
    """Return whether a node may send a snapshot from before a deployment to the caller, as a replica."""
    stored = state.volumes.get(ref.name)
    if stored is None or stored.value.ref != ref or stored.value.node != node:
        return False
    # Until its operation has ended, another attempt may replace the snapshot.
    operation = state.operation_of(stored.value)
    is_final = operation is None or operation.snapshot != name
    return is_final and find_snapshot_kind(name) is SnapshotKind.DEPLOY and caller in stored.value.replica_nodes


def may_fetch_snapshot(state: ClusterState, node: NodeId, caller: NodeId, ref: VolumeRef, snapshot: str) -> bool:
    """Return whether a node may send a snapshot to the caller, as the target of a restore from it."""
    for stored in state.volume_operations.values():
        operation = stored.value
        source = operation.restore_from
        if operation.is_finished or source is None or (operation.target, source.node) != (caller, node):
            continue
        for restored in operation.volumes:
            holder = source.origins.get(restored.name, restored)
            if holder.id == ref.id and source.names.get(restored.name) == snapshot:
                return True
    return False
