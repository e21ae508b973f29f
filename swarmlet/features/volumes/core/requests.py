"""Validate users' requests on volumes, and build the transactions that start their operations.

Every builder takes the cluster as the API sees it (`ClusterSnapshot.reconcile_input`) and raises `AdmissionError`.
Commit the transaction, then follow `state.volume_operations[operation.id]` until it `is_finished`.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from swarmlet.errors import Remedy
from swarmlet.features.volumes.core.operations import (
    CANCELLED,
    NewOperation,
    build_failure,
    describe_operation,
    find_origins,
    is_displaceable,
    new_operation,
    start_operation,
)
from swarmlet.model.ids import NO_NODE, NodeId, StackName, VolumeId
from swarmlet.model.objects import SERVICES, STACKS, TASKS
from swarmlet.model.quantities import format_name_list
from swarmlet.model.snapshot_names import find_reserved_prefix, name_point
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, build_write
from swarmlet.model.volume_claims import VolumeUsage, placement_group, users_of
from swarmlet.model.volumes import (
    CLUSTER_VOLUME_NAME_PATTERN,
    MANAGED_CLASSES,
    VOLUME_OPERATIONS,
    VOLUMES,
    CopyReport,
    CopyRole,
    OperationKind,
    OperationStep,
    RestoreSource,
    RestoreSourceKind,
    SnapshotInfo,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeOptions,
    VolumeRef,
)
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.refusals import not_found_error
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import (
    find_refusals,
    group_volumes_on_node,
    is_available,
    is_data_lost,
    is_lost,
    is_missing,
    live_report,
    node_name,
    rank_targets,
)
from swarmlet.workloads.controllers.volumes.waits import immovable_reason

NAME_CHARACTERS_MAX = 200
SNAPSHOT_NAME_PATTERN = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
SNAPSHOTS_MAX = 100
"""The limit per volume and node. It exists because each node gossips the names of its snapshots."""
DEFAULT_OPTIONS = VolumeOptions()


def require_volume(state: ClusterState, name: str) -> Volume:
    """Return a stored volume, or raise `AdmissionError` listing the existing ones."""
    if name not in state.volumes:
        raise not_found_error("volume", VOLUMES + name, name, sorted(state.volumes))
    return state.volumes[name].value


def build_create(
    inputs: ReconcileInput,
    name: str,
    stack: StackName,
    *,
    node: NodeId = NO_NODE,
    options: VolumeOptions = DEFAULT_OPTIONS,
    source: RestoreSource | None = None,
    is_adopted: bool = False,
    host_names: Mapping[str, str] | None = None,
) -> NewOperation:
    """Start the operation that creates a volume, empty or from an upload or a backup.

    If the operation fails, the volume is removed again, unless deployed services wait for its data.
    """
    source = source or RestoreSource(kind=RestoreSourceKind.EMPTY)
    volume = new_volume(inputs, name, stack, options)
    volume = volume.model_copy(update={"is_adopted": is_adopted, "host_names": dict(host_names or {})})
    return build_restore(inputs, [volume], source, node=node)


def new_volume(inputs: ReconcileInput, name: str, stack: StackName, options: VolumeOptions = DEFAULT_OPTIONS) -> Volume:
    """Return the record of a volume for `build_restore` to create."""
    if not re.fullmatch(CLUSTER_VOLUME_NAME_PATTERN, name) or len(name) > NAME_CHARACTERS_MAX:
        raise _refusal(name, "its name may have only letters, digits, '_', '.' and '-'", RefusalKind.INVALID)
    if name in inputs.state.volumes:
        raise _refusal(name, f"it already exists: see 'swarmlet volume inspect {name}'")
    return Volume(
        name=name,
        id=VolumeId(hashlib.sha256(f"{name} {inputs.state.revision} {inputs.now!r}".encode()).hexdigest()[:16]),
        stack=stack,
        volume_class=options.volume_class,
        node=NO_NODE,
        epoch=0,
        created_at=inputs.now,
        options=options,
        is_external=True,
    )


def build_restore(
    inputs: ReconcileInput,
    volumes: Sequence[Volume],
    source: RestoreSource,
    *,
    node: NodeId = NO_NODE,
    is_joint: bool = False,
    force: bool = False,
) -> NewOperation:
    """Start the operation that replaces the content of volumes. Their old content is kept as snapshots.

    Volumes whose node is lost get a new one. Unless that node was removed, this needs `force`, which is the user's word
    that it is off. Volumes with epoch 0 do not exist yet, and are created.
    """
    existing = [_require_idle(inputs.state, volume) for volume in volumes if volume.epoch]
    for volume in existing:
        _require_managed(volume)
        _require_sanitized(inputs.state, volume)
        # Lost data cannot be moved, and need not be: the volumes of lost nodes all get the same new one.
        are_both_lost = is_data_lost(inputs, volume) and is_data_lost(inputs, existing[0])
        if volume.node != existing[0].node and not are_both_lost:
            raise _refusal(volume.name, f"it is not on the node of volume {existing[0].name}: move it there first")
        if not force:
            _require_node_accounted_for(inputs, volume)

    # Let a volume with intact data decide the target node, so that a single lost volume cannot take the others away
    # from a node that is up. `min` prefers such a volume, because False sorts before True.
    deciding_volume = min(existing, key=lambda volume: is_data_lost(inputs, volume), default=volumes[0])
    target = _choose_restore_target(inputs, deciding_volume, node)
    created = [volume.model_copy(update={"node": target}) for volume in volumes if not volume.epoch]
    fields = {"target": target, "restore_from": source, "is_joint": is_joint}
    return start_operation(inputs.state, OperationKind.RESTORE, [*existing, *created], inputs.now, **fields)


def build_database_conversion(inputs: ReconcileInput, name: str) -> NewOperation:
    """Start the joint operation that converts a volume's database. The old content is kept as a snapshot."""
    volume = _require_data(inputs, require_volume(inputs.state, name))
    source = RestoreSource(kind=RestoreSourceKind.CONVERSION)
    fields = {"target": volume.node, "restore_from": source, "step": OperationStep.STOPPING, "is_joint": True}
    return start_operation(inputs.state, OperationKind.RESTORE, [volume], inputs.now, **fields)


