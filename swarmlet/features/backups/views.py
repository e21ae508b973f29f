"""Describes the backups of stacks and volumes for the API."""

from collections.abc import Iterable, Sequence

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.features.backup_records.problems import (
    BackupProblem,
    find_obstacle,
    list_volumes_with_unlogged_tables,
)
from swarmlet.features.backup_records.records import (
    BackupSet,
    find_latest,
    find_left_out,
    find_newest_set,
    is_being_tested,
    list_sets,
    list_stack_records,
    record_of,
    repositories_of,
)
from swarmlet.features.backup_records.schedules import (
    StackSchedule,
    describe_omitted_data,
    describe_schedule,
    list_set_volumes,
    policy_of_set,
)
from swarmlet.features.backups.core.methods import list_restored_together
from swarmlet.features.backups.core.requests import find_backup_obstacle, find_latest_set
from swarmlet.features.backups.schema import BackupSetView, StackBackupsView, VolumeBackupsView
from swarmlet.features.volumes.core.health import describe_stall, find_stalled_stacks
from swarmlet.features.volumes.schema import RestoreTestView
from swarmlet.features.volumes.views import build_backup_view
from swarmlet.model.backups import VolumeBackups
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.volumes.data_nodes import is_available


def build_stack_view(
    snapshot: ClusterSnapshot, stack: StackName, problems: Sequence[BackupProblem]
) -> StackBackupsView:
    """Build the view of a stack's backups. The stack and its volumes may have been removed."""
    state = snapshot.state
    usage = snapshot.volume_relations.usage
    records = list_stack_records(state, stack)
    volumes = list_set_volumes(state, stack, usage)
    policy = policy_of_set(volumes)
    schedule = StackSchedule(stack, volumes, policy)
    own_problems = [problem for problem in problems if problem.stack == stack]
    messages = [problem.message for problem in own_problems]
    if stall := _describe_stall(snapshot, state.volumes_of_stack(stack)):
        messages.append(stall)
    if obstacle := find_obstacle(state, schedule):
        messages.append(obstacle)

    # List the data that the newest set lacks: what is never backed up, and the volumes that have joined since.
    newest = find_newest_set(records, volumes) if volumes else None
    absent_holders = _name_absent_holders(snapshot, newest) if newest else []
    if absent_holders:
        messages.append(f"its newest backup is on {format_name_list(absent_holders)}, which cannot be reached")
    uncovered = list(describe_omitted_data(state, usage, stack))
    if newest:
        uncovered += [volume.name for volume in find_left_out(state, newest.id, volumes)]
        uncovered += [f"the unlogged tables in {name}" for name in list_volumes_with_unlogged_tables(newest)]

    complete_ids = {backup_set.id for backup_set in list_sets(records, stack) if backup_set.is_complete}
    sets = []
    for backup_set in list_sets(records, stack, with_lost=True):
        sets.append(_build_set_view(snapshot, backup_set, is_complete=backup_set.id in complete_ids))
    tests = [view.test for view in sets if view.test and not view.is_standalone]
    last_test = tests[-1] if tests else None
    latest = find_latest_set(state, stack, usage)

    last_attempt = max(records, key=lambda record: record.finished_at, default=None)
    error = last_attempt.error if last_attempt else ""
    has_failed = error or any(record.restore_error for record in records) or (last_test and last_test.error)
    # The view shows the first state whose condition is true.
    condition_by_state = {
        **_list_activities(state, records),
        "removed": sets and not state.volumes_of_stack(stack),
        "overdue": any(problem.is_overdue for problem in own_problems),
        "failed": (own_problems and has_failed) or (newest and obstacle),
        "suspect": any(problem.is_suspect for problem in own_problems),
        "degraded": own_problems or absent_holders,
        "partial": newest and uncovered,
        "ok": newest,
    }
    return StackBackupsView(
        stack=stack,
        state=next((name for name, applies in condition_by_state.items() if applies), "none"),
        schedule=describe_schedule(state, schedule),
        repository=policy.repository,
        obstacle=find_backup_obstacle(state, stack, policy.repository, volumes),
        problem="; ".join(messages),
        progress=stall,
        volumes=[volume.name for volume in volumes],
        uncovered=uncovered,
        sets=sets,
        latest=latest.id if latest else "",
        finished_at=last_attempt.finished_at if last_attempt else 0.0,
        error=error,
        dump_error=last_attempt.dump_error if last_attempt else "",
        last_test=last_test,
        cluster_state=_describe_cluster_state(state, sets[-1].repository if sets else ""),
    )


