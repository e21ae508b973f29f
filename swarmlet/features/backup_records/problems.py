"""The problems of backups, in the words that `status`, alerts and `backup ls` share."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from math import inf
from typing import NamedTuple

from swarmlet.features.backup_records.records import (
    BackupSet,
    find_newest_set,
    list_backups_in,
    list_stack_records,
    next_scheduled,
    record_of,
    records_of,
    repositories_of,
)
from swarmlet.features.backup_records.redundancy import (
    Redundancy,
    find_wanted_redundancy,
    is_spread_over_nodes,
    measure_set_redundancy,
)
from swarmlet.features.backup_records.schedules import (
    INTERIM_INTERVAL_S,
    StackSchedule,
    advise_destination,
    declares_policy,
    describe_foreign_data,
    find_interim_interval_s,
    find_schedules,
    has_automatic_backups,
    is_left_behind,
    is_scheduled,
    is_unasked,
    list_stacks_with_data,
)
from swarmlet.model.backups import Backup, BackupRepository, VolumeBackups
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import StackName
from swarmlet.model.quantities import format_duration, format_name_list, format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.volumes.data_nodes import node_name

OVERDUE_AFTER_S = 2 * 3600.0
"""The time after its scheduled start within which a backup must succeed. It covers the retries."""
STATE_OVERDUE_AFTER_S = 900.0
DAY_S = 24 * 3600.0
SUSPECT = "suspect"


class BackupProblem(NamedTuple):
    """A reason not to rely on some backups."""

    subject: str
    """The name of the stack or repository."""
    stack: str
    kind: str
    """The kind of fault. Each kind has its own alert, so that a lasting fault does not hide the next one."""
    message: str
    next_command: str
    is_overdue: bool = False
    volumes: tuple[str, ...] = ()
    """The stack's volumes that it concerns."""

    def __str__(self) -> str:
        return f"{self.message}: see '{self.next_command}'"

    @property
    def is_suspect(self) -> bool:
        """Whether it is the content of a backup that is in doubt, rather than its storage."""
        return self.kind == SUSPECT

    def is_about(self, stack: str, volume: str) -> bool:
        """Return whether the problem concerns a volume of a stack."""
        return self.stack == stack and volume in self.volumes


def find_problems(state: ClusterState, now: float) -> Iterator[BackupProblem]:
    """Yield the problems of the stacks' backups, and then those of the repositories. Each raises an alert."""
    for stack in sorted({stored.value.stack for stored in records_of(state).values()}):
        yield from _check_stack(state, stack)
    yield from _find_overdue(state, now)
    for _, repository in sorted(repositories_of(state).items()):
        yield from _check_repository(repository.value, now)


def describe_unprotected_data(state: ClusterState, usage: VolumeUsage, is_shown: Callable[[str], bool]) -> list[str]:
    """Return the lines for `swarmlet status` about data that is not backed up, or less often than it should be.

    They raise no alert, because nothing has failed.
    """
    lines = list[str]()
    stacks = []
    for schedule in list_stacks_with_data(state, usage):
        if not is_shown(schedule.stack):
            continue
        if is_scheduled(state, schedule):
            lines += _describe_gaps(state, usage, schedule)
        else:
            stacks.append(schedule.stack)
    if not stacks:
        return lines
    if repositories_of(state):
        summary = f"The data of {format_name_list(stacks)} is not backed up."
    else:
        summary = f"Nothing is backed up, including the data of {format_name_list(stacks)}."
    advice = (
        "Backups to the other nodes are about to begin." if has_automatic_backups(state) else advise_destination(state)
    )
    return [f"{summary} {advice}", *lines]