def build_snapshot_restore(
    inputs: ReconcileInput, name: str, snapshot: str, node: NodeId = NO_NODE, *, force: bool = False
) -> NewOperation:
    """Restore a volume's snapshot, together with the snapshots that its placement group took at the same instant."""
    volume = require_volume(inputs.state, name)
    holder = find_snapshot_node(inputs, volume, snapshot)
    names = find_snapshot_set(inputs, volume, snapshot, holder)
    source = RestoreSource(kind=RestoreSourceKind.SNAPSHOT, names=names, node=holder)
    volumes = [inputs.state.volumes[member].value for member in names]
    return build_restore(inputs, volumes, source, node=node, force=force)


def find_repeated_restore(
    inputs: ReconcileInput, name: str, source: str, *, again: bool, taken_at: float = 0.0
) -> VolumeOperation | None:
    """Return the operation that is restoring a snapshot or a backup into a volume, or that has made it what it is.

    Args:
        source: The name of the snapshot, or the id of the backup.
        again: Whether only a restore in progress counts.
        taken_at: The time of a snapshot, whose name may have been that of an earlier one.
    """
    stored = inputs.state.volumes.get(name)
    if stored is None:
        return None
    volume = stored.value
    operation = inputs.state.operation_of(volume)
    if operation is None or operation.kind is not OperationKind.RESTORE:
        is_needed_again = again or is_data_lost(inputs, volume)
        operation = None if is_needed_again else find_origins(inputs.state).get(volume.id)
    if operation is None or operation.restore_from is None or operation.started_at < taken_at:
        return None
    return operation if operation.restore_from.names.get(name) == source else None


