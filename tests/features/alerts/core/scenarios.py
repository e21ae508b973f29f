"""The lasting faults, outages and expected waits that the alert simulation combines."""

from swarmlet.features.alerts.core.incidents import CONSEQUENCE_WITHIN_S
from swarmlet.features.backup_records.records import records_of
from swarmlet.model.alerts import AlertSilence
from swarmlet.model.backups import VolumeBackups
from swarmlet.model.ids import StackName
from swarmlet.model.image_cache import repository_hash
from swarmlet.model.machines import Machine, MachineOffer, MachineState, NodePool
from swarmlet.model.objects import ASLEEP, Drain, ScaledToZero
from swarmlet.model.observed import DiskReading, Liveness, NodeAlertReadings, NodeProblems, PullProgress
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.spec import CrashLoopAction, DependencyCondition, HealthCheck, HttpProbe
from swarmlet.model.transaction import build_write
from swarmlet.model.volumes import OperationKind, OperationStep
from swarmlet.workloads.controllers.stacks.stopping import StackAction, build_action
from tests.features.alerts.core.simulation import (
    APP,
    CACHE,
    DB,
    FAILED,
    LOOPING,
    MIGRATE,
    PULLING,
    RESTARTING,
    STARTING,
    SUCCEEDED,
    UNHEALTHY,
    WORKING,
    Scenario,
    Simulation,
    Violation,
)
from tests.workloads.controllers.controllers_builders import a_service, a_template
from tests.workloads.controllers.volume_builders import begin_move, finish_move, report, stateful, volume

HOUR_S = 3600
NEARLY_FULL = NodeAlertReadings(disk=DiskReading(path="/", free_bytes=1, full_in_s=0))

# Lasting faults


def degrade_cache(sim: Simulation) -> None:
    sim.set_status(CACHE, UNHEALTHY, slot=1)


def break_cache(sim: Simulation) -> None:
    sim.set_status(CACHE, LOOPING)


def nearly_fill_disk(sim: Simulation) -> None:
    sim.update_node("n2", node_problems=NodeProblems(readings=NEARLY_FULL))


def lose_worker(sim: Simulation) -> None:
    sim.add_node("n4")
    sim.run(10)
    sim.set_liveness("n4", Liveness.DEAD)


LASTING_FAULTS = (degrade_cache, break_cache, nearly_fill_disk, lose_worker)

# Outages


def crash_loop(sim: Simulation) -> None:
    with sim.expect_pages(APP):
        sim.set_status(APP, LOOPING)


def slow_crash_loop(sim: Simulation) -> None:
    with sim.expect_pages(APP):
        sim.set_status(APP, RESTARTING)
        sim.run(sim.random.uniform(10, 200))
        sim.set_status(APP, LOOPING)


def outage_just_after_a_warning(sim: Simulation) -> None:
    with sim.expect_pages(APP):
        sim.set_status(APP, LOOPING, slot=1)
        sim.run(30)
        sim.set_status(APP, UNHEALTHY, slot=2)


def two_outages_during_one_warning(sim: Simulation) -> None:
    sim.set_status(APP, UNHEALTHY, slot=1)
    for _ in range(2):
        with sim.expect_pages():
            sim.set_status(APP, None, slot=2)
        with sim.expect_pages(APP):
            sim.set_status(APP, UNHEALTHY, slot=2)


def outage_beside_a_dependency_that_pages_but_serves(sim: Simulation) -> None:
    template = a_template()
    restart = template.restart.model_copy(update={"on_crash_loop": CrashLoopAction.PAGE})
    queue = a_service("queue", 2, template.model_copy(update={"restart": restart}))
    dependencies = {**sim.specs["app"].depends_on, "queue": DependencyCondition.STARTED}
    sim.redeploy(queue, sim.specs["app"].model_copy(update={"depends_on": dependencies}))
    sim.run(60)
    with sim.expect_pages("web.queue", APP):
        sim.set_status("web.queue", LOOPING, slot=1)
        sim.set_status(APP, LOOPING)


def dependency_fails(sim: Simulation) -> None:
    with sim.expect_pages(DB):
        sim.set_status(DB, sim.random.choice((LOOPING, UNHEALTHY, RESTARTING)))
        sim.run(sim.random.uniform(0, 60))
        sim.set_status(APP, sim.random.choice((LOOPING, UNHEALTHY)))


