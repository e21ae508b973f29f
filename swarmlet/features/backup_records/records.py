"""Lookups and writes of the backup records."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.model.backups import (
    BACKUP_REPOSITORIES,
    RESTORE_TESTS,
    VOLUME_BACKUPS,
    Backup,
    BackupPolicy,
    BackupRepository,
    RestoreTestRun,
    RestoreTestStep,
    VolumeBackups,
)
from swarmlet.model.ids import NO_NODE, NodeId, StackName, VolumeId
from swarmlet.model.service.schedule import parse_schedule
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.model.volume_claims import PlacementGroup
from swarmlet.model.volumes import Volume, VolumeOperation
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available, may_hold_data

IDLE = {"run": None, "request": None, "restore_operation": "", "restore_error": "", "is_pruning": False}
"""The field values of a backup record that has no backup, restore or pruning in progress."""


class BackupSet(NamedTuple):
    """The backups of all volumes of a stack that one run has taken."""

    id: str
    stack: StackName
    taken_at: float
    backups: dict[str, Backup]
    """By volume name."""

    @property
    def is_complete(self) -> bool:
        """Whether the set has every backup that was taken with it."""
        return all(backup.set_size == len(self.backups) for backup in self.backups.values())

    @property
    def is_standalone(self) -> bool:
        """Whether this is the backup of one volume that its stack did not mount."""
        return any(backup.is_standalone for backup in self.backups.values())

    @property
    def is_interim(self) -> bool:
        """Whether the set was taken between two scheduled ones."""
        return any(backup.is_interim for backup in self.backups.values())

    @property
    def is_one_instant(self) -> bool:
        """Whether all volumes are from the same instant. A dump is older than the files beside it."""
        return len(self.backups) == 1 or not any(backup.method.is_dump for backup in self.backups.values())

    @property
    def repository(self) -> str:
        """The repository that holds all of the set."""
        return next(iter(self.backups.values())).repository


def list_sets(records: Iterable[VolumeBackups], stack: StackName, *, with_lost: bool = False) -> list[BackupSet]:
    """Return all sets of a stack, oldest first. `with_lost` includes the backups that their repository has lost."""
    backups_by_set: dict[str, dict[str, Backup]] = {}
    for record in records:
        if record.stack != stack:
            continue
        for backup in record.backups:
            if with_lost or backup.id not in record.missing:
                backups_by_set.setdefault(backup.set_id, {})[record.volume_name] = backup

    sets = []
    for set_id, backups in backups_by_set.items():
        taken_at = max(backup.created_at for backup in backups.values())
        sets.append(BackupSet(set_id, stack, taken_at, dict(sorted(backups.items()))))
    return sorted(sets, key=lambda backup_set: backup_set.taken_at)


def list_complete_sets(records: Iterable[VolumeBackups], stack: StackName) -> list[BackupSet]:
    """Return a stack's sets of which the records have every backup, oldest first.

    The rest of a set that has lost a backup is never the stack's data, since it matches no other backup of that volume.
    Nor is the backup of a volume that the stack did not mount.
    """
    sets = list_sets(records, stack)
    return [backup_set for backup_set in sets if backup_set.is_complete and not backup_set.is_standalone]


def find_newest_set(records: Sequence[VolumeBackups], volumes: Sequence[Volume]) -> BackupSet | None:
    """Return the newest complete set of a stack's volumes, ignoring sets of only removed volumes with their names."""
    ids = {volume.name: volume.id for volume in volumes}
    stack = volumes[0].stack
    complete_sets = {backup_set.id: backup_set for backup_set in list_complete_sets(records, stack)}
    newest_of_each_volume = []
    for record in records:
        if record.stack != stack or record.volume_name not in ids:
            continue
        # The order in a record is right even if a clock was wrong.
        own_backups = record.backups_of(ids[record.volume_name])
        own_sets = [complete_sets[backup.set_id] for backup in own_backups if backup.set_id in complete_sets]
        newest_of_each_volume += own_sets[-1:]
    return max(newest_of_each_volume, key=lambda backup_set: backup_set.taken_at, default=None)


