"""Choosing a restore point, restoring it with its deployment, and repeating that, with simulated nodes."""

from dataclasses import dataclass, field

import pytest
from msgspec.structs import replace

from swarmlet.features.backup_records.records import records_of
from swarmlet.features.deployments.undo.restores import (
    ImportedStack,
    RestoreIntent,
    RestorePlan,
    build_restore_start,
    describe_kept_data,
    plan_point_restore,
    resolve_restore,
)
from swarmlet.features.deployments.undo.rollback_requests import find_repeated_rollback
from swarmlet.features.deployments.undo.timeline import RestorePoint, SavedHistory, Selector, list_restore_points
from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.core.progress import Decisions, advance_operations
from swarmlet.model.backups import Backup, BackupMethod, BackupRepository, Manifest, VolumeBackups
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId, VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Liveness, Phase
from swarmlet.model.secrets import Ciphertext, DataKeyId
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.spec import DependencyCondition, Mount, ServiceSpec, TaskTemplate
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import CopyReport, CopyRole, OperationKind, OperationStep, SnapshotInfo, VolumeOptions
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from swarmlet.workloads.controllers.stacks.lifecycle import ACTIVATED_KEPT_MAX
from tests.features.deployments.deployment_builders import STACK, Releases, service
from tests.workloads.controllers.volume_builders import PATH, VOLUME

DATA, DB, EXTRA = "web_data", "web_db", "web_extra"


@dataclass
class RestoringCluster(Releases):
    """A cluster whose nodes complete each step of a volume operation at once, and keep what they have saved."""

    snapshots: dict[str, dict[str, tuple[NodeId, SnapshotInfo]]] = field(default_factory=dict)
    """By volume and name, each with its node."""
    points: dict[str, list[int]] = field(default_factory=dict)
    failing_volume: str = ""
    image_id: str = ""
    """The id of every image that a task starts from now."""

    def publish(self, task: Task, phase: Phase, *arguments: object, **more: object) -> None:  # type: ignore[override]
        super().publish(task, phase, *arguments, image_id=self.image_id, **more)  # type: ignore[arg-type]

    def run(self, rounds: int = 10) -> None:
        for _ in range(rounds):
            super().run(1)
            self.report_volumes()
            decisions = Decisions()
            advance_operations(self.inputs, decisions)
            assert all(map(self.commit, decisions.transactions))

    def ship(self, *services: ServiceSpec) -> None:
        self.activate(*services, takes_snapshot=True)
        self.await_outcome()

    def await_outcome(self, rounds_max: int = 90) -> None:
        """Run until the latest deployment has ended and a moment has passed, or for as many rounds."""
        for _ in range(rounds_max):
            has_ended = self.history()[-1].ended_at
            self.run(1)
            if has_ended:
                return

    def take_point(self, *names: str) -> int:
        """Take a point in time of these volumes, by default of all, and let some time pass."""
        at = int(self.now)
        for name in names or self.state.volumes:
            self.points.setdefault(name, []).append(at)
        self.run(2)
        return at

    def back_up(self, *names: str, **fields: object) -> str:
        """Record a set of backups of these volumes, and return its id."""
        set_id = f"{int(self.now):08x}"[-8:]
        if not self.state.tables["backup-repositories/"].objects:
            access = Ciphertext(by=DataKeyId("key"), text="")
            assert self.commit(build_write(BackupRepository(name="default", url="s3:host/bucket", access=access), None))
        for index, name in enumerate(names):
            backup = Backup(
                id=f"{index}{set_id[1:]}",
                set_id=set_id,
                set_size=len(names),
                created_at=self.now,
                method=BackupMethod.FILES,
                manifest=Manifest(digest="", file_count=1, size_bytes=1),
                volume_id=self.state.volumes[name].value.id,
                repository="default",
                copies={NO_NODE: "0" * 8},
            ).model_copy(update=fields)
            stored = records_of(self.state).get(name)
            earlier = stored.value.backups if stored else ()
            record = VolumeBackups(name=name, stack=STACK, created_at=0, backups=(*earlier, backup))
            assert self.commit(build_write(record, stored))
        self.run(2)
        return set_id

    def resolve(self, selector: Selector, *, again: bool = False) -> RestorePoint | Deployment:
        return resolve_restore(self.inputs, RestoreIntent(STACK, selector, again=again))

    def choose(self, selector: Selector, *, again: bool = False) -> RestorePoint:
        point = self.resolve(selector, again=again)
        assert isinstance(point, RestorePoint), "it is taken for a repeat"
        return point

    def plan(self, selector: Selector) -> RestorePlan:
        return plan_point_restore(self.inputs, self.choose(selector), "ada", selector.words)

    def restore(self, selector: Selector, rounds: int = 90, *, force: bool = False) -> RestorePlan:
        plan = self.plan(selector)
        assert self.commit(build_restore_start(self.inputs, plan, force=force))
        self.await_outcome(rounds)
        return plan

    def just_now(self) -> Selector:
        return Selector(at=self.now, at_words="now")

    def epochs(self) -> dict[str, int]:
        return {name: stored.value.epoch for name, stored in self.state.volumes.items() if not stored.value.path}

    def report_volumes(self) -> None:
        for node, seen in self.nodes.items():
            reports = {stored.value.id: self._report(node, name) for name, stored in self.state.volumes.items()}
            self.nodes[node] = replace(seen, volumes={id_: report for id_, report in reports.items() if report})

    def _report(self, node: NodeId, name: str) -> CopyReport | None:
        volume = self.state.volumes[name].value
        operation = self.state.operation_of(volume)
        if node not in (volume.node, operation and operation.target):
            return None
        snapshots = self.snapshots.setdefault(name, {})
        fields: dict[str, object] = {}
        if operation is not None:
            fields = {"operation": operation.id, "completed_step": operation.step}
            if operation.kind is OperationKind.RESTORE and name == self.failing_volume:
                fields = {"operation": operation.id, "error": "the disk is full"}
            is_replacing = operation.step is OperationStep.STOPPING and node == operation.source
            if is_replacing or operation.step is OperationStep.CAPTURING:
                snapshot = operation.snapshot or f"before-epoch-{volume.epoch + 1}"
                snapshots.setdefault(snapshot, (node, SnapshotInfo(name=snapshot, created_at=self.now, epoch=1)))
        own_snapshots = tuple(info for holder, info in snapshots.values() if holder == node)
        points = tuple(self.points.get(name, ()))
        report = CopyReport(role=CopyRole.PRIMARY, epoch=volume.epoch, snapshots=own_snapshots, points=points)
        return report.model_copy(update=fields)


