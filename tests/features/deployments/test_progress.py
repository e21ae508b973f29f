"""The outcomes of deployments, their cancellation and their history, with the real reconciler and simulated nodes."""

import pytest

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.deployments.core.progress import ORPHANS_KEPT_S
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.database_risks import find_unsaved_upgrades
from swarmlet.features.rehearsals.core.verdicts import Evidence, RollbackResult, build_report
from swarmlet.model.access import Principal
from swarmlet.model.deployments import (
    DeploymentStatus,
    Origin,
    Rehearsal,
    Risk,
    RiskKind,
)
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.observed import Health, LastCrash, Liveness, Phase
from swarmlet.model.rehearsals import Finding, FindingKind, RollbackVerdict
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdatePolicy
from swarmlet.model.spec import TaskTemplate
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.convergence import DEADLINE_MARGIN_S
from swarmlet.workloads.controllers.stacks.commands import Release, build_deploy
from swarmlet.workloads.controllers.stacks.deployments import list_deployment_problems
from swarmlet.workloads.controllers.stacks.lifecycle import ACTIVATED_KEPT_MAX, ATTEMPTS_KEPT_MAX
from tests.features.deployments.deployment_builders import STACK, Releases, a_cluster, migrated, service
from tests.workloads.controllers.controllers_builders import APP, a_service, a_stack, a_template
from tests.workloads.controllers.volume_builders import PATH, report

RISK = Risk(kind=RiskKind.DETACHES_DATA, subject="web_data", text="app no longer mounts its data")
GRACE_S = int(RolloutPolicy().failure_grace_period_s)
WAITING_STATUSES = [status for status in DeploymentStatus if status.is_waiting]


@pytest.fixture
def cluster() -> Releases:
    return a_cluster()


@pytest.fixture
def running(cluster: Releases) -> Releases:
    """A cluster whose deployment 1 is healthy."""
    cluster.release(service("app:1"))
    return cluster


def test_first_deploy_that_crashes_fails_soon_and_recovers_with_its_tasks(cluster: Releases) -> None:
    cluster.activate(service("app:bad"))

    cluster.run_until(1, DeploymentStatus.FAILED, rounds_max=GRACE_S + 4)
    assert cluster.history()[0].reason.startswith("app: 0 of 1 ready")
    assert "exits at once" in cluster.history()[0].reason

    cluster.bad_images.clear()
    cluster.run_until(1, DeploymentStatus.HEALTHY)
    assert not cluster.history()[0].reason


@pytest.mark.parametrize("does_return", [True, False], ids=["it reboots", "it stays away"])
def test_deployment_waits_for_the_node_of_its_data_until_its_deadline(cluster: Releases, does_return: bool) -> None:
    cluster.release(service("app:1", has_volume=True))
    cluster.add_node("n2")
    cluster.add_node("n3")
    cluster.leader = NodeId("n2")
    cluster.slow_images.add("migrate:2")
    cluster.release(service("migrate:2", has_volume=True), service("app:2", after="migrate", has_volume=True))

    cluster.set_liveness("n1", Liveness.DEAD)
    cluster.run(4 * GRACE_S)
    assert cluster.statuses() == ["healthy", "rolling out"]

    if does_return:
        cluster.set_liveness("n1", Liveness.ALIVE)
        cluster.slow_images.clear()
        cluster.run_until(2, DeploymentStatus.HEALTHY)
        assert DeploymentStatus.FAILED not in [change.status for change in cluster.stored(2).value.timeline]
    else:
        cluster.now += 2 * RolloutPolicy().deadline_s
        cluster.run(3)
        assert cluster.stored(2).value.status.is_failure


def test_migration_whose_exit_code_is_lost_runs_again_without_a_failure(running: Releases) -> None:
    running.slow_images.add("migrate:2")
    running.activate(service("migrate:2"), service("app:2", after="migrate"))
    running.run(5)
    (task,) = running.tasks(ServiceId("web.migrate"))

    running.publish(task, Phase.EXITED, exit_code=None)
    running.slow_images.clear()
    running.run_until(2, DeploymentStatus.HEALTHY)

    assert DeploymentStatus.FAILED not in [change.status for change in running.stored(2).value.timeline]


def test_task_that_shows_no_failure_gets_its_whole_deadline(cluster: Releases) -> None:
    cluster.activate(service("app:1"))
    cluster.reconcile()
    (task,) = cluster.tasks()
    cluster.publish(task, Phase.STARTING)
    cluster.stuck_images.add("app:1")
    cluster.run(3)

    cluster.now += RolloutPolicy().deadline_s - 10
    cluster.run(3)
    assert cluster.statuses() == ["rolling out"]

    cluster.now += RolloutPolicy().deadline_s + DEADLINE_MARGIN_S
    cluster.run(3)
    assert cluster.statuses() == ["failed"]


