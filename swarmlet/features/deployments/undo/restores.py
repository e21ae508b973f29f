"""Plan the restore of a stack's data together with the deployment that ran on it. Raises `AdmissionError`.

Snapshots, points in time and backups all take this one path. A restore in place is a deployment with the status
`restoring`, which `core.progress` activates in the transaction that commits all its volumes.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.errors import Remedy
from swarmlet.features.backups.core.requests import build_restore_marks
from swarmlet.features.deployments.undo import losses, rollback
from swarmlet.features.deployments.undo.timeline import (
    RestorePoint,
    SavedHistory,
    Selector,
    choose_restore_point,
    is_in_history,
)
from swarmlet.features.volumes.core.operations import NewOperation, find_origins, start_operation
from swarmlet.features.volumes.core.requests import build_restore, new_volume
from swarmlet.model.clones import CloneStep
from swarmlet.model.deployments import Deployment, DeploymentStatus, RestoreRecord, find_undone
from swarmlet.model.ids import NO_NODE, NodeId, StackName
from swarmlet.model.losses import Loss
from swarmlet.model.objects import STACKS
from swarmlet.model.quantities import format_name_list, format_time
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import RevisionPrecondition, Transaction, Versioned, build_write, merge_all
from swarmlet.model.volume_claims import VolumeUsage, list_written_volumes
from swarmlet.model.volumes import OperationKind, RestoreSource, RestoreSourceKind, Volume, VolumeOptions
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.services import login_changes
from swarmlet.workloads.controllers.stacks import deployments, lifecycle
from swarmlet.workloads.controllers.stacks.commands import apply_deployment
from swarmlet.workloads.controllers.volumes.data_nodes import is_data_lost


class ImportedStack(NamedTuple):
    """The parts of a saved cluster state that a restore point from a repository needs."""

    services: Mapping[str, ServiceSpec]
    """The specs of its deployment, with this cluster's secrets and keys."""
    volumes: Mapping[str, Versioned[Volume]]
    source: str = ""
    """The `Deployment.source`, encrypted with this cluster's key."""


class RestorePlan(NamedTuple):
    """The new deployment of a restore in place, and the data that it restores."""

    deployment: Deployment
    point: RestorePoint
    after: ClusterState
    """The state with the restored services, and with the records of the volumes that must be created again."""
    emptied: list[Volume]
    losses: list[Loss]
    notes: list[str]


class _Batch(NamedTuple):
    """The key of the volumes that one operation restores."""

    group: str
    node: NodeId
    kind: RestoreSourceKind
    holder: NodeId


class RestoreIntent(NamedTuple):
    """What a user has asked for."""

    stack: StackName
    selector: Selector
    copy_name: StackName = StackName("")
    """The name of a clone to restore into. Empty restores in place."""
    again: bool = False


def resolve_restore(
    inputs: ReconcileInput, intent: RestoreIntent, saved: SavedHistory | None = None
) -> RestorePoint | Deployment:
    """Return the restore point to restore, or the deployment that makes the request a repeat."""
    # A repeat is recognized before anything is chosen, since its restore point may have expired meanwhile.
    if repeat := find_repeat(inputs, intent, intent.selector.id):
        return repeat
    selector = intent.selector
    if not intent.copy_name:
        selector = _pin_earlier_choice(inputs, intent)
    point = choose_restore_point(inputs, intent.stack, selector, saved)
    return find_repeat(inputs, intent, point.permanent_id or point.id) or point


def find_repeat(inputs: ReconcileInput, intent: RestoreIntent, point_id: str) -> Deployment | None:
    """Return the deployment that has restored this point, or was requested in the same words. The id may be empty."""
    words = intent.selector.words
    if intent.copy_name:
        return _find_repeated_copy(inputs.state, intent.stack, intent.copy_name, point_id, words)
    return _find_repeated_restore(inputs, intent.stack, point_id, words, again=intent.again)


def plan_restore(inputs: ReconcileInput, stack: StackName, *, before: int, author: str = "") -> RestorePlan:
    """Plan a restore to the snapshot before a deployment, never to older data. No author means the cluster."""
    point = choose_restore_point(inputs, stack, Selector(id=f"before-{before}"))
    return plan_point_restore(inputs, point, author, Selector(before=before).words)


