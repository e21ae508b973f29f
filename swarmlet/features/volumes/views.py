"""Builds the API representation of volumes and their operations from a `snapshot` of the cluster's state."""

from collections import defaultdict
from collections.abc import Sequence

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.errors import escape_unprintable
from swarmlet.features.backup_records.problems import describe_unprotected_data, find_problems
from swarmlet.features.backup_records.records import record_of
from swarmlet.features.volumes import schema
from swarmlet.features.volumes.core import disks, health
from swarmlet.features.volumes.core.health import FaultKind, VolumeFault
from swarmlet.features.volumes.core.operations import find_origins
from swarmlet.features.volumes.core.requests import is_prunable
from swarmlet.features.volumes.schema import BackupView, RestoreTestView
from swarmlet.model.access import Principal
from swarmlet.model.backups import Backup
from swarmlet.model.gated_volumes import is_gated
from swarmlet.model.ids import NodeId
from swarmlet.model.volumes import CopyReport, CopyRole, OperationKind, Volume, VolumeClass, VolumeOperation
from swarmlet.workloads.controllers.volumes.data_nodes import is_available

HIDDEN_USER = "(another stack)"
DEGRADING_KINDS = (FaultKind.DISK_FULL, FaultKind.UNDER_REPLICATED, FaultKind.CANNOT_FAIL_OVER)


def volume_views(snapshot: ClusterSnapshot, principal: Principal, volumes: Sequence[Volume]) -> list[schema.VolumeView]:
    """Describe volumes, without naming the services that the principal may not read."""
    inputs = snapshot.reconcile_input
    usage = snapshot.volume_relations.usage
    latest_operations = health.find_latest_operations(snapshot.state)
    backup_problems = list(find_problems(snapshot.state, snapshot.now))
    services_with_tasks = defaultdict[str, set[str]](set)
    for stored in snapshot.state.tasks.values():
        for ref in stored.value.volumes.values():
            services_with_tasks[ref.name].add(stored.value.service)

    origins = find_origins(snapshot.state)
    views = []
    for volume in volumes:
        origin = origins.get(volume.id)
        operation = latest_operations.get(volume.id)
        loss = volume.last_loss
        faults = health.find_faults(inputs, volume, operation, usage)
        users = services_with_tasks[volume.name] | {service.id for service in usage.services_of(volume)}
        backup_record = record_of(snapshot.state, volume)
        backup = backup_record.newest_of(volume.id) if backup_record else None
        problems = list(map(str, faults))
        for problem in backup_problems:
            if problem.is_about(volume.stack, volume.name):
                problems.append(str(problem))
        reports = _collect_reports(snapshot, volume)
        snapshot_times = set[int]()  # of the volume's periodic snapshots ("points in time"), on any node
        for report in reports.values():
            snapshot_times.update(report.points)
        is_replicated = volume.volume_class is VolumeClass.BTRFS and volume.options.replicas > 1
        views.append(
            schema.VolumeView.from_sources(
                volume,
                state=_summarize_state(snapshot, volume, operation, faults),
                node=snapshot.node_name(volume.node),
                is_restored=origin is not None and origin.kind is OperationKind.RESTORE,
                volume_class="replicated" if is_replicated else volume.volume_class,
                replicas=volume.options.replicas,
                size_limit_bytes=volume.options.size_bytes or None,
                points_in_time=sorted(snapshot_times),
                used_bytes=health.find_used_bytes(inputs, volume),
                used_by=sorted({user if principal.can_read(user) else HIDDEN_USER for user in users}),
                is_prunable=is_prunable(volume, is_used=bool(users)),
                copies=[_copy_view(snapshot, volume, node, report) for node, report in reports.items()],
                snapshots=_snapshot_views(snapshot, volume, reports),
                operation=operation and operation_view(snapshot, operation),
                last_loss=loss and {**loss.model_dump(), "former_node": snapshot.node_name(loss.former_node)},
                last_backup=backup and build_backup_view(snapshot, backup),
                problems=problems,
            )
        )
    return views


def operation_view(snapshot: ClusterSnapshot, operation: VolumeOperation) -> schema.VolumeOperationView:
    """Describe a volume operation and its progress."""
    copied_bytes, total_bytes = health.count_copied_bytes(snapshot.reconcile_input, operation)
    return schema.VolumeOperationView.from_sources(
        operation,
        volumes=[ref.name for ref in operation.volumes],
        source=snapshot.node_name(operation.source),
        target=snapshot.node_name(operation.target),
        copied_bytes=copied_bytes,
        total_bytes=total_bytes,
        progress=health.describe_progress(snapshot.reconcile_input, operation),
    )