@pytest.mark.parametrize("app", ["1", "2"], ids=["only the migration changes", "its dependents change too"])
def test_deployment_waits_for_a_long_migration(cluster: Releases, app: str) -> None:
    cluster.release(service("migrate:1"), service("app:1", after="migrate"))
    cluster.slow_images.add("migrate:2")

    cluster.release(service("migrate:2"), service(f"app:{app}", after="migrate"))
    cluster.now += 86_400
    cluster.run(5)
    assert cluster.history()[1].status.is_rolling_out

    cluster.slow_images.clear()
    cluster.run_until(2, DeploymentStatus.HEALTHY)
    assert cluster.images() == {f"app:{app}"}


def test_stopped_services_are_not_started_and_become_healthy_once_they_run(cluster: Releases) -> None:
    cluster.activate(service("app:1"), starts=False)
    cluster.run(5)
    assert (cluster.statuses(), cluster.images()) == (["not started"], set())

    cluster.release(service("app:1"))

    assert (cluster.statuses(), cluster.images()) == (["healthy"], {"app:1"})


def test_scaling_deploy_is_healthy_only_with_all_its_tasks(running: Releases) -> None:
    running.activate(service("app:1", replicas=3))

    running.run_until(2, DeploymentStatus.HEALTHY)

    assert len(running.ready()) == 3


def test_deployment_is_rolled_back_only_once_its_rollback_is_healthy(running: Releases) -> None:
    running.activate(service("app:bad"))

    running.run_until(2, DeploymentStatus.ROLLED_BACK)

    failed, undoing = running.history()[1:]
    assert (undoing.status, undoing.origin, failed.rolled_back_by) == ("healthy", Origin.CLUSTER, 3)
    assert [change.status for change in failed.timeline] == ["rolling out", "rolling back", "rolled back"]
    assert failed.ended_at >= undoing.ended_at


def test_deployment_has_failed_if_its_rollback_fails_too(cluster: Releases) -> None:
    cluster.release(service("app:1"), service("worker:1"))
    cluster.bad_images.add("worker:1")

    cluster.release(service("app:bad"))
    cluster.run()

    assert cluster.outcomes() == [("healthy", 0), ("failed", 0), ("failed", 1)]
    assert "its rollback to deployment 1 has not become healthy either" in cluster.history()[1].notes[0]


def test_deploy_supersedes_one_that_is_rolling_out(running: Releases) -> None:
    running.activate(service("app:2"))

    running.release(service("app:3"))

    assert (running.statuses(), running.images()) == (["healthy", "superseded", "healthy"], {"app:3"})
    assert running.history()[1].reason == "deployment 3 has replaced it"


def test_repeated_deploy_still_rolls_the_stack_back_when_its_new_service_fails(running: Releases) -> None:
    services = (service("app:2"), service("extra:bad"))
    running.activate(*services)
    running.reconcile()

    # A repetition changes no service, so the planner names those that are not healthy yet.
    release = Release("ada", unhealthy=("app", "extra"))
    assert running.commit(build_deploy(running.state, a_stack(*services), running.now, release=release))
    running.run()

    assert running.statuses() == ["healthy", "superseded", "rolled back", "healthy"]
    assert (running.images(), list(running.state.services)) == ({"app:1"}, ["web.app"])


def test_deploy_answers_for_the_scale_up_that_it_supersedes(running: Releases) -> None:
    running.stuck_images.add("app:1")
    running.activate(service("app:1", replicas=3))
    running.run(2)

    running.release(service("app:1", replicas=3), service("worker:1"))
    assert running.statuses() == ["healthy", "superseded", "rolling out"]

    running.stuck_images.clear()
    running.run_until(3, DeploymentStatus.HEALTHY)
    assert len(running.ready()) == 3


def test_slow_build_is_activated_after_an_automatic_rollback_with_a_higher_number(running: Releases) -> None:
    running.activate(service("app:bad"))
    number = running.open()
    running.run()
    assert running.statuses() == ["healthy", "rolled back", "building", "healthy"]

    running.activate(service("app:fixed"), number=number)
    running.run()
    assert [deployment.position for deployment in running.history()] == [1, 2, 4, 3]

    running.release(service("app:bad"))
    assert (running.outcomes()[-1], running.images()) == (("healthy", number), {"app:fixed"})