def list_snapshots_and_points(report: CopyReport | None) -> list[SnapshotInfo]:
    """Return a copy's named snapshots and its points in time. The volumes' points of one time are a set."""
    if report is None:
        return []
    snapshots = list(report.snapshots)
    for time in report.points:
        name = name_point(time)
        snapshots.append(SnapshotInfo(name=name, created_at=time, epoch=report.epoch, set_id=name))
    return snapshots


def find_snapshot_set(inputs: ReconcileInput, volume: Volume, snapshot: str, node: NodeId) -> dict[str, str]:
    """Return by volume name the given snapshot, and then the snapshots on a node that were taken together with it."""

    def list_snapshots(member: Volume) -> Sequence[SnapshotInfo]:
        return list_snapshots_and_points(live_report(inputs, node, member))

    set_id = next((info.set_id for info in list_snapshots(volume) if info.name == snapshot), "")
    names = {volume.name: snapshot}
    if not set_id:
        return names
    for member in find_group_volumes(inputs.state, volume):
        for info in list_snapshots(member):
            if info.set_id == set_id:
                names[member.name] = info.name
    return names


def find_group_volumes(state: ClusterState, volume: Volume, usage: VolumeUsage | None = None) -> list[Volume]:
    """Return a volume, and then the other managed volumes of its stack that are in its placement group."""
    group = (usage or VolumeUsage(state)).group_of(volumes=(volume.name,))
    members = [volume]
    for member in group_volumes_on_node(state, group, volume.node):
        if member.name != volume.name and member.stack == volume.stack and member.volume_class in MANAGED_CLASSES:
            members.append(member)
    return members


def build_move(inputs: ReconcileInput, name: str, node: NodeId = NO_NODE) -> NewOperation:
    """Move a volume, with the rest of its placement group, to the given node or the best one."""
    state = inputs.state
    volume = _require_data(inputs, require_volume(state, name))
    group = placement_group(state, volume)
    if reason := immovable_reason(state, group):
        raise _refusal(name, f"it cannot be moved: {reason}", RefusalKind.INVALID)
    if node == volume.node:
        raise _refusal(name, f"it is already on {node_name(state, node)}")

    volumes = [_require_data(inputs, member) for member in group_volumes_on_node(state, group, volume.node)]
    refusals = find_refusals(inputs, group)
    refusals.pop(volume.node, None)
    target = choose_node(inputs, volumes, refusals, node)
    return start_operation(state, OperationKind.MOVE, volumes, inputs.now, target=target)


def build_snapshot(
    inputs: ReconcileInput, names: Sequence[str], snapshot: str, *, is_temporary: bool = False
) -> NewOperation:
    """Take a snapshot of volumes on one node, at one instant. Their writers may be frozen briefly."""
    prefix = find_reserved_prefix(snapshot)
    if prefix and not is_temporary:
        message = f"the prefix '{prefix}' is reserved for temporary snapshots: choose another name"
        raise _refusal(names[0], message, RefusalKind.INVALID)

    first, *others = build_snapshot_set(inputs, names, snapshot)
    if others:
        message = f"it is not on the node of volume {first.operation.volumes[0].name}"
        raise _refusal(others[0].operation.volumes[0].name, message, RefusalKind.INVALID)
    return first


