"""The problems of backups, in the words that `status`, alerts and `volume backup ls` share."""

from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.features.volumes.core.cluster import node_name
from swarmlet.features.volumes.protection.records import (
    next_scheduled,
    record_of,
    records_of,
    repositories_of,
    scheduled_volumes,
)
from swarmlet.model.backups import BackupRepository, VolumeBackups
from swarmlet.model.ids import NO_NODE
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import Volume
from swarmlet.workloads.admission.refusals import format_name_list

OVERDUE_AFTER_S = 2 * 3600.0
"""The time after its scheduled start within which a backup must succeed. It covers the retries."""
STATE_OVERDUE_AFTER_S = 900.0


class BackupProblem(NamedTuple):
    """A reason not to rely on some backups."""

    subject: str
    """The name of the volume or repository."""
    stack: str
    message: str
    next_command: str
    is_overdue: bool = False

    def __str__(self) -> str:
        return f"{self.message}: see '{self.next_command}'"

    def is_about(self, stack: str, volume: str) -> bool:
        """Return whether the problem concerns a volume of a stack."""
        return (self.stack, self.subject) == (stack, volume)


def find_problems(state: ClusterState, now: float) -> Iterator[BackupProblem]:
    """Yield the problems of the volumes' backups, and then those of the repositories."""
    for name, stored in sorted(records_of(state).items()):
        volume = state.volumes.get(name)
        if volume and (faults := list(_describe_faults(state, stored.value, volume.value))):
            message = f"volume {name}: {'; '.join(faults)}"
            yield BackupProblem(name, stored.value.stack, message, f"swarmlet volume backup ls {name}")
    yield from _find_overdue(state, now)
    for _, repository in sorted(repositories_of(state).items()):
        yield from _check_repository(repository.value, now)


def describe_problems(state: ClusterState, now: float) -> list[str]:
    """Return the lines for `swarmlet status`: all problems, and the passwords that exist only in the cluster."""
    lines = [str(problem) for problem in find_problems(state, now)]
    for name, stored in sorted(repositories_of(state).items()):
        if not stored.value.is_password_exported:
            lines.append(
                f"backup repository {name} is unreadable without its password if the cluster is lost: keep the output "
                f"of 'swarmlet volume backup repository password {name}' in a safe place"
            )
    return lines


def _describe_faults(state: ClusterState, record: VolumeBackups, volume: Volume) -> Iterator[str]:
    """Yield a phrase for each problem with the backups of one volume."""
    newest_backup_node = record.backups[-1].node if record.backups else NO_NODE
    newest = record.newest_of(volume.id)
    own_backups = [backup for backup in record.backups if record.owner_of(backup) == volume.id]
    if newest_backup_node and newest_backup_node not in state.nodes:
        yield "its newest backup is gone: its node was removed"
    if record.missing:
        yield f"the repository no longer has its backup {format_name_list(record.missing)}"
    if own_backups and all(backup.is_on_volumes_disk and backup.node == volume.node for backup in own_backups):
        yield f"its data and all its backups are on one disk of {node_name(state, volume.node)}"

    test = record.last_test_of(volume.id)
    failures = {
        "its backups could not be checked": record.check_error,
        "its last backup failed": record.error,
        "its newest backup is suspect": newest.warning if newest else "",
        "its test restore failed": test.error if test else "",
        "its expired backups were not deleted": record.prune_error,
        "it could not be restored": record.restore_error,
    }
    for summary, cause in failures.items():
        if cause:
            yield f"{summary}: {cause}"


def _find_overdue(state: ClusterState, now: float) -> Iterator[BackupProblem]:
    """Yield a problem for each volume whose scheduled backup is more than `OVERDUE_AFTER_S` late."""
    for volume, policy in scheduled_volumes(state):
        record = record_of(state, volume)
        newest = record and record.newest_of(volume.id)
        # Count from the newest backup. Without one, count from when both the volume and its backup record existed.
        record_created_at = record.created_at if record else now
        since = newest.created_at if newest else max(record_created_at, volume.created_at)
        # A restore starts the schedule anew.
        restored_at = record.restored_at if record else 0
        due_at = next_scheduled(policy, max(since, restored_at))
        if now > due_at + OVERDUE_AFTER_S:
            message = f"volume {volume.name} has had no backup since {format_time(since)}"
            yield BackupProblem(
                volume.name, volume.stack, message, f"swarmlet volume backup run {volume.name}", is_overdue=True
            )


def _check_repository(repository: BackupRepository, now: float) -> Iterator[BackupProblem]:
    """Yield a problem if a repository takes no backups, or if its copy of the cluster state is failing or outdated."""
    name = repository.name
    listing = "swarmlet volume backup repository ls"
    if repository.is_read_only:
        message = f"backup repository {name} is read-only, because another cluster may use it, so NO BACKUPS go there"
        yield BackupProblem(name, "", message, "swarmlet volume backup repository take-over --help")
    elif repository.state_error:
        message = f"the cluster state could not be saved in backup repository {name}: {repository.state_error}"
        yield BackupProblem(name, "", message, listing)
    # A time of 0 means that the saved state is up to date.
    elif 0 < repository.state_outdated_at < now - STATE_OVERDUE_AFTER_S:
        since = format_time(repository.state_outdated_at)
        message = f"the cluster state in backup repository {name} has been out of date since {since}"
        yield BackupProblem(name, "", message, listing, is_overdue=True)
