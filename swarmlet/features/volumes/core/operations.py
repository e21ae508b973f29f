"""The transactions that start, advance and finish a `VolumeOperation`, and lookups of finished ones.

Each transaction compares the operation and all its volumes, so a decision from stale state commits nothing.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.gated_volumes import is_gated
from swarmlet.model.ids import VolumeId
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import (
    VOLUME_OPERATIONS,
    VOLUMES,
    DataLoss,
    OperationKind,
    OperationStep,
    RestoreSourceKind,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeRef,
)

EPOCH_CHANGING_KINDS = (OperationKind.MOVE, OperationKind.FAILOVER, OperationKind.RESTORE)
ERROR_CHARACTERS_MAX = 1000
RESTORED_DIVERGENCES_MAX = 16
CANCELLED = "it was cancelled"
"""The beginning of a cancelled operation's error."""


class NewOperation(Struct, frozen=True):
    """An operation and the transaction that starts it."""

    operation: VolumeOperation
    transaction: Transaction


def describe_operation(operation: VolumeOperation) -> str:
    """Name an operation for a message, such as `move of shop_data`."""
    kind = RestoreSourceKind.CONVERSION if operation.converts_database else operation.kind
    return f"{kind} of {', '.join(ref.name for ref in operation.volumes)}"


def new_operation(
    state: ClusterState, kind: OperationKind, volumes: Sequence[Volume], now: float, **fields: Any
) -> VolumeOperation:
    """Return the record of a new operation on volumes that have the same primary."""
    seed = f"{kind} {[volume.id for volume in volumes]} {state.revision} {now!r}"
    defaults = {"source": volumes[0].node, "volumes": tuple(volume.ref for volume in volumes)}
    return VolumeOperation(
        id=hashlib.sha256(seed.encode()).hexdigest()[:12],
        kind=kind,
        stack=volumes[0].stack,
        started_at=now,
        step_since=now,
        **{**defaults, **fields},
    )


def start_operation(
    state: ClusterState, kind: OperationKind, volumes: Sequence[Volume], now: float, **fields: Any
) -> NewOperation:
    """Start an operation, and claim its volumes for it. Volumes that are not stored yet are created."""
    operation = new_operation(state, kind, volumes, now, **fields)
    transaction = build_write(operation, None, f"volume {describe_operation(operation)} started")
    for volume in volumes:
        # Writing every volume makes two operations that start at once conflict, so that only one commits.
        claimed = volume.model_copy(update={"operation": operation.id})
        transaction = transaction.merge(build_write(claimed, state.volumes.get(volume.name)))
    return NewOperation(operation, transaction)


def build_step(state: ClusterState, operation: VolumeOperation, step: OperationStep, now: float) -> Transaction:
    """Return the transaction that takes an operation to its next step."""
    reason = f"volume {describe_operation(operation)}: {step}"
    return state.volume_operations[operation.id].build_update(reason, step=step, step_since=now)


def build_failure(
    state: ClusterState, operation: VolumeOperation, error: str, now: float, *, is_cancelled: bool = False
) -> Transaction:
    """Return the transaction that fails an operation, and leaves its volumes as they were before it.

    A volume that the operation was creating is removed, unless services have been deployed that wait for its data.
    They would start on a new, empty volume, so it stays as a volume whose data is missing.
    """
    error = error[:ERROR_CHARACTERS_MAX]
    source = operation.restore_from
    was_restoring_data = source is not None and source.kind is not RestoreSourceKind.EMPTY
    transaction = state.volume_operations[operation.id].build_update(
        f"volume {describe_operation(operation)} failed: {error}",
        step=OperationStep.FAILED,
        step_since=now,
        error=error,
        is_cancelled=is_cancelled,
    )

    for volume in volumes_of(state, operation):
        stored = state.volumes[volume.name]
        # A volume has epoch 0 only while an operation is creating it.
        existed_before = volume.epoch != 0
        if existed_before:
            volume_change = stored.build_update(operation="")  # releases the operation's claim on the volume
        elif was_restoring_data and VolumeUsage(state).services_of(volume):
            # Services wait for this volume's data, so it stays as a volume whose data is missing. It needs a new id,
            # because nodes delete all copies with the id of a failed creation.
            id_ = hashlib.sha256(f"{volume.id} {operation.id}".encode()).hexdigest()[:16]
            # It is marked as created and provisioned, so that no node gives it an empty copy.
            volume_change = stored.build_update(operation="", id=VolumeId(id_), epoch=1, is_provisioned=True)
        else:
            volume_change = stored.build_delete()
        transaction = transaction.merge(volume_change)
    return transaction


