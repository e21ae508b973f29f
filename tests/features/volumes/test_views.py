"""What listings, plans, drains, status and diagnosis say about volumes."""

import pytest

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cli.plan_output import format_volume_changes
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.backups.views import build_stack_view
from swarmlet.features.deployments.plan.dry_run import plan_change
from swarmlet.features.diagnosis.core.facts import DiagnosisScope
from swarmlet.features.diagnosis.core.findings import find_root_causes
from swarmlet.features.diagnosis.gathering.local_facts import collect_local_facts
from swarmlet.features.nodes.views import find_nodes
from swarmlet.features.stacks.commands.volumes import _format_replicas
from swarmlet.features.stacks.routes.stacks import stack_view
from swarmlet.features.volumes.commands.transfers import _has_snapshot
from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.core.operations import build_failure, build_success
from swarmlet.features.volumes.losses import list_failover_losses
from swarmlet.features.volumes.schema import VolumeView
from swarmlet.features.volumes.views import operation_view, volume_problems, volume_views
from swarmlet.model.access import AccessGrant, AccessRole, Principal
from swarmlet.model.backups import VolumeBackups
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.spec import ServiceSpec, VolumeMode
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import DataLoss, RestoreSource, SnapshotInfo, VolumeOptions
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.nodes import commands as nodes
from swarmlet.workloads.controllers.nodes.roles import build_node_removal
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.features.backups.support import a_backup
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_stack
from tests.workloads.controllers.volume_builders import (
    PATH,
    VOLUME,
    begin_move,
    deploy,
    deployed,
    lose,
    mounting,
    on,
    report,
    stateful,
    volume,
)

ADMIN = Principal("admin", (AccessGrant(role=AccessRole.ADMIN),))
WEB = StackName("web")


def snapshot_of(cluster: FakeCluster) -> ClusterSnapshot:
    return ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now)


def running(service: ServiceSpec | None = None) -> FakeCluster:
    cluster = deployed(service or stateful())
    for name in cluster.state.volumes:
        report(cluster, name=name)
    return cluster


def view_of(cluster: FakeCluster, name: str = "web_data") -> VolumeView:
    return volume_views(snapshot_of(cluster), ADMIN, [volume(cluster, name)])[0]


def planned(cluster: FakeCluster, transaction: Transaction) -> list[str]:
    plan = plan_change(snapshot_of(cluster), Vault(), transaction, None)
    return [line.strip() for line in format_volume_changes(plan.volumes)]


def drain(cluster: FakeCluster) -> Transaction:
    return nodes.build_node_drain(cluster.state, "n2", cluster.now, None)


def diagnosed(cluster: FakeCluster) -> list[str]:
    facts = collect_local_facts(snapshot_of(cluster), Vault(), DiagnosisScope(services=(APP,)), ADMIN)
    return [f"{finding.cause}: {finding.evidence[0]}" for finding in find_root_causes(facts)]


def assert_never_pruned(cluster: FakeCluster, name: str = "web_data") -> None:
    assert not view_of(cluster, name).is_prunable
    with pytest.raises(AdmissionError):
        requests.build_delete(snapshot_of(cluster).reconcile_input, name, is_prune=True)


def remove_stack(cluster: FakeCluster) -> None:
    assert cluster.commit(stacks.build_stack_removal(cluster.state, WEB))
    cluster.settle()
    cluster.now += 3600
    cluster.settle()


@pytest.mark.parametrize("change", [{"replicas": 0}, {"job": JobPolicy()}], ids=["scaled to 0", "finished job"])
def test_prune_keeps_the_volume_of_a_service_without_tasks(change: dict[str, object]) -> None:
    cluster = running()
    remove_stack(cluster)
    assert view_of(cluster).is_prunable

    cluster.deploy(a_stack(stateful(**change)))

    assert not cluster.state.tasks
    assert_never_pruned(cluster)


def test_prune_keeps_a_volume_until_the_tasks_of_its_removed_stack_are_gone() -> None:
    cluster = running()
    assert cluster.commit(stacks.build_stack_removal(cluster.state, WEB))
    cluster.reconcile()

    assert_never_pruned(cluster)


def test_prune_keeps_a_volume_that_was_last_declared_external() -> None:
    cluster = running()
    deploy(cluster, stateful(VOLUME.model_copy(update={"is_external": True})))
    remove_stack(cluster)

    assert_never_pruned(cluster)