def find_latest(records: Iterable[VolumeBackups], record: VolumeBackups, volume: VolumeId | None) -> Backup | None:
    """Return the backup that `latest` means for one volume: its newest, else the newest of a removed volume.

    The rest of an incomplete set is skipped.
    """
    complete_ids = {backup_set.id for backup_set in list_sets(records, record.stack) if backup_set.is_complete}
    usable_backups = [backup for backup in record.backups if backup.set_id in complete_ids]
    own_backups = [backup for backup in usable_backups if record.owner_of(backup) == volume]
    return next(reversed(own_backups or usable_backups), None)


def list_stack_records(state: ClusterState, stack: StackName) -> list[VolumeBackups]:
    """Return the backup records of a stack's present and removed volumes, sorted by name."""
    return [stored.value for _, stored in sorted(records_of(state).items()) if stored.value.stack == stack]


def records_of(state: ClusterState) -> Mapping[str, Versioned[VolumeBackups]]:
    """Return the backup records by volume name."""
    return state.tables[VOLUME_BACKUPS].objects


def repositories_of(state: ClusterState) -> Mapping[str, Versioned[BackupRepository]]:
    """Return the repositories by name."""
    return state.tables[BACKUP_REPOSITORIES].objects


def tests_of(state: ClusterState) -> Mapping[str, Versioned[RestoreTestRun]]:
    """Return the test restores, by the name of the temporary stack into which each one restores."""
    return state.tables[RESTORE_TESTS].objects


def find_set(state: ClusterState, stack: StackName, set_id: str) -> dict[str, Backup]:
    """Return the backups that were taken together as one set, by the name of their volume's record."""
    backups = {}
    for _, stored in sorted(records_of(state).items()):
        record = stored.value
        if record.stack == stack and (backup := record.find_in_set(set_id)):
            backups[record.name] = backup
    return backups


def find_left_out(state: ClusterState, set_id: str, members: Iterable[Volume]) -> Iterator[Volume]:
    """Yield the volumes that a set has no backup of."""
    for member in members:
        record = record_of(state, member)
        backups = record.backups_of(member.id) if record else ()
        if all(part.set_id != set_id for part in backups):
            yield member


def has_backups(state: ClusterState, repository: str) -> bool:
    """Return whether a repository holds a recorded backup, or is getting one."""
    for stored in records_of(state).values():
        record = stored.value
        if any(backup.repository == repository for backup in record.backups):
            return True
        if record.run and record.run.repository == repository:
            return True
    return False


def list_backups_in(state: ClusterState, repository: str) -> list[Backup]:
    """Return the recorded backups of all volumes in a repository."""
    backups = list[Backup]()
    for stored in records_of(state).values():
        backups += [backup for backup in stored.value.backups if backup.repository == repository]
    return backups


def list_set_ids(state: ClusterState, repository: str) -> set[str]:
    """Return the ids of the recorded sets of all stacks in a repository."""
    return {backup.set_id for backup in list_backups_in(state, repository)}


def is_being_tested(state: ClusterState, record: VolumeBackups) -> bool:
    """Return whether one of a record's backups awaits the result of a test restore."""
    for stored in tests_of(state).values():
        test = stored.value
        if test.step is not RestoreTestStep.ENDED and test.stack == record.stack and record.find_in_set(test.set_id):
            return True
    return False


def find_restores(state: ClusterState, record: VolumeBackups) -> Iterator[tuple[VolumeOperation, Backup]]:
    """Yield the unfinished operations that read a record's backups, each with the backup."""
    for stored in state.volume_operations.values():
        operation = stored.value
        source = operation.restore_from
        if operation.is_finished or source is None:
            continue
        for volume, record_name in source.records.items():
            if record_name == record.name and (backup := record.find(source.names[volume])):
                yield operation, backup


