"""What the removal of a backup or of a repository loses. Pure."""

from collections.abc import Iterator

from swarmlet.features.backup_records.records import find_set, has_backups, records_of
from swarmlet.features.backups.core.methods import list_restored_together
from swarmlet.features.backups.core.requests import refuse
from swarmlet.features.volumes.losses import list_restore_losses, list_unlogged_losses
from swarmlet.model.backups import Backup, BackupRepository, VolumeBackups
from swarmlet.model.ids import StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import VolumeOperation
from swarmlet.workloads.controllers.outcome import ReconcileInput


def list_backup_losses(state: ClusterState, stack: StackName, set_id: str) -> Iterator[Loss]:
    """Yield the loss of each volume's backup in a set.

    Retention deletes a backup once later ones exist. So it is the only copy unless a later one is free of doubt.
    """
    for name, backup in find_set(state, stack, set_id).items():
        record = records_of(state)[name].value
        siblings = record.backups_of(record.owner_of(backup))  # oldest first, without those that have gone missing
        is_last = backup in siblings and all(later.doubt for later in siblings[siblings.index(backup) + 1 :])
        text = f"Backup {set_id} of {record.volume_name}, from {format_time(backup.created_at)}, is deleted."
        if is_last:
            text += " No later backup can take its place."
        yield Loss(kind=LossKind.BACKUP, subject=f"backup {set_id} of {name}", text=text, is_only_copy=is_last)


def require_exported_password(state: ClusterState, repository: BackupRepository) -> None:
    """Refuse to forget a password that opens backups and was never exported. No `force` helps, since exporting does."""
    name = repository.name
    if not repository.is_password_exported and (has_backups(state, name) or repository.state_saved_at):
        cause = f"Repository {name} was not removed. Only the cluster has the password that opens its backups."
        raise refuse(name, f"{cause} Save the output of 'swarmlet backup repository password {name}' first.")


def describe_repository_loss(repository: BackupRepository) -> Loss:
    """Return the loss of a repository whose password is known elsewhere, or opens nothing."""
    text = (
        f"The cluster forgets repository {repository.name}, its password and its backups, and stores no more there. "
        "Its files are not deleted."
    )
    return Loss(kind=LossKind.BACKUP, subject=repository.name, text=text)


def list_backup_restore_losses(
    inputs: ReconcileInput, record: VolumeBackups, backup: Backup, restore: VolumeOperation
) -> Iterator[Loss]:
    """Yield what is lost by restoring one volume's backup in place, with the rest of its placement group."""
    yield from list_restore_losses(inputs, restore, backup.created_at)
    restored_names = {ref.name for ref in restore.volumes}
    table_counts = {}
    for name, part in find_set(inputs.state, record.stack, backup.set_id).items():
        if name in restored_names:
            table_counts[name] = part.manifest.unlogged_table_count
    yield from list_unlogged_losses(inputs.state, table_counts)
    if backup.doubt:
        text = f"Backup {backup.set_id} is suspect: {backup.doubt.rstrip('.')}."
        yield Loss(kind=LossKind.BACKUP, subject=backup.set_id, text=text)
    stored = inputs.state.volumes.get(record.volume_name)
    if stored is None:
        return
    volume = stored.value
    if record.owner_of(backup) != volume.id:
        text = f"Backup {backup.set_id} is not of this data, but of a REMOVED volume that was also named {volume.name}."
        yield Loss(kind=LossKind.VOLUME, subject=volume.name, text=text)
    for member in list_restored_together(inputs.state, volume):
        if member.name not in restored_names:
            text = f"{member.name} is not part of this backup, and keeps its present content."
            yield Loss(kind=LossKind.FILES, subject=member.name, text=text)