def dependency_of_a_degraded_service_fails(sim: Simulation) -> None:
    sim.set_status(APP, UNHEALTHY, slot=1)
    sim.run(HOUR_S)
    with sim.expect_pages(DB):
        sim.set_status(DB, RESTARTING)
        sim.set_status(APP, UNHEALTHY)


def dependent_recovers_after_its_dependency(sim: Simulation) -> None:
    dependency_fails(sim)
    with sim.expect_pages():
        sim.set_status(DB, None)
        sim.run(40)
        sim.set_status(APP, None)


def dependent_outlasts_its_dependency(sim: Simulation) -> None:
    dependency_fails(sim)
    sim.set_status(CACHE, None)
    with sim.expect_pages(APP):
        sim.set_status(DB, None)


def dependent_fails_long_after_its_dependency(sim: Simulation) -> None:
    with sim.expect_pages(DB):
        sim.set_status(DB, LOOPING)
    with sim.expect_pages(APP):
        sim.set_status(APP, LOOPING)


def silenced_dependency_fails(sim: Simulation) -> None:
    sim.commit(build_write(AlertSilence(id="1", subject=DB, expires_at=sim.now + HOUR_S, created_by=""), None))
    with sim.expect_pages(APP):
        sim.set_status(DB, LOOPING)
        sim.set_status(APP, LOOPING)


def data_node_is_lost(sim: Simulation) -> None:
    with sim.expect_pages("n2"):
        sim.set_liveness("n2", Liveness.DEAD)
        sim.run(sim.random.uniform(0, 60))
        sim.set_status(APP, LOOPING)


def data_is_missing(sim: Simulation) -> None:
    with sim.expect_pages("web_data"):
        report(sim, role="missing")
        sim.set_status(DB, RESTARTING)
        sim.set_status(APP, UNHEALTHY)


def disk_fails_after_it_was_nearly_full(sim: Simulation) -> None:
    nearly_fill_disk(sim)
    sim.run(60)
    with sim.expect_pages("n2"):
        sim.update_node("n2", node_problems=NodeProblems(disk_failed=True, readings=NEARLY_FULL))
        sim.set_status(DB, LOOPING)


