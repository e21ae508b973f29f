"""The faults of a volume and the progress of its operation, in the words that status, alerts and diagnosis share."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct

from swarmlet.errors import escape_unprintable
from swarmlet.features.volumes.core.failover import find_automatic_target
from swarmlet.features.volumes.core.operations import describe_operation
from swarmlet.features.volumes.core.progress import find_awaited_database
from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.disk_space import FULL_SHARE, NEARLY_FULL_SHARE, DiskSpace, Fullness
from swarmlet.model.gated_volumes import list_promotable_nodes
from swarmlet.model.ids import NO_NODE, NodeId, StackName, VolumeId
from swarmlet.model.quantities import format_duration, format_name_list, format_size, format_time
from swarmlet.model.snapshot_names import SnapshotKind, find_snapshot_kind
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import (
    CopyReport,
    CopyRole,
    DataLoss,
    OperationKind,
    OperationStep,
    RepositoryStall,
    Volume,
    VolumeClass,
    VolumeOperation,
)
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import (
    absence_s,
    find_refusals,
    group_volumes_on_node,
    has_role,
    is_missing,
    live_report,
    node_name,
)
from swarmlet.workloads.controllers.volumes.provisioning import find_failures
from swarmlet.workloads.controllers.volumes.waits import has_backup, immovable_reason

LOSS_SHOWN_S = 24 * 3600.0
"""For how long after a failover its lost writes are reported as a fault."""
STALL_STEP_S = 30.0


class FaultKind(StrEnum):
    """A kind of problem that a volume can have."""

    NODE_LOST = "node-lost"
    DATA_MISSING = "data-missing"
    DISK_FULL = "disk-full"
    DISK_NEARLY_FULL = "disk-nearly-full"
    UNDER_REPLICATED = "under-replicated"
    CANNOT_FAIL_OVER = "cannot-fail-over"
    OPERATION_FAILED = "operation-failed"
    WRITES_LOST = "writes-lost"


UNAVAILABLE_KINDS = (FaultKind.NODE_LOST, FaultKind.DATA_MISSING)


class VolumeFault(Struct, frozen=True):
    """A problem of a volume, and the next step."""

    kind: FaultKind
    summary: str
    advice: str
    node: NodeId = NO_NODE
    """The node whose disk is (nearly) full. Empty for other faults, and if the limit is the volume's own size.

    Such a fault is one of the disk, which `disks` reports once for all its volumes.
    """

    def __str__(self) -> str:
        return f"{self.summary}: {self.advice}"


def find_faults(
    inputs: ReconcileInput, volume: Volume, latest: VolumeOperation | None = None, usage: VolumeUsage | None = None
) -> list[VolumeFault]:
    """Return a volume's faults, the most serious first.

    Args:
        inputs: The cluster.
        volume: The volume.
        latest: Its entry in `find_latest_operations`, if failed operations are of interest.
        usage: The index of the cluster's volumes, if it is of interest whether a failover is possible.
    """
    faults = list(_check_primary(inputs, volume))
    if not faults:  # free space matters only while the data is available
        faults = list(_check_disks(inputs, volume))
    if not any(fault.kind in UNAVAILABLE_KINDS for fault in faults):
        faults += _check_replicas(inputs, volume)
        if usage:
            faults += _check_failover(inputs, volume, usage)
        if latest and latest.kind is OperationKind.FAILOVER:
            latest = None  # the primary is available again, so a failover that did not complete no longer matters

    # Report the latest operation if it has failed, unless a user has cancelled it.
    if latest and latest.step is OperationStep.FAILED and not latest.is_cancelled:
        summary = f"the {describe_operation(latest)} failed"
        faults.append(VolumeFault(FaultKind.OPERATION_FAILED, summary, latest.error))

    if (loss := volume.last_loss) and inputs.now - loss.until < LOSS_SHOWN_S:
        former = node_name(inputs.state, loss.former_node)
        summary = (
            f"volume {volume.name} failed over from {former} and lost up to {loss.until - loss.since:.0f} s of writes "
            f"({format_time(loss.since, 'second')} to {format_time(loss.until, 'second')})"
        )
        if loss.spares_confirmed_writes:
            summary = (
                f"volume {volume.name} failed over from {former} with every write that the ingress had acknowledged. "
                f"Other writes since {format_time(loss.since, 'second')}, such as those of background work, may be lost"
            )
        advice = f"if {former} returns, its data is kept as a snapshot, which 'swarmlet status' reports"
        if absence_s(inputs, loss.former_node) is None:
            advice = f"'swarmlet volume ls --snapshots' lists any data that {former} has kept"
        faults.append(VolumeFault(FaultKind.WRITES_LOST, summary, advice))
    return faults


def describe_lost_writes(former_node: str, losses: Mapping[str, DataLoss]) -> str:
    """Describe the failovers of some volumes from one node. `losses` is by the volume's name."""
    noun = "Volume" if len(losses) == 1 else "Volumes"
    subject = f"{noun} {format_name_list(list(losses))} failed over from {former_node}"
    since = format_time(min(loss.since for loss in losses.values()), "second")
    if all(loss.spares_confirmed_writes for loss in losses.values()):
        other_writes = f"Other writes since {since}, such as those of background work, may be lost."
        return f"{subject} with every write that the ingress had acknowledged. {other_writes}"
    lost_s = max(loss.until - loss.since for loss in losses.values())
    return f"{subject} and lost up to {lost_s:.0f} s of writes, from {since} on."