def test_prune_keeps_an_imported_volume_before_its_deploy_and_after_its_replica_is_scaled_away() -> None:
    cluster = FakeCluster.of("n2")
    cluster.settle()
    created = requests.build_create(snapshot_of(cluster).reconcile_input, "web_data~2", WEB)
    assert cluster.commit(created.transaction)
    assert cluster.commit(build_success(cluster.state, created.operation, cluster.now))
    assert_never_pruned(cluster, "web_data~2")

    for replicas in (2, 1):
        deploy(cluster, stateful(replicas=replicas, volume_mode=VolumeMode.PER_REPLICA))
    cluster.now += 3600
    cluster.settle()

    assert not view_of(cluster, "web_data~2").is_external
    assert_never_pruned(cluster, "web_data~2")


def test_a_volume_in_use_is_removed_only_by_force_and_only_once_its_data_is_lost() -> None:
    cluster = running()
    with pytest.raises(AdmissionError, match="remove it from them first"):
        requests.build_delete(snapshot_of(cluster).reconcile_input, "web_data", force=True)
    lose(cluster)
    with pytest.raises(AdmissionError, match="WITHOUT the data") as refusal:
        requests.build_delete(snapshot_of(cluster).reconcile_input, "web_data")
    assert refusal.value.attached_remedy and refusal.value.attached_remedy.field == "force"

    assert cluster.commit(
        requests.build_delete(snapshot_of(cluster).reconcile_input, "web_data", force=True).transaction
    )
    cluster.settle()

    assert [task.node for task in cluster.ready()] == [volume(cluster).node] != ["n2"]


def test_a_plan_tells_new_kept_and_unused_volumes_apart() -> None:
    logs, cache = (VOLUME.model_copy(update={"source": f"web_{name}", "target": f"/{name}"}) for name in ("a", "b"))
    cluster = running(mounting(VOLUME, logs))

    change = stacks.build_deploy(cluster.state, a_stack(mounting(VOLUME, cache)), cluster.now)

    assert planned(cluster, change) == [
        "volume web_a: no longer used, and kept on n2 (last measured at 1.5 GiB) until 'swarmlet volume rm web_a'",
        "volume web_b: new and empty on n2",
        "volume web_data: kept on n2",
    ]


def test_the_plan_of_a_drain_moves_the_volume_and_its_task() -> None:
    cluster = running()

    plan = plan_change(snapshot_of(cluster), Vault(), drain(cluster), None)

    assert plan.settled and [(task.action, task.node) for task in plan.tasks] == [("replace", "n1")]
    assert planned(cluster, drain(cluster)) == ["volume web_data: moves from n2 to n1 (last measured at 1.5 GiB)"]


@pytest.mark.parametrize(
    ("service", "reason"),
    [(stateful(PATH), "is a host path"), (stateful(placement=on("n2")), "no node can take it and its services: n1 ")],
)
def test_a_drain_names_the_volumes_that_block_it(service: ServiceSpec, reason: str) -> None:
    cluster = running(service)

    (line,) = planned(cluster, drain(cluster))
    assert cluster.commit(drain(cluster))
    cluster.settle()
    progress = find_nodes(snapshot_of(cluster), "n2")[0].drain

    assert "cannot leave n2" in line and reason in line
    assert progress and progress.is_blocked and reason in str(progress.staying_volumes)


def test_a_drain_waits_for_an_unused_volume_and_shows_its_progress() -> None:
    cluster = running()
    remove_stack(cluster)
    assert cluster.commit(drain(cluster))
    move = requests.build_move(snapshot_of(cluster).reconcile_input, "web_data", NodeId("n3"))
    assert cluster.commit(move.transaction)
    report(cluster, "n3", role="incoming", operation=move.operation.id, copied_bytes=1 << 20, total_bytes=1 << 30)

    progress = find_nodes(snapshot_of(cluster), "n2")[0].drain

    assert progress and progress.moving_volumes == {"web_data": "copying to n3, 1 MiB of 1 GiB"}


def test_the_plan_of_a_node_removal_names_the_data_that_is_left_behind() -> None:
    cluster = running()
    remove_stack(cluster)

    (line,) = planned(cluster, build_node_removal(cluster.state, cluster.observed, (), "n2", 0.0))

    assert line.startswith("volume web_data: is LEFT BEHIND on n2 (last measured at 1.5 GiB)")


def test_data_on_a_lost_node_is_not_offered_for_a_move_or_as_a_snapshot() -> None:
    cluster = running()
    report(cluster, snapshots=(SnapshotInfo(name="monday", created_at=0.0, epoch=1),))
    assert [snapshot.is_available for snapshot in view_of(cluster).snapshots] == [True]
    lose(cluster)
    inputs = snapshot_of(cluster).reconcile_input
    volume = cluster.state.volumes["web_data"].value
    restore = requests.build_restore(inputs, [volume], RestoreSource(kind="empty"), force=True)

    (removal_line,) = planned(cluster, build_node_removal(cluster.state, cluster.observed, (), "n2", 0.0))
    (restore_line,) = planned(cluster, restore.transaction)

    assert removal_line.endswith("restore it afterwards with 'swarmlet restore --volume web_data'")
    assert restore_line.endswith("is out of reach, and is given up")
    assert [snapshot.is_available for snapshot in view_of(cluster).snapshots] == [False]