@pytest.mark.parametrize("status", WAITING_STATUSES)
def test_requested_rollback_supersedes_waiting_deployments_but_no_rehearsal(
    running: Releases, status: DeploymentStatus
) -> None:
    running.release(service("app:2"))
    running.open(status)
    running.open(DeploymentStatus.REHEARSING, rehearsal=Rehearsal(applies=False))

    running.roll_back()

    assert running.statuses()[2:] == ["superseded", "rehearsing", "healthy"]


@pytest.mark.parametrize("status", WAITING_STATUSES)
def test_cancelling_a_waiting_deployment_changes_nothing_else(running: Releases, status: DeploymentStatus) -> None:
    services = dict(running.state.services)
    number = running.open(status, reserved_images=("app@sha256:0",))

    running.cancel(number)
    running.cancel(number)

    assert running.statuses() == ["healthy", "cancelled"]
    assert (running.history()[1].reason, running.history()[1].reserved_images) == ("bob has cancelled it", ())
    assert dict(running.state.services) == services


@pytest.mark.parametrize("status", [DeploymentStatus.ROLLING_OUT, DeploymentStatus.OBSERVING])
def test_cancelling_a_rollout_rolls_it_back_once(running: Releases, status: DeploymentStatus) -> None:
    running.activate(service("app:2"))
    running.run(2)
    assert running.commit(running.stored(2).build_update(status=status))

    for _ in range(2):
        running.cancel(2)
        running.run(1)
    running.run()

    assert (running.statuses(), running.images()) == (["healthy", "rolled back", "healthy"], {"app:1"})


def test_cancelling_a_snapshot_starts_nothing_and_offers_no_snapshot(cluster: Releases) -> None:
    cluster.release(*migrated("1"), service("redis:7", has_volume=True))
    report(cluster, "n1", role="primary", epoch=1)
    cluster.release(*migrated("2"), service("redis:7", has_volume=True), takes_snapshot=True)
    assert cluster.statuses() == ["healthy", "snapshotting"]

    cluster.cancel(2)
    cluster.run()

    assert cluster.statuses() == ["healthy", "rolled back", "healthy"]
    assert not cluster.history()[1].snapshots and not cluster.count_tasks("migrate:2")
    assert not any(stored.value.hold for stored in cluster.state.services.values())


def test_ended_deployments_rollbacks_and_first_deploys_cannot_be_cancelled(cluster: Releases) -> None:
    cluster.activate(service("app:1"))
    with pytest.raises(AdmissionError, match="has no healthy deployment to return to"):
        cluster.cancel(1)

    cluster.run()
    with pytest.raises(AdmissionError, match=r"has ended \(healthy\)"):
        cluster.cancel(1)

    cluster.activate(service("app:2"), service("worker:1"))
    cluster.cancel(2)
    cluster.run(1)
    with pytest.raises(AdmissionError, match="is a rollback, which cannot be cancelled"):
        cluster.cancel(3)


def test_failed_builds_push_out_neither_activated_nor_waiting_deployments(running: Releases) -> None:
    running.release(service("app:2"))
    held_number = running.open(DeploymentStatus.HELD)

    for _ in range(ATTEMPTS_KEPT_MAX + 5):
        last_number = running.open(DeploymentStatus.FAILED)

    recent_numbers = range(last_number - ATTEMPTS_KEPT_MAX + 1, last_number + 1)
    assert [deployment.number for deployment in running.history()] == [1, 2, held_number, *recent_numbers]


def test_failed_build_leaves_the_target_of_a_rollback_in_a_full_history(running: Releases) -> None:
    for version in range(2, ACTIVATED_KEPT_MAX + 1):
        running.activate(service(f"app:{version}"))
    running.run_until(ACTIVATED_KEPT_MAX, DeploymentStatus.HEALTHY)

    running.open(DeploymentStatus.FAILED)
    running.roll_back()

    assert running.images() == {"app:1"}


def test_number_of_waiting_deployments_is_limited(cluster: Releases) -> None:
    for _ in range(gate.WAITING_MAX):
        cluster.open()

    with pytest.raises(AdmissionError, match="cannot begin while 10 others are waiting"):
        cluster.open()


@pytest.mark.parametrize(("origin", "is_kept"), [(Origin.USER, False), (Origin.GIT, True)])
def test_attempts_to_create_a_stack_expire_unless_git_made_them(
    cluster: Releases, origin: Origin, is_kept: bool
) -> None:
    cluster.open(DeploymentStatus.FAILED, origin=origin)
    cluster.run(2)
    assert cluster.state.deployments

    cluster.now += ORPHANS_KEPT_S
    cluster.run(2)

    assert bool(cluster.state.deployments) == is_kept


