"""Return all services of a stack to an earlier deployment, in one transaction.

- A rollback is a new deployment. It removes the services that the earlier one lacks, and creates missing ones again.
- A service that has already run to completion in that deployment does not run again. An old migration cannot undo a
  new one, and may fail on its schema.
- An automatic rollback leaves each service the image that may have converted its files, unless a rehearsal has shown
  that it converts nothing. A requested one returns all code and says what it risks, except that a database keeps such
  an image: an older one can destroy those files.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.databases import looks_like_database
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import ServiceId, StackName, service_id
from swarmlet.model.objects import DesiredTaskState, Service
from swarmlet.model.observed import ObservedState, Phase, TaskStatus
from swarmlet.model.quantities import format_name_list
from swarmlet.model.rehearsals import DataChange
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.revisions import NO_REVISION, REASON_CHARS_MAX, RevisionOutcome
from swarmlet.model.secrets import SECRET_VALUES, SECRETS
from swarmlet.model.service.container import FileMount
from swarmlet.model.spec import Mount, ServiceSpec, StackSpec
from swarmlet.model.stack_memory import STACK_MEMORIES, Rotation
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, merge_all
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.admission import (
    EMPTY_ADMISSION_CONTEXT,
    Initiator,
)
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.services import login_changes, revision_history
from swarmlet.workloads.controllers.services.upgraded_data import (
    may_have_started,
    may_have_upgraded_files,
)
from swarmlet.workloads.controllers.stacks import deployments, lifecycle
from swarmlet.workloads.controllers.stacks.commands import admit_stack, build_service_writes
from swarmlet.workloads.controllers.stacks.deployments import refuse
from swarmlet.workloads.controllers.stacks.lifecycle import require_activated
from swarmlet.workloads.controllers.stacks.snapshot_scope import list_uncovered_data
from swarmlet.workloads.stack_isolation import restrict_earlier_stack

RESTORE_HOLD = "waits until the tasks from before the restore have stopped"
"""The reason, shown to users, why a service may not start yet after its volumes were restored."""


class _DataChanges(Struct, frozen=True):
    """How a stack's data differs now from the data that the target deployment of a rollback ran on."""

    writers: set[str]
    """The names of the services that may have migrated or upgraded the data since."""
    predates_target: bool = False
    """Whether the data was restored from a time before the target deployment had finished deploying."""


def choose_target(state: ClusterState, stack: StackName, number: int | None, now: float) -> Deployment:
    """Return the deployment to roll back to, by default the last healthy one that differs. Raises `AdmissionError`."""
    if number is not None:
        return require_activated(state, stack, number, now)

    # Skip the deployments whose specs equal the running ones, because rolling back to them would change nothing.
    running_specs = deployments.index_specs_by_name(list_services(state, stack))
    target = state.last_healthy_deployment(require_activated(state, stack, None, now))
    while target and target.services == running_specs:
        target = state.last_healthy_deployment(target)
    if target is None:
        raise refuse(stack, f"has no other healthy deployment to roll back to: see 'swarmlet history {stack}'")
    return target


def list_later_deployments(state: ClusterState, target: Deployment) -> list[Deployment]:
    """Return the deployments after `target`, oldest first, leaving out any whose services never got to start."""
    activated = state.list_activated_deployments(target.stack)
    return [later for later in activated if later.position > target.position and later.has_started]


