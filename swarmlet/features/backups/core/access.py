"""Decides which node may open which restic repository, and derives the repositories' passwords.

Each volume has its own restic repository, whose password is derived from the main one. A worker gets it only while the
committed state tells it to back up or restore that volume, so it cannot read the backups of other volumes.
The derivation is scrypt (RFC 7914), so that a worker cannot test guesses of the main password quickly.
"""

import hashlib
from functools import lru_cache

from swarmlet.features.backup_records.records import find_restores, records_of, repositories_of
from swarmlet.model.backups import Backup, BackupRun, VolumeBackups
from swarmlet.model.databases import DatabaseConversion
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import find_converted_volume

STATE_PATH = "cluster"
"""The restic repository of the cluster state. It has the main password."""
CACHED_PASSWORDS_MAX = 1024


def volume_path(record: VolumeBackups) -> str:
    """Return the path of a volume's restic repository within a backup repository."""
    return f"volumes/{record.stack}/{record.volume_name}"


@lru_cache(maxsize=CACHED_PASSWORDS_MAX)
def derive_password(main_password: str, path: str) -> str:
    """Return the password of the restic repository at a path. This is slow on purpose, so call it in a thread."""
    return main_password if path == STATE_PATH else _stretch(main_password, path)


def derive_password_id(main_password: str, repository: str) -> str:
    """Return a public name for a repository's main password. This is slow on purpose, so call it in a thread.

    The salt is not random, because the same password must find its files on a disk that another cluster has written.
    """
    return derive_password(main_password, f"password-id/{repository}")[:12]


def _stretch(password: str, salt: str) -> str:
    # These are about the costs of restic's own key files, against which a node that stores backups can guess anyway.
    key = hashlib.scrypt(password.encode(), salt=salt.encode(), n=32_768, r=8, p=4, maxmem=64 << 20, dklen=32)
    return key.hex()


def find_assigned_run(record: VolumeBackups, node: NodeId) -> BackupRun | None:
    """Return the volume's part of a backup run, if `node` must store it now."""
    run = record.run
    return run if run and run.node == node and run.is_assigned else None


def find_unasked_run(state: ClusterState, repository: str, path: str) -> BackupRun | None:
    """Return the run that writes to a restic repository, if it is an automatic one."""
    stored = records_of(state).get(path.rpartition("/")[2])
    run = stored.value.run if stored and volume_path(stored.value) == path else None
    return run if run and run.is_unasked and run.repository == repository else None


def find_assigned_restore(state: ClusterState, volume: str, node: NodeId) -> tuple[VolumeBackups, Backup] | None:
    """Return the backup that `node` is assigned to restore into a volume, with the record that lists the backup."""
    stored = state.volumes.get(volume)
    operation = state.operation_of(stored.value) if stored else None
    if operation is None or operation.target != node or operation.restore_from is None:
        return None

    source = operation.restore_from
    record = records_of(state).get(source.records.get(volume, ""))
    if record is None:
        return None
    backup = record.value.find(source.names[volume])
    return (record.value, backup) if backup else None


def find_assigned_conversion(state: ClusterState, volume: str, node: NodeId) -> DatabaseConversion | None:
    """Return the conversion that `node` is assigned to carry out on a volume."""
    stored = state.volumes.get(volume)
    operation = state.operation_of(stored.value) if stored else None
    if operation is None or operation.target != node or not operation.converts_database:
        return None
    deployment = state.current_deployment(operation.stack)
    if deployment is None or operation.id not in deployment.value.operations:
        return None
    for conversion in deployment.value.conversions:
        if find_converted_volume(state, operation.stack, conversion) == volume:
            return conversion
    return None


def find_repository_on_nodes(state: ClusterState, name: str) -> str:
    """Return the repository that a read from a node means. A restore may have begun before its name was reused."""
    repositories = {key: stored.value for key, stored in repositories_of(state).items()}
    named = repositories.get(name)
    if named is None or named.is_on_nodes or named.url_on_nodes:
        return name
    return max((other.name for other in repositories.values() if other.former_name == name), default=name)


def may_access(state: ClusterState, node: NodeId, repository: str, path: str, *, writes: bool) -> bool:
    """Return whether a node may read or write the files of a restic repository that another node stores."""
    stored = repositories_of(state).get(repository)
    if stored is None or (writes and stored.value.is_read_only):
        return False
    if state.role_of(node) is NodeRole.VOTER:
        return True  # a Raft voter can decrypt the main password anyway

    # Other nodes may write only during a backup assigned to them, and read also during a restore assigned to them.
    for stored_record in records_of(state).values():
        record = stored_record.value
        if volume_path(record) != path:
            continue
        run = find_assigned_run(record, node)
        restores = () if writes else find_restores(state, record)  # a restore permits only reading
        if run and run.repository == repository:
            return True
        for operation, backup in restores:
            if operation.target == node and backup.repository == repository:
                return True
    return False
