"""Validate users' requests for backups and restores, and build their transactions.

All builders raise `AdmissionError`.
"""

from collections.abc import Mapping, Sequence

from swarmlet.errors import Remedy
from swarmlet.features.backup_records.records import (
    BackupSet,
    build_record_write,
    build_state_outdated,
    find_backups_in_use,
    find_latest,
    find_newest_set,
    find_set,
    is_being_tested,
    list_complete_sets,
    list_readable_nodes,
    list_sets,
    list_stack_records,
    record_of,
    records_of,
    repositories_of,
)
from swarmlet.features.backup_records.schedules import (
    advise_destination,
    can_store_on_nodes,
    find_schedules,
    lacks_destination,
    list_set_volumes,
    policy_of_set,
)
from swarmlet.features.backups.core.automatic import build_opt_out
from swarmlet.features.backups.core.methods import list_restored_together, policy_of
from swarmlet.features.backups.core.restore_tests import build_test_start
from swarmlet.features.backups.core.results import interrupt_run
from swarmlet.features.volumes.core.operations import NewOperation
from swarmlet.features.volumes.core.requests import build_restore, choose_node, new_volume
from swarmlet.model.backups import (
    BACKUP_REPOSITORIES,
    VOLUME_BACKUPS,
    Backup,
    BackupRepository,
    BackupRequest,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE, NodeId, StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.model.volume_claims import VolumeUsage, list_stack_volumes
from swarmlet.model.volumes import MANAGED_CLASSES, RestoreSource, RestoreSourceKind, Volume, VolumeOperation
from swarmlet.workloads.admission import AdmissionError, AdmissionRefusal, RefusalKind
from swarmlet.workloads.admission.refusals import not_found_error
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, may_hold_data, node_name

LATEST = "latest"


def require_repository(state: ClusterState, name: str) -> Versioned[BackupRepository]:
    """Return a stored repository, or raise `AdmissionError` listing the existing ones."""
    if name not in repositories_of(state):
        raise not_found_error("repository", BACKUP_REPOSITORIES + name, name, sorted(repositories_of(state)))
    return repositories_of(state)[name]


def build_backup_request(
    state: ClusterState, stack: StackName, request: BackupRequest, now: float, volume_name: str = ""
) -> Transaction:
    """Ask the leader to back up a stack as soon as its volumes and their nodes are idle.

    With `volume_name`, back up only that volume of the stack, which no service may mount.
    """
    if state.is_temporary_clone(stack):
        raise refuse(stack, f"{stack} is a temporary clone, which is not backed up")
    volumes = [_require_standalone(state, stack, volume_name)] if volume_name else list_set_volumes(state, stack)
    if not volumes:
        message = f"stack {stack} has no data to back up: its services mount no volume, or only with 'backup: false'"
        raise refuse(stack, message)

    repository = request.repository or policy_of_set(volumes).repository
    if not lacks_destination(state, repository):
        require_repository(state, repository)
    if obstacle := find_backup_obstacle(state, stack, repository, volumes):
        raise refuse(stack, obstacle)

    request = request.model_copy(update={"repository": repository, "is_standalone": bool(volume_name)})
    writes = []
    for volume in volumes:
        record = record_of(state, volume) or VolumeBackups(name=volume.name, stack=stack, created_at=now)
        writes.append(build_record_write(state, record.model_copy(update={"request": request})))
    return merge_all(writes, f"request a backup of {volume_name or stack}")


def find_backup_obstacle(state: ClusterState, stack: StackName, repository: str, volumes: Sequence[Volume]) -> str:
    """Return why a backup of these volumes cannot be requested now; empty if it can."""
    stored = repositories_of(state).get(repository)
    if lacks_destination(state, repository):
        if not can_store_on_nodes(state):
            return f"The cluster has no place for backups. {advise_destination(state)}"
    elif stored is None:
        return f"there is no repository {repository}: see 'swarmlet backup repository ls'"
    elif stored.value.is_read_only:
        return f"repository {repository} is read-only: see 'swarmlet backup repository take-over --help'"

    for volume in volumes:
        record = record_of(state, volume)
        if record and (record.request or record.pending_restore):
            waiting = "backup" if record.request else "restore"
            return f"a {waiting} of {stack} is pending: see 'swarmlet backup ls {stack}'"
    return ""


def _require_standalone(state: ClusterState, stack: StackName, name: str) -> Volume:
    """Return a stack's volume that can be backed up alone."""
    volume = next((volume for volume in state.volumes_of_stack(stack) if volume.name == name), None)
    if volume is None:
        raise refuse(name, f"stack {stack} has no volume {name!r}: see 'swarmlet volume ls'", RefusalKind.UNKNOWN)
    if volume.volume_class not in MANAGED_CLASSES:
        raise refuse(name, f"{name} is a {volume.volume_class} volume, whose data swarmlet does not manage")
    if not volume.is_provisioned:
        raise refuse(name, f"volume {name} has no data yet, because no task has mounted it")
    if volume not in list_stack_volumes(state, stack):
        return volume
    if volume.options.is_left_out_of_backups:
        raise refuse(name, f"volume {name} has 'backup: false': remove that, or use 'swarmlet volume export'")
    raise refuse(name, f"volume {name} is backed up only with its stack: use 'swarmlet backup run {stack}'")


def require_set(state: ClusterState, stack: StackName, set_id: str) -> BackupSet:
    """Return one of a stack's sets, with any backups that are lost. `latest` is the newest complete set."""
    records = list_stack_records(state, stack)
    if set_id == LATEST:
        backup_set = find_latest_set(state, stack)
    else:
        sets = list_sets(records, stack, with_lost=True)
        backup_set = next((backup_set for backup_set in sets if backup_set.id == set_id), None)
    if backup_set is None:
        message = f"stack {stack} has no backup {set_id!r}: see 'swarmlet backup ls {stack}'"
        raise refuse(stack, message, RefusalKind.UNKNOWN)
    return backup_set


def find_latest_set(state: ClusterState, stack: StackName, usage: VolumeUsage | None = None) -> BackupSet | None:
    """Return the newest complete set of a stack's present volumes, or else of removed ones."""
    records = list_stack_records(state, stack)
    volumes = list_set_volumes(state, stack, usage)
    own_set = find_newest_set(records, volumes) if volumes else None
    return own_set or next(reversed(list_complete_sets(records, stack)), None)


def require_backup(state: ClusterState, name: str, backup_id: str) -> tuple[VolumeBackups, Backup]:
    """Return a backup of a volume, which may have been removed, with its record.

    `backup_id` is the id of its set, its own id, or `latest`.
    """
    stored = records_of(state).get(name)
    volume = state.volumes.get(name)
    if volume:
        record = record_of(state, volume.value)  # None if a removed volume of another stack left the record
    elif stored:  # the record of a removed volume
        record = stored.value
    else:
        record = None
    if record is None or not record.backups:
        raise refuse(name, f"volume {name} has no backups: see 'swarmlet backup ls'", RefusalKind.UNKNOWN)

    volume_id = volume.value.id if volume else None
    if backup_id == LATEST:
        backup = find_latest(list_stack_records(state, record.stack), record, volume_id)
    else:
        backup = record.find(backup_id) or record.find_in_set(backup_id)
    if backup is None:
        message = f"volume {record.name} has no backup {backup_id!r}: see 'swarmlet backup ls {record.stack}'"
        raise refuse(record.name, message, RefusalKind.UNKNOWN)
    return record, backup


def require_readable_copy(inputs: ReconcileInput, name: str, backup: Backup) -> NodeId:
    """Return a node from which a backup can be read, or `NO_NODE` for S3 and SFTP. Raises `AdmissionError`."""
    require_repository(inputs.state, backup.repository)
    if nodes := list_readable_nodes(inputs, backup):
        return nodes[0]
    holders = format_name_list([node_name(inputs.state, node) for node in backup.nodes])
    raise refuse(name, f"backup {backup.set_id} is only on nodes that are not available: {holders}")


def build_backup_sources(
    inputs: ReconcileInput, original_state: ClusterState, backups: Mapping[str, Backup], *, is_compared: bool = False
) -> dict[str, RestoreSource]:
    """Return by volume the sources from which a clone is filled with backups.

    Args:
        original_state: The state with the volumes' backup policies, which may come from a repository.
        is_compared: Whether a restore fails unless its files match the backup's manifest.
    """
    sources = {}
    for name, backup in backups.items():
        require_readable_copy(inputs, name, backup)
        policies = {}
        if backup.method.is_dump and name in original_state.volumes:  # the policy says how to load a dump
            policies[name] = policy_of(original_state.volumes[name].value)
        sources[name] = RestoreSource(
            kind=RestoreSourceKind.BACKUP,
            names={name: backup.id},
            records={name: name},
            policies=policies,
            is_compared=is_compared,
        )
    return sources


def build_backup_restore(
    inputs: ReconcileInput, name: str, backup_id: str, node: NodeId = NO_NODE, *, force: bool = False
) -> NewOperation:
    """Build the operation that restores a backup in place, with those of its set that belong to its placement group.

    Volumes that were removed are created again.
    """
    state = inputs.state
    record, backup = require_backup(state, name, backup_id)
    # `name` may be that of an archived record (VOLUME@STACK), whose volume name another stack has taken since.
    if name not in state.volumes and record.volume_name in state.volumes:
        raise refuse(name, f"another volume is now named {record.volume_name}: remove it first")
    require_readable_copy(inputs, name, backup)

    return _build_restore_of(inputs, _select_backups_to_restore(state, record, backup), node, force=force)


def build_pending_restore(inputs: ReconcileInput, record: VolumeBackups) -> NewOperation:
    """Build the operation that brings a volume back in a restored cluster, which has given up the earlier nodes.

    That restore has chosen a backup for each volume. No other one is restored, and no removed volume is created again.
    """
    record, backup = require_backup(inputs.state, record.name, record.pending_restore)
    require_readable_copy(inputs, record.name, backup)
    chosen = []
    for member_record, member_backup in _select_backups_to_restore(inputs.state, record, backup):
        if member_record.pending_restore == member_backup.id:
            chosen.append((member_record, member_backup))
    return _build_restore_of(inputs, chosen, NO_NODE, force=True)


def _build_restore_of(
    inputs: ReconcileInput, records_and_backups: Sequence[tuple[VolumeBackups, Backup]], node: NodeId, *, force: bool
) -> NewOperation:
    state = inputs.state
    volumes = []
    backup_ids = {}
    for member_record, member_backup in records_and_backups:
        volumes.append(_find_or_create_volume(inputs, member_record, member_backup))
        backup_ids[member_record.volume_name] = member_backup.id
    # In a restore in place, each volume's backup record has the volume's own name.
    record_names = {volume: volume for volume in backup_ids}
    source = RestoreSource(kind=RestoreSourceKind.BACKUP, names=backup_ids, records=record_names)
    restore = build_restore(inputs, volumes, source, node=node, force=force)
    return NewOperation(restore.operation, restore.transaction.merge(build_restore_marks(state, restore.operation)))


def build_restore_marks(state: ClusterState, operation: VolumeOperation) -> Transaction:
    """Store a restore's id in the records of the backups that it reads, so that the leader follows it to its end.

    A backup that is running is aborted, because it would supersede the restored one.
    """
    fields = {"pending_restore": "", "restore_operation": operation.id, "restore_error": ""}
    restored_names = operation.restore_from.records if operation.restore_from else {}
    record_writes = []
    for stored in records_of(state).values():
        record = stored.value
        if record.stack == operation.stack and record.volume_name in restored_names:
            updates = interrupt_run(state, record) | fields
            record_writes.append(build_record_write(state, record.model_copy(update=updates)))
    return merge_all(record_writes)


def _select_backups_to_restore(
    state: ClusterState, record: VolumeBackups, backup: Backup
) -> list[tuple[VolumeBackups, Backup]]:
    """Return `backup` and the other backups of its set that must be restored with it, each with its volume's record.

    Those are the backups of its placement group. The stack's other volumes may be on other nodes, and are left alone.
    """
    backups_by_record = find_set(state, record.stack, backup.set_id)
    records_by_volume = {}
    for name in backups_by_record:
        member_record = records_of(state)[name].value
        records_by_volume[member_record.volume_name] = member_record

    stored = state.volumes.get(record.volume_name)
    # The volumes that share a service with the requested one today. If that volume was removed, the whole set.
    group = (
        {member.name for member in list_restored_together(state, stored.value)} if stored else set(records_by_volume)
    )
    # Refuse an incomplete set if the lost backup belongs to a volume that is still in the group.
    if len(backups_by_record) < backup.set_size and (lost_volumes := sorted(group - records_by_volume.keys())):
        cause = f"backup {backup.id} belongs with one of {format_name_list(lost_volumes)} that is gone"
        remedy = Remedy("choose another, or restore this one beside the volume under a new name", "name")
        raise refuse(record.name, cause).with_remedy(remedy)

    selected = [(record, backup)]
    for name, member_record in records_by_volume.items():
        volume = state.volumes.get(name)
        is_in_same_stack = volume is None or volume.value.stack == record.stack
        is_already_selected = name == record.volume_name
        if is_already_selected or not is_in_same_stack:
            continue
        # If no service uses the requested volume, its group is unknown, so restore all unused volumes of the set.
        is_in_group = _is_unused(state, volume) if _is_unused(state, stored) else name in group
        if is_in_group:
            selected.append((member_record, backups_by_record[member_record.name]))
    return selected


def _is_unused(state: ClusterState, stored: Versioned[Volume] | None) -> bool:
    """Return whether a volume was removed, or no service mounts it."""
    return stored is None or not VolumeUsage(state).services_of(stored.value)


def _find_or_create_volume(inputs: ReconcileInput, record: VolumeBackups, backup: Backup) -> Volume:
    """Return the volume to restore a backup into: the existing volume, or a new volume if it was removed."""
    if stored := inputs.state.volumes.get(record.volume_name):
        return stored.value
    if backup.method.is_dump:
        message = f"backup {backup.id} is a dump, which needs its service: use 'swarmlet restore {record.stack}'"
        raise refuse(record.name, message)
    return new_volume(inputs, record.volume_name, record.stack)


def build_restore_as(inputs: ReconcileInput, name: str, backup_id: str, new_name: str, node: NodeId) -> NewOperation:
    """Create a new volume of the same stack from one backup, on a node that the original's constraints allow."""
    state = inputs.state
    record, backup = require_backup(state, name, backup_id)
    require_readable_copy(inputs, name, backup)
    original = state.volumes.get(name)
    policies = {}
    if backup.method.is_dump:
        if original is None or _is_unused(state, original):
            raise refuse(name, f"backup {backup.id} is a dump, which needs its service: use 'backup download'")
        # The new volume has no backup policy. The original's says how to load the dump.
        policies = {new_name: policy_of(original.value)}

    volume = new_volume(inputs, new_name, record.stack)
    group = VolumeUsage(state).group_of(volumes=(name,))
    # An empty reason means that the node may hold the new volume.
    refusal_by_node = {}
    for candidate in state.nodes:
        is_allowed = is_available(inputs, candidate) and may_hold_data(inputs, group, candidate)
        refusal_by_node[candidate] = "" if is_allowed else "is not available, or excluded by constraints"

    backup_ids = {new_name: backup.id}
    record_names = {new_name: record.name}
    source = RestoreSource(kind=RestoreSourceKind.BACKUP, names=backup_ids, records=record_names, policies=policies)
    return build_restore(inputs, [volume], source, node=choose_node(inputs, [volume], refusal_by_node, node))


def build_test_request(inputs: ReconcileInput, stack: StackName, set_id: str) -> Transaction:
    """Ask the leader to test a set by restoring it."""
    state = inputs.state
    backup_set = require_set(state, stack, set_id)
    records = list_stack_records(state, stack)
    complete_ids = {other.id for other in list_sets(records, stack) if other.is_complete}
    if backup_set.id not in complete_ids:
        raise refuse(stack, f"backup {backup_set.id} has lost a volume: see 'swarmlet backup ls {stack}'")
    if any(is_being_tested(state, record) for record in records):
        raise refuse(stack, f"a backup of {stack} is being tested: see 'swarmlet backup ls'")
    for name, backup in backup_set.backups.items():
        require_readable_copy(inputs, name, backup)

    volumes = [volume for volume in state.volumes_of_stack(stack) if volume.name in backup_set.backups]
    return build_test_start(state, stack, backup_set.id, volumes, inputs.now)


def build_backup_removal(state: ClusterState, stack: StackName, set_id: str, now: float) -> Transaction:
    """Discard a set. The leader deletes its data later."""
    backup_set = require_set(state, stack, set_id)
    repository = backup_set.repository
    if require_repository(state, repository).value.is_read_only:
        raise refuse(stack, f"repository {repository} is read-only: see 'swarmlet backup repository ls'")

    steps = [build_state_outdated(state, repository, now)]
    for record_name, backup in find_set(state, stack, backup_set.id).items():
        stored = records_of(state)[record_name]
        if backup.id in find_backups_in_use(state, stored.value):
            raise refuse(stack, f"backup {backup_set.id} is being restored or tested: try again afterwards")
        fields = {
            "backups": tuple(other for other in stored.value.backups if other != backup),
            "discarded": (*stored.value.discarded, backup),
            "missing": tuple(id_ for id_ in stored.value.missing if id_ != backup.id),
        }
        steps.append(stored.build_update(**fields))
    return merge_all(steps, f"remove backup {backup_set.id} of {stack}")


def build_repository_removal(state: ClusterState, name: str) -> Transaction:
    """Forget a repository and the backups in it. Its files stay where they are."""
    repository = require_repository(state, name)
    transaction = repository.build_delete(f"remove backup repository {name}")
    transaction = transaction.merge(build_opt_out(state, repository.value))
    scheduled_stacks = find_schedules(state.after(transaction))
    volumes_using_it = set()
    for volume, stored_volume in state.volumes.items():
        policy = stored_volume.value.options.backup
        if policy and policy.repository == name:
            volumes_using_it.add(volume)

    # Drop the repository's backups from each record. A backup or restore in progress also prevents the removal.
    for volume, stored in records_of(state).items():
        record = stored.value
        other_backups = tuple(backup for backup in record.backups if backup.repository != name)
        other_discarded = tuple(backup for backup in record.discarded if backup.repository != name)
        loses_backups = other_backups != record.backups
        # The result includes an empty id if no restore is pending.
        is_being_restored = any(backup_id != "" for backup_id in find_backups_in_use(state, record))
        is_being_backed_up = record.run and record.run.repository == name
        if is_being_backed_up or (is_being_restored and loses_backups):
            volumes_using_it.add(volume)

        fields = dict[str, object]()
        if loses_backups or other_discarded != record.discarded:
            # `missing` and `check_error`, the results of the last check, may refer to the dropped backups.
            fields |= {"backups": other_backups, "discarded": other_discarded, "missing": (), "check_error": ""}
            fields["copy_error"] = ""
        # Forget the errors that no later prune or backup would clear.
        if record.prune_error and not other_discarded:
            fields["prune_error"] = ""
        if record.error and record.stack not in scheduled_stacks:
            fields["error"] = ""
        if record.restore_error and loses_backups and not other_backups:
            fields["restore_error"] = ""
        if fields:
            transaction = transaction.merge(stored.build_update(**fields))

    if volumes_using_it:
        raise refuse(
            name, f"repository {name} is used by {format_name_list(sorted(volumes_using_it))}: change that first"
        )
    return transaction


def refuse(name: str, message: str, kind: RefusalKind = RefusalKind.CONFLICT) -> AdmissionError:
    """Build the error for a request about the backups of a stack or a volume."""
    return AdmissionError(AdmissionRefusal("volume-backup", VOLUME_BACKUPS + name, message, kind))