def mount(name: str) -> Mount:
    return VOLUME.model_copy(update={"source": name, "target": f"/{name}"})


def mounting(image: str, *mounts: Mount, **fields: object) -> ServiceSpec:
    return service(image, template=TaskTemplate(image=image, mounts=mounts), **fields)


def release(version: str, *more_mounts: Mount, migration: str = "", **fields: object) -> list[ServiceSpec]:
    app = mounting(f"app:{version}", mount(DATA), *more_mounts, after="migrate", **fields)
    return [service(f"migrate:{migration or version}"), app, mounting("postgres:17", mount(DB))]


@pytest.fixture
def cluster() -> RestoringCluster:
    cluster = RestoringCluster.of("n1")
    cluster.restarts_of_bad = 3
    cluster.ship(*release("1"))
    return cluster


def list_texts(plan: RestorePlan) -> list[str]:
    return [loss.text for loss in plan.losses]


def count_migrations(cluster: RestoringCluster) -> int:
    return sum(stored.value.template.image.startswith("migrate") for stored in cluster.state.tasks.values())


# Choosing


def test_timeline_has_every_kind_of_restore_point_with_its_deployment(cluster: RestoringCluster) -> None:
    cluster.take_point()
    cluster.ship(*release("2"))
    cluster.back_up(DATA, DB)
    cluster.restore(Selector(before=2))

    points = list_restore_points(cluster.inputs, STACK)

    assert [(point.kind, point.deployment and point.deployment.number, point.unavailable) for point in points] == [
        ("replaced", 2, ""),
        ("backup", 2, ""),
        ("snapshot", 1, ""),
        ("point", 1, ""),
    ]


