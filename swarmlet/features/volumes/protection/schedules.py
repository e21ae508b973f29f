"""Decides which volumes a stack's backup covers, and which stacks are backed up on a schedule.

Once the repository `default` exists, every stack with data is, except for the copies of stacks.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarmlet.features.volumes.protection.records import repositories_of
from swarmlet.model.backups import DEFAULT_REPOSITORY, STACK_SETTINGS, Backup, BackupPolicy
from swarmlet.model.ids import StackName, stack_of
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, list_stack_volumes
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeOptions

DEFAULT_POLICY = BackupPolicy()


class StackSchedule(NamedTuple):
    """A stack with data that needs backups."""

    stack: StackName
    volumes: list[Volume]
    policy: BackupPolicy
    """Only its `STACK_SETTINGS` apply."""


def list_set_volumes(state: ClusterState, stack: StackName, usage: VolumeUsage | None = None) -> list[Volume]:
    """Return the volumes that a backup of a stack covers, sorted by name."""
    volumes = list_stack_volumes(state, stack, usage)
    return [volume for volume in volumes if not volume.options.is_left_out_of_backups]


def is_left_behind(state: ClusterState, volume: Volume, newest: Backup | None) -> bool:
    """Return whether a volume has left its stack's backups since its newest one, which no schedule will replace."""
    return newest is not None and not newest.is_standalone and volume not in list_set_volumes(state, volume.stack)


def merge_policies(volume_options: Iterable[VolumeOptions]) -> BackupPolicy:
    """Return the default policy with the `STACK_SETTINGS` that any of a stack's volumes declares.

    The Compose parser refuses different values. If volumes from several files disagree anyway, the first one wins.
    """
    settings: dict[str, object] = {}
    for options in volume_options:
        for name, value in options.backup or ():
            if name in STACK_SETTINGS and value != getattr(DEFAULT_POLICY, name):
                settings.setdefault(name, value)
    return DEFAULT_POLICY.model_copy(update=settings)


def declares_policy(volumes: Iterable[Volume]) -> bool:
    """Return whether a user has asked for the backups of any of the volumes with a `backup` key."""
    return any(volume.options.backup for volume in volumes)


def policy_of_set(volumes: Iterable[Volume]) -> BackupPolicy:
    """Return the settings of volumes that are backed up together."""
    return merge_policies(volume.options for volume in volumes)


def list_stacks_with_data(state: ClusterState, usage: VolumeUsage | None = None) -> list[StackSchedule]:
    """Return the stacks that need backups, whether or not the cluster has a place for them."""
    stacks = {stored.value.stack for stored in state.volumes.values()}
    if not stacks:
        return []
    usage = usage or VolumeUsage(state)
    schedules = []
    for stack in sorted(stacks):
        if not state.is_copy(stack) and (volumes := list_set_volumes(state, stack, usage)):
            schedules.append(StackSchedule(stack, volumes, policy_of_set(volumes)))
    return schedules


def lacks_destination(state: ClusterState, repository: str) -> bool:
    """Return whether backups to a repository wait for an administrator to set `default`.

    Any other unknown repository is a mistake in the Compose file, and makes its backups fail.
    """
    return repository == DEFAULT_REPOSITORY and DEFAULT_REPOSITORY not in repositories_of(state)


def find_schedules(state: ClusterState, usage: VolumeUsage | None = None) -> dict[StackName, StackSchedule]:
    """Return the stacks that are backed up on a schedule."""
    has_policies = any(stored.value.options.backup for stored in state.volumes.values())
    if lacks_destination(state, DEFAULT_REPOSITORY) and not has_policies:
        return {}  # avoids building the index of mounts
    schedules = {}
    for schedule in list_stacks_with_data(state, usage):
        if not lacks_destination(state, schedule.policy.repository):
            schedules[schedule.stack] = schedule
    return schedules


def can_store_on_nodes(state: ClusterState) -> bool:
    """Return whether the cluster has another node than a volume's own, to keep its backups."""
    return len(state.nodes) > 1


def advise_destination(state: ClusterState) -> str:
    """Return the sentence that tells how this cluster gets a place for backups."""
    other_nodes = ", or 'nodes' for the other nodes" if can_store_on_nodes(state) else ""
    command = f"swarmlet backup repository set {DEFAULT_REPOSITORY} URL"
    return f"Set a destination with '{command}' (S3, SFTP, a directory on a second disk{other_nodes})."


def describe_omitted_data(state: ClusterState, usage: VolumeUsage, stack: StackName) -> Iterator[str]:
    """Yield a phrase for each volume that a stack's services write to, and that its backups never include."""
    for volume in list_stack_volumes(state, stack, usage):
        if volume.options.is_left_out_of_backups:
            yield f"{volume.name} (backup: false)"

    reported_names = set()
    for replica, claims in usage.claims.items():
        if stack_of(replica.service) != stack:
            continue
        for claim in claims:
            stored = state.volumes.get(claim.name)
            if stored is None or claim.mount.read_only or claim.name in reported_names:
                continue
            reported_names.add(claim.name)
            if stored.value.volume_class not in MANAGED_CLASSES:
                kind = "a host path" if claim.host_path else "a share or device"
                yield f"{claim.mount.target} of {replica.service} ({kind})"
            elif stored.value.stack != stack:
                yield f"{claim.mount.target} of {replica.service} (another stack's volume)"