def plan_point_restore(
    inputs: ReconcileInput,
    point: RestorePoint,
    author: str,
    words: str,
    imported: ImportedStack | None = None,
    examinations: losses.Examinations | None = None,
) -> RestorePlan:
    """Plan a restore in place. `imported` is needed for a point from a repository."""
    state = inputs.state
    stack = point.stack
    target = require_deployment_of(point)
    deployments.check_volumes_are_idle(state, stack)
    if imported is not None:
        deployment = _plan_imported_deployment(inputs, target, author, imported)
    elif stack not in state.stacks:
        services = {}
        for name, spec in target.services.items():
            services[name] = rollback.with_current_secrets(state, stack, spec, is_restore=True)
        deployment = _plan_imported_deployment(inputs, target, author, ImportedStack(services, {}, target.source))
    elif is_in_history(state, target):
        login_change = losses.find_following_login_change(state, point)
        target = login_changes.with_new_logins(state, target, login_change)
        deployment = rollback.plan_rollback(state, inputs.observed, target, inputs.now, author, point.volumes)
        deployment = deployment.model_copy(
            update={"notes": (*login_changes.describe_logins(login_change), *deployment.notes)}
        )
    else:
        # It is older than all of the history, and its number may be another deployment's by now.
        oldest = target.model_copy(update={"position": 0})
        deployment = rollback.plan_rollback(state, inputs.observed, oldest, inputs.now, author, point.volumes)
        deployment = deployment.model_copy(update={"rollback_to": 0})
    after = apply_restore(inputs, point, deployment, imported)

    uncovered = losses.find_uncovered_data(inputs, after, point)
    emptied_names = [volume.name for volume in uncovered.emptied]
    lost = list(losses.list_losses(inputs, after, point, uncovered, examinations or {}))
    if author:
        lost += losses.list_git_losses(state, stack)
    notes = list(deployment.notes)
    if deployment.rollback_to in find_undone(state.list_activated_deployments(stack)):
        notes.append(f"This returns to deployment {deployment.rollback_to}, which was undone.")

    fields = {
        "completed": list_completed(after, point, [*uncovered.absent, *emptied_names]),
        "data_at": point.taken_at,
        "restore": describe_request(point, words),
        "notes": tuple(notes),
    }
    return RestorePlan(deployment.model_copy(update=fields), point, after, uncovered.emptied, lost, notes)


def describe_kept_data(inputs: ReconcileInput, plan: RestorePlan) -> str:
    """Return the sentence that says how to get the replaced data back; empty if a restore keeps none."""
    stack = plan.point.stack
    replaced = _list_replaced_volumes(inputs.state, plan)
    kept_names = [volume.name for volume in replaced if not is_data_lost(inputs, volume)]
    if not kept_names:
        return ""
    # The replaced data is a restore point only as a whole.
    if len(kept_names) == len(replaced):
        return f"The present data is kept, and 'swarmlet restore {stack}' will list it."
    return f"The present data of {format_name_list(kept_names)} is kept, for 'swarmlet restore --volume'."


def replaces_lost_data(inputs: ReconcileInput, plan: RestorePlan) -> bool:
    """Return whether a restore replaces data that it cannot keep, because that is out of reach."""
    return any(is_data_lost(inputs, volume) for volume in _list_replaced_volumes(inputs.state, plan))


def _list_replaced_volumes(state: ClusterState, plan: RestorePlan) -> list[Volume]:
    volumes = [state.volumes[name].value for name in plan.point.volumes if name in state.volumes]
    return [volume for volume in (*volumes, *plan.emptied) if volume.is_provisioned]


def describe_request(point: RestorePoint, words: str) -> RestoreRecord:
    """Return the record by which a repeat of a request is recognized."""
    return RestoreRecord(
        stack=point.stack,
        point=point.permanent_id or point.id,
        kind=point.kind,
        taken_at=point.taken_at,
        words=words,
        volumes=tuple(point.volumes),
    )


def require_deployment_of(point: RestorePoint) -> Deployment:
    """Return the deployment that ran on a restore point's data."""
    if point.deployment is None:
        cause = f"No saved cluster state has the deployment that ran at {format_time(point.taken_at, 'second')}"
        remedy = "Choose a later time, or restore single volumes with 'swarmlet restore --volume'"
        raise deployments.refuse(point.stack, f"cannot be restored to {point.id}. {cause}. {remedy}")
    return point.deployment


def apply_restore(
    inputs: ReconcileInput, point: RestorePoint, deployment: Deployment, imported: ImportedStack | None
) -> ClusterState:
    """Return the state with a deployment's services, and with new records for a restore point's removed volumes."""
    state = inputs.state
    creations = []
    for name in sorted(point.volumes.keys() - state.volumes.keys()):
        assert imported is not None, "only a saved state has the records of removed volumes"
        saved = imported.volumes[name].value
        # The saved backup policy is encrypted with the saved keys, unlike the one in the imported specs.
        options = _find_declared_options(deployment, name) or saved.options.model_copy(update={"backup": None})
        fields = {
            "volume_class": saved.volume_class,
            "node": saved.node,
            "service": saved.service,
            "slot": saved.slot,
            "target": saved.target,
            "driver_options": saved.driver_options,
            "is_external": saved.is_external,
        }
        volume = new_volume(inputs, name, point.stack, options).model_copy(update=fields)
        creations.append(build_write(volume, None))
    return apply_deployment(state.after(merge_all(creations)), deployment)


