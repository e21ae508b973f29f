"""A restore gets the data that it names or is refused, and saved data outlasts the history."""

import re

import pytest
from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.features.deployments.undo.restores import build_restore_start, plan_point_restore
from swarmlet.features.deployments.undo.timeline import RestorePoint, Selector, list_restore_points
from swarmlet.features.deployments.undo.traffic import Examination
from swarmlet.features.images.catalog.changes import build_manifest_record
from swarmlet.features.images.catalog.queries import images_in_use
from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.losses import list_retained_losses
from swarmlet.features.volumes.snapshots.lifetimes import CollectionFacts, select_expired
from swarmlet.features.volumes.views import volume_problems
from swarmlet.model.deployments import SAVED_DATA, DeploymentStatus, RestorePointKind, Risk, RiskKind
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.images import ImageManifest
from swarmlet.model.objects import TEMPLATES
from swarmlet.model.observed import Liveness
from swarmlet.model.releases.versions import FIRST_LEVEL
from swarmlet.model.service.ingress import HttpPolicy, HttpRoute, SharedMiddleware
from swarmlet.model.updates import ImageUpdate
from swarmlet.model.volumes import CopyReport, CopyRole, DataLoss, SnapshotInfo
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.lifecycle import ACTIVATED_KEPT_MAX
from tests.features.deployments.deployment_builders import STACK
from tests.features.deployments.test_restores import (
    DATA,
    DB,
    RestoringCluster,
    list_texts,
    mount,
    mounting,
    release,
    restore_from_saved_state,
    save_state,
)
from tests.features.volumes.test_views import ADMIN


@pytest.fixture
def cluster() -> RestoringCluster:
    cluster = RestoringCluster.of("n1")
    cluster.ship(*release("1"))
    return cluster


def remove_stack(cluster: RestoringCluster) -> None:
    assert cluster.commit(build_stack_removal(cluster.state, STACK))
    cluster.run(5)


def push_out_of_history(cluster: RestoringCluster, version: str) -> None:
    """Activate deployments that take no snapshot, until the history has none of the earlier ones."""
    for count in range(ACTIVATED_KEPT_MAX):
        cluster.activate(*release(version, priority=count + 1))
        cluster.await_outcome()


def list_points(cluster: RestoringCluster) -> list[RestorePoint]:
    return list_restore_points(cluster.inputs, STACK)


def list_records(cluster: RestoringCluster) -> list[str]:
    return list(cluster.state.tables[SAVED_DATA].objects)


def test_snapshot_after_a_removal_is_restored_with_the_code_of_the_removed_stack(cluster: RestoringCluster) -> None:
    cluster.back_up(DATA, DB)
    remove_stack(cluster)
    cluster.ship(*release("2"))

    plan = cluster.restore(Selector(before=1))

    assert plan.point.kind is RestorePointKind.SNAPSHOT and not plan.point.has_present_code
    assert (cluster.outcomes()[-1], cluster.images()) == (("healthy", 0), {"app:1", "postgres:17"})


def test_data_that_the_restore_of_a_removed_stack_has_replaced_comes_back(cluster: RestoringCluster) -> None:
    cluster.back_up(DATA, DB)
    saved = save_state(cluster)
    cluster.activate(*release("2"))
    cluster.await_outcome()
    remove_stack(cluster)
    restore_from_saved_state(cluster, saved)

    plan = cluster.restore(Selector(before=1))

    assert (plan.point.kind, cluster.images()) == (RestorePointKind.REPLACED, {"app:2", "postgres:17"})


@pytest.mark.parametrize("event", ["pruning", "removal", "removal and a new deploy"])
def test_permanent_id_brings_replaced_data_back_with_its_code(cluster: RestoringCluster, event: str) -> None:
    cluster.ship(*release("2"))
    cluster.restore(Selector(before=2))
    permanent_id = cluster.stored(3).value.saved_data_id
    if event == "pruning":
        push_out_of_history(cluster, "1")
    else:
        remove_stack(cluster)
    if event == "removal and a new deploy":
        for version in "789":
            cluster.ship(*release(version))

    # Its number stands for it until another deployment gets that number.
    is_same = cluster.choose(Selector(before=3)).permanent_id == permanent_id
    plan = cluster.restore(Selector(id=permanent_id))

    assert is_same == (event != "removal and a new deploy")
    assert {part.source for part in plan.point.volumes.values()} == {"before-epoch-2"}
    assert (cluster.statuses()[-1], cluster.images()) == ("healthy", {"app:2", "postgres:17"})