def build_snapshot_set(
    inputs: ReconcileInput, names: Sequence[str], snapshot: str, *, is_joint: bool = False
) -> list[NewOperation]:
    """Take snapshots of volumes at one instant, with one operation per node. Commit all in one transaction.

    The operations succeed together. If one fails or is cancelled, the others fail, and their snapshots are deleted.

    Args:
        snapshot: The snapshots' name, which may have a reserved prefix.
        is_joint: The operations only copy the bulk of the data, and then wait for any time (`is_prepared`). The caller
            chooses the instant, by calling `advance_jointly` until they are done.
    """
    volumes = []
    for name in sorted(set(names)):
        volumes.append(_require_data(inputs, require_volume(inputs.state, name)))

    if not re.fullmatch(SNAPSHOT_NAME_PATTERN, snapshot):
        message = "a snapshot's name has up to 64 letters, digits, '_', '.' and '-'"
        raise _refusal(names[0], message, RefusalKind.INVALID)

    volumes_by_node = dict[NodeId, list[Volume]]()
    for volume in volumes:
        report = live_report(inputs, volume.node, volume)
        existing = [info.name for info in report.snapshots] if report else []
        if snapshot in existing:
            raise _refusal(volume.name, f"it already has a snapshot '{snapshot}': choose another name")
        if len(existing) >= SNAPSHOTS_MAX:
            raise _refusal(volume.name, f"it has {SNAPSHOTS_MAX} snapshots: delete some first")
        volumes_by_node.setdefault(volume.node, []).append(volume)

    # A volume is locked while it is migrated elsewhere. Its snapshot must then contain the very last write, so the
    # operation first waits until the tasks have stopped.
    step = OperationStep.STOPPING if any(volume.lock for volume in volumes) else OperationStep.PREPARING
    seed = f"set {[volume.id for volume in volumes]} {inputs.state.revision} {inputs.now!r}"
    set_id = hashlib.sha256(seed.encode()).hexdigest()[:12]
    nodes = tuple(sorted(volumes_by_node))
    fields = {"snapshot": snapshot, "step": step, "set_id": set_id, "set_nodes": nodes, "is_joint": is_joint}
    return [
        start_operation(inputs.state, OperationKind.SNAPSHOT, members, inputs.now, target=node, **fields)
        for node, members in volumes_by_node.items()
    ]


def build_lock(state: ClusterState, stack: StackName, lock: str, expected: str | None) -> Transaction:
    """Lock all of a stack's volumes that no other stack uses, so that no task may run on them.

    `lock` is a token that the caller chooses, and an empty one unlocks the volumes. Unless `expected` is None, it must
    be their present token. Repeating the request is harmless.
    """
    transaction = Transaction((), (), reason=f"{'lock' if lock else 'unlock'} the volumes of {stack}")
    stack_volumes = [stored for _, stored in sorted(state.volumes.items()) if stored.value.stack == stack]
    usage = VolumeUsage(state)
    # Locked volumes share one token, and the others have an empty one, so the maximum is the token if there is any.
    present_lock = max((stored.value.lock for stored in stack_volumes), default="")
    # If the present token is already `lock`, this is a repeated request, and not a conflict.
    if stack_volumes and expected is not None and present_lock not in (expected, lock):
        name = stack_volumes[0].value.name
        raise _refusal(name, "another command has locked or unlocked it: see 'swarmlet auth audit'")

    for stored in stack_volumes:
        volume = stored.value
        # A locked volume always gets the new token, which unlocks it if that is empty. An unlocked volume is locked
        # only if all services that use it belong to this stack.
        if volume.lock or (lock and all(user.stack == stack for user in usage.services_of(volume))):
            transaction = transaction.merge(stored.build_update(lock=lock))
    return transaction


