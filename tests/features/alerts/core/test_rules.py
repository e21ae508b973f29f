"""The incidents that cluster events cause, with the leader's controllers and alert rules run once per second."""

import pytest
from msgspec.structs import replace

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.alerts.core.cluster_rules import AlertContext, evaluate_cluster_rules, is_quorum_reporter
from swarmlet.features.alerts.core.incidents import IncidentTracker
from swarmlet.features.alerts.core.service_rules import evaluate_service_rules
from swarmlet.features.diagnosis.core.facts import DiagnosisScope
from swarmlet.features.diagnosis.gathering.local_facts import service_facts
from swarmlet.model.alerts import Incident
from swarmlet.model.authority import CertificateInUse
from swarmlet.model.certificates import Certificate, CertificateSource
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import StackName
from swarmlet.model.objects import DesiredTaskState, Drain
from swarmlet.model.observed import DiskReading, Health, Liveness, NodeAlertReadings, NodeProblems, Phase
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.service.job import JobPolicy
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdateOrder, UpdatePolicy
from swarmlet.model.spec import DependencyCondition, Resources, RestartPolicy
from swarmlet.model.transaction import build_write
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from swarmlet.workloads.controllers.stacks.stopping import StackAction, build_action
from tests.workloads.controllers import certificates_builders
from tests.workloads.controllers.controllers_builders import (
    APP,
    FakeCluster,
    a_service,
    a_stack,
    a_template,
)

DAY_S = 86_400


class World(FakeCluster):
    def __init__(self) -> None:
        super().__init__(restarts_of_bad=5)
        self.tracker, self.incidents, self.silent = IncidentTracker(), dict[str, Incident](), set[str]()
        for name in ("n1", "n2", "n3"):
            self.add_node(name)
        self.version("1")
        self.settle()

    def version(self, version: str, action: str = "park", replicas: int = 3, **more) -> None:
        own = {"restart": RestartPolicy(on_crash_loop=action), "limits": Resources(memory_bytes=2**26)}
        self.deploy(a_stack(a_service("app", replicas, a_template(version).model_copy(update=own), **more)))

    def facts(self, own: str = "n1") -> AlertContext:
        silent = self.silent | {id_ for id_, node in self.nodes.items() if node.liveness is not Liveness.ALIVE}
        return AlertContext(self.state, self.observed, own, self.now, frozenset(self.nodes), frozenset(silent))

    def after(self, seconds: int, *, nodes_act: bool = False) -> list[str]:
        """Run for `seconds` and return all incidents that have fired so far."""
        for _ in range(seconds):
            self.nodes["n1"] = replace(self.nodes["n1"], problems=self.reconcile().problems)
            conditions = [*evaluate_cluster_rules(facts := self.facts()), *evaluate_service_rules(facts)]
            changes = self.tracker.evaluate(conditions, [*self.incidents.values()], self.now, self.now)
            self.incidents |= {incident.id: incident for incident in (*changes.opened, *changes.changed)}
            for incident in changes.deleted:
                del self.incidents[incident.id]
            if nodes_act:
                self.nodes_act()
            self.now += 1
        return [f"{incident.rule} {incident.subject}" for incident in self.fired]

    @property
    def fired(self) -> list[Incident]:
        fired = [incident for incident in self.incidents.values() if not incident.is_inhibited]
        return sorted(fired, key=lambda incident: incident.opened_at)

    @property
    def last(self) -> Incident:
        return self.fired[-1]

    def loop(self, service: str = APP) -> None:
        self.publish(self.running(service)[-1], Phase.BACKOFF, crash_looping=True, restarts=4, message="exits with 3")

    def reads(self, node: str, **readings) -> None:
        self.nodes[node] = replace(self.nodes[node], node_problems=NodeProblems(readings=NodeAlertReadings(**readings)))


@pytest.fixture
def world() -> World:
    return World()