def list_joint_losses(state: ClusterState, volume: Volume) -> dict[str, DataLoss]:
    """Return a volume's last failover and those of its stack with the same cause, by volume, the earliest first."""
    losses = []
    for other in state.volumes_of_stack(volume.stack) if volume.stack else [volume]:
        loss = other.last_loss
        if loss is not None and (other.name == volume.name or loss.has_same_cause(volume.last_loss)):
            losses.append((other.name, loss))
    return dict(sorted(losses, key=lambda pair: (pair[1].until, pair[0])))


def describe_diverged_data(inputs: ReconcileInput, volume: Volume) -> Iterator[str]:
    """Yield a line for the data with which a former primary has returned, until a user restores or deletes it."""
    name = volume.name
    for node in sorted(inputs.state.nodes):
        report = live_report(inputs, node, volume)
        for info in report.snapshots if report else ():
            if find_snapshot_kind(info.name) is SnapshotKind.DIVERGED and info.name not in volume.restored_divergences:
                yield (
                    f"{node_name(inputs.state, node)} has returned with writes that volume {name} may lack, up to "
                    f"{format_time(info.created_at, 'second')}. If you do not need them, run 'swarmlet volume rm "
                    f"{name} --snapshot {info.name} --force'. To go back to them, which undoes all later writes, run "
                    f"'swarmlet restore --volume {name} --from {info.name}'."
                )


def find_latest_operations(state: ClusterState) -> dict[VolumeId, VolumeOperation]:
    """Return the most recent stored operation of each volume."""
    latest = {}
    for stored in sorted(state.volume_operations.values(), key=lambda stored: stored.created):
        for ref in stored.value.volumes:
            latest[ref.id] = stored.value
    return latest


def find_used_bytes(inputs: ReconcileInput, volume: Volume) -> int | None:
    """Return a volume's size as its primary last reported it."""
    report = inputs.observed.copy_report(volume.node, volume.id)
    return report.used_bytes if report else None


def replica_lag_s(inputs: ReconcileInput, report: CopyReport) -> float | None:
    """Return an upper bound on a replica's age; None for any other copy."""
    return max(0.0, inputs.now - report.synced_at) if report.role is CopyRole.REPLICA else None


def count_copied_bytes(inputs: ReconcileInput, operation: VolumeOperation) -> tuple[int, int]:
    """Return the bytes that an operation has copied in its current pass, and their total or 0."""
    copied_bytes = 0
    total_bytes = 0
    for ref in operation.volumes:
        report = inputs.observed.copy_report(operation.target, ref.id)
        if report and report.operation == operation.id:
            copied_bytes += report.copied_bytes
            total_bytes += report.total_bytes
    return copied_bytes, total_bytes