def plan_rollback(
    state: ClusterState,
    observed: ObservedState,
    target: Deployment,
    now: float,
    author: str = "",
    restored_volumes: Collection[str] = (),
    *,
    is_automatic: bool = False,
) -> Deployment:
    """Return the new deployment that rolls back to `target`, with notes on what it does not undo.

    Args:
        restored_volumes: The volumes whose data is restored to the target's state.
        is_automatic: Whether nobody has chosen to run the old code on the present data.
    """
    current = require_activated(state, target.stack, None, now)
    later_deployments = list_later_deployments(state, target)
    # These two differ if a service has changed since the current deployment was activated, as by being scaled.
    deployed_specs = state.deployments[target.stack][current.number].value.services
    running_specs = deployments.index_specs_by_name(list_services(state, target.stack))

    keeps_data_shape = all(later.data_change is DataChange.NONE for later in later_deployments)
    keeps_data_shape &= bool(later_deployments)

    # Each service returns to the target's spec, except for the parts that must stay as they are now.
    services = {}
    notes: list[str] = []
    for name, old_spec in target.services.items():
        spec = with_current_secrets(state, target.stack, old_spec, is_restore=bool(restored_volumes))
        if spec != old_spec:
            notes.append(f"{name} keeps the present values of its rotated secrets and configs")
        upgraded_spec = _find_upgraded_database(state, observed, target, old_spec, later_deployments, restored_volumes)
        if is_automatic and upgraded_spec is None and not keeps_data_shape:
            upgraded_spec = _find_converting_service(state, observed, target.stack, old_spec, restored_volumes)
        running_spec = running_specs.get(name)
        deployed_spec = deployed_specs.get(name)
        if upgraded_spec is not None:
            # The service may have upgraded its files. `_with_upgraded_image` decides its whole spec, replicas too.
            spec = _with_upgraded_image(spec, upgraded_spec, target.services)
            image, _, _digest = upgraded_spec.template.image.partition("@")
            notes.append(f"{name} keeps its new image {image}, since the old one may not read the files that it wrote")
        elif running_spec is not None and deployed_spec is not None and running_spec.replicas != deployed_spec.replicas:
            # The service was scaled since the last deploy, so it keeps its count. An exclusive one has at most 1 task.
            replicas = min(running_spec.replicas, 1) if old_spec.template.exclusive else running_spec.replicas
            spec = spec.model_copy(update={"replicas": replicas})
        services[name] = spec

    # Without a restore, the old release runs on the data as the later deployments have left it, so warn about changes.
    # `completed` names the run-once services, such as migrations, that the rollback does not run again.
    completed = target.completed
    if not restored_volumes:
        data_changes = _assess_data_changes(state, observed, target, later_deployments)
        may_have_migrated = bool(data_changes.writers) and not keeps_data_shape
        if may_have_migrated and _may_have_writable_data(state, target.stack, later_deployments):
            notes.append(describe_changed_data(later_deployments[0], data_changes.writers))
        if data_changes.writers and any(later.breaks_old_code for later in later_deployments):
            notes.append("a rehearsal has found that the old code FAILS on the migrated data")
        if data_changes.predates_target:
            completed = ()  # the data lacks what the target's init services did, so they run again

    fields = {
        "services": services,
        "source": target.source,
        "commit": target.commit,
        "message": target.message,
        "commit_author": target.commit_author,
        "is_edit": target.is_edit,
        "completed": completed,
        "rollback_to": target.number,
        "notes": tuple(notes),
    }
    return lifecycle.create_deployment(state, target.stack, author, now).model_copy(update=fields)


