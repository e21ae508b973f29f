"""Decides which volumes a stack's backup covers, and which stacks are backed up on a schedule.

Once the repository `default` exists, every stack with data is, except for the copies of stacks. With several nodes the
leader creates it, unless automatic backups are turned off.

A stack without a declared schedule gets a backup each day, to which its `keep` and its tests apply, and an interim one
each hour in between. While its data is young, the interim ones come sooner.
"""

from collections.abc import Iterable, Iterator
from math import inf
from typing import NamedTuple

from swarmlet.features.backup_records.records import record_of, repositories_of
from swarmlet.model.backups import (
    AUTOMATIC_SETTING,
    DEFAULT_REPOSITORY,
    HOURLY_LEVEL,
    STACK_SETTINGS,
    Backup,
    BackupPolicy,
)
from swarmlet.model.ids import StackName, stack_of
from swarmlet.model.settings import SETTINGS
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, list_stack_volumes
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeOptions

DEFAULT_POLICY = BackupPolicy()
INTERIM_INTERVAL_S = 3600.0
YOUNG_INTERVAL_MIN_S = 300.0
"""The shortest time between two interim backups. It also bounds their number until the daily backup prunes them."""
BUSY_SHARE_MAX = 0.25
"""Interim backups are spaced so that a stack's backups run for at most this fraction of the time."""
HOURLY_PAUSE_MAX_S = 2.0
"""They are also spaced so that its services are frozen for at most this long per hour."""
DAILY_TEST_INTERVAL_S = 12 * 3_600.0
"""Interim backups are never tested, so this tests each daily one, however long the previous test has taken."""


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
    settings: dict[str, object] = {"is_hourly": True}
    for options in volume_options:
        if options.backup and not options.backup.is_hourly:
            settings["is_hourly"] = False
        for name, value in options.backup or ():
            if name in STACK_SETTINGS and value != getattr(DEFAULT_POLICY, name):
                settings.setdefault(name, value)
        if options.backup and options.backup.has_test_interval:
            settings.setdefault("test_interval_s", options.backup.test_interval_s)
    if settings["is_hourly"]:
        settings.setdefault("test_interval_s", DAILY_TEST_INTERVAL_S)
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


def has_automatic_backups(state: ClusterState) -> bool:
    """Return whether stacks are backed up to the other nodes without being asked, if they have no other destination."""
    # An older node would not keep them within their share of its disk.
    return can_store_on_nodes(state) and state.active_feature_level >= HOURLY_LEVEL and not _is_opted_out(state)


def _is_opted_out(state: ClusterState) -> bool:
    stored = state.tables[SETTINGS].objects.get(AUTOMATIC_SETTING)
    return stored is not None and stored.value.value == "false"


def is_unasked(state: ClusterState, volumes: Iterable[Volume]) -> bool:
    """Return whether nobody has chosen backups for a stack's volumes, either with a key or with a destination."""
    stored = repositories_of(state).get(DEFAULT_REPOSITORY)
    return stored is not None and stored.value.is_automatic and not declares_policy(volumes)


def is_scheduled(state: ClusterState, schedule: StackSchedule) -> bool:
    """Return whether a stack with data is backed up on a schedule."""
    if lacks_destination(state, schedule.policy.repository):
        return False
    return has_automatic_backups(state) or not is_unasked(state, schedule.volumes)


def find_schedules(state: ClusterState, usage: VolumeUsage | None = None) -> dict[StackName, StackSchedule]:
    """Return the stacks that are backed up on a schedule."""
    has_policies = any(stored.value.options.backup for stored in state.volumes.values())
    if lacks_destination(state, DEFAULT_REPOSITORY) and not has_policies:
        return {}  # avoids building the index of mounts
    schedules = list_stacks_with_data(state, usage)
    return {schedule.stack: schedule for schedule in schedules if is_scheduled(state, schedule)}


def find_interim_interval_s(state: ClusterState, schedule: StackSchedule, data_age_s: float = inf) -> float:
    """Return the time from the start of a stack's backup to its next interim one; infinity if it gets none.

    It is the age that the data had at that start, within five minutes and an hour. So the intervals double after a
    volume is created, restored or imported, when users fill it. It is longer if it would disturb the services.
    """
    if not schedule.policy.is_hourly or state.active_feature_level < HOURLY_LEVEL:
        return inf
    intervals_s = [min(max(data_age_s, YOUNG_INTERVAL_MIN_S), INTERIM_INTERVAL_S)]
    for volume in schedule.volumes:
        record = record_of(state, volume)
        if record and (newest := record.newest_of(volume.id)):
            intervals_s.append(record.duration_s / BUSY_SHARE_MAX)
            intervals_s.append(newest.pause_s / HOURLY_PAUSE_MAX_S * INTERIM_INTERVAL_S)
    return max(intervals_s)


def describe_schedule(state: ClusterState, schedule: StackSchedule) -> str:
    """Return the cron expression of a stack's backups, or an empty string if it gets them only on demand."""
    if not schedule.volumes or state.is_copy(schedule.stack) or not is_scheduled(state, schedule):
        return ""
    hours = round(min(find_interim_interval_s(state, schedule) / INTERIM_INTERVAL_S, 24))
    if hours == 24:
        return schedule.policy.schedule
    return "@hourly" if hours == 1 else f"0 */{hours} * * *"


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
    yield from describe_foreign_data(state, usage, stack)


def describe_foreign_data(state: ClusterState, usage: VolumeUsage, stack: StackName) -> Iterator[str]:
    """Yield a phrase for each host path, share and volume of another stack that a stack's services write to."""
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