@pytest.mark.parametrize("has_earlier_record", [False, True])
def test_update_is_restored_by_its_number_months_after_it_has_left_the_history(
    cluster: RestoringCluster, has_earlier_record: bool
) -> None:
    cluster.activate(*release("2"), takes_snapshot=True)
    if has_earlier_record:
        cluster.await_outcome()
    updates = (ImageUpdate(service="app", old="app:1", new="app:2"),)
    assert cluster.commit(cluster.stored(2).build_update(updates=updates))
    cluster.await_outcome()
    for version in range(3, 4 + ACTIVATED_KEPT_MAX):
        cluster.ship(*release(str(version)))

    for name, snapshots in cluster.snapshots.items():
        volume = cluster.state.volumes[name].value
        infos = [info for _node, info in snapshots.values()]
        facts = CollectionFacts(cluster.state, volume, infos, cluster.now + 300 * 86_400, volume.options)
        for expired in select_expired(facts):
            del snapshots[expired]
    cluster.run(2)
    numbers = [point.before_deployment for point in list_points(cluster) if not point.unavailable]
    cluster.restore(Selector(before=2))

    assert numbers == [3 + ACTIVATED_KEPT_MAX, 2]
    assert (cluster.statuses()[-1], cluster.images()) == ("healthy", {"app:1", "postgres:17"})


def test_release_keeps_its_image_and_its_template_until_its_snapshot_is_gone(cluster: RestoringCluster) -> None:
    """A secret's value stays for as long as a stored template mounts it."""
    digest = "sha256:" + "1" * 64
    manifest = ImageManifest(repository="app", digest=digest, media_type="image", size_bytes=1, created_at=0)
    assert cluster.commit(build_manifest_record(cluster.state, manifest, ["1"]))
    for version in range(2, 4 + ACTIVATED_KEPT_MAX):
        cluster.ship(*release(str(version)))

    def find_remains() -> tuple[bool, bool]:
        cluster.run(5)
        images = {stored.value.image for stored in cluster.state.tables[TEMPLATES].objects.values()}
        return ("app", digest) in images_in_use(cluster.state), "app:1" in images

    assert find_remains() == (True, True)
    cluster.snapshots.clear()
    assert find_remains() == (False, False)