def test_slow_starts_scaling_and_manual_rollout_actions_raise_no_alerts(world: World) -> None:
    world.version("2", replicas=9)
    world.after(100)
    world.commit(revision_history.pause_rollout(world.state, APP))
    world.after(10)
    world.commit(revision_history.roll_back_service(world.state, APP, 1, world.now))

    assert world.after(20, nodes_act=True) == []


def test_a_stopped_service_meets_no_alert_condition_even_if_it_was_failing(world: World) -> None:
    world.bad_images.add("web:2")
    world.version("2")
    assert world.after(120, nodes_act=True) == ["rollout-failed web.app"]
    world.commit(build_action(world.state, world.observed, StackName("web"), StackAction.STOP, (), world.now))
    world.settle()

    assert list(evaluate_service_rules(world.facts())) == []


def test_a_killed_task_is_an_alert_only_if_it_does_not_come_back(world: World) -> None:
    world.publish(world.running()[0], Phase.RUNNING, restarts=7, unready=True)

    assert world.after(100) == []
    assert world.after(30) == ["service-degraded web.app"]


def test_a_degraded_service_that_goes_down_gets_a_critical_incident_beside_its_warning(world: World) -> None:
    severities = []
    for task in world.running():
        world.publish(task, Phase.RUNNING, Health.UNHEALTHY)
        assert set(world.after(6)) == {"service-degraded web.app"}
        severities.append([incident.severity for incident in world.fired])

    assert severities == [["warning"], ["warning"], ["warning", "critical"]]


def begin_stop_first_update(world: World) -> None:
    """Replace a single replica with a task that does not become ready."""
    world.version("1", replicas=1)
    world.settle()
    update = UpdatePolicy(order=UpdateOrder.STOP_FIRST)
    world.version("2", replicas=1, rollout=RolloutPolicy(update=update))
    for _ in range(10):
        world.after(1, nodes_act=True)
        for task in world.running():
            if task.template.image == "web:2":
                world.publish(task, Phase.RUNNING, Health.UNKNOWN, never_ready=True)
    assert {task.template.image for task in world.running()} == {"web:2"}


def test_a_service_that_stays_down_in_a_rollout_is_critical_but_a_short_gap_is_not(world: World) -> None:
    begin_stop_first_update(world)

    assert world.after(20) == []
    assert (world.after(20), world.last.severity) == (["service-degraded web.app"], "critical")
    assert "is down" in world.last.summary


def test_a_held_service_whose_tasks_fail_is_degraded(world: World) -> None:
    world.commit(world.state.services[APP].build_update(hold="its data is being saved"))
    world.publish(world.running()[0], Phase.RUNNING, Health.UNHEALTHY)

    assert world.after(6) == ["service-degraded web.app"]


def test_a_held_service_without_tasks_is_an_alert_only_after_its_deadline(world: World) -> None:
    for stored in list(world.state.tasks_of(APP)):
        world.commit(stored.build_update(desired=DesiredTaskState.STOP))
    world.commit(world.state.services[APP].build_update(hold="its data is being restored"))

    conditions = evaluate_service_rules(world.facts())

    assert [condition.hold_s > RolloutPolicy().deadline_s for condition in conditions] == [True]


def test_a_slow_first_deploy_is_an_alert_only_once_it_is_misconfigured(world: World) -> None:
    world.deploy(a_stack(a_service(replicas=1), name="new"))
    assert world.after(100) == []

    (task,) = world.running("new.app")
    world.publish(task, Phase.RUNNING, Health.UNKNOWN, never_ready=True, is_misconfigured=True)

    assert world.after(6) == ["service-degraded new.app"]


def test_a_lost_node_is_one_incident_and_does_not_inhibit_later_deploy_alerts(world: World) -> None:
    big = a_service(replicas=3, template=a_template(memory_mib=3000))
    world.deploy(a_stack(big, name="big"))
    world.settle()
    world.set_liveness("n3", Liveness.DEAD)

    assert world.after(150, nodes_act=True) == ["node-lost n3"]
    assert "left 2 of 3 voters healthy" in world.last.summary
    assert "big.app, web.app" in world.last.summary

    world.deploy(a_stack(big, name="late"))
    assert world.after(7) == ["node-lost n3", "service-degraded late.app"]