def test_a_lost_node_is_reported_with_the_next_command() -> None:
    cluster = running()
    assert (view_of(cluster).state, view_of(cluster).problems, diagnosed(cluster)) == ("ready", [], [])

    lose(cluster)

    summary = "volume web_data is on n2, which is not up"
    assert view_of(cluster).state == "unavailable"
    assert diagnosed(cluster) == ["node-down: the other nodes cannot reach it", f"volume-unavailable: {summary}"]
    unavailable, unprotected = volume_problems(snapshot_of(cluster), ADMIN)
    remedy = "list its saved data with 'swarmlet restore --volume web_data'"
    assert unavailable == f"{summary}: bring n2 back, or {remedy}"
    assert unprotected.startswith("Nothing is backed up")


@pytest.mark.parametrize("is_in_sync", [True, False])
def test_a_volume_that_will_fail_over_by_itself_advises_no_command(is_in_sync: bool) -> None:
    cluster = deployed(stateful(volume_options={"web_data": VolumeOptions(replicas=2)}))
    replicas = {"replica_nodes": ("n3",), "synced_replicas": ("n3",) if is_in_sync else ()}
    assert cluster.commit(cluster.state.volumes["web_data"].build_update(**replicas))
    report(cluster, "n3", role="replica", synced_at=cluster.now)

    lose(cluster)

    problem = volume_problems(snapshot_of(cluster), ADMIN)[0]
    assert problem.endswith("wait until it has failed over to n3, which needs no command") is is_in_sync
    assert ("swarmlet volume promote" in problem) is not is_in_sync


def test_a_lost_volume_with_a_backup_gets_one_command_that_restores_it() -> None:
    cluster = running()
    backups = (a_backup(volume(cluster).id, 1),)
    assert cluster.commit(build_write(VolumeBackups(name="web_data", stack=WEB, created_at=0, backups=backups), None))

    service_problem = lose(cluster)

    command = "restore it with 'swarmlet restore --volume web_data --from latest --force'"
    assert service_problem.endswith(command) and volume_problems(snapshot_of(cluster), ADMIN)[0].endswith(command)


def test_missing_data_is_the_only_finding_for_a_task_that_cannot_start() -> None:
    cluster = running()
    report(cluster, role="missing")
    cluster.publish(cluster.running()[0], Phase.PENDING, message="volume web_data is missing", never_ready=True)

    assert diagnosed(cluster) == ["volume-missing: the data of volume web_data is missing on n2"]


def test_advice_on_a_full_disk_names_snapshots_only_if_there_are_any() -> None:
    cluster = running()
    report(cluster, free_bytes=1 << 20, capacity_bytes=1 << 30)
    assert "snapshots" not in volume_problems(snapshot_of(cluster), ADMIN)[0]

    snapshots = [{"name": "before", "created_at": 0, "epoch": 1}]
    report(cluster, free_bytes=1 << 20, capacity_bytes=1 << 30, snapshots=snapshots)

    assert "remove snapshots" in volume_problems(snapshot_of(cluster), ADMIN)[0]


def test_a_full_disk_and_an_operation_are_diagnosed() -> None:
    cluster = running()
    report(cluster, free_bytes=1 << 20, capacity_bytes=1 << 30)
    assert diagnosed(cluster) == ["disk-full: the disk of volume web_data on n2 has only 1 MiB of 1 GiB free"]

    begin_move(cluster)

    assert diagnosed(cluster)[0].startswith("volume-operation: the move of volume web_data is waiting for its tasks")


def test_status_shows_lag_a_failed_operation_and_the_last_loss() -> None:
    cluster = running()
    move = requests.build_move(snapshot_of(cluster).reconcile_input, "web_data")
    assert cluster.commit(move.transaction)
    assert cluster.commit(build_failure(cluster.state, move.operation, "on n1: the disk is full", cluster.now))
    loss = DataLoss(since=cluster.now - 20, until=cluster.now - 5, former_node=NodeId("n3"))
    changes = {"options": VolumeOptions(replicas=2), "replica_nodes": ("n1",), "last_loss": loss}
    assert cluster.commit(cluster.state.volumes["web_data"].build_update(**changes))
    report(cluster, "n1", role="replica", synced_at=cluster.now - 100)

    lag, failure, failover, _unprotected = volume_problems(snapshot_of(cluster), ADMIN)

    assert "has 1 of its 2 copies (n1 lags by 100 s, and max_lag is 60 s)" in lag
    assert failure == "the move of web_data failed: on n1: the disk is full"
    assert "failed over from n3 and lost up to 15 s of writes" in failover
    cluster.set_liveness("n2", Liveness.DEAD)
    cluster.settle()
    assert "'swarmlet volume promote web_data'" in volume_problems(snapshot_of(cluster), ADMIN)[0]


