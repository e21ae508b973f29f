"""Init services: when they run, how dependents wait for them, and how their failures are handled."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Health, Liveness, Phase
from swarmlet.model.revision_links import declared_revision
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy
from swarmlet.model.spec import DependencyCondition, RestartCondition, RestartPolicy, StackSpec
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import APP, FakeCluster, a_service, a_stack, a_template

MIGRATE = ServiceId("web.migrate")
DB = ServiceId("web.db")
COMPLETED, HEALTHY = DependencyCondition.COMPLETED, DependencyCondition.HEALTHY


def a_migrated_stack(version: str = "1", replicas: int = 2, optional: bool = False, migrate: str = "m") -> StackSpec:
    once = a_template(migrate).model_copy(update={"restart": RestartPolicy(condition=RestartCondition.NEVER)})
    app = a_service(replicas=replicas, template=a_template(version), depends_on={"migrate": COMPLETED})
    if optional:
        app = app.model_copy(update={"optional_dependencies": ("migrate",)})
    return a_stack(a_service("migrate", template=once), app)


def migration(cluster: FakeCluster) -> Task:
    return cluster.running(MIGRATE)[-1]


def end_migration(cluster: FakeCluster, exit_code: int | None = 0) -> None:
    """Run the cluster until a migration task exists, then make it exit."""
    for _ in range(20):
        cluster.reconcile()
        for task in cluster.running(MIGRATE):
            status = cluster.status(task)
            if status is None or status.phase is not Phase.EXITED:
                cluster.publish(task, Phase.EXITED, exit_code=exit_code)
                return
        cluster.nodes_act()
        cluster.now += 1
    raise AssertionError("no migration was started")


def an_updated_cluster() -> FakeCluster:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_migrated_stack())
    end_migration(cluster)
    cluster.settle()
    return cluster


def images(cluster: FakeCluster) -> set[str]:
    return {task.template.image for task in cluster.ready()}


def test_started_service_does_not_wait_again_when_the_leader_clock_is_behind() -> None:
    cluster = FakeCluster.of("n1", "n2")
    app = a_service(depends_on={"db": HEALTHY})
    cluster.deploy(a_stack(app, a_service("db")))
    cluster.reconcile()
    cluster.now -= 30
    cluster.settle()
    (database,) = cluster.running(DB)

    cluster.publish(database, Phase.BACKOFF)
    assert cluster.commit(stacks.build_scale(cluster.state, APP, 2))
    cluster.reconcile()

    assert len(cluster.running(APP)) == 2


def test_service_waits_until_its_init_service_succeeds() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_migrated_stack())

    cluster.reconcile()
    cluster.nodes_act()
    cluster.nodes_act()
    outcome = cluster.reconcile()
    assert cluster.tasks() == []
    assert outcome.problems[APP].message == "waits for migrate (0 of 1 tasks exited with status 0)"
    assert outcome.problems[APP].awaited == ("migrate",)

    end_migration(cluster)
    assert cluster.settle().problems == {}
    assert len(cluster.ready()) == 2


def test_an_init_service_runs_before_each_new_revision_and_the_old_one_serves_meanwhile() -> None:
    cluster = an_updated_cluster()
    first = migration(cluster)

    cluster.deploy(a_migrated_stack("2"))
    for _ in range(5):
        cluster.reconcile()
        cluster.nodes_act()
        assert images(cluster) == {"web:1"}
    assert (migration(cluster).id, migration(cluster).resumptions) == (first.id, 1)

    cluster.publish(migration(cluster), Phase.EXITED, exit_code=0)
    cluster.settle()
    assert images(cluster) == {"web:2"}


def test_init_service_does_not_rerun_on_unchanged_deploy_or_scaling() -> None:
    cluster = an_updated_cluster()
    before = cluster.tasks(MIGRATE)

    assert stacks.build_deploy(cluster.state, a_migrated_stack(), cluster.now).operations == ()
    cluster.deploy(a_migrated_stack(replicas=4))
    cluster.settle()

    assert len(cluster.ready()) == 4
    assert cluster.tasks(MIGRATE) == before


def test_the_loss_of_its_node_does_not_run_an_init_service_again() -> None:
    cluster = an_updated_cluster()
    done = migration(cluster)
    assert done.final_exit_code == 0

    cluster.forget_statuses()
    cluster.set_liveness(done.node, Liveness.DEAD)
    cluster.settle()

    assert [task.id for task in cluster.running(MIGRATE)] == [done.id]
    assert {task.node for task in cluster.ready()} == {NodeId("n1"), NodeId("n2")} - {done.node}


def test_first_deploy_reports_why_its_init_service_failed() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_migrated_stack())
    end_migration(cluster, exit_code=3)

    outcome = cluster.settle()

    assert "waits for migrate, which exited with status 3" in outcome.problems[APP].message
    assert cluster.tasks() == []


def test_failed_init_service_rolls_back_the_dependent_revision() -> None:
    cluster = an_updated_cluster()
    cluster.deploy(a_migrated_stack("2"))
    cluster.forget_earlier_deployments()
    end_migration(cluster, exit_code=3)
    cluster.settle()

    service = cluster.state.services[APP].value
    assert service.spec.template.image == "web:1"
    rollout = cluster.state.rollouts[APP].value
    assert rollout.rollback and "waits for migrate, which exited with status 3" in rollout.reason
    assert images(cluster) == {"web:1"}
    assert "web:2" not in {task.template.image for task in cluster.tasks()}
    assert migration(cluster).final_exit_code == 3, "an older migration would not undo it"


def test_init_service_with_unknown_exit_status_has_limited_retries() -> None:
    """After a power loss the container is not restarted, so its dependents would otherwise wait forever."""
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_migrated_stack())
    lost = set()
    for _ in range(3):
        end_migration(cluster, exit_code=None)
        lost.add(migration(cluster).id)
        cluster.reconcile()
        assert migration(cluster).id in lost, "its exit status may be known in a moment"
        cluster.now += 11
        cluster.reconcile()

    assert len(lost) == 3 and migration(cluster).id in lost
    assert "migrate, which exited with an unknown status" in cluster.settle().problems[APP].message


def test_redeploy_reruns_a_failed_init_service() -> None:
    cluster = an_updated_cluster()
    cluster.deploy(a_migrated_stack("2"))
    cluster.forget_earlier_deployments()
    end_migration(cluster, exit_code=3)
    cluster.settle()
    failed = migration(cluster)

    cluster.deploy(a_migrated_stack("2"))
    end_migration(cluster)
    cluster.settle()

    assert (migration(cluster).id, migration(cluster).resumptions) == (failed.id, failed.resumptions + 1)
    assert images(cluster) == {"web:2"}


def test_rolled_back_service_does_not_wait_for_the_newer_init_run() -> None:
    cluster = an_updated_cluster()
    cluster.bad_images.add("web:2")
    cluster.restarts_of_bad = 3
    cluster.deploy(a_migrated_stack("2"))
    end_migration(cluster)

    for _ in range(40):
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += 1

    assert images(cluster) == {"web:1"} and len(cluster.ready()) == 2
    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.settle()
    assert len(cluster.ready()) == 2


def test_init_service_never_runs_concurrently_with_itself() -> None:
    cluster = FakeCluster.of("n1", "n2")
    cluster.deploy(a_migrated_stack("1"))
    for _ in range(3):
        cluster.reconcile()
        cluster.nodes_act()
    first = migration(cluster)
    cluster.deploy(a_migrated_stack("2"))
    cluster.reconcile()
    cluster.reconcile()

    assert [task.id for task in cluster.tasks(MIGRATE)] == [first.id]
    end_migration(cluster)
    assert len(cluster.tasks(MIGRATE)) >= 1


def test_failed_optional_dependency_does_not_block() -> None:
    cluster = FakeCluster.of("n1")
    cluster.deploy(a_migrated_stack(optional=True))
    end_migration(cluster, exit_code=1)
    cluster.settle()

    assert len(cluster.ready()) == 2

    db = a_service("db", template=a_template("db"))
    app = a_service(depends_on={"db": HEALTHY}).model_copy(update={"optional_dependencies": ("db",)})
    other = FakeCluster.of("n1")
    other.deploy(a_stack(db, app))
    other.reconcile()
    (task,) = other.tasks(DB)
    other.publish(task, Phase.RUNNING)
    other.reconcile()
    assert other.tasks() == [], "it may still get ready"
    other.publish(task, Phase.RUNNING, Health.UNHEALTHY)
    other.reconcile()
    assert len(other.tasks()) == 1


def test_dependents_with_restart_are_restarted_once_the_new_dependency_is_ready() -> None:
    def spec(version: str, restart: bool = True) -> StackSpec:
        app = a_service(template=a_template("app"), depends_on={"db": HEALTHY})
        app = app.model_copy(update={"restarts_with": ("db",) if restart else ()})
        return a_stack(a_service("db", template=a_template(version)), app)

    cluster = FakeCluster.of("n1")
    cluster.deploy(spec("1"))
    cluster.settle()
    (before,) = cluster.ready()

    cluster.deploy(spec("2"))
    outcome = cluster.reconcile()
    assert "waits for db (0 of 1 tasks ready)" in outcome.problems[APP].message
    assert [task.id for task in cluster.running()] == [before.id]
    cluster.settle()
    (after,) = cluster.ready()
    assert (after.id, after.resumptions) == (before.id, 1)
    assert declared_revision(after.template) == declared_revision(before.template)

    cluster.deploy(spec("2", restart=False))
    cluster.settle()
    (kept,) = cluster.ready()
    cluster.deploy(spec("3", restart=False))
    cluster.settle()
    assert cluster.ready() == [kept]


def test_failed_init_service_is_not_itself_rolled_back() -> None:
    stored = stacks.build_deploy(FakeCluster.of("n1").state, a_migrated_stack(), 0.0)
    cluster = FakeCluster.of("n1")
    assert cluster.commit(stored)

    assert cluster.state.services[MIGRATE].value.spec.rollout.update.failure_action is FailureAction.CONTINUE
    assert cluster.state.services[APP].value.spec.rollout.update.failure_action is FailureAction.ROLLBACK


STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("deploy"), st.sampled_from("123")),
        st.tuples(st.just("end"), st.sampled_from([0, 0, 3])),
        st.tuples(st.just("act"), st.just("")),
        st.tuples(st.just("scale"), st.sampled_from([1, 2, 3])),
        st.tuples(st.just("lose"), st.sampled_from(["n1", "n2", "n3"])),
    ),
    max_size=30,
)


@settings(max_examples=scaled(40))
@given(STEPS)
def test_no_new_revision_starts_before_its_init_run_succeeds(steps: list[tuple[str, object]]) -> None:
    cluster = FakeCluster.of("n1", "n2", "n3")
    prepared: set[str] = set()
    replicas, version = 2, "1"
    cluster.deploy(a_migrated_stack(version, replicas))
    for what, value in steps:
        match what:
            case "deploy":
                version = str(value)
                cluster.deploy(a_migrated_stack(version, replicas))
            case "scale":
                replicas = int(str(value))
                cluster.deploy(a_migrated_stack(version, replicas))
            case "end":
                for task in cluster.running(MIGRATE):
                    status = cluster.status(task)
                    if status is not None and status.phase is Phase.RUNNING:
                        cluster.publish(task, Phase.EXITED, exit_code=value)
                        prepared |= {task.template.linked_revisions["app"]} if value == 0 else set()
            case "lose":
                alive = [node for node in cluster.nodes.values() if node.liveness is Liveness.ALIVE]
                if len(alive) > 1:
                    cluster.set_liveness(str(value), Liveness.DEAD)
            case _:
                cluster.nodes_act()
        cluster.now += 1
        cluster.reconcile()
        assert {declared_revision(task.template) for task in cluster.tasks()} <= prepared
        running = [
            task
            for task in cluster.tasks(MIGRATE)
            if (status := cluster.status(task)) is not None
            and status.phase in (Phase.STARTING, Phase.RUNNING)
            and cluster.nodes[task.node].liveness is Liveness.ALIVE
        ]
        assert len(running) <= 1

    # Whatever happened before, the next deploy converges once its migration succeeds.
    cluster.deploy(a_migrated_stack("4", 2))
    for _ in range(60):
        for task in cluster.running(MIGRATE):
            status = cluster.status(task)
            if status is not None and status.phase is Phase.RUNNING:
                cluster.publish(task, Phase.EXITED, exit_code=0)
        cluster.reconcile()
        cluster.nodes_act()
        cluster.now += 1
    assert {task.template.image for task in cluster.running() if task.desired is DesiredTaskState.RUN} == {"web:4"}
    assert len(cluster.ready()) == 2


def a_stack_with_database(app: str, database: str, *, is_migrated: bool) -> StackSpec:
    stop_first = RolloutPolicy().with_stop_first_order()
    services = dict(a_migrated_stack(app).services) if is_migrated else {"app": a_service(template=a_template(app))}
    first = "migrate" if is_migrated else "app"
    services[first] = services[first].model_copy(update={"depends_on": {"db": HEALTHY}})
    return a_stack(*services.values(), a_service("db", template=a_template(database), rollout=stop_first))


@pytest.mark.parametrize(("is_migrated", "database"), [(True, "db2"), (False, "db2"), (True, "db1")])
def test_update_waits_for_a_database_that_is_away(is_migrated: bool, database: str) -> None:
    cluster, dependent = FakeCluster.of("n1"), MIGRATE if is_migrated else APP
    cluster.deploy(a_stack_with_database("1", "db1", is_migrated=is_migrated))
    if is_migrated:
        end_migration(cluster)
    cluster.settle()
    before = {(task.id, task.resumptions) for task in cluster.tasks(dependent)}

    cluster.deploy(a_stack_with_database("2", database, is_migrated=is_migrated))
    for second in range(20):
        if database == "db1" and second < 10:  # it restarts for another reason than the deploy
            cluster.publish(cluster.running(DB)[0], Phase.STARTING)
        cluster.reconcile()
        if not any(task.template.image == f"web:{database}" for task in cluster.ready(DB)):
            assert {(task.id, task.resumptions) for task in cluster.tasks(dependent)} <= before
        cluster.nodes_act()
        cluster.now += 1

    assert {(task.id, task.resumptions) for task in cluster.running(dependent)} - before