def test_time_selects_the_newest_earlier_data_of_any_kind(cluster: RestoringCluster) -> None:
    point = cluster.take_point()
    backup = cluster.back_up(DATA, DB)
    between = cluster.now - 1
    cluster.ship(*release("2"))

    chosen = [cluster.choose(Selector(at=at)).id for at in (point, between, cluster.now)]

    assert chosen == [f"point-{point}", backup, "before-2"]
    with pytest.raises(AdmissionError, match="Its oldest is from"):
        cluster.choose(Selector(at=point - 1))


def test_time_that_is_shown_for_data_selects_it(cluster: RestoringCluster) -> None:
    earlier = cluster.back_up(DATA, DB)
    second = float(int(cluster.now))
    shown = cluster.back_up(DATA, DB, created_at=second + 0.7)

    assert cluster.choose(Selector(at=second)).id == shown
    assert cluster.choose(Selector(at=second + 0.5)).id == earlier


def test_data_from_the_middle_of_a_rollout_is_used_only_by_its_id(cluster: RestoringCluster) -> None:
    cluster.slow_images.add("migrate:2")
    cluster.activate(*release("2"), takes_snapshot=True)
    cluster.run()
    half_migrated = cluster.take_point()
    cluster.slow_images.clear()
    cluster.run_until(2, DeploymentStatus.HEALTHY)

    assert cluster.choose(cluster.just_now()).id == "before-2"
    plan = cluster.plan(Selector(id=f"point-{half_migrated}"))
    assert "may be half migrated" in " ".join(list_texts(plan)) and plan.deployment.completed == ()


def test_dependency_that_was_shut_down_runs_again_after_a_restore(cluster: RestoringCluster) -> None:
    migration, app, database = release("2")
    depends_on = {**app.depends_on, "postgres": DependencyCondition.STARTED}
    cluster.ship(migration, app.model_copy(update={"depends_on": depends_on}), database)
    for stored in list(cluster.state.tasks_of(ServiceId("web.postgres"))):
        assert cluster.commit(stored.build_update(final_exit_code=0))
    point = cluster.take_point()

    plan = cluster.plan(Selector(id=f"point-{point}"))

    assert plan.deployment.completed == ("migrate",)


def test_part_of_a_set_is_never_chosen(cluster: RestoringCluster) -> None:
    whole = cluster.back_up(DATA, DB)
    cluster.back_up(DATA, set_size=2)
    cluster.take_point(DB)
    cluster.ship(*release("2"))
    cluster.snapshots[DB].clear()
    cluster.run(1)

    assert cluster.choose(cluster.just_now()).id == whole
    with pytest.raises(AdmissionError, match=f"snapshot of web_db.*'swarmlet restore web --from {whole}'"):
        cluster.choose(Selector(before=2))
    with pytest.raises(AdmissionError, match="No available node has the snapshot of web_db"):
        cluster.choose(Selector(id="before-2"))


def test_volume_that_has_passed_to_another_stack_is_not_restored(cluster: RestoringCluster) -> None:
    cluster.back_up(DATA, DB)
    cluster.ship(*release("2"))

    assert cluster.commit(cluster.state.volumes[DB].build_update(stack="bank"))

    reasons = [point.unavailable for point in list_restore_points(cluster.inputs, STACK)]
    assert reasons == ["The volume web_db now belongs to another stack."] * 2


def test_point_needs_only_the_volumes_of_its_own_time(cluster: RestoringCluster) -> None:
    point = cluster.take_point()
    cluster.ship(*release("2", mount(EXTRA)))
    cluster.take_point(DATA, DB)

    points = [point for point in list_restore_points(cluster.inputs, STACK) if point.kind == "point"]

    assert [(point.taken_at, list(point.volumes)) for point in points] == [(point, [DATA, DB])]