def describe_progress(inputs: ReconcileInput, operation: VolumeOperation) -> str:
    """Describe what an operation is doing, such as `copying to node2, 1 GiB of 4 GiB`."""
    source = node_name(inputs.state, operation.source)
    target = node_name(inputs.state, operation.target)
    if operation.is_finished:
        return operation.step
    if operation.kind is OperationKind.DELETE:
        return "deleting its copies"
    if operation.step is OperationStep.STOPPING:
        return f"waiting for its tasks on {source} to stop"
    if operation.kind is OperationKind.FAILOVER:
        database = find_awaited_database(inputs, operation)
        if database is not None and inputs.state.operation_of(database) is None:
            return f"promoting the copy on {target} once {database.name} has failed over"
        return f"promoting the copy on {target}"
    if operation.converts_database:
        return f"dumping, loading and comparing the database on {target}"

    return _describe_copying(inputs, operation, target)


def _describe_copying(inputs: ReconcileInput, operation: VolumeOperation, target: str) -> str:
    """Describe how far an operation is with copying data to the node named `target`, or what it waits for."""
    for ref in operation.volumes:
        report = inputs.observed.copy_report(operation.target, ref.id)
        if report and report.stall and operation.kind is OperationKind.RESTORE:
            return f"waiting on {target}, since {describe_stall(report.stall, inputs.now)}"

    copied_bytes, total_bytes = count_copied_bytes(inputs, operation)
    amount = ""
    if copied_bytes:
        amount = f", {format_size(copied_bytes)}"
        if total_bytes:
            amount += f" of {format_size(total_bytes)}"
    if operation.kind is OperationKind.SNAPSHOT:
        return f"taking a snapshot on {target}{amount}"
    destination = f"btrfs on {target}" if operation.converts_to_btrfs else target
    if operation.step is OperationStep.FINALIZING:
        return f"copying the last changes to {destination}{amount}"
    if operation.kind is OperationKind.MOVE and 0 < total_bytes <= copied_bytes:
        return f"copied {format_size(total_bytes)} to {destination}, now verifying it and writing it to disk"
    return f"copying to {destination}{amount}"


class StalledStack(NamedTuple):
    """A stack whose backup or restore waits for a repository."""

    stack: StackName
    activity: str
    """`backup` or `restore`."""
    stall: RepositoryStall


def find_stalled_stacks(inputs: ReconcileInput, volumes: Iterable[Volume]) -> list[StalledStack]:
    """Return the waits of some volumes' backups and restores for their repositories, the longest first."""
    stalled_stacks = []
    for volume in volumes:
        operation = inputs.state.operation_of(volume)
        restore = operation if operation and operation.kind is OperationKind.RESTORE else None
        report = live_report(inputs, restore.target if restore else volume.node, volume)
        if report and report.stall:
            stalled_stacks.append(StalledStack(volume.stack, "restore" if restore else "backup", report.stall))
    return sorted(stalled_stacks, key=lambda stalled: stalled.stall.since)