def build_success(
    state: ClusterState, operation: VolumeOperation, now: float, losses: Mapping[str, DataLoss] | None = None
) -> Transaction:
    """Return the one transaction that completes an operation and changes the primary and epoch of all its volumes."""
    transaction = build_step(state, operation, OperationStep.DONE, now)
    for volume in volumes_of(state, operation):
        changes = _find_changes(state, operation, volume) if operation.kind in EPOCH_CHANGING_KINDS else {}
        if operation.kind is OperationKind.RESTORE and not operation.converts_database:
            # Forget the last merge of deployed files. Otherwise the next merge would assume that a service had deleted
            # the files that the restored data lacks.
            changes["delivery"] = None
            source = operation.restore_from.names.get(volume.name, "") if operation.restore_from else ""
            if find_snapshot_kind(source) is SnapshotKind.DIVERGED:
                changes["restored_divergences"] = (*volume.restored_divergences, source)[-RESTORED_DIVERGENCES_MAX:]
        if losses and volume.name in losses:
            changes["last_loss"] = losses[volume.name]
        transaction = transaction.merge(state.volumes[volume.name].build_update(operation="", **changes))
    return transaction


def volumes_of(state: ClusterState, operation: VolumeOperation) -> list[Volume]:
    """Return the stored volumes that are still claimed by an operation."""
    volumes = []
    for ref in operation.volumes:
        stored = state.volumes.get(ref.name)
        if stored and stored.value.operation == operation.id:
            volumes.append(stored.value)
    return volumes


def is_displaceable(state: ClusterState, operation: VolumeOperation) -> bool:
    """Return whether an operation is the snapshot of a scheduled backup, whose volumes any other operation may take.

    The snapshot is then cancelled, and the backup is repeated later.
    """
    stored = state.tables[VOLUME_BACKUPS].objects.get(operation.volumes[0].name) if operation.volumes else None
    run = stored.value.run if stored else None
    return run is not None and run.operation == operation.id and not run.is_requested


def deleted_volumes(operation: VolumeOperation) -> list[VolumeRef]:
    """Return the volumes whose copies every node must delete: those of a deletion, or of a creation that failed."""
    if operation.kind is OperationKind.DELETE:
        return list(operation.volumes)
    # Epoch 0 marks a volume that the operation was creating.
    return [ref for ref in operation.volumes if ref.epoch == 0 and operation.step is OperationStep.FAILED]


def find_origins(state: ClusterState) -> dict[VolumeId, VolumeOperation]:
    """Return the operation that began each volume's current epoch. Nodes need it to activate and retire copies."""
    origins = {}
    for stored_operation in state.volume_operations.values():
        operation = stored_operation.value
        if operation.step is OperationStep.DONE and operation.kind in EPOCH_CHANGING_KINDS:
            for ref in operation.volumes:
                stored = state.volumes.get(ref.name)
                # `next_ref` is the epoch that the operation began. The volume may have moved on since.
                if stored and stored.value.ref == operation.next_ref(ref):
                    origins[ref.id] = operation
    return origins


def find_set_operations(state: ClusterState, set_id: str) -> list[VolumeOperation]:
    """Return the operations that take one set of snapshots, sorted by node."""
    operations = [stored.value for stored in state.volume_operations.values() if stored.value.set_id == set_id]
    return sorted(operations, key=lambda operation: operation.target)


def are_volumes_readable(state: ClusterState) -> bool:
    """Return whether this release understands all volumes and operations. If not, it must not act on any."""
    return not any(key.startswith((VOLUMES, VOLUME_OPERATIONS)) for key in state.unreadable)


def spares_confirmed_writes(state: ClusterState, volume: Volume, failover: VolumeOperation) -> bool:
    """Return whether a failover promotes a replica that has every write which the ingress has acknowledged."""
    is_in_sync = is_gated(state, volume) and failover.target in volume.synced_replicas
    return is_in_sync and volume.name not in failover.adopted


def class_after(operation: VolumeOperation, volume: Volume) -> VolumeClass:
    """Return a volume's class after an operation."""
    return VolumeClass.BTRFS if operation.converts_to_btrfs else volume.volume_class


def _find_changes(state: ClusterState, operation: VolumeOperation, volume: Volume) -> dict[str, object]:
    """Return the fields of a volume that a successful move, failover or restore changes."""
    # If the volume has replicas, its former primary becomes one, because that needs only an incremental transfer.
    holders = (*volume.replica_nodes, volume.node) if volume.replica_nodes else ()
    return {
        "node": operation.target,
        "epoch": operation.next_ref(volume.ref).epoch,
        "volume_class": class_after(operation, volume),
        "is_provisioned": True,
        "synced_replicas": (),
        "is_empty": False,  # unknown until the new copy is measured
        "replica_nodes": tuple(node for node in holders if node != operation.target and node in state.nodes),
    }