def test_a_volume_is_not_ready_while_its_node_was_never_heard_from() -> None:
    cluster = running()

    del cluster.nodes[NodeId("n2")]

    assert view_of(cluster).state == "unknown"


def test_an_export_s_dry_run_finds_a_point_in_time_by_its_name() -> None:
    cluster = running()
    report(cluster, points=(60,))

    assert _has_snapshot(view_of(cluster), "point-60")
    assert not _has_snapshot(view_of(cluster), "point-61")


@pytest.mark.parametrize("is_in_sync", [True, False])
def test_a_promotion_says_whether_confirmed_writes_are_safe(is_in_sync: bool) -> None:
    cluster = deployed(stateful(volume_options={"web_data": VolumeOptions(replicas=2)}))
    replicas = {"replica_nodes": ("n3",), "synced_replicas": ("n3",) if is_in_sync else ()}
    assert cluster.commit(cluster.state.volumes["web_data"].build_update(**replicas))
    report(cluster, "n3", role="replica", synced_at=cluster.now)
    lose(cluster)
    inputs = snapshot_of(cluster).reconcile_input

    (loss,) = list_failover_losses(inputs, requests.build_promote(inputs, "web_data", NodeId("n3")).operation)

    assert ("Every write that the ingress has acknowledged is safe. Other writes since" in loss.text) is is_in_sync
    assert loss.text.endswith("are lost.")


@pytest.mark.parametrize(
    ("copied_bytes", "progress"),
    [
        (1 << 20, "copying to btrfs on n2, 1 MiB of 1 GiB"),
        (1 << 30, "copied 1 GiB to btrfs on n2, now verifying it and writing it to disk"),
    ],
)
def test_a_conversion_says_what_it_does_after_the_last_byte(copied_bytes: int, progress: str) -> None:
    cluster = running()
    move = requests.build_move(snapshot_of(cluster).reconcile_input, "web_data").operation
    conversion = move.model_copy(update={"target": move.source})
    report(cluster, operation=conversion.id, copied_bytes=copied_bytes, total_bytes=1 << 30)

    assert operation_view(snapshot_of(cluster), conversion).progress == progress


def test_a_stalled_backup_names_its_repository() -> None:
    cluster = running()
    report(cluster, stall={"repository": "default", "since": cluster.now - 65})
    snapshot = snapshot_of(cluster)

    cause = "repository default has not responded for 60 s"
    assert volume_problems(snapshot, ADMIN)[0] == f"Backup {cause}. That holds up the backup of web. Check its server."
    backups = build_stack_view(snapshot, WEB, [])
    assert backups.progress == backups.problem == cause
    stack = stack_view(snapshot, WEB)
    assert (stack.state, stack.state_reason) == ("degraded", f"Its backup waits, since {cause}.")


def test_a_stalled_restore_names_its_repository_and_the_server_s_words() -> None:
    cluster = running()
    inputs = snapshot_of(cluster).reconcile_input
    restore = requests.build_restore(inputs, [volume(cluster)], RestoreSource(kind="backup"))
    assert cluster.commit(restore.transaction)
    stall = {"repository": "default", "since": cluster.now, "cause": "Access Denied\x1b[2J"}
    report(cluster, operation=restore.operation.id, stall=stall)
    snapshot = snapshot_of(cluster)

    progress = operation_view(snapshot, restore.operation).progress
    assert progress.startswith("waiting on n2, since repository default cannot be used (Access Denied")
    assert "\x1b" not in progress
    assert "That holds up the restore of web." in volume_problems(snapshot, ADMIN)[0]


@pytest.mark.parametrize(
    ("synced", "confirms_writes", "shown"),
    [(("n3",), True, "n3 (in sync)"), ((), True, "n3 (not in sync, 4 s)"), ((), False, "n3 (4 s)")],
)
def test_the_listing_says_whether_a_replica_is_in_sync(synced: tuple[str], confirms_writes: bool, shown: str) -> None:
    options = VolumeOptions(replicas=2, confirms_writes=confirms_writes)
    cluster = deployed(stateful(volume_options={"web_data": options}))
    assert cluster.commit(cluster.state.volumes["web_data"].build_update(replica_nodes=("n3",), synced_replicas=synced))
    report(cluster, "n3", role="replica", synced_at=cluster.now - 4)
    assert _format_replicas(view_of(cluster)) == shown

    cluster.set_liveness("n3", Liveness.DEAD)

    assert _format_replicas(view_of(cluster)) == "n3 (down)"
