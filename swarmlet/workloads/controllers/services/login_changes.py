"""Decide which password a stack keeps when a deployment that has changed a database's password is undone.

A user who accepts `changes-password` says that the database has the new password. That stands, and the old code gets
the new password, unless the failure contradicts it. The evidence, strongest first:

1. The database has refused an old task, so the old password is useless.
2. It has refused a new task.
3. A new task has failed, and nothing but the password can be to blame.

A ready old task shows nothing, since its connections outlast a change of the password. The verdict is stored before
any task is stopped, because that ends the evidence.
"""

from collections.abc import Iterator

from swarmlet.model.deployments import Deployment, RiskKind
from swarmlet.model.encrypted_fields import SensitiveField
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.objects import Service
from swarmlet.model.observed import Health, ObservedState, TaskStatus
from swarmlet.model.quantities import format_name_list
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.stack_memory import STACK_MEMORIES, LoginChange, LoginHolder, LoginVerdict
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction

CRASH_RECORD_WAIT_S = 15.0
"""A node reports an exit at once, and its cause only after it has read the task's output."""


def find_login_change(state: ClusterState, stack: StackName, since: float) -> LoginChange | None:
    """Return the stack's last change of a database's login, if that came after a time."""
    memory = state.tables[STACK_MEMORIES].objects.get(stack)
    change: LoginChange | None = memory.value.login_change if memory else None
    return change if change is not None and change.at > since else None


def has_new_login(state: ClusterState, service: Service, since: float) -> bool:
    """Return whether a deployment has given a service a database's new login after a time."""
    change = find_login_change(state, service.stack, since)
    if change is None or change.is_refuted:
        return False
    return any(holder.service == service.spec.name for holder in change.holders)


def has_rotated_login(state: ClusterState, service: Service, since: float) -> bool:
    """Return whether a service mounts a database's password that was rotated after a time."""
    memory = state.tables[STACK_MEMORIES].objects.get(service.stack)
    secret_ids = {file.secret_id for file in service.spec.template.files}
    rotations = memory.value.rotations if memory else ()
    return any(
        change.is_database_password and change.at > since and change.secret in secret_ids for change in rotations
    )


def is_refused(status: TaskStatus | None) -> bool:
    """Return whether a task is failing because a database refuses its password."""
    return (
        status is not None and status.last_crash is not None and status.last_crash.is_login_refused and not status.ready
    )


def awaits_crash_record(state: ClusterState, observed: ObservedState, failed: Deployment, now: float) -> bool:
    """Return whether a task has crashed, and its node has yet to say whether its login was refused."""
    change = _find_unjudged_change(state, failed)
    # A task that keeps crashing without a record must not postpone the rollback for ever.
    if change is None or abs(now - failed.timeline[-1].at) >= CRASH_RECORD_WAIT_S:
        return False
    for holder in change.holders:
        for _, status in _list_statuses(state, observed, failed.stack, holder, change):
            if status.exit_code and status.last_crash is None:
                return True
    return False


def build_login_verdict(state: ClusterState, observed: ObservedState, failed: Deployment) -> Transaction | None:
    """Return the transaction that records what a failure shows of a new login, unless there is nothing to judge."""
    change = _find_unjudged_change(state, failed)
    if change is None:
        return None
    judged = change.model_copy(update={"verdict": _judge(state, observed, failed, change)})
    memory = state.tables[STACK_MEMORIES].objects[failed.stack]
    return memory.build_update(login_change=judged, logins=change.earlier if judged.is_refuted else memory.value.logins)


def with_new_logins(state: ClusterState, target: Deployment, change: LoginChange | None) -> Deployment:
    """Return a deployment to go back to, with the logins of a later change unless the database lacks those."""
    if change is None or change.is_refuted:
        return target
    # The history may have lost the deployment, but those since have the same logins.
    origin = state.deployments[target.stack].get(change.deployment) or state.current_deployment(target.stack)
    new_specs = origin.value.services if origin else {}
    services = dict(target.services)
    for holder in change.holders:
        old_spec = services.get(holder.service)
        if old_spec is None or holder.service not in new_specs:
            continue
        if is_init_service(old_spec) and holder.service in target.completed:
            continue  # it does not run again, and must not keep the revision that has failed
        template = _copy_logins(holder, old_spec.template, new_specs[holder.service].template)
        services[holder.service] = old_spec.model_copy(update={"template": template})
    return target.model_copy(update={"services": services})