def describe_stall(stall: RepositoryStall, now: float) -> str:
    """Say since when a repository fails, as in `repository default has not responded for 45 s`."""
    # A time that changed every second would be a new line of progress each time.
    duration_s = max(1, (now - stall.since) // STALL_STEP_S) * STALL_STEP_S
    if stall.cause:
        return f"repository {stall.repository} cannot be used ({escape_unprintable(stall.cause)})"
    return f"repository {stall.repository} has not responded for {format_duration(duration_s)}"


def describe_stalls(stalled_stacks: Iterable[StalledStack], now: float) -> Iterator[str]:
    """Yield one problem for each stalled repository, with the backups and restores that wait for it."""
    stalled_by_repository = defaultdict[str, list[StalledStack]](list)
    for stalled in stalled_stacks:
        stalled_by_repository[stalled.stall.repository].append(stalled)
    for repository_stacks in stalled_by_repository.values():
        waits = sorted({f"the {stalled.activity} of {stalled.stack}" for stalled in repository_stacks})
        cause = describe_stall(repository_stacks[0].stall, now)
        yield f"Backup {cause}. That holds up {format_name_list(waits)}. Check its server."


def find_drain_obstacle(inputs: ReconcileInput, usage: VolumeUsage, volume: Volume) -> str:
    """Return why a drain cannot move a volume off its node; empty if it can, or is doing so."""
    state = inputs.state
    group = usage.group_of(volumes=(volume.name,))
    if reason := immovable_reason(state, group):
        return reason
    if state.operation_of(volume):
        return ""
    primary_faults = _check_primary(inputs, volume)
    if any(primary_faults):
        return f"its data is not available: see 'swarmlet volume inspect {volume.name}'"

    refusals = find_refusals(inputs, group)
    refusals.pop(volume.node, None)
    some_node_accepts = any(refusal == "" for refusal in refusals.values())
    if some_node_accepts:
        return ""
    reasons = format_name_list(sorted(f"{node_name(state, node)} {why}" for node, why in refusals.items()))
    return f"no node can take it and its services: {reasons or 'there is no other node'}"


def describe_drain_progress(inputs: ReconcileInput, volume: Volume) -> str:
    """Describe how far a drain is with a volume that it can move."""
    if operation := inputs.state.operation_of(volume):
        return describe_progress(inputs, operation)
    failures = find_failures(inputs.state, OperationKind.MOVE, volume)
    return f"its move failed and will be retried: {failures[-1].error}" if failures else "waiting for its move"


def _check_primary(inputs: ReconcileInput, volume: Volume) -> Iterator[VolumeFault]:
    """Yield a fault if a volume's primary node is lost or no longer has the data."""
    if not volume.is_provisioned or volume.volume_class is VolumeClass.NETWORK:
        return
    name = volume.name
    node = node_name(inputs.state, volume.node)
    is_member = volume.node in inputs.state.nodes
    is_node_away = absence_s(inputs, volume.node) is not None

    # Offer only the remedies that can work for this volume.
    remedies = []
    for other in inputs.state.nodes:
        report = live_report(inputs, other, volume) if other != volume.node else None
        if report and (report.has_data or report.role is CopyRole.REPLICA):
            remedies.append(f"use another copy with 'swarmlet volume promote {name}'")
            break
    if volume.volume_class is not VolumeClass.HOST:
        # A member may only be cut off, so a restore needs the user's word that it is off.
        condition, option = (
            (f"make sure that {node} is off and ", " --force") if is_member and is_node_away else ("", "")
        )
        if has_backup(inputs.state, volume):
            remedies.append(f"{condition}restore it with 'swarmlet restore --volume {name} --from latest{option}'")
        else:
            remedies.append(f"list its saved data with 'swarmlet restore --volume {name}'")

    if is_node_away and inputs.state.is_rebooting(volume.node):
        yield VolumeFault(
            FaultKind.NODE_LOST, f"volume {name} is on {node}, which is rebooting", "wait until it is back"
        )
    elif is_node_away:
        summary = f"volume {name} is on {node}, which {'is not up' if is_member else 'was removed'}"
        removal_advice = f"give it up with 'swarmlet volume rm {name} --force'"
        remedies = [f"bring {node} back", *remedies] if is_member else [*remedies, removal_advice]
        if _is_being_restored(inputs.state, volume):
            remedies = ["its backup is being restored, see 'swarmlet backup ls'"]
        elif target := find_automatic_target(inputs, volume):
            remedies = [f"wait until it has failed over to {node_name(inputs.state, target)}, which needs no command"]
        yield VolumeFault(FaultKind.NODE_LOST, summary, ", or ".join(remedies))
    elif is_missing(inputs, volume):
        advice = ", or ".join([f"check that the disk with volumes.dir is mounted on {node}", *remedies])
        yield VolumeFault(FaultKind.DATA_MISSING, f"the data of volume {name} is missing on {node}", advice)


def _is_being_restored(state: ClusterState, volume: Volume) -> bool:
    """Return whether the restore of a backup into a volume has begun or is queued, as in a restored cluster."""
    stored = state.tables[VOLUME_BACKUPS].objects.get(volume.name)
    if stored is None or stored.value.stack != volume.stack:
        return False
    return bool(stored.value.pending_restore or stored.value.restore_operation)


def _check_disks(inputs: ReconcileInput, volume: Volume) -> Iterator[VolumeFault]:
    """Yield a fault if a volume is close to its size limit, and one for each copy whose disk is nearly full."""
    limit_bytes = volume.options.size_bytes
    used_bytes = find_used_bytes(inputs, volume) or 0
    has_limit = limit_bytes != 0
    remaining_bytes = limit_bytes - used_bytes
    if has_limit and remaining_bytes < NEARLY_FULL_SHARE * limit_bytes:
        yield VolumeFault(
            FaultKind.DISK_FULL if remaining_bytes < FULL_SHARE * limit_bytes else FaultKind.DISK_NEARLY_FULL,
            f"volume {volume.name} holds {format_size(used_bytes)}, and its 'size' is {format_size(limit_bytes)}",
            "raise 'size' and deploy, or delete files",
        )

    for node in (volume.node, *volume.replica_nodes):
        report = live_report(inputs, node, volume)
        space = DiskSpace.from_report(report) if report else None
        if report and space and space.fullness is not Fullness.ROOMY:
            # Only the primary's disk is reported as full, since the services write to that disk alone.
            is_full = node == volume.node and space.fullness is Fullness.FULL
            yield VolumeFault(
                FaultKind.DISK_FULL if is_full else FaultKind.DISK_NEARLY_FULL,
                f"the disk of volume {volume.name} on {node_name(inputs.state, node)} has {space.describe_rest()}",
                "'swarmlet status' shows what fills it",
                node,
            )


def _check_replicas(inputs: ReconcileInput, volume: Volume) -> Iterator[VolumeFault]:
    """Yield a fault if fewer copies than configured are complete and recent, with the reason for each node."""
    options = volume.options
    if not volume.is_provisioned or options.replicas == 1:
        return
    # A replica reports its progress only every third of `max_lag_s`, so its reported lag may be that much too high.
    # The limit therefore adds that third, and the pause between two transfers.
    lag_limit_s = options.max_lag_s * 4 / 3 + options.sync_interval_s
    good_copies = 1  # the primary
    reasons = []
    for node in volume.replica_nodes:
        report = live_report(inputs, node, volume)
        name = node_name(inputs.state, node)
        is_up = absence_s(inputs, node) is None
        if report and report.error:
            reasons.append(f"on {name}: {escape_unprintable(report.error)}")
        elif (report is None or report.role is CopyRole.INCOMING) and not volume.is_initialized and is_up:
            # A volume is not replicated before its services have been ready for the first time.
            reasons.append(f"{name} is filled once its services have started")
        elif report is None or not has_role(inputs, node, volume, CopyRole.REPLICA):
            reasons.append(f"{name} {'is being filled' if is_up else 'is not up'}")
        elif (lag_s := inputs.now - report.synced_at) > lag_limit_s:
            reasons.append(f"{name} lags by {lag_s:.0f} s, and max_lag is {options.max_lag_s:g} s")
        elif node not in list_promotable_nodes(inputs.state, volume):
            reasons.append(f"{name} is not in sync")
        else:
            good_copies += 1

    if good_copies < options.replicas:
        why = "; ".join(reasons) or "no further node is assigned"
        summary = f"volume {volume.name} has {good_copies} of its {options.replicas} copies ({why})"
        yield VolumeFault(FaultKind.UNDER_REPLICATED, summary, f"see 'swarmlet volume inspect {volume.name}'")


def _check_failover(inputs: ReconcileInput, volume: Volume, usage: VolumeUsage) -> Iterator[VolumeFault]:
    """Yield a fault if a replicated volume's services could not follow it to any of its replicas."""
    if not volume.is_provisioned or volume.options.replicas == 1:
        return
    state = inputs.state
    group = usage.group_of(volumes=(volume.name,))
    summary = f"volume {volume.name} cannot fail over"

    for member in group_volumes_on_node(state, group, volume.node):
        if member.options.replicas == 1:
            cause = f"its services also need {member.path or f'volume {member.name}'}, which is only on one node"
            advice = "make that a named volume with 'replicas: 2', or remove it from them"
            yield VolumeFault(FaultKind.CANNOT_FAIL_OVER, f"{summary} ({cause})", advice)
            return

    replicas = [node for node in volume.replica_nodes if has_role(inputs, node, volume, CopyRole.REPLICA)]
    refusals = find_refusals(inputs, group) if replicas else {}
    every_replica_node_refuses = all(refusals[node] != "" for node in replicas)
    if replicas and every_replica_node_refuses:
        cause = format_name_list([f"{node_name(state, node)} {refusals[node]}" for node in replicas])
        advice = "let its services run on a node that has a replica"
        yield VolumeFault(FaultKind.CANNOT_FAIL_OVER, f"{summary} ({cause})", advice)