def build_rollback(state: ClusterState, deployment: Deployment, now: float, why: str = "requested") -> Transaction:
    """Return the transaction that applies a planned rollback. Raises `AdmissionError`.

    If the rollback restores data, all tasks are replaced. No new task starts while an earlier task could still write to
    the restored data.
    """
    stack = deployment.stack
    is_restore = deployment.is_restore
    is_automatic = not deployment.author
    is_deferred = bool(deployment.operations)  # the cluster applies it after its volume operations have ended
    initiator = Initiator.CLUSTER if is_automatic or is_deferred else Initiator.PERSON
    stack_spec = StackSpec(name=stack, services=restrict_earlier_stack(state, stack, deployment.services))
    specs, guards = admit_stack(state, stack_spec, now, EMPTY_ADMISSION_CONTEXT, initiator=initiator)

    # Build the services. The outcome of the new deployment will depend on those in `changed_revisions`.
    stored_target = state.deployments.get(stack, {}).get(deployment.rollback_to)
    target_activated_at = stored_target.value.activated_at if stored_target else inf
    new_services = {}
    changed_revisions = {}
    adjusted_names = []
    rollout_starts: list[Transaction] = []
    for id_, spec in specs.items():
        old_service = state.services[id_].value if id_ in state.services else None
        service = _build_service(id_, spec, old_service, deployment)
        new_services[id_] = service

        # A service's tasks are replaced if the data is restored, if the service is created again, or if its revision
        # changes.
        replaces_tasks = is_restore or old_service is None or old_service.revision != service.revision
        previous_rollout = state.rollouts.get(id_)
        is_paused = previous_rollout is not None and previous_rollout.value.is_paused_by_failure
        # A service whose only change is a new password keeps its revision, and its old tasks still need that password.
        replaces_tasks |= (
            is_automatic and is_paused and login_changes.has_new_login(state, service, target_activated_at)
        )
        if replaces_tasks or deployments.has_unfinished_rollout(state, service):
            changed_revisions[spec.name] = service.revision
        elif service != old_service:
            adjusted_names.append(spec.name)
        # Start the rollout here, marked as a rollback. The next reconcile pass would start an unmarked one.
        if replaces_tasks and old_service is not None and spec.job is None:
            reason = f"back with its stack: {why}"[:REASON_CHARS_MAX]
            rollout = revision_history.new_rollout(
                state, service, now, rollback=True, reverts=old_service.revision, reason=reason
            )
            # Alerts and diagnosis look for the revision that has failed, not for those that only go back with it.
            has_failed = is_automatic and (is_paused or deployments.has_failed_run(state, old_service))
            outcome = RevisionOutcome.FAILED if has_failed else RevisionOutcome.ABORTED
            step = revision_history.record_rollout_start(state, service, rollout, previous_outcome=outcome, why=why)
            rollout_starts.append(step)

    # After a restore, the deployment counts as applied only when the earlier tasks have stopped.
    activated = deployment.with_status(
        DeploymentStatus.STOPPING if is_restore else DeploymentStatus.ROLLING_OUT,
        now,
        services=deployments.index_specs_by_name(new_services.values()),
        changed=changed_revisions,
        adjusted=tuple(adjusted_names),
        applied_at=0.0 if is_restore else now,
        operations=(),
    )
    steps = [guards, build_service_writes(state, stack, new_services), *rollout_starts]
    if is_restore:
        steps += _forget_completions(state, new_services.values(), now)
    steps.append(lifecycle.build_activation(state, activated, now))
    # An automatic rollback leaves waiting deployments alone, since one of them may be the fix.
    if not is_automatic:
        steps.append(lifecycle.build_supersession(state, activated, now))
    transaction = merge_all(steps)
    target = f"deployment {deployment.rollback_to}" if deployment.rollback_to else "a saved deployment"
    return replace(transaction, reason=f"{stack} back to {target}: {why}"[:REASON_CHARS_MAX])


def _forget_completions(state: ClusterState, services: Iterable[Service], now: float) -> Iterator[Transaction]:
    """Yield the writes that make unchanged run-once services run again, if the restored data may lack their effects."""
    for service in services:
        if service.is_skipped:
            continue
        if service.spec.job is not None:
            job = state.jobs.get(service.id)
            if job is not None and job.value.deployed == service.revision:
                yield job.build_update(deployed=NO_REVISION)
            continue
        # A higher `incarnation` does not stop a task that has completed.
        for stored in state.tasks_of(service.id):
            task = stored.value
            may_complete = task.final_exit_code == 0 or is_init_service(service.spec)
            if may_complete and task.desired is DesiredTaskState.RUN and task.revision == service.revision:
                yield stored.build_update(desired=DesiredTaskState.STOP, stop_reason="data restored", stopped_at=now)