def find_backups_in_use(state: ClusterState, record: VolumeBackups) -> set[str]:
    """Return the ids of the backups that a restore or a test reads, or is about to.

    If no restore is pending, the set also contains an empty id. Use `any(ids)` to test whether a backup is in use.
    """
    ids = {record.pending_restore}
    for test in tests_of(state).values():
        if tested := record.find_in_set(test.value.set_id):
            ids.add(tested.id)
    for _, restored in find_restores(state, record):
        ids.add(restored.id)
    return ids


def record_of(state: ClusterState, volume: Volume) -> VolumeBackups | None:
    """Return a volume's backup record, or None if it has none.

    Records are stored by volume name. If another stack has used that name since, the volume's own record is archived.
    """
    stored = records_of(state).get(volume.name)
    if stored and stored.value.stack == volume.stack:
        return stored.value
    archived = records_of(state).get(_archive_name(volume.name, volume.stack))
    return archived.value.model_copy(update={"name": volume.name}) if archived else None


def build_record_write(state: ClusterState, record: VolumeBackups, reason: str = "") -> Transaction:
    """Store a record under its volume's name, and archive the backups that another stack has under that name."""
    records = records_of(state)
    name = record.volume_name
    former = records.get(name)
    transaction = build_write(record.model_copy(update={"name": name}), former, reason)
    # The record takes the volume's name back, so the stack's archived record is no longer needed.
    if own_archive := records.get(_archive_name(name, record.stack)):
        transaction = transaction.merge(own_archive.build_delete())
    # Keep the other stack's backups under the name VOLUME@STACK.
    if former and former.value.stack != record.stack and former.value.backups:
        fields = {**IDLE, "pending_restore": "", "name": _archive_name(name, former.value.stack)}
        transaction = transaction.merge(build_write(former.value.model_copy(update=fields), None))
    return transaction


def _archive_name(volume: str, stack: StackName) -> str:
    return f"{volume}@{stack}"


def next_scheduled(policy: BackupPolicy, after: float) -> float:
    """Return the policy's first scheduled Unix time after the given one."""
    # Infinity stands for a schedule that never matches again.
    return parse_schedule(policy.schedule, policy.time_zone).next_after(after) or float("inf")


def find_state_nodes(inputs: ReconcileInput, repository: BackupRepository) -> list[NodeId]:
    """Return the available nodes on which a repository keeps backups, and therefore also the cluster state.

    A repository on S3 or SFTP is on no node, which gives `[NO_NODE]`.
    """
    if not repository.is_on_nodes:
        return [NO_NODE]
    holders = set[NodeId]()
    for stored in records_of(inputs.state).values():
        for backup in stored.value.backups:
            if backup.repository == repository.name:
                holders.update(backup.nodes)
    return sorted(node for node in holders if is_available(inputs, node))


def list_readable_nodes(inputs: ReconcileInput, backup: Backup) -> list[NodeId]:
    """Return the available nodes with a copy of a backup. A copy on S3 or SFTP gives `NO_NODE`."""
    return [node for node in sorted(backup.copies) if node == NO_NODE or is_available(inputs, node)]


def build_state_outdated(state: ClusterState, name: str, now: float) -> Transaction:
    """Have the leader save the cluster state in a repository whose list of backups has changed."""
    stored = repositories_of(state).get(name)
    if stored is None or stored.value.is_read_only:
        return Transaction((), ())
    # If the saved state is outdated already (a time other than 0), keep the earlier time.
    outdated_at = stored.value.state_outdated_at or now
    # A failed save is retried at once, since a new backup shows that the repository works, and may add a node to it.
    return stored.build_update(state_outdated_at=outdated_at, state_failed_at=0.0)


def find_storage_nodes(inputs: ReconcileInput, group: PlacementGroup, primary: NodeId) -> list[NodeId]:
    """Return the available nodes that may store a group's backups."""
    nodes = []
    for node in sorted(inputs.state.nodes):
        if node != primary and is_available(inputs, node) and may_hold_data(inputs, group, node):
            nodes.append(node)
    return nodes