def build_promote(inputs: ReconcileInput, name: str, node: NodeId = NO_NODE) -> NewOperation:
    """Start a forced failover, which makes another copy the primary of a lost volume whatever writes that loses.

    The copy is the newest replica, or data with the volume's id on another node, such as a host that has rejoined under
    a new identity. The lost volumes of the same placement group follow if that node has copies of them.
    """
    state = inputs.state
    volume = _require_idle(state, require_volume(state, name))
    _require_managed(volume)
    _require_sanitized(state, volume)
    if not is_data_lost(inputs, volume):
        raise _refusal(name, f"its primary {node_name(state, volume.node)} is up: use 'swarmlet volume move {name}'")

    # Find the available nodes that have a complete copy of the volume.
    promotable_copies = dict[NodeId, CopyReport]()
    for candidate in state.nodes:
        if copy := _find_promotable(inputs, candidate, volume):
            promotable_copies[candidate] = copy
    if not promotable_copies or (node and node not in promotable_copies):
        where = f"{node_name(state, node)} has no" if node else "no available node has a"
        raise _refusal(name, f"{where} complete copy: bring its node back, or use 'swarmlet restore --volume {name}'")

    group = placement_group(state, volume)
    refusals = find_refusals(inputs, group)

    def rank(candidate: NodeId) -> tuple[int, bool, int, float, bool]:
        """Prefer the latest epoch, then a former primary's data, then the newest replica, then room for the tasks."""
        report = promotable_copies[candidate]
        return report.epoch, report.has_data, report.sync_sequence, report.synced_at, not refusals[candidate]

    target = node or max(sorted(promotable_copies), key=rank)

    # The group's other lost volumes fail over too, if the target has copies of them. Where such a copy is data that was
    # once mounted, and not a replica, the target uses ("adopts") it as it is.
    promoted_volumes = []
    adopted_epochs = {}
    for member in group_volumes_on_node(state, group, volume.node):
        if is_data_lost(inputs, member) and (copy := _find_promotable(inputs, target, member)):
            promoted_volumes.append(_require_idle(state, member))
            if copy.has_data:
                adopted_epochs[member.name] = copy.epoch
    return start_operation(
        state,
        OperationKind.FAILOVER,
        promoted_volumes,
        inputs.now,
        target=target,
        step=OperationStep.STOPPING,
        is_forced=True,
        adopted=adopted_epochs,
    )


def is_prunable(volume: Volume, *, is_used: bool) -> bool:
    """Return whether `swarmlet volume prune` deletes a volume.

    `is_used` says whether a service, a job or any stored task refers to the volume.
    """
    return volume.volume_class in MANAGED_CLASSES and not (is_used or volume.is_external or volume.operation)


def build_delete(inputs: ReconcileInput, name: str, *, is_prune: bool = False, force: bool = False) -> NewOperation:
    """Delete an unused volume. Its record is removed at once, and nodes delete their copies even if they return later.

    Data that swarmlet does not manage, or that is only on a removed node, is not deleted. The returned operation is
    then already done and lists no volume.

    `force` allows deleting a volume that is in use if its data is lost. Its services then start on an empty volume.
    """
    state = inputs.state
    volume = _require_idle(state, require_volume(state, name))
    # Refuse if a service or a task may still use the volume.
    users = users_of(state, volume)
    services = {service.id for service in users.services}
    services.update(task.service for task in users.tasks if task.may_start)
    if services:
        is_lost_data = volume.volume_class is not VolumeClass.NETWORK and is_data_lost(inputs, volume)
        # A volume that is in use may be deleted only by force, and only if its data is lost anyway.
        may_delete = force and is_lost_data and not is_prune
        if not may_delete:
            remedy = Remedy("remove it from them first")
            if is_lost_data:
                remedy = Remedy("to start them WITHOUT the data, force the request", "force", True)
            raise _refusal(name, f"it is used by {format_name_list(sorted(services))}").with_remedy(remedy)
    if is_prune and not is_prunable(volume, is_used=bool(users.tasks)):
        raise _refusal(name, "it is no longer unused, so it was not pruned")
    if any(key.startswith((SERVICES, TASKS)) for key in state.unreadable):
        raise _refusal(name, "a service or task that this version cannot read may use it: see 'swarmlet status'")

    operation = new_operation(state, OperationKind.DELETE, [volume], inputs.now)
    members_with_copies = state.nodes.keys() & {volume.node, *volume.replica_nodes}
    if volume.volume_class not in MANAGED_CLASSES or not members_with_copies:
        reason = f"volume {name} was forgotten; its data was not deleted"
        operation = operation.model_copy(update={"volumes": (), "step": OperationStep.DONE, "reason": reason})

    # A concurrent deploy may begin to use the volume, so the deletion commits only if the stack is unchanged.
    stack_key = STACKS + volume.stack
    stack_unchanged = RevisionPrecondition(stack_key, state.revision_of(stack_key))
    transaction = state.volumes[name].build_delete(f"volume {name} removed").merge(build_write(operation, None))
    return NewOperation(operation, transaction.with_preconditions(stack_unchanged))


