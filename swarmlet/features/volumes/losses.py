"""What the removal, replacement or failover of a volume loses, and what a drain leaves on a node. Pure.

Replicas go with their volume, and a backup lacks the later writes. So a volume is the only copy of its data unless its
node has just found it empty. Gossiped sizes may be minutes old, and never decide that.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from msgspec import Struct

from swarmlet.features.backup_records.records import record_of, records_of
from swarmlet.features.databases.table import has_unlogged_tables
from swarmlet.features.volumes.core.operations import spares_confirmed_writes
from swarmlet.features.volumes.snapshots.lifetimes import find_undo_names, is_temporary
from swarmlet.model.backups import BACKUP_REPOSITORIES, VOLUME_BACKUPS, Backup, VolumeBackups
from swarmlet.model.databases import identify_image
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import NO_NODE, NodeId, StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import NodeStatus, Service
from swarmlet.model.observed import ObservedState
from swarmlet.model.quantities import format_name_list, format_size, format_time
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, users_of
from swarmlet.model.volumes import (
    MANAGED_CLASSES,
    CopyRole,
    SnapshotInfo,
    Volume,
    VolumeOperation,
)
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, is_data_lost, is_missing, node_name


class Measurement(Struct, frozen=True):
    """What a volume's node has found for the present request. The defaults mean that it could not be asked."""

    size_bytes: int | None = None
    is_empty: bool = False


def is_disposable(state: ClusterState, stack: StackName) -> bool:
    """Return whether a stack is a clone whose end is already set, so that its data needs no `force`."""
    if state.is_temporary_clone(stack):
        return True
    stored = state.clones.get(stack)
    return stored is not None and (stored.value.expires_at is not None or stored.value.preview_of != "")


def list_deletion_losses(inputs: ReconcileInput, volume: Volume, measurement: Measurement) -> list[Loss]:
    """Return what deleting a volume loses: its data, and then its snapshots."""
    state = inputs.state
    has_copy_on_member = bool(state.nodes.keys() & {volume.node, *volume.replica_nodes})
    if volume.volume_class not in MANAGED_CLASSES or not has_copy_on_member:
        text = f"Volume {volume.name} is forgotten. Its files are not deleted."
        return [Loss(kind=LossKind.VOLUME, subject=volume.name, text=text)]

    is_lasting = not is_disposable(state, volume.stack)
    where = f"on {node_name(state, volume.node)}"
    # A task may write at any moment, even while it stops.
    may_be_written = bool(users_of(state, volume).tasks)
    is_empty = (measurement.is_empty or not volume.is_provisioned) and not may_be_written
    if is_empty:
        text = f"Volume {volume.name} {where} is deleted. It is empty."
    else:
        size = f"{format_size(measurement.size_bytes)} " if measurement.size_bytes else ""
        replicas = " with its replicas" if volume.replica_nodes else ""
        text = f"Volume {volume.name} ({size}{where}) is deleted{replicas}. {_describe_backup(state, volume)}"
    losses = [Loss(kind=LossKind.VOLUME, subject=volume.name, text=text, is_only_copy=is_lasting and not is_empty)]

    earlier_data = _name_earlier_data(inputs, volume, state.nodes)
    reports = (inputs.observed.copy_report(node, volume.id) for node in state.nodes)
    if any(report and report.points for report in reports):
        earlier_data.append("its points in time")
    if earlier_data:
        text = f"The earlier data of {volume.name} is deleted: {format_name_list(earlier_data)}."
        subject = f"snapshots of {volume.name}"
        losses.append(Loss(kind=LossKind.SNAPSHOT, subject=subject, text=text, is_only_copy=is_lasting))
    return losses


def describe_snapshot_loss(state: ClusterState, volume: Volume, snapshot: str) -> Loss:
    """Return the loss of one snapshot. No other copy has the data of that moment."""
    return Loss(
        kind=LossKind.SNAPSHOT,
        subject=f"{volume.name}@{snapshot}",
        text=f"Snapshot {snapshot} of volume {volume.name} is deleted.",
        is_only_copy=not (is_temporary(snapshot) or is_disposable(state, volume.stack)),
    )


def describe_replacement_loss(inputs: ReconcileInput, volume: Volume) -> Loss:
    """Return the loss of a volume's present content to an import or a restore."""
    node = node_name(inputs.state, volume.node)
    if not is_data_lost(inputs, volume):
        text = f"The content of volume {volume.name} on {node} is replaced, and kept only as a snapshot."
        return Loss(kind=LossKind.WRITES, subject=volume.name, text=text)
    may_return = volume.node in inputs.state.nodes and not is_missing(inputs, volume)
    text = f"Volume {volume.name} is unavailable, and goes on without its data on {node}."
    if may_return:
        text += (
            f" If {node} returns, that data is kept as a snapshot, which 'swarmlet status' reports."
            f" {node} is not responding, and its services may still be writing: make sure that it is off."
        )
    return Loss(kind=LossKind.WRITES, subject=volume.name, text=text, is_only_copy=may_return)


