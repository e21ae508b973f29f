"""What a backup covers, by which method, and which service dumps and loads a database."""

from collections.abc import Sequence
from posixpath import normpath
from typing import NamedTuple

from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.core.requests import find_group_volumes
from swarmlet.model.backups import BackupMethod, BackupPolicy
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, claims_of, tasks_using
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeClass

METHODS_BY_IMAGE = {
    **dict.fromkeys(("postgres", "postgis", "pgvector"), BackupMethod.POSTGRES),
    **dict.fromkeys(("mysql", "mariadb"), BackupMethod.MYSQL),
}
"""The images whose own tools load their dumps. Some extensions, such as TimescaleDB, need further steps."""


class BackupFailed(SwarmletError):
    """A backup or restore cannot start, or has failed."""


class Writer(NamedTuple):
    """A service that writes to a volume, and where it mounts it."""

    service: Service
    target: str


def policy_of(volume: Volume) -> BackupPolicy:
    """Return a volume's policy, or the defaults that apply to its backups on demand and with its group."""
    return volume.options.backup or BackupPolicy()


def find_members(state: ClusterState, volume: Volume, usage: VolumeUsage | None = None) -> list[Volume]:
    """Return the volumes of a backup set: the given one first, and the rest of its group unless it is left out."""
    first, *others = find_group_volumes(state, volume, usage)
    return [first, *(member for member in others if not member.options.is_left_out_of_backups)]


def list_uncovered_data(state: ClusterState, usage: VolumeUsage, volume: Volume) -> list[str]:
    """Describe the data that a volume's services write, but that cannot be part of its backups."""
    uncovered = {}
    for replica in usage.group_of(volumes=(volume.name,)).replicas:
        for claim in usage.claims.get(replica, ()):
            if claim.mount.read_only:
                continue
            other = state.volumes[claim.name].value if claim.name in state.volumes else None
            if other and (other.volume_class not in MANAGED_CLASSES or other.stack != volume.stack):
                uncovered[claim.name] = f"{claim.mount.target} of {replica.service}"
    return list(uncovered.values())


def find_writers(state: ClusterState, volume: Volume) -> list[Writer]:
    """Return the services and jobs that write to a volume."""
    writers = []
    for service in VolumeUsage(state).services_of(volume):
        for claim in claims_of(state, service, max(volume.slot, 1), volume.node):
            if claim.name == volume.name and not claim.mount.read_only:
                writers.append(Writer(service, normpath(claim.mount.target)))
    return writers


def require_writer(state: ClusterState, volume: Volume, policy: BackupPolicy) -> Writer:
    """Return the service that dumps and loads a volume: the policy's, else a well-known database, else the only one."""
    writers = []
    for writer in find_writers(state, volume):
        service = writer.service
        is_own_server = service.stack == volume.stack and service.spec.job is None
        if is_own_server and policy.service in ("", service.spec.name):
            writers.append(writer)

    candidates = [writer for writer in writers if _method_for_image(writer.service)] or writers
    if len(candidates) != 1:
        raise BackupFailed(
            f"a dump needs one service that writes to volume {volume.name}: deploy it, or name it in 'backup.service'"
        )
    return candidates[0]


def choose_method(state: ClusterState, volume: Volume, members: Sequence[Volume], *, avoids_dump: bool) -> BackupMethod:
    """Return the method for one volume of a set that starts now. Raises `BackupFailed`.

    A dump is only a candidate: its script checks that it covers every file of the volume.
    """
    policy = policy_of(volume)
    writers = find_writers(state, volume)
    is_running = any(task.may_start for task in tasks_using(state, [volume.name]))
    if policy.method is BackupMethod.FILES or (writers and not is_running):
        return BackupMethod.FILES  # a stopped database cannot be dumped, but its files are complete

    if policy.method is not BackupMethod.AUTO:
        writer = require_writer(state, volume, policy)
        if policy.method is not BackupMethod.HOOK and (len(writers) > 1 or _writes_others(state, writer, members)):
            raise BackupFailed(
                f"a {policy.method} dump covers only a volume that is all its service's data, and that no other "
                "service writes: remove 'backup.method'"
            )
        return policy.method

    # A btrfs snapshot is instant, and only files can be taken at the same instant as other volumes.
    is_alone = len(members) == len(writers) == 1 and volume.volume_class is VolumeClass.LOCAL
    if is_alone and not (avoids_dump or policy.exclusions):
        return _method_for_image(writers[0].service) or BackupMethod.FILES
    return BackupMethod.FILES


def _writes_others(state: ClusterState, writer: Writer, members: Sequence[Volume]) -> bool:
    """Return whether a service writes to more than one volume of a set."""
    written_count = 0
    for member in members:
        if any(other.service == writer.service for other in find_writers(state, member)):
            written_count += 1
    return written_count > 1


def _method_for_image(service: Service) -> BackupMethod | None:
    without_digest = service.spec.template.image.partition("@")[0]
    name_and_tag = without_digest.rpartition("/")[2]
    name = name_and_tag.partition(":")[0]
    return METHODS_BY_IMAGE.get(name) if service.spec.job is None else None
