"""A failed deployment leaves its stack with the password that its database most likely has, and says what to do."""

import pytest

from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.features.diagnosis.gathering.local_facts import _find_failed_attempt
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Task
from swarmlet.model.observed import LastCrash, Phase
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.stack_memory import STACK_MEMORIES, DatabaseLogin, LoginChange, LoginHolder, StackMemory
from swarmlet.model.transaction import build_write
from tests.features.deployments.deployment_builders import STACK, Releases, a_cluster, service

OLD_LOGIN = DatabaseLogin(volume="web_data", role="POSTGRES_PASSWORD", fingerprints=("old",))
NEW_LOGIN = OLD_LOGIN.model_copy(update={"fingerprints": ("new",)})


def with_password(spec: ServiceSpec, password: str) -> ServiceSpec:
    template = spec.template.model_copy(update={"environment": {"PASSWORD": password}})
    return spec.model_copy(update={"template": template})


def describe(password: str, app: str = "1", migration: str = "") -> list[ServiceSpec]:
    specs = [service("db:1", has_volume=True), service(f"app:{app}", after="migrate" if migration else "")]
    specs += [service(f"migrate:{migration}")] if migration else []
    return [with_password(spec, password) for spec in specs]


def change_password(old: list[ServiceSpec], new: list[ServiceSpec]) -> Releases:
    """Return a cluster that has just activated a deployment with another password."""
    cluster = a_cluster()
    cluster.release(*old)
    cluster.activate(*new)
    holders = []
    for old_spec, spec in zip(old, new, strict=True):
        is_new_image = old_spec.template.image != spec.template.image
        holders.append(
            LoginHolder(
                service=spec.name, fields=("environment",), is_server=spec.name == "db", has_other_changes=is_new_image
            )
        )
    change = LoginChange(deployment=2, at=cluster.now, earlier=(OLD_LOGIN,), holders=tuple(holders))
    assert cluster.commit(build_write(StackMemory(stack=STACK, logins=(NEW_LOGIN,), login_change=change), None))
    return cluster


def find_task(cluster: Releases, name: str, password: str) -> Task:
    for _ in range(20):
        for task in cluster.tasks(ServiceId(f"web.{name}")):
            if task.template.environment["PASSWORD"] == password and cluster.status(task):
                return task
        cluster.run(1)
    raise AssertionError(f"{name} has no such task")


def crash(cluster: Releases, task: Task, phase: Phase, *, is_login_refused: bool) -> None:
    last_crash = LastCrash(at=cluster.now, by="exit", exit_code=1, is_login_refused=is_login_refused)
    cluster.publish(task, phase, exit_code=1, last_crash=last_crash, never_ready=True)


def fail_migration(cluster: Releases, *, is_login_refused: bool) -> Task:
    task = find_task(cluster, "migrate", "new")
    crash(cluster, task, Phase.EXITED, is_login_refused=is_login_refused)
    cluster.run(60)
    return task


def list_running(cluster: Releases) -> set[tuple[str, str]]:
    tasks = [stored.value for stored in cluster.state.tasks.values()]
    templates = [task.template for task in tasks if task.may_start and cluster.is_ready(task)]
    return {(template.image, template.environment["PASSWORD"]) for template in templates}


def get_logins(cluster: Releases) -> object:
    return cluster.state.tables[STACK_MEMORIES].objects[STACK].value.logins


def test_release_that_fails_for_another_reason_returns_to_the_old_code_with_the_new_password() -> None:
    cluster = change_password(describe("old"), describe("new", app="bad"))
    passwords = set()

    for _ in range(60):
        cluster.run(1)
        passwords.add(cluster.state.services[ServiceId("web.app")].value.spec.template.environment["PASSWORD"])

    assert list_running(cluster) == {("db:1", "new"), ("app:1", "new")}
    assert passwords == {"new"} and get_logins(cluster) == (NEW_LOGIN,)
    failed = cluster.stored(2).value
    assert failed.status is DeploymentStatus.ROLLED_BACK and "keep the new password" in failed.notes[0]


def test_refused_migration_returns_to_the_old_password_and_no_restore_is_offered() -> None:
    cluster = change_password(describe("old", migration="1"), describe("new", app="2", migration="2"))

    fail_migration(cluster, is_login_refused=True)

    assert list_running(cluster) == {("db:1", "old"), ("app:1", "old")} and get_logins(cluster) == (OLD_LOGIN,)
    (note,) = cluster.stored(2).value.notes
    assert "has refused the new password" in note and "--accept-risk changes-password:db" in note


def test_migration_that_fails_otherwise_keeps_the_new_password_and_may_have_changed_the_data() -> None:
    cluster = change_password(describe("old", migration="1"), describe("new", app="2", migration="2"))

    fail_migration(cluster, is_login_refused=False)

    assert list_running(cluster) == {("db:1", "new"), ("app:1", "new")}
    assert cluster.stored(2).value.notes[1].startswith("migrate may have changed the data")


@pytest.mark.parametrize(("is_old_task_refused", "password"), [(False, "old"), (True, "new")])
def test_password_is_blamed_if_nothing_else_has_changed_unless_the_old_one_was_refused(
    is_old_task_refused: bool, password: str
) -> None:
    cluster = change_password(describe("old", migration="1"), describe("new", migration="1"))
    task = find_task(cluster, "migrate", "new")
    if is_old_task_refused:
        cluster.stuck_images.add("app:1")
        crash(cluster, find_task(cluster, "app", "old"), Phase.BACKOFF, is_login_refused=True)
    crash(cluster, task, Phase.EXITED, is_login_refused=False)

    cluster.run(10)
    cluster.stuck_images.clear()
    cluster.run(60)

    assert list_running(cluster) == {("db:1", password), ("app:1", password)}
    assert not any("restore" in note for note in cluster.stored(2).value.notes)


def test_verdict_waits_for_the_record_of_a_crash() -> None:
    cluster = change_password(describe("old", migration="1"), describe("new", app="2", migration="2"))
    task = find_task(cluster, "migrate", "new")
    cluster.stuck_images.add(task.template.image)
    cluster.publish(task, Phase.EXITED, exit_code=1, never_ready=True)
    cluster.run(6)

    crash(cluster, task, Phase.EXITED, is_login_refused=True)
    cluster.stuck_images.clear()
    cluster.run(60)

    assert list_running(cluster) == {("db:1", "old"), ("app:1", "old")}


def test_cancelled_deployment_keeps_the_new_password() -> None:
    cluster = change_password(describe("old"), describe("new", app="2"))

    cluster.cancel(2)
    cluster.run(60)

    assert list_running(cluster) == {("db:1", "new"), ("app:1", "new")}


def test_failed_migration_is_the_task_to_diagnose_after_its_rollback() -> None:
    cluster = change_password(describe("old", migration="1"), describe("new", app="2", migration="2"))

    task = fail_migration(cluster, is_login_refused=True)

    snapshot = ClusterSnapshot(cluster.state, cluster.observed, {}, None, cluster.now)
    assert cluster.stored(2).value.failed_task == task.id
    assert _find_failed_attempt(snapshot, cluster.state.services[task.service].value)[1] == task.revision
