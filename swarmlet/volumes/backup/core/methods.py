"""The choice of a backup method, and of the service that dumps and loads a database."""

from posixpath import normpath
from typing import NamedTuple

from swarmlet.errors import SwarmletError
from swarmlet.model.backups import BackupMethod, BackupPolicy
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, claims_of, tasks_using
from swarmlet.model.volumes import Volume, VolumeClass

METHODS_BY_IMAGE = {
    **dict.fromkeys(("postgres", "postgis", "pgvector"), BackupMethod.POSTGRES),
    **dict.fromkeys(("mysql", "mariadb"), BackupMethod.MYSQL),
    **dict.fromkeys(("redis", "valkey"), BackupMethod.REDIS),
}
DATA_PATHS = {
    BackupMethod.POSTGRES: ("/var/lib/postgresql/data", "/var/lib/postgresql"),
    BackupMethod.MYSQL: ("/var/lib/mysql",),
    BackupMethod.REDIS: ("/data",),
}


class BackupFailed(SwarmletError):
    """A backup or restore cannot start, or has failed."""


class Writer(NamedTuple):
    """A service that writes to a volume, and where it mounts it."""

    service: Service
    target: str


def policy_of(volume: Volume) -> BackupPolicy:
    """Return a volume's policy, or the defaults that apply to its backups on demand."""
    return volume.options.backup or BackupPolicy()


def find_writer(state: ClusterState, volume: Volume) -> Writer | None:
    """Return the service that dumps a volume: the policy's, else a well-known database, else the only writer."""
    wanted = policy_of(volume).service
    writers = [
        Writer(service, normpath(claim.mount.target))
        for service in VolumeUsage(state).services_of(volume)
        if service.stack == volume.stack and service.spec.job is None and wanted in ("", service.spec.name)
        for claim in claims_of(state, service, max(volume.slot, 1), volume.node)
        if claim.name == volume.name and not claim.mount.read_only
    ]
    candidates = [writer for writer in writers if _method_for_image(writer.service)] or writers
    return candidates[0] if len(candidates) == 1 else None


def require_writer(state: ClusterState, volume: Volume) -> Writer:
    """Return the service that dumps and loads a volume. Raises `BackupFailed`."""
    if (writer := find_writer(state, volume)) is None:
        raise BackupFailed(
            f"a dump needs one service that writes to volume {volume.name}: deploy it, or name it in 'backup.service'"
        )
    return writer


def choose_method(state: ClusterState, volume: Volume) -> BackupMethod:
    """Return the method for a backup that starts now. Raises `BackupFailed`."""
    method, is_replicated = policy_of(volume).method, volume.volume_class is VolumeClass.REPLICATED
    if method.is_dump and not require_writer(state, volume).service.is_stopped:
        return method  # a stopped database cannot be dumped, but its files are complete
    if is_replicated:
        return BackupMethod.SNAPSHOT
    if method is BackupMethod.SNAPSHOT:
        raise BackupFailed("only a replicated volume has snapshots: set 'replicas: 2', or another backup method")
    writer = find_writer(state, volume) if method is BackupMethod.AUTO else None
    if writer is None or not any(task.may_start for task in tasks_using(state, [volume.name])):
        return BackupMethod.STOP
    # A database's other volumes, such as one for its logs, are not in its dump.
    by_image = _method_for_image(writer.service)
    return by_image if by_image and writer.target in DATA_PATHS[by_image] else BackupMethod.STOP


def _method_for_image(service: Service) -> BackupMethod | None:
    name = service.spec.template.image.partition("@")[0].rpartition("/")[2].partition(":")[0]
    return METHODS_BY_IMAGE.get(name)