def _build_service(id_: ServiceId, spec: ServiceSpec, old_service: Service | None, deployment: Deployment) -> Service:
    """Return the service that the rollback `deployment` stores."""
    revision_hash = spec.template.revision()
    if old_service is not None and old_service.revision == revision_hash and not deployment.is_restore:
        is_skipped = old_service.is_skipped  # the rollback does not replace this service's tasks
    else:
        # A service that has completed at the old revision does not run again: an old migration cannot undo a new one.
        is_skipped = spec.name in deployment.completed

    # After a data restore, all tasks must be replaced. Raising `incarnation`, the service's restart counter, stops the
    # existing tasks. The hold keeps new tasks from starting until the old ones are gone.
    incarnation = old_service.incarnation if old_service else 0
    hold = ""
    if deployment.is_restore:
        incarnation += 1
        hold = RESTORE_HOLD
    return Service(
        id=id_,
        stack=deployment.stack,
        spec=spec,
        revision=revision_hash,
        is_stopped=old_service is not None and old_service.is_stopped,
        incarnation=incarnation,
        is_skipped=is_skipped,
        hold=hold,
    )


def _assess_data_changes(
    state: ClusterState, observed: ObservedState, target: Deployment, later_deployments: Sequence[Deployment]
) -> _DataChanges:
    """Work out how the deployments after `target` may have changed the stack's data, by migrations or by restores."""
    restores = [deployment for deployment in later_deployments if deployment.is_restore]
    # A restore has discarded the changes before it, and a rollback runs only code that has run before.
    first_position = restores[-1].position if restores else 0
    deploys = [later for later in later_deployments if later.position > first_position and not later.is_rollback]
    writers = list_possible_writers(state, observed, deploys)
    if not restores:
        return _DataChanges(writers)

    # The last restore has brought back the data of some deploy, `data_origin`. Compare that deploy with the target's.
    last_restore = restores[-1]
    data_origin = _find_original_deploy(state, last_restore)
    target_origin = _find_original_deploy(state, target)
    if data_origin.position > target_origin.position:
        writers.update(data_origin.changed)  # the data includes the migrations of a newer deploy
        predates_target = False
    elif data_origin.number == target_origin.number:
        predates_target = last_restore.data_at < target_origin.ended_at  # saved while that deploy was still running
    else:
        predates_target = True
    return _DataChanges(writers, predates_target)


def _may_have_writable_data(state: ClusterState, stack: StackName, later_deployments: Sequence[Deployment]) -> bool:
    """Return whether a stack has data to write to, can reach another stack's, or runs something once, as to migrate it.

    This is asked of the whole stack, since a service can change data through another one, such as its database.
    """
    services = list_services(state, stack)
    runs_once = any(service.spec.job is not None or is_init_service(service.spec) for service in services)
    read_only_names = _list_read_only_volumes(later_deployments)
    has_writable_volume = any(volume.name not in read_only_names for volume in state.volumes_of_stack(stack))
    return runs_once or has_writable_volume or bool(list_uncovered_data(state, stack))


def _list_read_only_volumes(later_deployments: Sequence[Deployment]) -> set[str]:
    """Return the names of the volumes that the services of these deployments mount, but never for writing."""
    mounts: list[Mount] = []
    for deployment in later_deployments:
        for spec in deployment.services.values():
            mounts += spec.template.mounts
    read_names = {mount.source for mount in mounts if mount.read_only}
    written_names = {mount.source for mount in mounts if not mount.read_only}
    return read_names - written_names


def _find_original_deploy(state: ClusterState, deployment: Deployment) -> Deployment:
    """Return the deploy that a deployment goes back to, following rollbacks to their targets while those are stored."""
    while stored := state.deployments[deployment.stack].get(deployment.rollback_to):
        deployment = stored.value
    return deployment


def with_current_secrets(state: ClusterState, stack: StackName, spec: ServiceSpec, *, is_restore: bool) -> ServiceSpec:
    """Return a spec with the present values of its rotated secrets. The former ones may have been revoked."""
    secrets = state.tables[SECRETS].objects
    files = []
    for file in spec.template.files:
        rotation = _find_later_rotation(state, stack, file)
        is_needed_by_data = is_restore and rotation is not None and rotation.is_database_password
        is_rotated = file.is_external or (rotation is not None and not is_needed_by_data)
        if is_rotated and file.secret_id in secrets:
            current_value = secrets[file.secret_id].value.current
            files.append(file.with_secret_reference(file.source, current_value))
        else:
            files.append(file)
    return spec.with_files(files)