def test_records_go_with_the_snapshots_and_the_volumes(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    remove_stack(cluster)
    assert len(list_records(cluster)) == 2

    cluster.snapshots.clear()
    cluster.run(2)
    assert list_records(cluster) == ["web/removed"]

    for name in (DATA, DB):
        assert cluster.commit(requests.build_delete(cluster.inputs, name).transaction)
    cluster.run(2)
    assert list_records(cluster) == []


def test_record_stays_while_its_node_is_away(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    remove_stack(cluster)

    cluster.snapshots.clear()
    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.run(3)

    assert len(list_records(cluster)) == 2


def test_snapshot_without_a_record_is_listed_and_gets_the_present_code() -> None:
    cluster = RestoringCluster.of("n1")
    cluster.level = FIRST_LEVEL
    cluster.ship(*release("1"))
    backup = cluster.back_up(DATA, DB)
    cluster.ship(*release("2"))
    push_out_of_history(cluster, "2")
    snapshot, _backup = list_points(cluster)

    with pytest.raises(AdmissionError, match=f"code of that time is not known.*--from {snapshot.id}.*--from {backup}"):
        cluster.choose(cluster.just_now())
    plan = cluster.restore(Selector(id=snapshot.id))

    assert any("It gets the present code" in text for text in list_texts(plan))
    assert (cluster.epochs(), cluster.images()) == ({DATA: 2, DB: 2}, {"app:2", "postgres:17"})


@pytest.mark.parametrize(("names", "has_present_code"), [((DATA, DB), False), ((DATA,), True)])
def test_forgotten_snapshot_gets_the_code_of_its_time_if_it_is_whole(
    cluster: RestoringCluster, names: tuple[str, ...], has_present_code: bool
) -> None:
    info = SnapshotInfo(name="before-deployment-2-9", created_at=cluster.now, epoch=1)
    for name in names:
        cluster.snapshots[name][info.name] = NodeId("n1"), info
    cluster.run(1)

    (point,) = list_points(cluster)

    assert (point.id, point.has_present_code) == (info.name, has_present_code)


def test_deployment_without_a_snapshot_is_refused_with_the_command_for_older_data(cluster: RestoringCluster) -> None:
    backup = cluster.back_up(DATA, DB)
    cluster.activate(*release("2"))
    cluster.await_outcome()

    with pytest.raises(AdmissionError, match="has taken no snapshot") as refusal:
        cluster.choose(Selector(before=2))

    (id_,) = re.findall(r"'swarmlet restore web --from (\S+)'", str(refusal.value))
    assert cluster.choose(Selector(id=id_)).id == backup


@pytest.mark.parametrize("selector", [Selector(before=2), Selector(at=2e9)], ids=["before", "at"])
def test_snapshot_on_a_node_that_is_away_is_not_replaced_by_older_data(selector: Selector) -> None:
    cluster = RestoringCluster.of("n1")
    cluster.ship(*release("1"))
    backup = cluster.back_up(DATA, DB)
    cluster.ship(*release("2"))
    # The volumes have moved from n2, and their snapshots have stayed there.
    cluster.add_node("n2")
    cluster.run(2)
    reports = {}
    for name in (DATA, DB):
        snapshots = tuple(info for _node, info in cluster.snapshots.pop(name).values())
        reports[cluster.state.volumes[name].value.id] = CopyReport(role=CopyRole.STALE, snapshots=snapshots)
    cluster.report_volumes()
    cluster.nodes[NodeId("n2")] = replace(cluster.nodes[NodeId("n2")], volumes=reports)
    assert cluster.choose(selector).id == "before-2"

    cluster.set_liveness("n2", Liveness.DEAD)

    with pytest.raises(AdmissionError, match=f"is on n2, which is not up.*--from {backup}"):
        cluster.choose(selector)
    assert cluster.choose(Selector(at=2e9, force=True)).id == backup


def test_image_that_was_rebuilt_under_its_name_needs_force() -> None:
    cluster = RestoringCluster.of("n1")
    for build in ("aaaa", "bbbb"):
        template = mounting("app:latest", mount(DATA)).template.model_copy(update={"working_dir": f"/{build}"})
        cluster.image_id = build
        cluster.ship(mounting("app:latest").model_copy(update={"template": template}))
    plan = cluster.plan(Selector(before=2))

    with pytest.raises(AdmissionError, match=r"app:latest was replaced under the same name.*force the request"):
        build_restore_start(cluster.inputs, plan)
    assert cluster.commit(build_restore_start(cluster.inputs, plan, force=True))


def test_unlogged_tables_are_named(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    examinations = {ServiceId("web.postgres"): Examination(volatile=["the unlogged table shop.carts"])}

    plan = plan_point_restore(cluster.inputs, cluster.choose(Selector(before=2)), "ada", "", None, examinations)

    assert "postgres recovers as after a power cut, and LOSES the unlogged table shop.carts." in list_texts(plan)


def test_restore_to_before_a_default_middleware_needs_force(cluster: RestoringCluster) -> None:
    routed = {"ingress": (HttpRoute(host="wiki.example.org", port=80, policy=HttpPolicy()),)}
    office = SharedMiddleware(is_default=True, allow_from=("192.0.2.0/24",))
    cluster.ship(*release("2", **routed))
    cluster.ship(*release("3", **routed, middlewares={"office": office}))

    examinations = {ServiceId("web.postgres"): Examination()}
    plan = plan_point_restore(cluster.inputs, cluster.choose(Selector(before=3)), "ada", "", None, examinations)

    assert [loss.subject for loss in plan.losses if loss.is_only_copy] == ["the default middleware office"]


def test_restore_to_just_before_a_new_password_needs_force(cluster: RestoringCluster) -> None:
    """The password is changed in the database first, so the snapshot has the new one and the code the old one."""
    cluster.ship(*release("2"))
    risk = Risk(kind=RiskKind.CHANGES_PASSWORD, subject="postgres", text="")
    assert cluster.commit(cluster.stored(2).build_update(risks=(risk,)))

    with pytest.raises(AdmissionError, match=r"may already have the password of deployment 2.*force the request"):
        build_restore_start(cluster.inputs, cluster.plan(Selector(before=2)))


@pytest.mark.parametrize(
    ("count", "examination", "needs_force"),
    [
        (0, None, False),
        (1, Examination(), True),
        (None, Examination(), False),
        (None, Examination(volatile=["the unlogged table shop.carts"]), True),
        (None, None, True),
    ],
)
def test_restore_that_may_empty_unlogged_tables_needs_force(
    cluster: RestoringCluster, count: int | None, examination: Examination | None, needs_force: bool
) -> None:
    cluster.ship(*release("2"))
    point = cluster.choose(Selector(before=2))
    point.volumes[DB] = point.volumes[DB]._replace(unlogged_table_count=count)
    examinations = {ServiceId("web.postgres"): examination} if examination else {}

    plan = plan_point_restore(cluster.inputs, point, "ada", "", None, examinations)

    assert any(loss.is_only_copy for loss in plan.losses) == needs_force
    assert ("unlogged" in " ".join(list_texts(plan))) == (count != 0)


def test_diverged_data_is_listed_and_reported_until_it_is_restored(cluster: RestoringCluster) -> None:
    backup = cluster.back_up(DATA, DB)
    written_at = cluster.now
    for name, age_s in ((DATA, 100), (DB, 0)):
        info = SnapshotInfo(name="diverged-epoch-1", created_at=written_at - age_s, epoch=1, set_id="restore")
        cluster.snapshots[name][info.name] = NodeId("n1"), info
    cluster.run(2)

    def list_reminders() -> list[str]:
        snapshot = ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now)
        return [line for line in volume_problems(snapshot, ADMIN) if "diverged" in line]

    point = list_restore_points(cluster.inputs, STACK)[0]
    assert (point.kind, point.taken_at, set(point.volumes)) == ("diverged", written_at, {DATA, DB})
    assert cluster.choose(cluster.just_now()).id == backup
    assert f"'swarmlet restore --volume {DATA} --from diverged-epoch-1'" in list_reminders()[0]

    cluster.restore(Selector(id=point.id))

    assert (cluster.epochs(), list_reminders()) == ({DATA: 2, DB: 2}, [])


@pytest.mark.parametrize(("earlier_s", "expected"), [(0.2, [{DATA, DB}]), (600, [{DATA}, {DB}])])
def test_diverged_data_of_one_outage_is_one_point(cluster: RestoringCluster, earlier_s, expected) -> None:
    for name, until in ((DB, cluster.now - earlier_s), (DATA, cluster.now)):
        stored = cluster.state.volumes[name]
        loss = DataLoss(since=until - 14, until=until, former_node=NodeId("n1"))
        cluster.commit(stored.build_update(last_loss=loss))
        info = SnapshotInfo(name="diverged-epoch-0", created_at=until - 14, epoch=stored.value.epoch - 1, set_id=name)
        cluster.snapshots[name][info.name] = NodeId("n1"), info
    cluster.run(2)

    points = list_restore_points(cluster.inputs, STACK)

    assert [set(point.volumes) for point in points if point.kind == "diverged"] == expected


@pytest.mark.parametrize("has_failed", [False, True])
def test_deploy_snapshots_hold_a_node_only_while_a_failed_release_needs_them(
    cluster: RestoringCluster, has_failed: bool
) -> None:
    cluster.ship(*release("2"))
    if has_failed:
        stored = cluster.state.current_deployment(STACK)
        assert stored is not None and cluster.commit(stored.build_update(status=DeploymentStatus.FAILED))

    losses = list(list_retained_losses(cluster.inputs, NodeId("n1")))

    assert [loss.is_only_copy for loss in losses] == [has_failed] * 2
    assert ("can no longer be undone with 'swarmlet restore --before'" in losses[0].text) != has_failed