def list_restore_losses(inputs: ReconcileInput, restore: VolumeOperation, taken_at: float) -> Iterator[Loss]:
    """Yield what the volumes of a restore lose by going back to the data of a Unix time."""
    for ref in restore.volumes:
        stored = inputs.state.volumes.get(ref.name)
        if stored is not None and stored.value.is_provisioned:
            loss = describe_replacement_loss(inputs, stored.value)
            text = f"{loss.text} It gets the data of {format_time(taken_at, 'second')}, and its tasks restart."
            yield loss.model_copy(update={"text": text})


def list_unlogged_losses(state: ClusterState, counts: Mapping[str, int | None]) -> Iterator[Loss]:
    """Yield the rows that PostgreSQL deletes when it starts on restored files.

    `counts` has by volume the number of unlogged tables with rows in the saved data, or None if that is not known.
    """
    usage = VolumeUsage(state)
    for name, count in counts.items():
        services = usage.services_of(state.volumes[name].value) if name in state.volumes else ()
        if count:
            finding = "has rows in unlogged tables"
        elif count is None and any(map(_may_have_unlogged_tables, services)):
            finding = "could not be examined for unlogged tables"
        else:
            continue
        text = f"The saved data of {name} {finding}. PostgreSQL EMPTIES such tables when it starts on that data."
        yield Loss(kind=LossKind.WRITES, subject=f"the unlogged tables in {name}", text=text, is_only_copy=True)


def _may_have_unlogged_tables(service: Service) -> bool:
    return has_unlogged_tables(identify_image(service.spec.template.image))


def find_lost_writes_start(observed: ObservedState, volume: Volume, failover: VolumeOperation) -> float | None:
    """Return the Unix time from which a failover loses a volume's writes, or None if it loses none."""
    adopted_epoch = failover.adopted.get(volume.name)
    if (adopted_epoch or 0) >= volume.epoch:
        return None  # the target already has the data of the current epoch
    # A replica lacks the writes since its last synchronization. For other data that time is unknown.
    report = observed.copy_report(failover.target, volume.id)
    return report.synced_at if report and adopted_epoch is None else volume.created_at


def list_failover_losses(inputs: ReconcileInput, failover: VolumeOperation) -> Iterator[Loss]:
    """Yield the writes that each volume of a requested failover loses."""
    state = inputs.state
    target = node_name(state, failover.target)
    for ref in failover.volumes:
        volume = state.volumes[ref.name].value
        since = find_lost_writes_start(inputs.observed, volume, failover)
        if since is None:
            continue
        start = format_time(since, "second")
        effect = f"Its writes since {start} are lost."
        if spares_confirmed_writes(state, volume, failover):
            effect = (
                "Every write that the ingress has acknowledged is safe. "
                f"Other writes since {start}, such as those of background work, are lost."
            )
        text = f"Volume {volume.name} fails over from {node_name(state, volume.node)} to {target}. {effect}"
        # With the target in the subject, a confirmation holds for this copy only.
        yield Loss(
            kind=LossKind.WRITES,
            subject=f"the writes to {volume.name} that {target} lacks",
            text=text,
            is_only_copy=True,
        )


def describe_retained_data(state: ClusterState, observed: ObservedState) -> dict[NodeId, list[str]]:
    """Describe each node's retained data, including backups in progress. A removed node's backups are given up."""
    descriptions = defaultdict[NodeId, list[str]](list)
    for _, stored_record in sorted(state.tables[VOLUME_BACKUPS].objects.items()):
        record = stored_record.value
        backup_nodes = set(record.run.repository_nodes if record.run and not record.run.is_unasked else ())
        for backup in record.backups:
            backup_nodes.update(node for node in backup.nodes if not is_expendable_copy(state, record, backup, node))
        # Only the nodes that are still members have a role.
        for node in filter(state.role_of, backup_nodes):
            descriptions[node].append(f"backups of volume {record.name}")

    names = {stored.value.id: name for name, stored in state.volumes.items()}
    for node, observed_node in observed.nodes.items():
        for id_, report in observed_node.volumes.items():
            has_snapshots = any(find_snapshot_kind(info.name) is not SnapshotKind.BACKUP for info in report.snapshots)
            if id_ in names and (has_snapshots or (report.role is CopyRole.STALE and report.has_data)):
                descriptions[node].append(f"snapshots or former data of volume {names[id_]}")
    return dict(descriptions)


def is_expendable_copy(state: ClusterState, record: VolumeBackups, backup: Backup, node: NodeId) -> bool:
    """Return whether a node's copy of a backup may go with the node, as it might be deleted for lack of room.

    That holds if nobody has asked for the backup, and it or a newer, sound one stays within reach elsewhere.
    """
    repository = state.tables[BACKUP_REPOSITORIES].objects.get(backup.repository)
    if not (backup.is_unasked and repository and repository.value.is_automatic):
        return False
    for other in reversed(record.backups_of(record.owner_of(backup))):
        is_substitute = other.id == backup.id or (other.created_at >= backup.created_at and not other.doubt)
        if is_substitute and any(_is_lasting(state, holder) for holder in other.copies if holder != node):
            return True
    return False