def stop_first_update_never_starts(sim: Simulation) -> None:
    rollout = RolloutPolicy(update=UpdatePolicy(order=UpdateOrder.STOP_FIRST, failure_action=FailureAction.PAUSE))
    with sim.expect_pages(DB, within_s=HOUR_S // 2):
        sim.redeploy(stateful(name="db", version="2", rollout=rollout))
        _await_stop(sim, DB)
        sim.set_status(DB, STARTING)


def move_is_stuck(sim: Simulation) -> None:
    with sim.expect_pages(DB, within_s=HOUR_S // 2):
        begin_move(sim)


def hold_is_never_released(sim: Simulation) -> None:
    with sim.expect_pages(APP, within_s=HOUR_S // 2):
        _stop_on_hold(sim, APP)


def migration_fails_while_the_application_is_stopped(sim: Simulation) -> None:
    with sim.expect_pages(APP):
        _begin_migration(sim)
        sim.run(100)
        sim.set_status(MIGRATE, FAILED)


def backups_fail_in_several_ways(sim: Simulation) -> None:
    record = VolumeBackups(name="web_data", stack=StackName("web"), created_at=sim.now)
    sim.commit(build_write(record, None))
    faults = ["error", "check_error", "prune_error", "restore_error"]
    sim.random.shuffle(faults)
    for field in faults:
        sim.commit(records_of(sim.state)[record.name].build_update(**{field: field}))
        sim.expect_incident(f": {field}")


def replicas_fail_one_by_one(sim: Simulation) -> None:
    sim.redeploy(sim.specs["app"].model_copy(update={"replicas": 3}))
    with sim.expect_pages():
        for slot in (1, 2):
            sim.run(30)
            sim.set_status(APP, UNHEALTHY, slot)


FAULTS: tuple[Scenario, ...] = (
    crash_loop,
    slow_crash_loop,
    outage_just_after_a_warning,
    two_outages_during_one_warning,
    outage_beside_a_dependency_that_pages_but_serves,
    dependency_fails,
    dependency_of_a_degraded_service_fails,
    dependent_recovers_after_its_dependency,
    dependent_outlasts_its_dependency,
    dependent_fails_long_after_its_dependency,
    silenced_dependency_fails,
    data_node_is_lost,
    data_is_missing,
    disk_fails_after_it_was_nearly_full,
    stop_first_update_never_starts,
    move_is_stuck,
    hold_is_never_released,
    migration_fails_while_the_application_is_stopped,
    backups_fail_in_several_ways,
    replicas_fail_one_by_one,
)

# Expected waits


def slow_first_pull(sim: Simulation) -> None:
    with sim.expect_pages():
        sim.set_status("web.big", PULLING)
        sim.redeploy(a_service("big"), a_service("client", depends_on={"big": DependencyCondition.HEALTHY}))
        for done_bytes in range(10):
            pulls = {repository_hash(a_template().image): PullProgress(done_bytes=done_bytes, total_bytes=10)}
            for node in sim.nodes:
                sim.update_node(node, pulls=pulls)
            sim.run(240)
        sim.set_status("web.big", None)


def slow_first_starts_in_sequence(sim: Simulation) -> None:
    with sim.expect_pages():
        second = a_service("second", depends_on={"first": DependencyCondition.HEALTHY})
        third = a_service("third", depends_on={"second": DependencyCondition.HEALTHY})
        sim.redeploy(a_service("first"), second, third)
        services = ("web.first", "web.second", "web.third")
        for service in services:
            sim.set_status(service, STARTING)
        for service in services:
            sim.run(500)
            sim.set_status(service, None)


def long_migration(sim: Simulation) -> None:
    with sim.expect_pages():
        _begin_migration(sim)
        sim.run(HOUR_S - 100)
        sim.set_status(MIGRATE, SUCCEEDED)


def migration_fails_while_the_application_serves(sim: Simulation) -> None:
    with sim.expect_pages():
        _deploy_migration(sim)
        sim.set_status(MIGRATE, sim.random.choice((FAILED, LOOPING)))


def stop_first_update(sim: Simulation) -> None:
    spec = stateful(name="db", version="2")
    probe = HealthCheck(probe=HttpProbe(port=80), start_period_s=120)
    template = spec.template.model_copy(update={"readiness": probe})
    with sim.expect_pages():
        sim.redeploy(spec.model_copy(update={"template": template}))
        _await_stop(sim, DB)
        sim.set_status(DB, STARTING)
        sim.set_status(APP, UNHEALTHY)
        sim.run(120)
        sim.set_status(DB, None)
        sim.run(20)
        sim.set_status(APP, None)


def snapshot(sim: Simulation) -> None:
    with sim.expect_pages():
        begin_move(sim, step=OperationStep.CAPTURING, kind=OperationKind.SNAPSHOT)
        sim.set_status(DB, {**WORKING, "unready": True})
        sim.run(30)
        sim.set_status(DB, None)
        sim.run(2)
        (operation,) = sim.state.volume_operations.values()
        sim.commit(operation.build_update(step=OperationStep.DONE))


def move(sim: Simulation) -> None:
    with sim.expect_pages():
        begin_move(sim)
        sim.set_status(APP, UNHEALTHY)
        sim.run(300)
        finish_move(sim, "n3")
        sim.run(20)
        sim.set_status(APP, None)


def long_restore(sim: Simulation) -> None:
    with sim.expect_pages():
        _stop_on_hold(sim, APP)
        begin_move(sim, step=OperationStep.FINALIZING, kind=OperationKind.RESTORE)
        (operation,) = sim.state.volume_operations.values()
        sim.commit(operation.build_update(target="n2"))
        for copied_bytes in range(10):
            report(sim, operation=volume(sim).operation, copied_bytes=copied_bytes)
            sim.run(HOUR_S / 10)
        finish_move(sim, "n2")
        report(sim)
        sim.commit(sim.state.services[APP].build_update(hold="", stops_on_hold=False))


def sleep_and_wake(sim: Simulation) -> None:
    sim.redeploy(a_service("idle").model_copy(update={"idle_s": 60}))
    sim.run(30)
    service = sim.state.services["web.idle"].value
    with sim.expect_pages():
        sim.commit(build_write(ScaledToZero(service=service.id, revision=service.revision, replicas=1), None))
        sim.run(HOUR_S)
        assert not sim.running(service.id)
        sim.commit(sim.state.tables[ASLEEP].objects[service.id].build_delete())
        sim.set_status(service.id, STARTING)
        sim.run(20)
        assert sim.running(service.id)
        sim.set_status(service.id, None)


def drain(sim: Simulation) -> None:
    with sim.expect_pages():
        sim.commit(sim.state.nodes["n2"].build_update(cordoned=True, drain=Drain(since=sim.now)))
        sim.run(100)
        move(sim)


def stop_and_slow_start(sim: Simulation) -> None:
    spec = sim.specs["db"]
    template = spec.template.model_copy(
        update={"health_check": HealthCheck(probe=HttpProbe(port=80), start_period_s=300)}
    )
    sim.redeploy(spec.model_copy(update={"template": template}))
    sim.run(30)
    with sim.expect_pages():
        _apply_action(sim, StackAction.STOP, "db", "app")
        sim.run(HOUR_S)
        sim.set_status(DB, STARTING)
        _apply_action(sim, StackAction.START, "db", "app")
        sim.run(280)
        sim.set_status(DB, None)


def agent_restart(sim: Simulation) -> None:
    with sim.expect_pages():
        sim.set_liveness("n2", Liveness.LEFT)
        sim.run(50)
        sim.set_liveness("n2", Liveness.ALIVE)


def pool_buys_a_machine(sim: Simulation) -> None:
    offer = MachineOffer(size="large", cpus=4, memory_bytes=16 << 30)
    pool = NodePool(name="burst", provider="command", offers=(offer,), max_count=1)
    fields = {"state": MachineState.CREATED, "since": sim.now, "reason": "", "bought_for": ("web.big",)}
    with sim.expect_pages():
        sim.redeploy(a_service("big", template=a_template(memory_mib=8000)))
        sim.run(2)
        sim.commit(
            build_write(pool, None).merge(build_write(Machine(id="m", pool="burst", offer=offer, **fields), None))
        )
        sim.run(800)
        sim.add_node("n5", memory_mib=16_000)


EXPECTED_WAITS: tuple[Scenario, ...] = (
    slow_first_pull,
    slow_first_starts_in_sequence,
    long_migration,
    migration_fails_while_the_application_serves,
    stop_first_update,
    snapshot,
    move,
    long_restore,
    sleep_and_wake,
    drain,
    stop_and_slow_start,
    agent_restart,
    pool_buys_a_machine,
)


def simulate(scenario: Scenario, seed: int) -> None:
    """Play a scenario on a cluster that has had some random faults for a while. Raises `Violation`."""
    sim = Simulation(seed)
    for fault in LASTING_FAULTS:
        if sim.random.random() < 0.5:
            fault(sim)
    sim.run(CONSEQUENCE_WITHIN_S + 60)
    scenario(sim)


def _apply_action(sim: Simulation, action: StackAction, *names: str) -> None:
    assert sim.commit(build_action(sim.state, sim.observed, StackName("web"), action, names, sim.now))


def _await_stop(sim: Simulation, service: str) -> None:
    """Run until the old task of a stop-first update is told to stop."""
    for _ in range(600):
        if not sim.ready(service):
            return
        sim.run(1)
    raise Violation(f"the old task of {service} was never stopped")


def _stop_on_hold(sim: Simulation, service: str) -> None:
    """Stop a service as a deployment does before a restore or an incompatible migration."""
    stored = sim.state.services[service]
    sim.commit(stored.build_update(hold="waits", stops_on_hold=True, incarnation=stored.value.incarnation + 1))


def _deploy_migration(sim: Simulation) -> None:
    rollout = RolloutPolicy(update=UpdatePolicy(failure_action=FailureAction.PAUSE), deadline_s=HOUR_S)
    app = sim.specs["app"]
    dependencies = {**app.depends_on, "migrate": DependencyCondition.COMPLETED}
    sim.set_status(MIGRATE, WORKING)
    changes = {"depends_on": dependencies, "template": a_template("2"), "rollout": rollout}
    sim.redeploy(a_service("migrate"), app.model_copy(update=changes))


def _begin_migration(sim: Simulation) -> None:
    """Start a migration that the application, which has served before, waits for without any task."""
    _deploy_migration(sim)
    _stop_on_hold(sim, APP)
    sim.run(20)
    sim.commit(sim.state.services[APP].build_update(hold="", stops_on_hold=False))
    sim.run(10)
    assert not sim.running(APP)