def list_completed(after: ClusterState, point: RestorePoint, empty_volumes: Collection[str]) -> tuple[str, ...]:
    """Return the init services and jobs that do not run again, because the restored data has their effects."""
    target = require_deployment_of(point)
    names = []
    for service in deployments.list_skippable_services(after, point.stack):
        spec = service.spec
        # The record is from the end of the deployment's time. It may lack a task that went with its node.
        is_required_to_complete = is_init_service(spec) and spec.replicas > 0
        was_healthy = point.status is DeploymentStatus.HEALTHY
        has_completed = spec.name in target.completed or (is_required_to_complete and was_healthy)
        may_have_been_running = spec.name in target.changed and point.status is DeploymentStatus.ROLLING_OUT
        fills_empty_volume = not list_written_volumes(after, service).isdisjoint(empty_volumes)
        if has_completed and not may_have_been_running and not fills_empty_volume:
            names.append(spec.name)
    return tuple(names)


def build_restore_start(inputs: ReconcileInput, plan: RestorePlan, *, force: bool = False) -> Transaction:
    """Return the transaction that begins a restore. The services stay as they are until all volumes are restored.

    `force` gives up the data on nodes that are not responding, and accepts code that may not fit the data.
    """
    state = inputs.state
    stack = plan.deployment.stack
    if not force and (mismatch := losses.find_code_mismatch(inputs, plan.point)):
        remedy = Remedy("to restore the data all the same, force the request", "force", True)
        raise deployments.refuse(stack, f"was not restored. {mismatch}").with_remedy(remedy)
    restores = list(_build_operations(inputs, plan, force=force))
    ids = tuple(restore.operation.id for restore in restores)
    pending = plan.deployment.with_status(DeploymentStatus.RESTORING, inputs.now, operations=ids)
    steps = [build_write(pending, None), *lifecycle.prune_attempts(state, stack)]
    for restore in restores:
        steps += [restore.transaction, build_restore_marks(state, restore.operation)]

    # Conflict with a concurrent deploy or removal.
    if stack in state.stacks:
        steps.append(state.stacks[stack].build_update())
    else:
        steps.append(Transaction((RevisionPrecondition(STACKS + stack, 0),), ()))
    data_time = format_time(plan.point.taken_at, "second")
    return merge_all(steps, f"restore {stack} to {plan.point.id} of {data_time}, as deployment {pending.number}")


def _find_repeated_restore(
    inputs: ReconcileInput, stack: StackName, point_id: str, words: str, *, again: bool
) -> Deployment | None:
    """Return the restore that is doing, or has done, what a request asks for in place."""
    state = inputs.state
    # Nothing has been written to the restored data yet, so even `again` joins this restore.
    blocking = deployments.find_blocking_deployment(state, stack)
    if blocking is not None:
        return blocking if blocking.is_restore and _matches(blocking, stack, point_id, words) else None

    current = state.current_deployment(stack)
    if again or current is None or not current.value.is_restore or current.value.status.is_failure:
        return None
    is_same = _matches(current.value, stack, point_id, words)
    return current.value if is_same and _is_restored_data_intact(inputs, current) else None


def _find_repeated_copy(
    state: ClusterState, stack: StackName, name: StackName, point_id: str, words: str
) -> Deployment | None:
    """Return the first deployment of the copy that an earlier request has restored in the same way."""
    if name not in state.clones or state.clones[name].value.step is CloneStep.FAILED:
        return None
    for deployment in state.list_activated_deployments(name):
        if deployment.position == 1 and _matches(deployment, stack, point_id, words):
            return deployment
    return None


def _pin_earlier_choice(inputs: ReconcileInput, intent: RestoreIntent) -> Selector:
    """Return the selector for a request that runs the current restore once more in the same words, or else its own.

    Words such as `10 minutes ago` mean a later time by now, which may be after the damage.
    """
    selector = intent.selector
    current = inputs.state.current_deployment(intent.stack)
    if current is None or selector.id:
        return selector
    record = current.value.restore
    if record is None or not _matches(current.value, intent.stack, "", selector.words):
        return selector
    # If the restored data is lost, its restore point may be gone too.
    if current.value.status.is_failure and not intent.again and _is_restored_data_intact(inputs, current):
        return selector._replace(id=record.point)
    if selector.at is not None and record.taken_at < selector.at <= current.value.activated_at:
        return selector._replace(at=record.taken_at)  # the time has moved into what the restore has discarded
    return selector


def _matches(deployment: Deployment, stack: StackName, point_id: str, words: str) -> bool:
    record = deployment.restore
    return record is not None and record.stack == stack and (record.point == point_id or record.words == words)