def _is_lasting(state: ClusterState, holder: NodeId) -> bool:
    """Return whether a copy is on S3 or SFTP, or on a node that is up and not about to leave."""
    stored = state.nodes.get(holder)
    if stored is None:
        return holder == NO_NODE
    return stored.value.status is NodeStatus.UP and stored.value.drain is None


def list_retained_losses(inputs: ReconcileInput, node: NodeId) -> Iterator[Loss]:
    """Yield the data that a drain leaves on a node, and that the cluster loses with it: snapshots and backups."""
    state = inputs.state
    name = node_name(state, node)
    other_nodes = [other for other in state.nodes if other != node and is_available(inputs, other)]
    for _, stored in sorted(state.volumes.items()):
        volume = stored.value
        earlier_data = _name_earlier_data(inputs, volume, [node], unless_on=other_nodes)
        # Like points in time, the snapshots before deployments expire by themselves.
        report = inputs.observed.copy_report(node, volume.id)
        expiring_names = _select_expiring(state, volume, report.snapshots if report else ())
        if expiring_data := [data for data in earlier_data if data in expiring_names]:
            text = (
                f"The deployments of {volume.stack} that were made while {volume.name} was on {name} can no longer be "
                f"undone with 'swarmlet restore --before'. The cluster loses {format_name_list(expiring_data)}."
            )
            yield Loss(kind=LossKind.SNAPSHOT, subject=f"deploy snapshots of {volume.name}", text=text)
        if earlier_data := [data for data in earlier_data if data not in expiring_data]:
            text = f"The cluster loses the earlier data of {volume.name} on {name}: {format_name_list(earlier_data)}."
            is_lasting = not is_disposable(state, volume.stack)
            subject = f"snapshots of {volume.name}"
            yield Loss(kind=LossKind.SNAPSHOT, subject=subject, text=text, is_only_copy=is_lasting)
        # Periodic snapshots are on every primary and expire by themselves, so they do not hold a node.
        if report and report.points:
            text = f"The cluster loses the points in time of {volume.name} that are on {name}."
            yield Loss(kind=LossKind.SNAPSHOT, subject=f"points in time of {volume.name}", text=text)

    for _, stored_record in sorted(records_of(state).items()):
        record = stored_record.value
        last_copy_ids = []
        is_needed = False
        for backup in record.backups:
            # The holder `NO_NODE` is a server outside the cluster.
            other_holders = [other for other in backup.copies if other != node and (not other or state.role_of(other))]
            if node in backup.copies and not other_holders:
                last_copy_ids.append(backup.id)
                is_needed = is_needed or not is_expendable_copy(state, record, backup, node)
        if last_copy_ids:
            ids = format_name_list(last_copy_ids)
            text = f"The cluster loses the backups of {record.volume_name} that only {name} has: {ids}."
            subject = f"backups of {record.volume_name}"
            yield Loss(kind=LossKind.BACKUP, subject=subject, text=text, is_only_copy=is_needed)


def _select_expiring(state: ClusterState, volume: Volume, snapshots: Iterable[SnapshotInfo]) -> set[str]:
    """Name the deploy snapshots as `_name_earlier_data` does, except for those that a failed release still needs."""
    current = state.current_deployment(volume.stack)
    needed_names = set[str]()
    if current is not None:
        # A rollback of the code may be healthy, but leaves the data as the undone deployment has converted it.
        is_code_rollback = current.value.is_rollback and not current.value.is_restore
        if is_code_rollback or current.value.status is not DeploymentStatus.HEALTHY:
            needed_names = find_undo_names(state, volume.stack)
    deploy_names = [info.name for info in snapshots if find_snapshot_kind(info.name) is SnapshotKind.DEPLOY]
    return {_name_snapshot(name) for name in deploy_names if name not in needed_names}


def _name_snapshot(name: str) -> str:
    return f"snapshot {name}"


def _describe_backup(state: ClusterState, volume: Volume) -> str:
    record = record_of(state, volume)
    backup = record.newest_of(volume.id) if record else None
    if backup is None:
        return "It has no backup."
    return f"Its backups are kept, but lack the writes since {format_time(backup.created_at)}."


def _name_earlier_data(
    inputs: ReconcileInput, volume: Volume, nodes: Iterable[NodeId], unless_on: Iterable[NodeId] = ()
) -> list[str]:
    """Name the snapshots and the former content of a volume on some nodes, as those have last reported them."""
    copied_snapshots = list[SnapshotInfo]()
    for other in unless_on:
        if other_report := inputs.observed.copy_report(other, volume.id):
            copied_snapshots += other_report.snapshots

    names = set[str]()
    for node in nodes:
        report = inputs.observed.copy_report(node, volume.id)
        if report is None:
            continue
        for info in report.snapshots:
            if info not in copied_snapshots and not is_temporary(info.name):
                names.add(_name_snapshot(info.name))
        if report.role is CopyRole.STALE and report.has_data:
            names.add(f"its content of epoch {report.epoch}")
    return sorted(names)