def build_volume_view(
    snapshot: ClusterSnapshot, record: VolumeBackups, problems: Sequence[BackupProblem], stack_view: StackBackupsView
) -> VolumeBackupsView:
    """Build the view of one volume's backups. The volume itself may have been removed."""
    state = snapshot.state
    stored = state.volumes.get(record.name)
    volume = stored.value if stored and stored.value.stack == record.stack else None
    own_problems = [problem for problem in problems if problem.is_about(record.stack, record.name)]
    messages = [problem.message for problem in own_problems]
    if volume and (stall := _describe_stall(snapshot, [volume])):
        messages.append(stall)
    group_volumes = list_restored_together(state, volume, snapshot.volume_relations.usage) if volume else []
    latest = find_latest(list_stack_records(state, record.stack), record, volume.id if volume else None)
    test = None
    if volume:
        test = record.last_test_of(volume.id)
    elif latest:  # the volume was removed, so show the test of the volume that had the latest backup
        test = record.last_test_of(record.owner_of(latest))

    is_in_set = volume is not None and volume.name in stack_view.volumes
    condition_by_state = {
        **_list_activities(state, [record]),
        "removed": volume is None,
        "failed": own_problems and (record.error or record.restore_error or (test and test.error)),
        "suspect": any(problem.is_suspect for problem in own_problems),
        "degraded": own_problems,
        "ok": volume and record.newest_of(volume.id),
    }
    own_state = next((name for name, applies in condition_by_state.items() if applies), "none")
    return VolumeBackupsView.from_sources(
        record,
        cluster_state=_describe_cluster_state(state, record.backups[-1].repository if record.backups else ""),
        group=[member.name for member in group_volumes] or [record.name],
        uncovered=stack_view.uncovered if is_in_set else [],
        latest=latest.id if latest else "",
        unrelated=[backup.id for backup in record.backups if volume and record.owner_of(backup) != volume.id],
        missing=list(record.missing),
        volume=record.name,
        schedule=stack_view.schedule if is_in_set else "",
        state=stack_view.state if is_in_set else own_state,
        problem="; ".join(messages),
        backups=[build_backup_view(snapshot, backup) for backup in record.backups],
        last_test=test and RestoreTestView.from_sources(test),
    )


def _describe_stall(snapshot: ClusterSnapshot, volumes: Iterable[Volume]) -> str:
    stalled_stacks = find_stalled_stacks(snapshot.reconcile_input, volumes)
    return describe_stall(stalled_stacks[0].stall, snapshot.now) if stalled_stacks else ""


def _name_absent_holders(snapshot: ClusterSnapshot, backup_set: BackupSet) -> list[str]:
    """Name the members that have a copy of a set, and that are not available."""
    holders = set[NodeId]()
    for backup in backup_set.backups.values():
        holders.update(snapshot.state.nodes.keys() & backup.nodes)
    return sorted(snapshot.node_name(node) for node in holders if not is_available(snapshot.reconcile_input, node))


def _build_set_view(snapshot: ClusterSnapshot, backup_set: BackupSet, *, is_complete: bool) -> BackupSetView:
    backups = {name: build_backup_view(snapshot, backup) for name, backup in backup_set.backups.items()}
    warnings = [f"{name}: {backup.warning}" for name, backup in backups.items() if backup.warning]
    tests = [backup.test for backup in backups.values() if backup.test]
    removed_volumes = []
    for name, backup in backup_set.backups.items():
        stored = snapshot.state.volumes.get(name)
        record = record_of(snapshot.state, stored.value) if stored else None
        if stored is None or record is None or record.owner_of(backup) != stored.value.id:
            removed_volumes.append(name)
    return BackupSetView(
        id=backup_set.id,
        taken_at=backup_set.taken_at,
        repository=backup_set.repository,
        size_bytes=sum(backup.size_bytes for backup in backups.values()),
        backups=backups,
        removed_volumes=removed_volumes,
        is_complete=is_complete,
        is_standalone=backup_set.is_standalone,
        is_one_instant=backup_set.is_one_instant,
        warning="; ".join(warnings),
        test=tests[0].model_copy(update={"backup": backup_set.id}) if tests else None,
    )


def _list_activities(state: ClusterState, records: Sequence[VolumeBackups]) -> dict[str, object]:
    """Return for each state that means work in progress whether it applies to any of the records."""
    return {
        "restoring": any(record.pending_restore or record.restore_operation for record in records),
        "running": any(record.run for record in records),
        "requested": any(record.request for record in records),
        "testing": any(is_being_tested(state, record) for record in records),
    }


def _describe_cluster_state(state: ClusterState, repository: str) -> str:
    """Return whether the cluster state has been saved in a repository since its newest backup."""
    stored = repositories_of(state).get(repository)
    if stored is None or not stored.value.state_outdated_at:
        return "saved"
    # A new backup or destination resets the time of a failure, and the error stays until that retry has ended.
    return "failed" if stored.value.state_error and stored.value.state_failed_at else "saving"
