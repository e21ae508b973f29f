"""Decides whether a backup copies a volume's files or dumps a database, and which service dumps it."""

from collections.abc import Sequence
from posixpath import normpath
from typing import NamedTuple

from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records.records import record_of
from swarmlet.features.databases.table import DUMPS
from swarmlet.features.volumes.core.requests import find_group_volumes
from swarmlet.model.backups import BackupMethod, BackupPolicy
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, claims_of, tasks_using
from swarmlet.model.volumes import Volume, VolumeClass
from swarmlet.workloads.controllers.stacks.commands import apply_deployment


class BackupFailed(SwarmletError):
    """A backup or restore cannot start, or has failed."""


class Writer(NamedTuple):
    """A service that writes to a volume, and where it mounts it."""

    service: Service
    target: str


def policy_of(volume: Volume) -> BackupPolicy:
    """Return a volume's backup policy, or the default policy if it declares none."""
    return volume.options.backup or BackupPolicy()


def list_restored_together(state: ClusterState, volume: Volume, usage: VolumeUsage | None = None) -> list[Volume]:
    """Return a volume, and then the volumes whose backups are restored with it even if it is restored alone.

    These are the volumes of its placement group, such as a database's data and log, unless they opt out of backups.
    """
    first, *others = find_group_volumes(state, volume, usage)
    return [first, *(member for member in others if not member.options.is_left_out_of_backups)]


def find_writers(state: ClusterState, volume: Volume) -> list[Writer]:
    """Return the services and jobs that write to a volume."""
    writers = []
    for service in VolumeUsage(state).services_of(volume):
        slot = max(volume.slot, 1)  # a volume that all replicas share has slot 0, so look at the first replica
        for claim in claims_of(state, service, slot, volume.node):
            if claim.name == volume.name and not claim.mount.read_only:
                writers.append(Writer(service, normpath(claim.mount.target)))
    return writers


def recall_writers(state: ClusterState, volume: Volume) -> ClusterState:
    """Return a state with the services that have last written to a volume. They can load its dump when none is left."""
    if find_writers(state, volume):
        return state
    for deployment in reversed(state.list_activated_deployments(volume.stack)):
        earlier_state = apply_deployment(state, deployment)
        if find_writers(earlier_state, volume):
            return earlier_state
    return state


def require_writer(state: ClusterState, volume: Volume, policy: BackupPolicy) -> Writer:
    """Return the service that dumps and loads a volume. Raises `BackupFailed` unless there is exactly one.

    The policy may name the service. Otherwise a well-known database image is preferred among the volume's writers.
    """
    writers = []
    for writer in find_writers(state, volume):
        service = writer.service
        is_in_same_stack = service.stack == volume.stack
        is_job = service.spec.job is not None
        is_allowed_by_policy = not policy.service or policy.service == service.spec.name
        if is_in_same_stack and not is_job and is_allowed_by_policy:
            writers.append(writer)

    candidates = [writer for writer in writers if _method_for_image(writer.service)] or writers
    if len(candidates) != 1:
        raise BackupFailed(
            f"a dump needs one service that writes to volume {volume.name}: deploy it, or name it in 'backup.service'"
        )
    return candidates[0]


def require_covering_writer(state: ClusterState, volume: Volume, members: Sequence[Volume]) -> Writer:
    """Return the service for the dump that a volume's policy demands. Raises `BackupFailed` if that cannot work.

    Unlike a custom hook, a built-in dump must cover all that its service writes to `members`, and all of the volume.
    """
    policy = policy_of(volume)
    writer = require_writer(state, volume, policy)
    if policy.method is BackupMethod.HOOK:
        return writer
    written_names = _list_written_volumes(state, writer, members)
    if len(written_names) > 1:
        problem = f"a {policy.method} dump covers one volume, but its service writes to {', '.join(written_names)}"
        raise BackupFailed(f"{problem}: remove 'backup.method'")
    if len(find_writers(state, volume)) > 1:
        problem = f"a {policy.method} dump does not cover what other services write to {volume.name}"
        raise BackupFailed(f"{problem}: remove 'backup.method'")
    return writer


def choose_method(state: ClusterState, volume: Volume, members: Sequence[Volume], *, avoids_dump: bool) -> BackupMethod:
    """Choose between a file copy and a database dump for one of `members`, the volumes that are backed up together.

    An automatically chosen dump may still fail, because its script checks that it covers every file of the volume.
    Raises `BackupFailed` if the policy demands a dump that would not cover the data.
    """
    policy = policy_of(volume)
    writers = find_writers(state, volume)
    is_running = any(task.may_start for task in tasks_using(state, [volume.name]))
    are_writers_stopped = bool(writers) and not is_running
    if policy.method is BackupMethod.FILES or are_writers_stopped:
        return BackupMethod.FILES  # a stopped database cannot be dumped, but its files are complete

    if policy.method is not BackupMethod.AUTO:
        require_covering_writer(state, volume, members)
        return policy.method

    needs_files = avoids_dump or bool(policy.exclusions)  # paths can be excluded only from a backup of files
    if needs_files or len(writers) != 1:
        return BackupMethod.FILES
    # A btrfs volume has instant snapshots, and several volumes can be captured at the same instant only as files. But
    # rows that only a dump saves count for more than either.
    is_sole_local_volume = len(members) == 1 and volume.volume_class is VolumeClass.LOCAL
    record = record_of(state, volume)
    needs_dump = record is not None and record.has_unlogged_rows and writers[0].service.stack == volume.stack
    if is_sole_local_volume or needs_dump:
        return _method_for_image(writers[0].service) or BackupMethod.FILES
    return BackupMethod.FILES


def _list_written_volumes(state: ClusterState, writer: Writer, members: Sequence[Volume]) -> list[str]:
    """Return the names of the volumes of a set to which a service writes."""
    names = []
    for member in members:
        if any(other.service == writer.service for other in find_writers(state, member)):
            names.append(member.name)
    return names


def _method_for_image(service: Service) -> BackupMethod | None:
    """Return the built-in dump method for a service's image, or None if it is a job or no well-known database."""
    without_digest = service.spec.template.image.partition("@")[0]
    name_and_tag = without_digest.rpartition("/")[2]
    name = name_and_tag.partition(":")[0]
    if service.spec.job is not None:
        return None
    return next((dump.method for dump in DUMPS.values() if name in dump.images), None)