def list_login_only_services(state: ClusterState, deployment: Deployment) -> set[str]:
    """Return the services in which a deployment has changed nothing but a database's login."""
    change = find_login_change(state, deployment.stack, 0.0)
    if change is None or change.deployment != deployment.number:
        return set()
    return {holder.service for holder in change.holders if not holder.has_other_changes}


def describe_logins(change: LoginChange | None) -> tuple[str, ...]:
    """Return the note that says which password a stack has after a rollback, why, and what to do next."""
    if change is None:
        return ()
    servers = [holder.service for holder in change.holders if holder.is_server]
    database = format_name_list(servers)
    if not change.is_refuted:
        return (
            f"{database} and its clients keep the new password, with the variables that came with it. If the database "
            "still has the old one, change it there now",
        )
    cause = f"{database} has refused the new password"
    if change.verdict is LoginVerdict.SUSPECTED:
        cause = f"{database} probably lacks the new password, since nothing else explains the failure"
    options = " ".join(f"--accept-risk {RiskKind.CHANGES_PASSWORD}:{name}" for name in servers)
    return (f"{cause}. Change it in the database, then deploy again with '{options}'",)


def _find_unjudged_change(state: ClusterState, failed: Deployment) -> LoginChange | None:
    target = state.last_healthy_deployment(failed)
    change = find_login_change(state, failed.stack, target.activated_at if target else 0.0)
    return change if change is not None and change.verdict is LoginVerdict.UNJUDGED else None


def _judge(state: ClusterState, observed: ObservedState, failed: Deployment, change: LoginChange) -> LoginVerdict:
    login_only_names = list_login_only_services(state, failed)
    changes_only_logins = login_only_names.issuperset(failed.changed)
    verdicts = set()
    for holder in change.holders:
        # A server's health check may log in too. Its output has the refusals of all its clients, old or new.
        is_only_suspect = changes_only_logins or (holder.is_server and holder.service in login_only_names)
        for is_new, status in _list_statuses(state, observed, failed.stack, holder, change):
            if is_refused(status) and not holder.is_server:
                verdicts.add(LoginVerdict.REFUSED if is_new else LoginVerdict.KEPT)
            elif is_new and is_only_suspect and _has_failed(status):
                verdicts.add(LoginVerdict.SUSPECTED)
    by_strength = (LoginVerdict.KEPT, LoginVerdict.REFUSED, LoginVerdict.SUSPECTED)
    return next((verdict for verdict in by_strength if verdict in verdicts), LoginVerdict.KEPT)


def _list_statuses(
    state: ClusterState, observed: ObservedState, stack: StackName, holder: LoginHolder, change: LoginChange
) -> Iterator[tuple[bool, TaskStatus]]:
    """Yield whether each task of a service has the new login, and its status, unless it had ended before."""
    for stored in state.tasks_of(service_id(stack, holder.service)):
        task = stored.value
        status = observed.status_of(task)
        had_ended = 0 < task.stopped_at < change.at or (
            task.final_exit_code is not None and task.created_at < change.at
        )
        if status is not None and not had_ended:
            yield task.created_at >= change.at, status


def _has_failed(status: TaskStatus) -> bool:
    """Return whether a task's program has run, and does not work."""
    is_unfit = status.last_crash is not None or status.unready or status.health is Health.UNHEALTHY
    return status.early_crashes > 0 or (is_unfit and not status.ready)


def _copy_logins(holder: LoginHolder, old: TaskTemplate, new: TaskTemplate) -> TaskTemplate:
    names = list(holder.fields)
    names += [field.ciphertext_field for field in SensitiveField if field in holder.fields]
    files = [file for file in old.files if file.target not in holder.files]
    files += [file for file in new.files if file.target in holder.files]
    positions = {file.target: index for index, file in enumerate(new.files)}
    files.sort(key=lambda file: positions.get(file.target, len(positions)))
    fields = {name: getattr(new, name) for name in names}
    return old.model_copy(update={**fields, "files": tuple(files) if holder.files else old.files})