def build_cancel(inputs: ReconcileInput, operation_id: str, why: str = CANCELLED) -> Transaction:
    """Fail an unfinished operation, which leaves its volumes as they were."""
    operations = inputs.state.volume_operations
    key = VOLUME_OPERATIONS + operation_id
    if operation_id not in operations:
        unfinished = sorted(id_ for id_, stored in operations.items() if not stored.value.is_finished)
        raise not_found_error("operation", key, operation_id, unfinished)
    operation = operations[operation_id].value
    if operation.is_finished or operation.kind is OperationKind.DELETE:
        message = f"the {describe_operation(operation)} can no longer be cancelled"
        raise AdmissionError(AdmissionRefusal("volume-operation", key, message, RefusalKind.CONFLICT))
    return build_failure(inputs.state, operation, why, inputs.now, is_cancelled=True)


def build_volume_removals(inputs: ReconcileInput, stack: StackName) -> Iterator[Transaction]:
    """Yield the next step towards deleting each volume of a removed copy of a stack, such as a clone.

    A volume that another stack mounts is handed over to that stack instead.
    """
    usage = VolumeUsage(inputs.state)
    for volume in inputs.state.volumes_of_stack(stack):
        if users := usage.services_of(volume):
            reason = f"volume {volume.name} passes to {users[0].stack}, which uses it"
            yield inputs.state.volumes[volume.name].build_update(reason, stack=users[0].stack)
            continue
        # The deletion is refused until the volume's tasks have been told to stop. A later call tries again.
        with suppress(AdmissionError):
            operation = inputs.state.operation_of(volume)
            yield build_cancel(inputs, operation.id) if operation else build_delete(inputs, volume.name).transaction


def find_snapshot_node(inputs: ReconcileInput, volume: Volume, snapshot: str, node: NodeId = NO_NODE) -> NodeId:
    """Return the available node that holds a snapshot, preferring the primary. `node` limits the search."""
    known_names = set[str]()
    holders = (node,) if node else (volume.node, *sorted(inputs.state.nodes))
    # The names accumulate for the error message, which leaves out the many points in time.
    for holder in holders:
        if report := live_report(inputs, holder, volume):
            known_names.update(info.name for info in report.snapshots)
        if any(info.name == snapshot for info in list_snapshots_and_points(report)):
            return holder
    raise not_found_error("snapshot", VOLUMES + volume.name, snapshot, sorted(known_names))


def list_snapshot_holders(inputs: ReconcileInput, ref: VolumeRef, snapshot: str, node: NodeId) -> list[NodeId]:
    """Return the available nodes that have received a copy of a node's snapshot as replicas, and then that node."""

    def find_info(holder: NodeId) -> SnapshotInfo | None:
        report = live_report(inputs, holder, inputs.state.volumes[ref.name].value)
        return next((info for info in report.snapshots if info.name == snapshot), None) if report else None

    original = find_info(node)
    others = [other for other in sorted(inputs.state.nodes) if other != node]
    return [*(other for other in others if original and find_info(other) == original), node]


def _find_promotable(inputs: ReconcileInput, node: NodeId, volume: Volume) -> CopyReport | None:
    """Return a node's report if its copy could become the primary.

    That is a copy that tasks have mounted before (`has_data`), or a complete replica of the current or an older epoch.
    """
    report = live_report(inputs, node, volume)
    if report is None:
        return None
    if report.has_data:
        return report
    is_replica = report.role is CopyRole.REPLICA and volume.volume_class is VolumeClass.BTRFS
    return report if is_replica and report.epoch <= volume.epoch else None


def _require_node_accounted_for(inputs: ReconcileInput, volume: Volume) -> None:
    """Refuse to replace data on a member that is away. It may only be cut off, with clients that still write there."""
    is_member = volume.node in inputs.state.nodes
    if volume.is_provisioned and is_member and is_lost(inputs, volume.node, grace_s=0):
        node = node_name(inputs.state, volume.node)
        cause = f"{node} is not responding, and its services may still be writing to this data"
        step = f"wait until it is back, or make sure that it is off, and then remove {node} or force the request"
        raise _refusal(volume.name, cause).with_remedy(Remedy(step, "force", True))