def test_a_stopped_agent_has_its_grace_period(world: World) -> None:
    world.set_liveness("n3", Liveness.LEFT)

    assert world.after(55) == []
    assert world.after(10) == ["node-lost n3"]


def test_a_drained_voter_that_is_switched_off_is_not_lost_but_risks_the_quorum(world: World) -> None:
    world.commit(world.state.nodes["n3"].build_update(cordoned=True, drain=Drain(since=world.now)))
    world.settle()
    world.set_liveness("n3", Liveness.DEAD)

    assert world.after(7) == ["quorum-at-risk cluster"]


def test_quorum_of_five_voters_is_at_risk_only_after_two_failures(world: World) -> None:
    world.add_node("n4")
    world.add_node("n5")
    world.silent.add("n5")
    assert world.after(10) == []

    world.silent.add("n4")
    assert world.after(6) == ["quorum-at-risk cluster"]


def test_only_one_voter_of_a_partition_reports_lost_quorum(world: World) -> None:
    world.set_liveness("n1", Liveness.DEAD)

    assert [is_quorum_reporter(world.facts(own)) for own in ("n2", "n3")] == [True, False]


@pytest.mark.parametrize("action", [FailureAction.ROLLBACK, FailureAction.PAUSE])
def test_a_revision_that_crashes_is_one_failed_rollout(world: World, action: FailureAction) -> None:
    world.version("2", rollout=RolloutPolicy(update=UpdatePolicy(failure_action=action)))
    world.after(1)
    world.loop()

    assert world.after(30) == ["rollout-failed web.app"]
    assert "exits with 3" in world.last.summary


def test_a_failed_rollout_keeps_its_cause_while_its_rollback_fails_too(world: World) -> None:
    world.version("2")
    world.after(1)
    world.loop()
    world.after(30)
    stored = world.state.rollouts[APP]
    assert stored.value.rollback
    world.commit(stored.build_update(reason="the rollback waits"))

    (condition,) = [condition for condition in evaluate_service_rules(world.facts()) if "failed" in condition.key.rule]

    assert "exits with 3" in condition.summary and "the rollback waits" not in condition.summary


@pytest.mark.parametrize(("action", "severity"), [("park", "warning"), ("page", "critical")])
def test_a_crash_loop_is_one_incident(world: World, action: str, severity: str) -> None:
    world.version("2", action)
    world.settle()
    world.loop()

    assert (world.after(130), world.last.severity) == (["crash-loop web.app"], severity)


def test_a_crash_loop_rolls_back_a_finished_rollout_but_not_a_rollback(world: World) -> None:
    for version in "23":
        world.version(version, "rollback")
        world.settle()
    world.loop()

    assert world.after(20, nodes_act=True) == ["rollout-failed web.app"]
    assert "1 of 3 tasks are in a crash loop" in world.state.history[APP][3].value.reason

    world.loop()
    assert world.after(5)[1:] == ["crash-loop web.app"]
    assert {task.template.image for task in world.running()} == {"web:2"}


@pytest.mark.parametrize("changes_another_service", [False, True])
def test_a_failed_rollout_ends_when_a_deploy_asks_for_what_runs(world: World, changes_another_service: bool) -> None:
    def is_reported() -> tuple[bool, bool]:
        snapshot = ClusterSnapshot(world.state, world.observed, {}, None, world.now)
        facts = service_facts(snapshot, Vault(), world.state.services[APP].value, DiagnosisScope(services=(APP,)))
        return bool(list(evaluate_service_rules(world.facts()))), bool(facts.failure)

    def record(status: DeploymentStatus) -> None:
        deployment = create_deployment(world.state, StackName("web"), "ada", world.now)
        assert world.commit(build_write(deployment.with_status(status, world.now), None))

    record(DeploymentStatus.UNCHANGED)
    world.bad_images.add("web:2")
    world.version("2")
    world.after(120, nodes_act=True)
    record(DeploymentStatus.FAILED)
    assert is_reported() == (True, True)

    if changes_another_service:
        world.deploy(a_stack(world.state.services[APP].value.spec, a_service("other")))
        world.settle()
    else:
        record(DeploymentStatus.UNCHANGED)

    assert is_reported() == (False, False)


