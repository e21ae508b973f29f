"""Turn a user's request for a rollback into a plan and its transaction. Raises `AdmissionError`."""

from collections import defaultdict
from typing import NamedTuple

from swarmlet.features.stacks.saved_data import SavedVolume, find_data_at, find_data_of, list_unsaved_volumes
from swarmlet.features.volumes.core.requests import build_restore
from swarmlet.model.databases import DatabaseKind, identify_image
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import NodeId, StackName, service_id
from swarmlet.model.objects import Service
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.model.volumes import POINT_SNAPSHOT_PREFIX, RestoreSource, RestoreSourceKind
from swarmlet.workloads.admission.refusals import format_name_list, require_stack
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import deployments, rollback
from swarmlet.workloads.controllers.stacks.commands import build_service_writes
from swarmlet.workloads.controllers.stacks.detached_data import find_detached_data

DETACHED_NOTES_MAX = 10


class RollbackPlan(NamedTuple):
    """The new deployment of a rollback, and the data that it restores."""

    deployment: Deployment
    data: list[SavedVolume]


def plan_requested_rollback(
    inputs: ReconcileInput, stack: StackName, author: str, to: int | None, with_data: bool, at: float | None
) -> RollbackPlan:
    """Plan a rollback to a deployment, or to the data and the deployment of the Unix time `at`."""
    state = inputs.state
    require_stack(state, stack)
    deployments.check_volumes_are_idle(state, stack)
    if at is not None:
        target, data = find_data_at(inputs, stack, at)
    else:
        target = rollback.choose_target(state, stack, to, inputs.now, with_data=with_data)
        data = find_data_of(inputs, target) if with_data else []
    restored = [part.volume.name for part in data]
    deployment = rollback.plan_rollback(state, inputs.observed, target, inputs.now, author, restored)
    deployment = deployment.model_copy(
        update={"notes": (*deployment.notes, *_describe_detached_data(state, deployment))}
    )
    if not data:
        return RollbackPlan(deployment, data)

    # Warn about the data that the restore does not cover. A "point" is a periodic snapshot, not one before a deploy.
    notes = list(deployment.notes)
    if unsaved := list(list_unsaved_volumes(state, stack, data)):
        notes.append(f"{format_name_list(unsaved)} will NOT be restored, and may not fit the restored data")
    is_point = data[0].snapshot.startswith(POINT_SNAPSHOT_PREFIX)
    for name, spec in deployment.services.items():
        # Redis is asked to save before a snapshot, but not before each point in time.
        if is_point and identify_image(spec.template.image) is DatabaseKind.REDIS:
            notes.append(f"{name} gets only what it had saved to disk by then")
    fields = {"notes": tuple(notes), "data_at": min(part.taken_at for part in data)}
    return RollbackPlan(deployment.model_copy(update=fields), data)


def _describe_detached_data(state: ClusterState, planned: Deployment) -> list[str]:
    """Describe the volumes that the services would no longer mount after a rollback, as after a renamed volume."""
    services = {}
    for name, spec in planned.services.items():
        id_ = service_id(planned.stack, name)
        services[id_] = Service(id=id_, stack=planned.stack, spec=spec, revision=spec.template.revision())
    # Apply the rollback to a copy of the state, only to compare the mounts before and after.
    activation = deployments.build_activation(state, planned, planned.created_at)
    after = state.after(build_service_writes(state, planned.stack, services).merge(activation))
    texts = dict.fromkeys(risk.text for risk in find_detached_data(state, after, planned.stack))
    return list(texts)[:DETACHED_NOTES_MAX]


def changes_services(state: ClusterState, planned: Deployment) -> bool:
    """Return whether a planned rollback would change a service, or release one that is on hold."""
    services = deployments.list_services(state, planned.stack)
    is_held = any(service.hold for service in services)
    return is_held or planned.services != deployments.index_specs_by_name(services)


def list_kept_services(state: ClusterState, planned: Deployment) -> list[str]:
    """Return the databases that keep their new image in a planned rollback."""
    old_specs = rollback.require_activated(state, planned.stack, planned.rollback_to, planned.created_at).services
    return [name for name, spec in planned.services.items() if spec.template.image != old_specs[name].template.image]


def build_restore_start(inputs: ReconcileInput, plan: RollbackPlan) -> Transaction:
    """Return the transaction that begins a rollback with data. The services stay as they are until all is restored."""
    state = inputs.state
    stack = plan.deployment.stack

    # One operation restores the volumes of one node from the snapshots that one node holds.
    by_nodes: dict[tuple[NodeId, NodeId], list[SavedVolume]] = defaultdict(list)
    for part in plan.data:
        by_nodes[part.volume.node, part.node].append(part)
    restores = []
    for (_, holder), parts in by_nodes.items():
        names = {part.volume.name: part.snapshot for part in parts}
        source = RestoreSource(kind=RestoreSourceKind.SNAPSHOT, names=names, node=holder)
        restores.append(build_restore(inputs, [part.volume for part in parts], source, is_joint=True))
    ids = tuple(restore.operation.id for restore in restores)
    pending = plan.deployment.with_status(DeploymentStatus.RESTORING, inputs.now, operations=ids)
    steps = [
        build_write(pending, None),
        state.stacks[stack].build_update(),  # conflicts with a concurrent deploy or removal
        *(restore.transaction for restore in restores),
        *deployments.prune_attempts(state, stack),
    ]
    return merge_all(steps, f"{stack} back to deployment {pending.rollback_to}, with its data")
