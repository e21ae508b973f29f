"""The snapshot before a deployment, its risk, and the return to it after a failure, with simulated nodes."""

from dataclasses import dataclass, field

import pytest

from swarmlet.features.deployments.core.progress import advance_deployments
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.risks import SNAPSHOT_S_MAX, judge_snapshot
from swarmlet.features.deployments.stages.snapshot import STOP_ORDER_WAIT_S, STOPPED_CAPTURE_S_MAX
from swarmlet.features.deployments.undo.restores import plan_restore
from swarmlet.features.volumes.core.progress import Decisions, advance_operations
from swarmlet.model.access import Principal
from swarmlet.model.deployments import DeploymentStatus, Origin, Risk
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import NodeStatus, Task
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.service.placement import HOSTNAME, Constraint, Placement
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.snapshot_estimates import SnapshotEstimate
from swarmlet.model.spec import Mount, PublishedPort, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.traffic import TrafficReport
from swarmlet.model.volumes import OperationKind, OperationStep, SnapshotInfo, VolumeOptions
from swarmlet.node.traffic import NOT_WATCHING
from swarmlet.workloads.controllers.stacks.commands import build_deploy, build_scale, build_stack_removal
from swarmlet.workloads.controllers.stacks.deployments import list_deployment_problems
from swarmlet.workloads.controllers.stacks.snapshot_scope import list_uncovered_data
from swarmlet.workloads.seeds import may_deliver
from tests.features.deployments.deployment_builders import STACK, Releases, migrated, service
from tests.workloads.controllers.controllers_builders import a_stack
from tests.workloads.controllers.volume_builders import PATH, SHARE, VOLUME, report

DATABASE_VOLUME = VOLUME.model_copy(update={"source": "web_db"})
CLIENT = TrafficReport(peers={ServiceId("web.app"): ["10.210.0.77"]})
OFFER = "'swarmlet restore web --before 2'"


@dataclass
class StatefulReleases(Releases):
    """A cluster whose nodes complete each step of a volume operation at once, and know whether a task was ready."""

    restore_error: str = ""
    has_failed_flush: bool = False
    has_busy_neighbours: bool = True
    """Whether other stacks call the starting tasks that they can reach by name, as a reverse proxy does."""
    running_at_capture: set[str] = field(default_factory=set)
    """The images that were running when the last snapshot was taken."""
    _snapshots: dict[str, dict[str, SnapshotInfo]] = field(default_factory=dict)
    _served_tasks: set[TaskId] = field(default_factory=set)

    def publish(self, task: Task, phase: Phase, *arguments: object, **more: object) -> None:  # type: ignore[override]
        if phase is Phase.RUNNING:
            self._served_tasks.add(task.id)
        more["never_ready"] = task.id not in self._served_tasks
        super().publish(task, phase, *arguments, **more)  # type: ignore[arg-type]

    def run(self, rounds: int = 60) -> None:
        for _ in range(rounds):
            self._let_neighbours_call()
            super().run(1)
            self._report_volumes()
            decisions = Decisions()
            advance_operations(self.inputs, decisions)
            assert all(map(self.commit, decisions.transactions))

    def deploy_services(self, *services: ServiceSpec) -> None:
        self.release(*services, takes_snapshot=True)

    def forget_served_tasks(self) -> None:
        """Act like an agent that starts and finds no containers."""
        self._served_tasks.clear()
        self.traffic[NodeId("n1")] = TrafficReport(gap=NOT_WATCHING)

    def epoch(self) -> int:
        return self.state.volumes[VOLUME.source].value.epoch

    def _let_neighbours_call(self) -> None:
        services = [stored.value for stored in self.state.services.values()]
        neighbours = [other for other in services if other.stack != STACK and self.has_busy_neighbours]
        for own in (candidate for candidate in services if candidate.stack == STACK):
            is_reachable = any(not own.networks.keys().isdisjoint(other.networks) for other in neighbours)
            for task in self.running(own.id) if is_reachable else ():
                status = self.status(task)
                if status is not None and status.phase is Phase.RUNNING and status.health is not Health.HEALTHY:
                    self.traffic[task.node] = CLIENT

    def _report_volumes(self) -> None:
        for name, stored in self.state.volumes.items():
            snapshots = self._snapshots.setdefault(name, {})
            fields: dict[str, object] = {}
            if operation := self.state.operation_of(stored.value):
                fields = {"operation": operation.id, "completed_step": operation.step}
                if operation.kind is OperationKind.RESTORE and self.restore_error:
                    fields = {"operation": operation.id, "error": self.restore_error}
                if operation.step is OperationStep.CAPTURING and operation.snapshot not in snapshots:
                    info = SnapshotInfo(name=operation.snapshot, created_at=self.now, epoch=1, set_id=operation.set_id)
                    snapshots[info.name] = info.model_copy(update={"may_lack_writes": self.has_failed_flush})
                    statuses = self._list_statuses()
                    self.running_at_capture = {image for image, status in statuses if status.phase is not Phase.STOPPED}
            if stored.value.node:
                report(self, stored.value.node, name, snapshots=tuple(snapshots.values()), **fields)

    def _list_statuses(self) -> list[tuple[str, TaskStatus]]:
        tasks = [stored.value for stored in self.state.tasks.values()]
        return [(task.template.image, status) for task in tasks if (status := self.status(task))]