def test_an_old_revision_is_not_rolled_back(world: World) -> None:
    world.version("2", "rollback")
    world.settle()
    world.now += 3600
    world.loop()

    assert world.after(5) == ["crash-loop web.app"]


def test_a_rolling_restart_replaces_one_task_at_a_time_and_alerts_nobody(world: World) -> None:
    world.version("1", rollout=RolloutPolicy(update=UpdatePolicy(parallelism=1)))
    before = {task.id for task in world.running()}

    assert world.commit(stacks.build_restart(world.state, APP, "salt"))

    for _ in range(15):
        assert world.after(1, nodes_act=True) == []
        assert 3 <= len(world.ready()) <= len(world.running()) <= 4
    assert before.isdisjoint(task.id for task in world.running())


def test_a_failing_dependency_inhibits_alerts_of_its_dependents(world: World) -> None:
    world.deploy(a_stack(a_service(depends_on={"db": DependencyCondition.STARTED}), a_service("db")))
    world.settle()
    world.loop()
    world.loop("web.db")

    assert world.after(10) == ["crash-loop web.db"]


def test_a_failed_job_is_an_alert(world: World) -> None:
    world.deploy(a_stack(a_service().model_copy(update={"job": JobPolicy(retries=0)}), name="night"))
    assert world.after(5, nodes_act=True) == []
    world.publish(world.running("night.app")[0], Phase.EXITED, exit_code=2)

    assert world.after(3) == ["job-failed night.app"]


def test_node_readings_apply_only_to_that_node_and_its_tasks(world: World) -> None:
    task = next(task for task in world.running() if task.node == "n3")
    disk = DiskReading(path="/\x1b[2J\n" * 500, free_bytes=2**30, full_in_s=3 * 3600)
    world.reads("n2", clock_ahead_s=-300, disk=disk, memory_percent={task.id: 99})
    assert world.after(3) == ["disk-filling n2", "clock-skew n2"]
    assert all(incident.summary.isprintable() and len(incident.summary) <= 400 for incident in world.incidents.values())

    world.reads("n3", memory_percent={task.id: 93})
    assert world.after(3)[2:] == ["memory-near-limit web.app"]


def test_a_voters_full_disk_is_one_incident(world: World) -> None:
    world.fill_disks("n2")

    assert world.after(40) == ["disk-filling n2"]

    world.fill_disks("n2", "n3")
    world.after(1)
    assert "left 2 of 3 voters healthy" in world.last.summary


def test_certificates_are_old_when_their_renewal_is_overdue(world: World) -> None:
    for name, source, life, left in (("a", "imported", 90, 13), ("b", "acme", 6, 3), ("c", "acme", 90, 13)):
        expires_at, key = world.now + left * DAY_S, Ciphertext(by="", text="")
        same = {
            "chain": "",
            "private_key": key,
            "issuer": "",
            "valid_from": expires_at - life * DAY_S,
            "expires_at": expires_at,
        }
        world.commit(build_write(Certificate(source=CertificateSource(source), name=name, names=(name,), **same), None))
    world.commit(build_write(certificates_builders.a_service("a", "b", "c"), None))
    for node, left in (("n1", 19), ("n2", 9)):
        world.commit(build_write(CertificateInUse(node=node, root="", expires_at=world.now + left * DAY_S), None))

    assert sorted(world.after(3)) == [f"certificate-expiring {name}" for name in ("a", "c", "n2")]


def test_a_log_sink_that_fails_on_several_nodes_is_one_alert(world: World) -> None:
    for node in ("n1", "n2"):
        world.nodes[node] = replace(world.nodes[node], node_problems=NodeProblems(log_sink="it returned status 503"))

    assert world.after(20) == []
    assert world.after(15) == ["log-sink-failing cluster"]