def _find_later_rotation(state: ClusterState, stack: StackName, file: FileMount) -> Rotation | None:
    """Return the last rotation of a stack's own secret, if the mounted value is from before it."""
    memory = state.tables[STACK_MEMORIES].objects.get(stack)
    value = state.tables[SECRET_VALUES].objects.get(file.value)
    if memory is None or value is None:
        return None
    rotations: list[Rotation] = [rotation for rotation in memory.value.rotations if rotation.secret == file.secret_id]
    if rotations and rotations[-1].new_value != file.value and value.value.created_at <= rotations[-1].at:
        return rotations[-1]
    return None


def _find_upgraded_database(
    state: ClusterState,
    observed: ObservedState,
    target: Deployment,
    old_spec: ServiceSpec,
    later_deployments: Sequence[Deployment],
    restored_volumes: Collection[str],
) -> ServiceSpec | None:
    """Return the spec of the database whose newer image may have upgraded the files in `old_spec`'s volumes, or None.

    The database is identified by its volumes, because it may have been renamed or removed since the target deployment.
    """
    stack = target.stack
    # Find the volumes at risk. A restored volume has the old files again, and a volume that was created after the
    # target deployment was replaced never had them.
    target_replaced_at = later_deployments[0].activated_at if later_deployments else inf
    volume_names = set()
    for name in _list_written_volumes(state, stack, old_spec).difference(restored_volumes):
        stored = state.volumes.get(name)
        if stored and stored.value.created_at < target_replaced_at:
            volume_names.add(stored.value.name)
    if not volume_names:
        return None

    def is_same_database(spec: ServiceSpec) -> bool:
        """Return whether `spec` is a later version of the old service, and a database that writes to its volumes."""
        # Only a database is followed across a rename, and only to a name that the target deployment did not have.
        is_new_name = spec.name not in target.services
        may_be_same_service = spec.name == old_spec.name or (is_new_name and looks_like_database(old_spec))
        if not may_be_same_service:
            return False
        return looks_like_database(spec) and not volume_names.isdisjoint(_list_written_volumes(state, stack, spec))

    # If the database is still deployed, its tasks show whether the new image has run.
    current_databases = [service for service in list_services(state, stack) if is_same_database(service.spec)]
    for service in current_databases:
        if may_have_upgraded_files(state, observed, service, old_spec.template):
            return service.spec
    if current_databases:
        return None

    # The database has been removed, so assume that its last image in the history has run.
    for deployment in reversed(later_deployments):
        for spec in deployment.services.values():
            if is_same_database(spec):
                return spec if spec.template.image != old_spec.template.image else None
    return None


def _find_converting_service(
    state: ClusterState,
    observed: ObservedState,
    stack: StackName,
    old_spec: ServiceSpec,
    restored_volumes: Collection[str],
) -> ServiceSpec | None:
    """Return a service's present spec if its newer image may have converted files that `old_spec` writes to."""
    stored = state.services.get(service_id(stack, old_spec.name))
    if stored is None:
        return None
    service = stored.value
    shared_names = _list_written_volumes(state, stack, old_spec) & list_written_volumes(state, service)
    has_unrestored_files = bool(shared_names.difference(restored_volumes))
    if has_unrestored_files and may_have_upgraded_files(state, observed, service, old_spec.template):
        return service.spec
    return None


def _list_written_volumes(state: ClusterState, stack: StackName, spec: ServiceSpec) -> set[str]:
    """Return the names of the volumes that a spec writes to. Its service need not exist."""
    service = Service(id=service_id(stack, spec.name), stack=stack, spec=spec, revision=NO_REVISION)
    return list_written_volumes(state, service)