def _is_restored_data_intact(inputs: ReconcileInput, stored: Versioned[Deployment]) -> bool:
    """Return whether the volumes of an activated restore still hold what it gave them, with the writes since."""
    state = inputs.state
    restore = stored.value
    assert restore.restore is not None
    origins = find_origins(state)
    for name in restore.restore.volumes:
        volume = state.volumes[name].value if name in state.volumes else None
        if volume is None or volume.created_at > restore.activated_at or is_data_lost(inputs, volume):
            return False
        # A failover may have promoted a replica that had not received the restored data yet.
        loss = volume.last_loss
        if loss is not None and loss.since <= restore.activated_at <= loss.until:
            return False
        origin = origins.get(volume.id)
        is_restore = origin is not None and origin.kind is OperationKind.RESTORE
        if origin and is_restore and state.volume_operations[origin.id].created > stored.created:
            return False
    return True


def _find_declared_options(deployment: Deployment, volume: str) -> VolumeOptions | None:
    """Return the settings that a deployment declares for a volume, or for the copy of one of its replicas."""
    declared_name, _, _copy_suffix = volume.partition("~")
    for spec in deployment.services.values():
        if declared_name in spec.volume_options:
            return spec.volume_options[declared_name]
    return None


def _plan_imported_deployment(
    inputs: ReconcileInput, target: Deployment, author: str, imported: ImportedStack
) -> Deployment:
    """Return the new deployment that runs one from a saved cluster state."""
    fields = {
        "services": dict(imported.services),
        "source": imported.source,
        "is_edit": target.is_edit,
        "commit": target.commit,
        "message": target.message,
        "commit_author": target.commit_author,
        "rollback_to": target.number if is_in_history(inputs.state, target) else 0,
    }
    return lifecycle.create_deployment(inputs.state, target.stack, author, inputs.now).model_copy(update=fields)


def _build_operations(inputs: ReconcileInput, plan: RestorePlan, *, force: bool) -> Iterator[NewOperation]:
    """Yield the joint operations that restore a plan's volumes."""
    # Lost and removed volumes need a node that suits the restored services, so choose it in the state that has those.
    planned_inputs = replace(inputs, state=plan.after)
    for batch, volumes in _batch_volumes(planned_inputs, plan).items():
        names = {}
        if batch.kind is not RestoreSourceKind.EMPTY:
            names = {volume.name: plan.point.volumes[volume.name].source for volume in volumes}
        records = {name: name for name in names} if batch.kind is RestoreSourceKind.BACKUP else {}
        # A dump is loaded by the command that was declared when it was made.
        policies = {}
        for name in records:
            options = _find_declared_options(plan.deployment, name)
            if options and options.backup:
                policies[name] = options.backup
        source = RestoreSource(kind=batch.kind, names=names, records=records, policies=policies, node=batch.holder)
        trial = build_restore(planned_inputs, volumes, source, is_joint=True, force=force)
        # Later operations of the same placement group then follow this one to its node.
        planned_inputs = replace(inputs, state=planned_inputs.state.after(trial.transaction))

        claimed_volumes = [planned_inputs.state.volumes[ref.name].value for ref in trial.operation.volumes]
        fields = {"target": trial.operation.target, "restore_from": source, "is_joint": True}
        yield start_operation(inputs.state, OperationKind.RESTORE, claimed_volumes, inputs.now, **fields)


def _batch_volumes(planned_inputs: ReconcileInput, plan: RestorePlan) -> dict[_Batch, list[Volume]]:
    """Divide a plan's volumes among operations. Each has one placement group, one present node and one source."""
    state = planned_inputs.state
    usage = VolumeUsage(state)
    batches = defaultdict[_Batch, list[Volume]](list)
    for name in (*plan.point.volumes, *(volume.name for volume in plan.emptied)):
        volume = state.volumes[name].value
        group_names = usage.group_of(volumes=(name,)).volumes
        members = [state.volumes[member].value for member in group_names if member in state.volumes]
        intact = [member for member in members if member.is_provisioned and not is_data_lost(planned_inputs, member)]
        if len({member.node for member in intact}) > 1:
            names = format_name_list([member.name for member in intact])
            raise deployments.refuse(volume.stack, f"mounted {names} together then. Move them to one node first")
        if not volume.epoch and intact:  # it is created again, beside the rest of its group
            volume = volume.model_copy(update={"node": intact[0].node})

        part = plan.point.volumes.get(name)
        if part is None:
            kind = RestoreSourceKind.EMPTY
        else:
            kind = RestoreSourceKind.BACKUP if part.backup else RestoreSourceKind.SNAPSHOT
        holder = part.node if part and part.node else NO_NODE
        batches[_Batch(group_names[0], volume.node, kind, holder)].append(volume)
    return batches