def volume_problems(snapshot: ClusterSnapshot, principal: Principal) -> list[str]:
    """List the faults of the volumes that a principal may read, except those of clones and test restores."""
    inputs = snapshot.reconcile_input
    latest_operations = health.find_latest_operations(snapshot.state)
    usage = snapshot.volume_relations.usage
    volumes = []
    for _, stored in sorted(snapshot.state.volumes.items()):
        if principal.can_read(stored.value.stack) and not inputs.state.is_copy(stored.value.stack):
            volumes.append(stored.value)

    problems = _describe_short_disks(snapshot, principal)
    problems += health.describe_stalls(health.find_stalled_stacks(inputs, volumes), snapshot.now)
    for volume in volumes:
        faults = health.find_faults(inputs, volume, latest_operations.get(volume.id), usage)
        problems += [str(fault) for fault in faults if not fault.node]  # a disk's fault is listed already
        problems += health.describe_diverged_data(inputs, volume)
    problems += describe_unprotected_data(snapshot.state, usage, principal.can_read)
    return list(dict.fromkeys(problems))  # the volumes of a group share their operation


def _describe_short_disks(snapshot: ClusterSnapshot, principal: Principal) -> list[str]:
    """Return a problem for each full or nearly full disk that has a volume which the principal may read."""
    problems = []
    for disk in disks.find_short_disks(snapshot.reconcile_input):
        if any(principal.can_read(volume.stack) for volume in disk.affected):
            summary = disks.describe_disk(snapshot.state, disk, principal.can_read)
            problems.append(f"{summary} {disks.advise_on_disk(snapshot.state, disk, principal.can_read)}")
    return problems


def _collect_reports(snapshot: ClusterSnapshot, volume: Volume) -> dict[NodeId, CopyReport]:
    """Return the reports of the cluster's members on a volume, in the order of their ids."""
    reports = {}
    for node in sorted(snapshot.observed.nodes.values(), key=lambda node: node.id):
        report = node.volumes.get(volume.id)
        if report and node.id in snapshot.state.nodes:
            reports[node.id] = report
    return reports


def _summarize_state(
    snapshot: ClusterSnapshot, volume: Volume, operation: VolumeOperation | None, faults: Sequence[VolumeFault]
) -> str:
    """Return the one word that describes a volume's state, choosing the most important one."""
    if operation and not operation.is_finished:
        return operation.kind
    if any(fault.kind in health.UNAVAILABLE_KINDS for fault in faults):
        return "unavailable"
    if volume.lock and volume.is_provisioned:
        return "locked"
    if volume.is_provisioned and snapshot.is_unaccounted_for(volume.node):
        return "unknown"
    if any(fault.kind in DEGRADING_KINDS for fault in faults):
        return "degraded"
    return "ready" if volume.is_provisioned else "pending"


def _copy_view(snapshot: ClusterSnapshot, volume: Volume, node: NodeId, report: CopyReport) -> schema.VolumeCopyView:
    is_gated_replica = report.role is CopyRole.REPLICA and is_gated(snapshot.state, volume)
    return schema.VolumeCopyView.from_sources(
        report,
        node=snapshot.node_name(node),
        is_available=is_available(snapshot.reconcile_input, node),
        is_in_sync=node in volume.synced_replicas if is_gated_replica else None,
        lag_s=health.replica_lag_s(snapshot.reconcile_input, report),
        error=escape_unprintable(report.error),
    )


def _snapshot_views(
    snapshot: ClusterSnapshot, volume: Volume, reports: dict[NodeId, CopyReport]
) -> list[schema.VolumeSnapshotView]:
    views = []
    for node, report in reports.items():
        name = snapshot.node_name(node)
        is_up = is_available(snapshot.reconcile_input, node)
        for info in report.snapshots:
            views.append(
                schema.VolumeSnapshotView.from_sources(info, volume=volume.name, node=name, is_available=is_up)
            )
    return sorted(views, key=lambda view: view.created_at)


def build_backup_view(snapshot: ClusterSnapshot, backup: Backup) -> BackupView:
    """Describe one backup of a volume."""
    test = backup.test and RestoreTestView.from_sources(backup.test)
    return BackupView.from_sources(backup, nodes=sorted(map(snapshot.node_name, backup.nodes)), test=test)