def _choose_restore_target(inputs: ReconcileInput, volume: Volume, node: NodeId) -> NodeId:
    """Return the node for restored data: the volume's own, else that of its placement group, else the best one.

    `node` is the user's choice, or `NO_NODE`.
    """
    state = inputs.state
    primary = node_name(state, volume.node)
    if node in (NO_NODE, volume.node) and is_available(inputs, volume.node):
        return volume.node
    if volume.is_provisioned and not is_data_lost(inputs, volume):
        next_step = f"use 'swarmlet volume move {volume.name}' first" if node else "try again when it responds"
        raise _refusal(volume.name, f"it is on {primary}, which is not lost: {next_step}")

    group = placement_group(state, volume)
    if not node:
        # Join another volume of the group, on its node or on the node to which an operation is taking it.
        for name in group.volumes:
            if name not in state.volumes:
                continue
            member = state.volumes[name].value
            operation = state.operation_of(member)
            member_node = operation.target if operation else member.node
            if is_available(inputs, member_node):
                return member_node
    return choose_node(inputs, [volume], find_refusals(inputs, group), node)


def choose_node(inputs: ReconcileInput, volumes: Sequence[Volume], refusals: dict[NodeId, str], node: NodeId) -> NodeId:
    """Return the requested node, or the best one if `node` is empty. Raises `AdmissionError` if none is suitable.

    `refusals` has the reason why each node cannot take the volumes, which is empty for a suitable node.
    """
    if node:
        refusals = {node: refusals.get(node, "is not a member of the cluster")}
    suitable = [other for other, refusal in refusals.items() if not refusal]
    if ranked := rank_targets(inputs, suitable, volumes):
        return ranked[0]
    reasons = format_name_list(sorted(f"{node_name(inputs.state, other)} {why}" for other, why in refusals.items()))
    raise _refusal(volumes[0].name, f"no node can take it and its services: {reasons or 'there is no other node'}")


def _require_managed(volume: Volume) -> None:
    if volume.volume_class not in MANAGED_CLASSES:
        message = f"it is a {volume.volume_class} volume, whose data swarmlet does not manage"
        raise _refusal(volume.name, message, RefusalKind.INVALID)


def _require_sanitized(state: ClusterState, volume: Volume) -> None:
    """Refuse an operation on a clone's volume until the clone's sanitizer has scrubbed the private data.

    A snapshot or copy that was taken earlier would keep the unscrubbed data.
    """
    if state.find_unsanitized_clone(volume.stack):
        raise _refusal(volume.name, "the sanitizer of its clone has not succeeded: see 'swarmlet preview ls'")


def _require_idle(state: ClusterState, volume: Volume) -> Volume:
    """Return the volume, or raise `AdmissionError` if an operation on it is in progress and does not give way."""
    operation = state.operation_of(volume)
    if operation and not is_displaceable(state, operation):
        message = f"it has a {operation.kind} in progress: see 'swarmlet volume inspect {volume.name}'"
        raise _refusal(volume.name, message)
    return volume


def _require_data(inputs: ReconcileInput, volume: Volume) -> Volume:
    """Return the volume if an operation can read its data now."""
    _require_managed(_require_idle(inputs.state, volume))
    _require_sanitized(inputs.state, volume)
    name = volume.name
    primary = node_name(inputs.state, volume.node)
    if not volume.is_provisioned:
        raise _refusal(name, "it has no data yet, because no task has mounted it")
    if not is_available(inputs, volume.node) or is_missing(inputs, volume):
        raise _refusal(name, f"its data on {primary} is not available: see 'swarmlet volume inspect {name}'")
    return volume


def _refusal(name: str, why: str, kind: RefusalKind = RefusalKind.CONFLICT) -> AdmissionError:
    return AdmissionError(AdmissionRefusal("volume-operation", VOLUMES + name, f"volume {name}: {why}", kind))