def _with_upgraded_image(
    old_spec: ServiceSpec, upgraded_spec: ServiceSpec, remaining_names: Collection[str]
) -> ServiceSpec:
    """Return the spec to roll back to, but with the newer image of the service that has upgraded its files.

    `remaining_names` are the services that exist after the rollback.
    """
    # The service was renamed: go back to the old name and settings, and take only the new image.
    if upgraded_spec.name != old_spec.name:
        image_fields = {"image": upgraded_spec.template.image, "signed_by": upgraded_spec.template.signed_by}
        template = old_spec.template.model_copy(update=image_fields)
        return old_spec.model_copy(update={"template": template, "written_image": upgraded_spec.written_image})

    # Keep the service's whole new spec, because its other settings may suit only the new image. Only drop its
    # dependencies on services that the rollback removes.
    relations = {
        "depends_on": {
            name: condition for name, condition in upgraded_spec.depends_on.items() if name in remaining_names
        },
        "optional_dependencies": tuple(name for name in upgraded_spec.optional_dependencies if name in remaining_names),
        "restarts_with": tuple(name for name in upgraded_spec.restarts_with if name in remaining_names),
    }
    return upgraded_spec.model_copy(update=relations)


def list_started_services(
    state: ClusterState, observed: ObservedState, deploys: Collection[Deployment]
) -> Iterator[str]:
    """Yield the names of the services that may have run a new task in the given deployments, and so migrated data."""
    for deployment in deploys:
        # Assume that all have run if the deployment is healthy, or so old that its tasks may have been deleted.
        is_latest = deployment.number == state.stacks[deployment.stack].value.deployment
        if not is_latest or deployment.status is DeploymentStatus.HEALTHY:
            yield from deployment.changed
            continue
        # Otherwise the stored tasks show which may have started.
        for name, new_revision in deployment.changed.items():
            for stored in state.tasks_of(service_id(deployment.stack, name)):
                if stored.value.revision == new_revision and may_have_started(observed, stored.value):
                    yield name
                    break


def list_possible_writers(state: ClusterState, observed: ObservedState, deploys: Collection[Deployment]) -> set[str]:
    """Return the started services that may have changed the data in a way that their earlier version would not."""
    writers = set()
    for deployment in deploys:
        names = set(list_started_services(state, observed, [deployment]))
        for name in names - login_changes.list_login_only_services(state, deployment):
            if not _was_locked_out(state, observed, deployment, name):
                writers.add(name)
    return writers


def _was_locked_out(state: ClusterState, observed: ObservedState, deployment: Deployment, name: str) -> bool:
    """Return whether a service has no volume, and its database has refused all its new tasks from their start."""
    spec = deployment.services.get(name)
    if spec is None or not deployment.status.is_failure or _list_written_volumes(state, deployment.stack, spec):
        return False
    tasks = [stored.value for stored in state.tasks_of(service_id(deployment.stack, name))]
    new_tasks = [task for task in tasks if task.revision == deployment.changed[name]]
    statuses = [observed.status_of(task) for task in new_tasks if may_have_started(observed, task)]
    return bool(statuses) and all(_has_never_logged_in(status) for status in statuses)


def _has_never_logged_in(status: TaskStatus | None) -> bool:
    if status is None or not login_changes.is_refused(status):
        return False
    # A task without a health check counts as ready once it has run for a moment.
    return status.never_ready or (status.phase is Phase.EXITED and not status.restarts)


def describe_changed_data(deployment: Deployment, writers: Collection[str]) -> str:
    """Return the warning that the changes to the data since a deployment stay, with the command that undoes them."""
    changed = f"{format_name_list(sorted(writers))} may have changed the data, and that is NOT undone"
    if deployment.snapshots:
        return f"{changed}: 'swarmlet restore {deployment.stack} --before {deployment.number}' restores it"
    remedy = f"'swarmlet restore {deployment.stack}' lists the data that can be restored"
    return f"{changed}: deployment {deployment.number} has no snapshot, but {remedy}"