@pytest.mark.parametrize(("image", "migration", "risk_count"), [("postgres:18", "1", 1), ("postgres:17", "2", 0)])
def test_database_on_a_host_path_is_a_risk_with_a_new_image_but_not_with_a_migration(
    cluster: Releases, image: str, migration: str, risk_count: int
) -> None:
    cluster.release(*migrated("1"), service("postgres", template=TaskTemplate(image="postgres:17", mounts=(PATH,))))
    before = cluster.state
    (volume_name,) = before.volumes

    database = service("postgres", template=TaskTemplate(image=image, mounts=(PATH,)))
    cluster.activate(*migrated(migration), database, takes_snapshot=True)

    risks = list(find_unsaved_upgrades(before, cluster.state, Vault(), STACK))
    assert not cluster.stored(2).value.snapshots
    assert [risk.id for risk in risks] == [f"cannot-be-undone:{volume_name}"] * risk_count
    assert all(PATH.source in risk.text for risk in risks)


def find(*kinds: FindingKind) -> list[Finding]:
    return [Finding(kind=kind, subject="users", change="changed") for kind in kinds]


@pytest.mark.parametrize(
    ("evidence", "outcome", "risks"),
    [
        (Evidence(findings=find(FindingKind.NOTE)), "passed", ""),
        (Evidence(rollback=RollbackResult(RollbackVerdict.SAFE)), "passed", ""),
        (Evidence(rollback=RollbackResult(RollbackVerdict.UNSAFE)), "needs approval", "unsafe-rollback"),
        (
            Evidence(findings=find(*[FindingKind.LOSES_DATA] * 500, *FindingKind)),
            "needs approval",
            "loses-data changes-data breaks-requests long-lock unsafe-rollback",
        ),
        (Evidence(failure="It crashed.", obstacles=["No network."]), "could not be rehearsed", "not-rehearsed"),
        (
            Evidence(obstacles=["A host path."], findings=find(FindingKind.LOSES_DATA)),
            "could not be rehearsed",
            "not-rehearsed loses-data",
        ),
    ],
)
def test_rehearsed_deployment_is_held_unless_it_has_passed_or_is_a_preview(
    cluster: Releases, evidence: Evidence, outcome: str, risks: str
) -> None:
    report = build_report(evidence)
    number = cluster.open(rehearsal=Rehearsal(applies=True, report=report))
    preview_number = cluster.open(rehearsal=Rehearsal(applies=True, is_for_preview=True, report=report))

    deployment = gate.with_risks(cluster.stored(number).value, [], (), cluster.now)
    preview = gate.with_risks(cluster.stored(preview_number).value, [], (), cluster.now)

    assert (report.outcome, [risk.kind for risk in deployment.risks]) == (outcome, risks.split())
    assert gate.choose_wait(deployment, is_blocked=False) is (DeploymentStatus.HELD if risks else None)
    assert gate.choose_wait(preview, is_blocked=False) is None


def test_approval_of_one_risk_releases_no_other(cluster: Releases) -> None:
    other_risk = RISK.model_copy(update={"kind": RiskKind.DELETES_FILES})
    number = cluster.open(DeploymentStatus.HELD, risks=(RISK, other_risk))

    for risk, status in ((RISK, "held"), (other_risk, "queued")):
        assert cluster.commit(gate.build_approval(cluster.stored(number), [risk.id], Principal("bob", ()), cluster.now))
        assert cluster.statuses() == [status]


@pytest.mark.parametrize(("text", "is_held"), [(RISK.text, False), (f"{RISK.text}, and neither does worker", True)])
def test_approval_lapses_when_the_text_of_its_risk_changes(cluster: Releases, text: str, is_held: bool) -> None:
    number = cluster.open(DeploymentStatus.HELD, risks=(RISK,))
    assert cluster.commit(gate.build_approval(cluster.stored(number), [RISK.id], Principal("bob", ()), cluster.now))

    planned_risk = RISK.model_copy(update={"text": text})
    deployment = gate.with_risks(cluster.stored(number).value, [planned_risk], (), cluster.now)

    assert gate.choose_wait(deployment, is_blocked=False) is (DeploymentStatus.HELD if is_held else None)