def test_point_is_incomplete_once_one_of_its_volumes_was_created_anew(cluster: RestoringCluster) -> None:
    whole = cluster.back_up(DATA, DB)
    cluster.take_point(DATA)

    assert cluster.commit(cluster.state.volumes[DB].build_update(id=VolumeId("new"), created_at=cluster.now))
    cluster.run(1)

    assert cluster.choose(cluster.just_now()).id == whole


def test_backup_from_another_cluster_does_not_get_the_code_that_ran_here(cluster: RestoringCluster) -> None:
    cluster.back_up(DATA, DB, volume_id=VolumeId("foreign"))

    assert cluster.choose(cluster.just_now()).deployment is None


def test_later_time_does_not_bring_back_what_a_restore_has_replaced(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    damaged = cluster.back_up(DATA, DB)
    before_restore = cluster.now
    cluster.restore(Selector(before=2))

    assert cluster.choose(cluster.just_now(), again=True).id == "before-2"
    assert cluster.choose(Selector(at=before_restore)).id == damaged


# Restoring


@pytest.mark.parametrize("migration", ["1", "2"], ids=["the same migration", "a new one"])
@pytest.mark.parametrize("kind", ["snapshot", "point", "backup"])
def test_restore_runs_the_code_of_that_time_without_its_migration(
    cluster: RestoringCluster, kind: str, migration: str
) -> None:
    ids = {"point": f"point-{cluster.take_point()}", "backup": cluster.back_up(DATA, DB), "snapshot": "before-2"}
    cluster.ship(*release("2", migration=migration), service("worker:2"))
    known_tasks = set(cluster.state.tasks)

    cluster.restore(Selector(id=ids[kind]))

    assert (cluster.outcomes()[-1], cluster.epochs()) == (("healthy", 1), {DATA: 2, DB: 2})
    new_images = {stored.value.template.image for id_, stored in cluster.state.tasks.items() if id_ not in known_tasks}
    assert cluster.images() == new_images == {"app:1", "postgres:17"}


@pytest.mark.parametrize("job", [None, JobPolicy()], ids=["an init service", "a job"])
def test_unchanged_migration_runs_again_on_data_that_may_lack_it(job: JobPolicy | None) -> None:
    cluster = RestoringCluster.of("n1")
    migration, *others = release("1")
    cluster.ship(migration.model_copy(update={"job": job}), *others)
    plan = cluster.plan(Selector(id=f"point-{cluster.take_point()}"))
    # As for a snapshot of unknown code, or for the data of another stack.
    plan = plan._replace(deployment=plan.deployment.model_copy(update={"completed": ()}))

    def list_runs() -> set[tuple[str, int]]:
        tasks = cluster.state.tasks_of(ServiceId(f"{STACK}.migrate"))
        return {(stored.value.id, stored.value.resumptions) for stored in tasks}

    earlier_runs = list_runs()
    assert cluster.commit(build_restore_start(cluster.inputs, plan))
    cluster.await_outcome()

    assert cluster.outcomes()[-1] == ("healthy", 1)
    assert len(list_runs() - earlier_runs) == 1


def test_replaced_data_can_be_restored_with_its_own_code(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    cluster.restore(Selector(before=2))

    plan = cluster.restore(Selector(before=3))

    assert cluster.images() == {"app:2", "postgres:17"}
    assert plan.notes == ["This returns to deployment 2, which was undone."]


def test_failure_of_one_volume_changes_nothing_and_can_be_repeated(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    cluster.failing_volume = DB
    cluster.restore(Selector(before=2))
    assert (cluster.statuses()[-1], cluster.epochs()) == ("failed", {DATA: 1, DB: 1})
    assert cluster.images() == {"app:2", "postgres:17"}

    cluster.failing_volume = ""
    cluster.restore(Selector(before=2))

    assert (cluster.statuses()[-1], cluster.epochs()) == ("healthy", {DATA: 2, DB: 2})


def test_restore_can_be_cancelled_only_until_its_data_is_replaced(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    cluster.restore(Selector(before=2), rounds=0)
    cluster.cancel(3)
    cluster.run()
    assert (cluster.statuses()[-1], cluster.epochs()) == ("cancelled", {DATA: 1, DB: 1})
    assert not any(stored.value.operation for stored in cluster.state.volumes.values())

    cluster.restore(Selector(before=2), rounds=0)
    cluster.run_until(4, DeploymentStatus.STOPPING)

    with pytest.raises(AdmissionError, match="cannot be cancelled"):
        cluster.cancel(4)


@pytest.mark.parametrize("is_empty", [False, True], ids=["cache", "empty volume"])
def test_backup_is_restored_on_another_node_without_a_cache_or_empty_volume(
    cluster: RestoringCluster, is_empty: bool
) -> None:
    options = {EXTRA: VolumeOptions(is_left_out_of_backups=not is_empty)}
    cluster.ship(*release("2", mount(EXTRA), volume_options=options))
    cluster.back_up(DATA, DB)
    cluster.add_node("n2")
    cluster.set_liveness("n1", Liveness.DEAD)
    assert cluster.commit(cluster.state.volumes[EXTRA].build_update(is_empty=is_empty))
    cluster.run(30)
    if is_empty:
        # Until the node is removed, it may return with writes that came after the measurement.
        assert not cluster.plan(cluster.just_now()).emptied
        assert cluster.commit(cluster.state.nodes[NodeId("n1")].build_delete())

    plan = cluster.restore(cluster.just_now(), force=not is_empty)

    assert {stored.value.node for stored in cluster.state.volumes.values()} == {"n2"}
    assert cluster.outcomes()[-1] == ("healthy", 2)
    assert "These volumes were not saved, and start EMPTY: web_extra." in list_texts(plan)
    assert any("goes on without its data on n1" in text for text in list_texts(plan))


@pytest.mark.parametrize("liveness", [Liveness.DEAD, Liveness.LEFT])
def test_node_that_drops_out_after_the_plan_keeps_its_data(cluster: RestoringCluster, liveness: Liveness) -> None:
    cluster.back_up(DATA, DB)
    cluster.add_node("n2")
    point = cluster.choose(cluster.just_now())
    cluster.set_liveness("n1", liveness)
    cluster.run(30)
    plan = plan_point_restore(cluster.inputs, point, "ada", "at now")

    with pytest.raises(AdmissionError, match=r"n1 is not responding.* remove n1 or force the request"):
        build_restore_start(cluster.inputs, plan)


def restore_from_saved_state(cluster: RestoringCluster, saved: SavedHistory) -> None:
    selector = cluster.just_now()
    point = resolve_restore(cluster.inputs, RestoreIntent(STACK, selector), saved)
    assert isinstance(point, RestorePoint) and point.is_from_repository and point.deployment
    imported = ImportedStack(point.deployment.services, saved.state.volumes)
    plan = plan_point_restore(cluster.inputs, point, "ada", selector.words, imported)
    assert cluster.commit(build_restore_start(cluster.inputs, plan))
    cluster.await_outcome()


def save_state(cluster: RestoringCluster) -> SavedHistory:
    return SavedHistory(
        cluster.state.copy(), cluster.now, [stored.value for stored in records_of(cluster.state).values()]
    )


@pytest.mark.parametrize("removed_volumes", [(), (DB,), (DATA, DB)])
def test_removed_stack_is_restored_from_a_saved_state(
    cluster: RestoringCluster, removed_volumes: tuple[str, ...]
) -> None:
    cluster.back_up(DATA, DB)
    saved = save_state(cluster)
    assert cluster.commit(build_stack_removal(cluster.state, STACK))
    cluster.run(5)
    for name in removed_volumes:
        assert cluster.commit(requests.build_delete(cluster.inputs, name).transaction)
    known_migrations = count_migrations(cluster)

    restore_from_saved_state(cluster, saved)

    assert (cluster.outcomes(), cluster.images()) == ([("healthy", 0)], {"app:1", "postgres:17"})
    assert cluster.epochs() == {name: 1 if name in removed_volumes else 2 for name in (DATA, DB)}
    assert count_migrations(cluster) <= known_migrations
    assert cluster.resolve(cluster.just_now()) == cluster.stored(1).value


def test_deployment_that_has_left_the_history_comes_from_a_saved_state(cluster: RestoringCluster) -> None:
    cluster.back_up(DATA, DB)
    saved = save_state(cluster)
    for version in range(2, ACTIVATED_KEPT_MAX + 3):
        cluster.ship(*release(str(version)))
        cluster.snapshots.clear()
    cluster.report_volumes()
    with pytest.raises(AdmissionError, match="No saved cluster state has the deployment"):
        cluster.plan(cluster.just_now())

    restore_from_saved_state(cluster, saved)

    assert (cluster.outcomes()[-1], cluster.images()) == (("healthy", 0), {"app:1", "postgres:17"})
    assert find_repeated_rollback(cluster.state, STACK) == cluster.history()[-1]


def test_earlier_saved_state_does_not_offer_the_backups_that_a_later_one_has_ruled_out(
    cluster: RestoringCluster,
) -> None:
    good = cluster.back_up(DATA, DB)
    earlier = save_state(cluster)
    cluster.slow_images.add("migrate:2")
    cluster.ship(*release("2"))
    cluster.back_up(DATA, DB)
    records = save_state(cluster).records
    cluster.snapshots.clear()
    cluster.report_volumes()
    assert cluster.commit(build_stack_removal(cluster.state, STACK))

    saved = earlier._replace(records=records, valid_until=earlier.saved_at)
    point = resolve_restore(cluster.inputs, RestoreIntent(STACK, cluster.just_now()), saved)

    assert isinstance(point, RestorePoint) and point.id == good


# Losses


def test_dry_run_names_everything_that_is_lost(cluster: RestoringCluster) -> None:
    options = {"web_cache": VolumeOptions(has_snapshots=False)}
    redis = mounting("redis:7", mount("web_keys"))
    cluster.ship(*release("2", PATH, mount("web_cache"), volume_options=options), redis)
    point = cluster.take_point()
    cluster.ship(*release("3", mount(EXTRA)), redis, service("worker:3"))
    cluster.now = point + 600

    first, *others = list_texts(cluster.plan(Selector(id=f"point-{point}")))

    assert first.startswith("Everything written since ") and first.endswith("That is 10 min of writes.")
    assert others == [
        "postgres recovers as after a power cut, which EMPTIES any unlogged tables.",
        "redis gets only the keys that it had saved to disk by then.",
        "The saved data of web_db could not be examined for unlogged tables. PostgreSQL EMPTIES such tables when it "
        "starts on that data.",
        "This data is NOT restored, and may not fit the restored data: web_cache, /srv/data.",
        "These images are not pinned to a digest, so they may be NEWER than the data: postgres:17, redis:7.",
        "These services are removed: worker.",
        "The newer volume web_extra is detached and keeps its present data. A deploy that mounts it again finds that "
        "data, unless you run 'swarmlet volume rm web_extra' first.",
    ]


@pytest.mark.parametrize(("version", "is_named"), [("latest", True), (f"latest@sha256:{'a' * 64}", False)])
def test_image_that_may_have_moved_is_named(cluster: RestoringCluster, version: str, is_named: bool) -> None:
    cluster.ship(*release(version, migration="2"))
    cluster.ship(*release(version, migration="3"))

    losses = " ".join(list_texts(cluster.plan(Selector(before=3))))

    assert ("app:latest" in losses) == is_named


def test_replaced_data_is_promised_only_if_it_can_be_restored(cluster: RestoringCluster) -> None:
    cluster.back_up(DATA, DB)
    assert "will list it" in describe_kept_data(cluster.inputs, cluster.plan(cluster.just_now()))

    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.run()

    assert describe_kept_data(cluster.inputs, cluster.plan(cluster.just_now())) == ""


def test_suspect_dump_is_named_and_keeps_unlogged_tables(cluster: RestoringCluster) -> None:
    cluster.back_up(DB, method=BackupMethod.POSTGRES, warning="it is much smaller than the last one")

    losses = " ".join(list_texts(cluster.plan(cluster.just_now())))

    assert "of web_db is suspect: it is much smaller" in losses and "unlogged" not in losses


def test_renamed_volume_is_restored_under_its_old_name(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2")[:2], mounting("postgres:17", mount(EXTRA)))

    plan = cluster.restore(Selector(before=2))

    assert cluster.epochs() == {DATA: 2, DB: 2, EXTRA: 1}
    assert plan.losses[-1].text.startswith("The newer volume web_extra is detached")


# Repeating


@pytest.mark.parametrize("rounds", [0, 90], ids=["in progress", "done"])
def test_same_point_or_same_words_are_a_repeat(cluster: RestoringCluster, rounds: int) -> None:
    cluster.ship(*release("2"))
    cluster.restore(Selector(at=cluster.now, at_words="10 minutes ago"), rounds)
    same_words = Selector(at=cluster.now + 600, at_words="10  Minutes ago")

    for selector in (same_words, Selector(before=2), Selector(id="before-2")):
        assert cluster.resolve(selector) == cluster.stored(3).value
    assert isinstance(cluster.resolve(Selector(before=2), again=True), Deployment) == (rounds == 0)
    assert find_repeated_rollback(cluster.state, STACK) == cluster.stored(3).value


def test_same_words_with_again_do_not_select_the_damage(cluster: RestoringCluster) -> None:
    good = cluster.back_up(DATA, DB)
    before_damage = cluster.now - 1
    cluster.back_up(DATA, DB)
    after_damage = cluster.now
    cluster.restore(Selector(at=before_damage, at_words="10 minutes ago"))
    recent = cluster.back_up(DATA, DB)

    assert cluster.choose(Selector(at=after_damage, at_words="10 minutes ago"), again=True).id == good
    assert cluster.choose(Selector(at=cluster.now, at_words="10 minutes ago"), again=True).id == recent


def test_concurrent_second_request_conflicts_and_then_joins_the_first(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    first, second = (build_restore_start(cluster.inputs, cluster.plan(Selector(before=2))) for _ in range(2))

    assert cluster.commit(first) and not cluster.commit(second)

    assert cluster.resolve(Selector(before=2)) == cluster.stored(3).value


def test_restore_is_needed_again_after_its_data_is_lost(cluster: RestoringCluster) -> None:
    backup = cluster.back_up(DATA, DB)
    cluster.restore(cluster.just_now())

    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.run(30)

    assert cluster.choose(cluster.just_now()).id == backup


def test_restore_is_needed_again_after_one_volume_was_replaced(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    cluster.restore(Selector(before=2))

    assert cluster.commit(requests.build_snapshot_restore(cluster.inputs, DB, "before-epoch-2").transaction)
    cluster.run()

    assert cluster.choose(Selector(before=2)).id == "before-2"


def test_restore_whose_services_fail_stays_and_is_repeated_with_the_same_data(cluster: RestoringCluster) -> None:
    cluster.ship(*release("2"))
    cluster.bad_images.add("app:1")

    cluster.restore(cluster.just_now())
    cluster.take_point()

    assert cluster.statuses() == ["healthy", "healthy", "failed"] and "app:2" not in cluster.images()
    assert cluster.choose(cluster.just_now()).id == "before-2"


def test_restore_of_one_volume_is_a_repeat_until_again(cluster: RestoringCluster) -> None:
    point = f"point-{cluster.take_point()}"
    started = requests.build_snapshot_restore(cluster.inputs, DB, point)
    assert cluster.commit(started.transaction)

    def find_repeat(*, again: bool = False, taken_at: float = 0.0) -> str:
        repeat = requests.find_repeated_restore(cluster.inputs, DB, point, again=again, taken_at=taken_at)
        return repeat.id if repeat else ""

    assert find_repeat(again=True) == started.operation.id
    cluster.run()
    assert (find_repeat(), find_repeat(again=True), find_repeat(taken_at=cluster.now)) == (started.operation.id, "", "")