def _describe_gaps(state: ClusterState, usage: VolumeUsage, schedule: StackSchedule) -> Iterator[str]:
    """Yield a line for each way in which a stack's scheduled backups fall short."""
    stack, volumes, _ = schedule
    newest = find_newest_set(list_stack_records(state, stack), volumes)
    if obstacle := find_obstacle(state, schedule):
        summary = f"has had no backup since {format_time(newest.taken_at)}" if newest else "has no backup"
        yield f"The data of {stack} {summary}. {obstacle}."
        return

    if names := list_volumes_with_unlogged_tables(newest):
        yield (
            f"The newest backup of {stack} lacks the rows of PostgreSQL's unlogged tables in "
            f"{format_name_list(names)}. To insist on a dump, write 'method: postgres' under that volume's 'backup'."
        )
    # Whoever writes a `backup` key expects all of the stack's data to be covered.
    if declares_policy(volumes) and (paths := list(describe_foreign_data(state, usage, stack))):
        yield f"The backups of {stack} do not include {format_name_list(paths)}. Keep that data in a volume of {stack}."
    interval_s = find_interim_interval_s(state, schedule)
    if 2 * INTERIM_INTERVAL_S <= interval_s < inf:
        interval = format_duration(min(interval_s, DAY_S) // INTERIM_INTERVAL_S * INTERIM_INTERVAL_S)
        yield (
            f"The data of {stack} is backed up only every {interval}, because its last backup took long or froze its "
            "services for seconds. To choose how often, write a 'schedule' under a volume's 'backup' key."
        )


def find_obstacle(state: ClusterState, schedule: StackSchedule) -> str:
    """Return why a stack's automatic backup cannot begin, or an empty string."""
    if not is_unasked(state, schedule.volumes) or not is_scheduled(state, schedule):
        return ""
    records = [record_of(state, volume) for volume in schedule.volumes]
    return max((record.obstacle for record in records if record), default="")


def list_volumes_with_unlogged_tables(backup_set: BackupSet | None) -> list[str]:
    """Return the volumes whose unlogged tables are empty after a restore of a set, although they had rows."""
    backups = backup_set.backups if backup_set else {}
    return [name for name, backup in backups.items() if backup.manifest.unlogged_table_count]


def describe_problems(state: ClusterState, now: float) -> list[str]:
    """Return the lines for `swarmlet status`: all problems, weak redundancy, and passwords that were not exported."""
    lines = [str(problem) for problem in find_problems(state, now)]
    lines += _describe_weak_redundancy(state)
    for name, stored in sorted(repositories_of(state).items()):
        if not stored.value.is_password_exported and _needs_exported_password(state, stored.value):
            lines.append(
                f"backup repository {name} is unreadable without its password if the cluster is lost: keep the output "
                f"of 'swarmlet backup repository password {name}' in a safe place"
            )
    return lines


def _needs_exported_password(state: ClusterState, repository: BackupRepository) -> bool:
    """Return whether a repository's backups are meant to survive a loss that can take all copies of its password.

    Each voter has the password. So automatic backups need no export while there are more voters than lost nodes.
    """
    if not repository.is_automatic:
        return True
    backups = list_backups_in(state, repository.name)
    if not all(backup.is_unasked for backup in backups):
        return True
    voter_count = sum(state.role_of(node) is NodeRole.VOTER for node in state.nodes)
    survived_loss_count = int(find_wanted_redundancy(state))
    return bool(backups) and voter_count <= survived_loss_count


def _check_stack(state: ClusterState, stack: StackName) -> Iterator[BackupProblem]:
    """Yield one problem for each kind of fault of a stack's backups."""
    faults_by_kind: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for volume in sorted(state.volumes_of_stack(stack), key=lambda volume: volume.name):
        record = record_of(state, volume)
        if record is None or volume.options.is_left_out_of_backups:
            continue
        if _has_ended_unasked(state, record, stack):
            continue
        for kind, fault in _describe_faults(state, record, volume):
            faults_by_kind[kind][fault].append(volume.name)

    for kind, volumes_by_fault in faults_by_kind.items():
        # A failed run or test is recorded for each of its volumes, and is reported once.
        phrases = []
        affected_volumes = set()
        for fault, names in volumes_by_fault.items():
            subject = f"volume {names[0]}" if len(names) == 1 else f"stack {stack}"
            phrases.append(f"{subject}: {fault}")
            affected_volumes.update(names)
        volumes = tuple(sorted(affected_volumes))
        yield BackupProblem(stack, stack, kind, "; ".join(phrases), f"swarmlet backup ls {stack}", volumes=volumes)


def _has_ended_unasked(state: ClusterState, record: VolumeBackups, stack: StackName) -> bool:
    """Return whether a volume had only automatic backups, and gets none any more that would clear their faults."""
    if has_automatic_backups(state) or not is_unasked(state, state.volumes_of_stack(stack)):
        return False
    return not record.restore_error and all(backup.is_unasked for backup in record.backups)


def _describe_faults(state: ClusterState, record: VolumeBackups, volume: Volume) -> Iterator[tuple[str, str]]:
    """Yield the kind and a phrase for each problem with the backups of one volume."""
    holders = record.backups[-1].nodes if record.backups else []
    newest = record.newest_of(volume.id)
    own_backups = [backup for backup in record.backups if record.owner_of(backup) == volume.id]
    if holders and state.nodes.keys().isdisjoint(holders):
        yield "node-removed", "its newest backup is gone: its nodes were removed"
    if record.missing:
        yield "missing", f"the repository no longer has its backup {format_name_list(record.missing)}"
    if own_backups and all(_is_only_beside(state, backup, volume) for backup in own_backups):
        yield "one-disk", f"its data and all its backups are on one disk of {node_name(state, volume.node)}"

    test = record.last_test_of(volume.id)
    test_error = test.error if test else ""
    warning = newest.warning if newest else ""
    copy_error = record.copy_error
    if (test_error or warning or copy_error) and is_left_behind(state, volume, newest):
        test_error = warning = copy_error = ""  # no later backup would clear them, and a restore still states them
    is_inconclusive = test is not None and test.is_inconclusive
    failures = (
        ("check", "its backups could not be checked", record.check_error),
        ("backup", "its last backup failed", record.error),
        ("copy", "its newest backup lacks a copy", copy_error),
        (SUSPECT, "its newest backup is suspect", warning),
        ("test-failed", "its test restore failed", "" if is_inconclusive else test_error),
        ("test-inconclusive", "its test restore was not completed", test_error if is_inconclusive else ""),
        ("prune", "its expired backups were not deleted", record.prune_error),
        ("restore", "it could not be restored", record.restore_error),
    )
    for kind, summary, cause in failures:
        if cause:
            yield kind, f"{summary}: {cause}"


def _is_only_beside(state: ClusterState, backup: Backup, volume: Volume) -> bool:
    """Return whether the only remaining copy of a backup is on the same disk as its volume."""
    return backup.is_on_volumes_disk and state.nodes.keys() & backup.nodes == {volume.node}


def _describe_weak_redundancy(state: ClusterState) -> Iterator[str]:
    """Yield a line for each stack whose newest set on the nodes would not survive the loss that it should.

    It raises no alert, because nothing has failed, and a new set follows at once if that can help.
    """
    wanted = find_wanted_redundancy(state)
    for stack, volumes, _ in find_schedules(state).values():
        newest = find_newest_set(list_stack_records(state, stack), volumes)
        if newest is None or not is_spread_over_nodes(state, newest):
            continue
        redundancy = measure_set_redundancy(state, newest, volumes)
        if redundancy < wanted:
            loss = "one node" if redundancy is Redundancy.NONE else "the node with its data and one other"
            yield (
                f"The newest backup of {stack} has too few copies, so it may not survive the loss of {loss}. "
                f"Copies go only to nodes that are up and allowed by the placement constraints of {stack}. "
                "Provide another such node, or back up to S3 or SFTP with 'swarmlet backup repository set'."
            )


def _find_overdue(state: ClusterState, now: float) -> Iterator[BackupProblem]:
    """Yield a problem for each stack whose scheduled backup is more than `OVERDUE_AFTER_S` late."""
    for schedule in find_schedules(state).values():
        stack, volumes, policy = schedule
        records = list_stack_records(state, stack)
        newest = find_newest_set(records, volumes)
        obstacle = find_obstacle(state, schedule)
        if newest is None and obstacle:
            continue  # like a stack without a destination, it has a line in `status`
        protected_times = []
        restore_times = []
        for volume in volumes:
            record = record_of(state, volume)
            protected_times.append(max(record.created_at, volume.created_at) if record else now)
            restore_times.append(record.restored_at if record else 0.0)

        # Count from the newest set. Without one, count from when a volume and its backup record first existed.
        since = newest.taken_at if newest else min(protected_times)
        # A restore of all volumes starts the schedule anew.
        counted_from = max(since, min(restore_times))
        due_at = next_scheduled(policy, counted_from)
        # A stack whose backups have only just become hourly has missed none.
        if obstacle or any(record.error for record in records):
            due_at = min(due_at, counted_from + find_interim_interval_s(state, schedule))
        if now > due_at + OVERDUE_AFTER_S:
            message = f"stack {stack} has had no backup since {format_time(since)}"
            names = tuple(volume.name for volume in volumes)
            command = f"swarmlet backup run {stack}"
            yield BackupProblem(stack, stack, "overdue", message, command, is_overdue=True, volumes=names)


def _check_repository(repository: BackupRepository, now: float) -> Iterator[BackupProblem]:
    """Yield a problem if a repository takes no backups, or if its copy of the cluster state is failing or outdated."""
    name = repository.name
    listing = "swarmlet backup repository ls"
    outdated_at = min(filter(None, (repository.state_outdated_at, repository.state_changed_at)), default=0.0)
    if repository.is_read_only:
        message = f"backup repository {name} is read-only, because another cluster may use it, so NO BACKUPS go there"
        yield BackupProblem(name, "", "read-only", message, "swarmlet backup repository take-over --help")
        return
    if repository.state_error:
        message = f"the cluster state could not be saved whole in backup repository {name}: {repository.state_error}"
        yield BackupProblem(name, "", "state", message, listing)
    # A time of 0 means that the saved state is up to date.
    if 0 < outdated_at < now - STATE_OVERDUE_AFTER_S:
        since = format_time(outdated_at)
        message = f"the cluster state in backup repository {name} has been out of date since {since}"
        yield BackupProblem(name, "", "state-overdue", message, listing, is_overdue=True)