@pytest.mark.parametrize("approver", ["git:web", "git:other"])
def test_commit_approves_nothing(cluster: Releases, approver: str) -> None:
    stored = cluster.stored(cluster.open(DeploymentStatus.HELD, origin=Origin.GIT, author="git:web", risks=(RISK,)))

    assert gate.with_risks(stored.value, [RISK], [RISK.id], cluster.now).unapproved_risks == [RISK]
    with pytest.raises(AdmissionError, match="needs the approval of a person"):
        gate.build_approval(stored, [RISK.id], Principal(approver, ()), cluster.now)


def test_claimed_name_does_not_make_an_author_another_person(cluster: Releases) -> None:
    stored = cluster.stored(cluster.open(DeploymentStatus.HELD, origin=Origin.GIT, author="unix:root", risks=(RISK,)))

    with pytest.raises(AdmissionError, match="needs the approval of a person"):
        gate.build_approval(stored, [RISK.id], Principal("unix:root (ada)", ()), cluster.now)


def list_problems(cluster: Releases) -> list[str]:
    return list_deployment_problems(cluster.state, lambda _stack: True)


def test_failure_stands_until_a_later_request_succeeds(running: Releases) -> None:
    running.release(service("app:bad"))
    running.cancel(running.open())
    running.open(DeploymentStatus.REHEARSED, rehearsal=Rehearsal(applies=False))
    running.open()

    (problem,) = list_problems(running)
    assert problem.startswith("Deployment 2 of web was rolled back: app: ")
    assert not list_deployment_problems(running.state, lambda stack: stack != STACK)

    running.release(service("app:2"))
    assert not list_problems(running)


def test_user_s_failure_to_create_a_stack_is_no_standing_problem(cluster: Releases) -> None:
    cluster.open(DeploymentStatus.FAILED)

    assert not list_problems(cluster)


def test_failed_rollout_only_pauses_and_changes_no_task_until_its_deployment_rolls_back(running: Releases) -> None:
    running.activate(service("app:2"))
    running.reconcile()
    old_task, new_task = running.tasks()
    running.publish(new_task, Phase.RUNNING, Health.HEALTHY, early_crashes=1, restarts=1)

    for _ in range(3):
        running.reconcile()
    assert running.state.rollouts[APP].value.is_paused_by_failure
    assert running.running() == [old_task, new_task]

    running.run()
    assert (running.statuses(), running.running()) == (["healthy", "rolled back", "healthy"], [old_task])


def test_deploy_between_a_failure_and_its_rollback_leaves_no_failed_release(running: Releases) -> None:
    running.activate(service("app:bad"))
    running.run_until(2, DeploymentStatus.ROLLING_BACK)

    running.release(service("app:bad"), service("worker:1"))

    assert running.statuses() == ["healthy", "failed", "rolled back", "healthy"]
    assert {task.template.image for task in running.running()} == {"app:1"}


def test_failed_service_goes_back_alone_if_the_rollback_of_its_stack_is_refused(cluster: Releases) -> None:
    with_port = a_service("old", template=a_template(ports=[8080]))
    cluster.release(service("app:1"), with_port)
    cluster.activate(service("app:bad"))
    cluster.run(5)
    cluster.deploy(a_stack(with_port, name="other"))

    cluster.run()

    assert cluster.statuses() == ["healthy", "failed"]
    assert "it cannot be rolled back to deployment 1" in cluster.history()[1].notes[0]
    assert {task.template.image for task in cluster.running()} == {"app:1"}


@pytest.mark.parametrize("action", [FailureAction.ROLLBACK, FailureAction.PAUSE])
def test_failed_task_is_one_of_the_deployment_that_has_failed(cluster: Releases, action: FailureAction) -> None:
    cluster.release(service("app:1"))
    cluster.activate(service("app:bad"))
    cluster.run(2)
    (earlier_task,) = [task for task in cluster.tasks(APP) if task.template.image == "app:bad"]
    cluster.run_until(2, DeploymentStatus.ROLLED_BACK)
    cluster.stuck_images.add("app:bad")
    cluster.activate(service("app:bad", rollout=RolloutPolicy(update=UpdatePolicy(failure_action=action))))
    cluster.run(2)
    (task,) = [task for task in cluster.tasks(APP) if task.may_start and task.revision == earlier_task.revision]

    crash = LastCrash(at=cluster.now, by="exit", exit_code=1)
    cluster.publish(earlier_task, Phase.EXITED, exit_code=1, last_crash=crash)
    cluster.publish(task, Phase.RUNNING, Health.UNHEALTHY)
    cluster.run(GRACE_S + 10)

    assert cluster.stored(4).value.failed_task == task.id