@pytest.fixture
def cluster() -> StatefulReleases:
    cluster = StatefulReleases.of("n1")
    cluster.restarts_of_bad = 3
    cluster.bad_images |= {"app:bad", "redis:bad", "worker:bad"}
    return cluster


def mounting(image: str, *mounts: Mount, **fields: object) -> ServiceSpec:
    return service(image, template=TaskTemplate(image=image, mounts=mounts), **fields)


def app(version: str, **fields: object) -> ServiceSpec:
    return mounting(f"app:{version}", VOLUME, **fields)


DATABASE = mounting("postgres:17", DATABASE_VOLUME)


@pytest.mark.parametrize(
    "services",
    [
        pytest.param([app("2"), DATABASE], id="a new image without an init service"),
        pytest.param([app("1"), DATABASE, service("worker:1")], id="a new service that mounts nothing"),
        pytest.param([*migrated("1")[:1], app("1"), DATABASE], id="a migration"),
        pytest.param([service("app:2"), DATABASE], id="a volume that is no longer mounted"),
    ],
)
def test_any_new_task_waits_for_a_snapshot_of_all_volumes(
    cluster: StatefulReleases, services: list[ServiceSpec]
) -> None:
    cluster.deploy_services(app("1"), DATABASE)

    cluster.deploy_services(*services)

    deployment = cluster.history()[1]
    assert (deployment.status, sorted(deployment.snapshots)) == ("healthy", ["web_data", "web_db"])
    assert cluster.running_at_capture <= {"app:1", "postgres:17"}


def test_change_of_scale_takes_no_snapshot(cluster: StatefulReleases) -> None:
    cluster.deploy_services(DATABASE, service("worker:1"))

    cluster.deploy_services(DATABASE, service("worker:1", replicas=2))

    assert (cluster.statuses(), cluster.history()[1].snapshots) == (["healthy", "healthy"], {})


def test_volumes_of_a_removed_stack_get_a_snapshot_when_it_is_deployed_again(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    assert cluster.commit(build_stack_removal(cluster.state, STACK))
    cluster.run(5)

    cluster.deploy_services(app("2"))

    assert (cluster.statuses(), list(cluster.history()[0].snapshots)) == (["healthy"], ["web_data"])


def test_opting_out_applies_to_the_deployment_that_declares_it(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"), DATABASE)

    cluster.deploy_services(app("2", volume_options={"web_data": VolumeOptions(has_snapshots=False)}), DATABASE)

    assert list(cluster.history()[1].snapshots) == ["web_db"]
    assert list_uncovered_data(cluster.state, STACK) == ["web_data ('snapshot: false')"]


def test_host_paths_shares_and_other_stacks_are_named_as_uncovered(cluster: StatefulReleases) -> None:
    networks = {"shared": ()}
    read_only_path = PATH.model_copy(update={"source": "/etc/app", "target": "/etc/app", "read_only": True})
    other_database = mounting("db:1", VOLUME.model_copy(update={"source": "other_db"}), networks=networks)
    cluster.deploy(StackSpec(name="other", services={"db": other_database}))

    cluster.deploy_services(mounting("app:1", PATH, read_only_path, networks=networks), mounting("worker:1", SHARE))

    assert list_uncovered_data(cluster.state, STACK) == [
        "/srv/data (a host path)",
        "the data of other.db (a service of another stack)",
        "web_data (a network share)",
    ]


@pytest.mark.parametrize("others", [[], [DATABASE]], ids=["alone", "with a private database"])
def test_release_that_never_serves_is_undone_with_its_data(
    cluster: StatefulReleases, others: list[ServiceSpec]
) -> None:
    cluster.deploy_services(app("1"), *others)

    cluster.deploy_services(app("bad"), *others)
    cluster.run()

    _, failed, restore = cluster.history()
    assert (failed.status, restore.status, restore.origin) == ("rolled back", "healthy", Origin.CLUSTER)
    assert "app:1" in cluster.images() and cluster.epoch() == 2
    assert "app:1" not in cluster.running_at_capture, "the snapshot lacks the old task's last writes"
    assert not any(stored.value.hold or stored.value.stops_on_hold for stored in cluster.state.services.values())


@pytest.mark.parametrize("has_failed_flush", [False, True], ids=["with its data", "without its data"])
def test_revision_that_sends_its_stack_back_is_recorded_as_failed(
    cluster: StatefulReleases, has_failed_flush: bool
) -> None:
    cluster.deploy_services(app("1"))
    cluster.has_failed_flush = has_failed_flush

    cluster.deploy_services(app("bad"))
    cluster.run()

    revisions = cluster.state.history[ServiceId("web.app")]
    assert [revisions[number].value.outcome for number in sorted(revisions)] == ["healthy", "failed", "healthy"]
    assert revisions[2].value.reason == cluster.history()[1].reason
    assert cluster.history()[1].reason in cluster.state.rollouts[ServiceId("web.app")].value.reason


def test_automatic_restore_is_reported(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"), DATABASE)

    cluster.deploy_services(app("bad"), DATABASE)
    cluster.run()

    (problem,) = list_deployment_problems(cluster.state, lambda _stack: True)
    assert problem.count("data was restored") == 1 and "unlogged" not in problem


def test_snapshot_that_a_database_was_not_flushed_for_is_only_offered(cluster: StatefulReleases) -> None:
    redis = mounting("redis:7", DATABASE_VOLUME)
    cluster.deploy_services(app("1"), redis)
    cluster.has_failed_flush = True

    cluster.deploy_services(app("bad"), redis)
    cluster.run()

    assert (cluster.statuses(), cluster.epoch()) == (["healthy", "rolled back", "healthy"], 1)


def test_release_that_has_served_is_not_restored_after_its_node_has_forgotten_that(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.stuck_images.add("app:bad")
    cluster.activate(app("bad"), takes_snapshot=True)
    cluster.run(15)
    (task,) = cluster.running(ServiceId("web.app"))
    assert cluster.provision(task)
    cluster.publish(task, Phase.RUNNING)
    cluster.run(1)

    cluster.forget_served_tasks()
    cluster.stuck_images.clear()
    cluster.publish(task, Phase.BACKOFF, restarts=3)
    cluster.run(120)

    assert cluster.history()[1].status.is_failure and cluster.epoch() == 1


def test_task_that_starts_during_the_automatic_restore_ends_it(cluster: StatefulReleases) -> None:
    others = [DATABASE, service("worker:1", replicas=0)]
    cluster.deploy_services(app("1"), *others)
    cluster.activate(app("bad"), *others, takes_snapshot=True)
    while len(cluster.history()) < 3:
        cluster.run(1)
    assert cluster.statuses()[2] == "restoring"

    assert cluster.commit(build_scale(cluster.state, ServiceId("web.worker"), 1))
    cluster.run()

    assert (cluster.statuses()[:3], cluster.epoch()) == (["healthy", "rolled back", "failed"], 1)
    assert not any("data was restored" in note for deployment in cluster.history() for note in deployment.notes)


def test_repeated_deploy_keeps_the_old_task_stopped_for_the_snapshot(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.activate(app("2"), takes_snapshot=True)
    while cluster.images():
        cluster.run(1)

    repeat = build_deploy(cluster.state, a_stack(app("2")), cluster.now)

    held = cluster.state.after(repeat).services[ServiceId("web.app")].value
    assert held.stops_on_hold and held.hold.startswith("is stopped")


def test_old_task_gets_no_new_files_before_the_snapshot(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    (task,) = cluster.running(ServiceId("web.app"))
    old_mount = VOLUME.model_copy(update={"seed_value": "old"})
    cluster.activate(app("2"), takes_snapshot=True)

    assert not may_deliver(cluster.state, task, old_mount, "new")
    assert may_deliver(cluster.state, task, old_mount, "old")
    cluster.run()
    assert may_deliver(cluster.state, task, old_mount, "new")


def test_old_task_of_a_service_without_volumes_does_not_start_before_the_restore(cluster: StatefulReleases) -> None:
    stop_first = RolloutPolicy().with_stop_first_order()
    cluster.deploy_services(service("app:1", rollout=stop_first), mounting("postgres:17", VOLUME))

    cluster.deploy_services(service("app:bad", rollout=stop_first), mounting("postgres:17", VOLUME))
    cluster.run()

    assert (cluster.statuses(), cluster.epoch()) == (["healthy", "rolled back", "healthy"], 2)


def publish_port(spec: ServiceSpec) -> ServiceSpec:
    ports = (PublishedPort(target=5432, published=5432),)
    return spec.model_copy(update={"template": spec.template.model_copy(update={"ports": ports})})


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(service("worker:1"), id="an unchanged client"),
        pytest.param(mounting("unknown:1", DATABASE_VOLUME), id="an unknown program with a volume"),
        pytest.param(publish_port(DATABASE), id="a database with a published port"),
        pytest.param(service("redis:7"), id="a database whose data a restart would lose"),
    ],
)
def test_data_stays_and_the_restore_is_offered_if_another_task_may_have_written(
    cluster: StatefulReleases, other: ServiceSpec
) -> None:
    cluster.deploy_services(app("1"), other)

    cluster.deploy_services(app("bad"), other)

    assert "app:1" in cluster.running_at_capture, "stopping it early would only have added downtime"
    assert (cluster.statuses(), cluster.epoch()) == (["healthy", "rolled back", "healthy"], 1)
    (problem,) = list_deployment_problems(cluster.state, lambda _stack: True)
    assert OFFER in problem and "app may have changed the data" in problem


def test_release_that_has_served_keeps_its_image_and_its_data(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.stuck_images.add("app:bad")
    cluster.activate(app("bad"), takes_snapshot=True)
    cluster.run(15)
    (task,) = cluster.running(ServiceId("web.app"))
    assert cluster.provision(task)
    cluster.publish(task, Phase.RUNNING)
    cluster.traffic[task.node] = CLIENT

    cluster.stuck_images.clear()
    cluster.run()

    assert (cluster.statuses(), cluster.images(), cluster.epoch()) == (["healthy", "failed"], set(), 1)
    assert any(OFFER in note for note in cluster.history()[1].notes)


def test_another_new_service_that_has_served_prevents_the_restore(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))

    cluster.deploy_services(app("bad"), service("worker:1"))

    assert (cluster.statuses(), cluster.epoch()) == (["healthy", "rolled back", "healthy"], 1)


def test_task_that_serves_while_it_is_stopped_prevents_the_restore(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.activate(app("bad"), takes_snapshot=True)
    cluster.run_until(2, DeploymentStatus.ROLLING_BACK, rounds_max=120)
    (task,) = cluster.running(ServiceId("web.app"))
    cluster.run(1)

    cluster.publish(task, Phase.RUNNING)
    cluster.traffic[task.node] = CLIENT
    cluster.run()

    assert (cluster.statuses(), cluster.epoch()) == (["healthy", "failed", "failed"], 1)
    assert not cluster.state.services[ServiceId("web.app")].value.hold


def test_leader_watches_for_the_end_of_the_tasks_that_it_stops_for_a_restore(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.activate(app("bad"), takes_snapshot=True)
    cluster.run_until(2, DeploymentStatus.ROLLING_BACK, rounds_max=120)
    while not cluster.state.services[ServiceId("web.app")].value.hold:
        cluster.run(1)

    decisions = advance_deployments(cluster.inputs)

    assert decisions.wake_at and not decisions.transactions


def test_failed_automatic_restore_is_tried_once_and_then_offered(cluster: StatefulReleases) -> None:
    cluster.deploy_services(mounting("redis:7", VOLUME))
    cluster.restore_error = "the disk is full"

    cluster.deploy_services(mounting("redis:bad", VOLUME))
    cluster.run()

    assert (cluster.statuses(), cluster.images()) == (["healthy", "failed", "failed"], set())
    assert any(OFFER in note for note in cluster.history()[1].notes)
    assert not cluster.state.services[ServiceId("web.redis")].value.hold


def test_cancellation_after_the_early_stop_starts_the_old_release_again(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.activate(app("2"), takes_snapshot=True)
    while cluster.images():
        cluster.run(1)
    assert cluster.statuses() == ["healthy", "snapshotting"]

    cluster.cancel(2)
    cluster.run()

    assert (cluster.statuses(), cluster.images()) == (["healthy", "rolled back", "healthy"], {"app:1"})


def test_hung_snapshot_does_not_keep_the_old_release_stopped(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.activate(app("2"), takes_snapshot=True)
    while cluster.images():
        cluster.run(1)
    Releases.run(cluster, 5)  # the nodes report no further step

    cluster.now += STOPPED_CAPTURE_S_MAX
    Releases.run(cluster)

    assert (cluster.statuses(), cluster.images()) == (["healthy", "rolled back", "healthy"], {"app:1"})


def test_restore_says_that_a_database_has_failed_to_save_its_writes(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    cluster.has_failed_flush = True
    cluster.deploy_services(app("2"))

    plan = plan_restore(cluster.inputs, STACK, before=2, author="ada")

    assert any("web_data may lack writes" in loss.text for loss in plan.losses)


def test_old_task_keeps_serving_if_the_new_one_could_not_start(cluster: StatefulReleases) -> None:
    cluster.deploy_services(service("app:1", rollout=RolloutPolicy().with_stop_first_order()), DATABASE)
    nowhere = Placement(constraints=(Constraint(attribute=HOSTNAME, value="n9"),))
    unplaceable = service("app:2", placement=nowhere, rollout=RolloutPolicy().with_stop_first_order())

    cluster.activate(unplaceable, DATABASE, takes_snapshot=True)
    cluster.run(10 + int(STOP_ORDER_WAIT_S))

    deployment = cluster.history()[1]
    assert (deployment.status, deployment.is_quiescent) == ("rolling out", False)
    assert "app:1" in cluster.images()


def judge(cluster: StatefulReleases, *, is_time_limited: bool = True, **fields: object) -> Risk | None:
    estimate = SnapshotEstimate(NodeId("n1"), ("web_data",), **{"has_room": True, **fields})  # type: ignore[arg-type]
    volumes = [cluster.state.volumes["web_data"].value]
    return judge_snapshot(cluster.inputs, STACK, volumes, [estimate], is_time_limited=is_time_limited)


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        ({"size_bytes": 1 << 40, "duration_s": SNAPSHOT_S_MAX}, ""),
        ({"duration_s": SNAPSHOT_S_MAX + 1}, "'swarmlet deploy --snapshot'"),
        ({"duration_s": SNAPSHOT_S_MAX + 1, "is_time_limited": False}, ""),
        ({"has_room": False, "is_time_limited": False}, "free some space"),
        ({"has_room": False, "error": "timed out"}, ""),
    ],
)
def test_snapshot_is_a_risk_only_without_room_or_time(
    cluster: StatefulReleases, fields: dict[str, object], remedy: str
) -> None:
    cluster.deploy_services(app("1"))

    risk = judge(cluster, **fields)  # type: ignore[arg-type]

    assert (risk and risk.id) == ("cannot-be-undone:web" if remedy else None)
    assert risk is None or remedy in risk.text


def test_snapshot_of_a_volume_on_a_lost_node_is_a_risk(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    assert cluster.commit(cluster.state.nodes[NodeId("n1")].build_update(status=NodeStatus.DOWN))

    risk = judge(cluster, error="unreachable")

    assert risk is not None and "web_data is not available" in risk.measurement


def test_deployment_that_is_held_for_a_lost_node_is_planned_again_when_it_returns(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    assert cluster.commit(cluster.state.nodes[NodeId("n1")].build_update(status=NodeStatus.DOWN))
    number = cluster.open(DeploymentStatus.HELD, risks=(judge(cluster, error="unreachable"),))
    assert not advance_deployments(cluster.inputs).transactions

    assert cluster.commit(cluster.state.nodes[NodeId("n1")].build_update(status=NodeStatus.UP))
    assert all(map(cluster.commit, advance_deployments(cluster.inputs).transactions))

    assert cluster.stored(number).value.status is DeploymentStatus.QUEUED


def test_deployment_that_is_held_for_lack_of_room_stays_held(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    number = cluster.open(DeploymentStatus.HELD, risks=(judge(cluster, has_room=False),))

    cluster.run()

    assert cluster.stored(number).value.status is DeploymentStatus.HELD


def test_approval_outlasts_a_new_measurement(cluster: StatefulReleases) -> None:
    cluster.deploy_services(app("1"))
    first, second = (judge(cluster, has_room=False, copy_bytes=size << 30) for size in (1, 2))
    assert first is not None and second is not None and first != second
    number = cluster.open(DeploymentStatus.HELD, risks=(first,))
    assert cluster.commit(gate.build_approval(cluster.stored(number), [first.id], Principal("bob", ()), cluster.now))

    assert not gate.with_risks(cluster.stored(number).value, [second], (), cluster.now).unapproved_risks
