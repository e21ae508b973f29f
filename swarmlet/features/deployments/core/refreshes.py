"""Choose the volumes of a refresh, and record it. Functions raise `AdmissionError`."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from swarmlet.features.databases.interface import Absent
from swarmlet.features.databases.table import ENGINES
from swarmlet.features.deployments.core.clone_expiry import build_renewal, is_renewal_due
from swarmlet.features.deployments.undo import rollback
from swarmlet.features.volumes.core.operations import NewOperation
from swarmlet.features.volumes.core.requests import build_restore
from swarmlet.model.databases import DatabaseKind
from swarmlet.model.deployments import Deployment, DeploymentStatus, RestoreRecord
from swarmlet.model.ids import NodeId, ServiceId, StackName
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.quantities import format_name_list
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write, merge_all
from swarmlet.model.volume_claims import VolumeUsage, is_scratch_volume, list_written_volumes
from swarmlet.model.volumes import MANAGED_CLASSES, RestoreSource, RestoreSourceKind, Volume
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import deployments, lifecycle


class RefreshPlan(NamedTuple):
    """The volumes that a refresh replaces, and the sentences about those that it does not."""

    volumes: list[Volume]
    notes: list[str]

    def list_losses(self, stack: StackName) -> list[Loss]:
        """Return what the refresh takes from its stack."""
        names = format_name_list([volume.name for volume in self.volumes])
        text = f"Everything in {names} is replaced. It is kept, and 'swarmlet restore {stack}' will list it."
        return [Loss(kind=LossKind.WRITES, subject=stack, text=text)]


def plan_refresh(
    state: ClusterState, stack: StackName, copied: Collection[Volume], servers: Mapping[ServiceId, DatabaseKind]
) -> RefreshPlan:
    """Match a stack's volumes with those that the clone gets from the source.

    Args:
        servers: The stack's database servers.
    """
    deployments.check_volumes_are_idle(state, stack)
    copied_labels = {volume.label for volume in copied if not _is_of_further_replica(volume)}
    usage = VolumeUsage(state)
    plan = RefreshPlan([], [])
    for volume in _list_mounted_volumes(state, usage, stack):
        services = usage.services_of(volume)
        engines = [ENGINES[servers[service.id]] for service in services if service.id in servers]
        unfit_engines = [
            engine for engine in engines if engine.has_logins_in_data and isinstance(engine.logins, Absent)
        ]
        if volume.volume_class not in MANAGED_CLASSES:
            plan.notes.append(f"{volume.path or volume.name} keeps its data, because it is a host path or a share.")
        elif volume.stack != stack or any(service.stack != stack for service in services):
            plan.notes.append(f"{volume.name} keeps its data, because another stack uses it too.")
        elif volume.label not in copied_labels or _is_of_further_replica(volume):
            plan.notes.append(f"{volume.name} keeps its data, because the source has no such volume to copy.")
        elif unfit_engines:
            engine = unfit_engines[0].name
            plan.notes.append(f"{volume.name} keeps its data, because {engine} would get the source's passwords.")
        else:
            plan.volumes.append(volume)
    if not plan.volumes:
        raise deployments.refuse(stack, " ".join(["has no volume that the source can fill.", *plan.notes]))
    return plan


def describe_refresh(inputs: ReconcileInput, stack: StackName, author: str, record: RestoreRecord) -> Deployment:
    """Return the deployment that runs a stack's present code on other data."""
    current = lifecycle.require_activated(inputs.state, stack, None, inputs.now)
    deployment = rollback.plan_rollback(inputs.state, inputs.observed, current, inputs.now, author, record.volumes)
    # The source may run older code, so the stack's migrations run again.
    fields = {"completed": (), "data_at": record.taken_at, "restore": record}
    return deployment.with_status(DeploymentStatus.RESTORING, inputs.now, **fields)


def build_start(state: ClusterState, deployment: Deployment) -> Transaction:
    """Return the transaction that records a refresh. It conflicts with a concurrent deploy or removal."""
    steps = [build_write(deployment, None), *lifecycle.prune_attempts(state, deployment.stack)]
    return merge_all([*steps, state.stacks[deployment.stack].build_update()])


def match_volumes(state: ClusterState, deployment: Deployment) -> dict[str, Volume]:
    """Return the clone's volume for each volume that a refresh replaces."""
    assert deployment.restore is not None
    copies = {volume.label: volume for volume in state.volumes_of_stack(StackName(deployment.restore.clone))}
    matches = {}
    for name in deployment.restore.volumes:
        copy = copies.get(state.volumes[name].value.label) if name in state.volumes else None
        if copy is None:
            raise deployments.refuse(deployment.stack, f"has lost the volume {name}, or its copy")
        matches[name] = copy
    return matches


def build_copying(inputs: ReconcileInput, stored: Versioned[Deployment], snapshot: str) -> Transaction:
    """Return the transaction that begins to restore the stack's volumes from a snapshot of the clone's."""
    restores = list(_build_operations(inputs, match_volumes(inputs.state, stored.value), snapshot))
    ids = tuple(restore.operation.id for restore in restores)
    steps = [stored.build_update(operations=ids), *(restore.transaction for restore in restores)]
    return merge_all(steps, f"copy the sanitized data to {stored.value.stack}")


def advance_clone(inputs: ReconcileInput, deployment: Deployment) -> Transaction | None:
    """Return the transaction that keeps the clone of a running refresh from expiring, if it is due."""
    stored = inputs.state.clones.get(deployment.refresh_clone)
    if stored is None or deployment.status is not DeploymentStatus.RESTORING:
        return None
    return build_renewal(stored, inputs.now) if is_renewal_due(stored.value, inputs.now) else None


def _list_mounted_volumes(state: ClusterState, usage: VolumeUsage, stack: StackName) -> list[Volume]:
    """Return the volumes, host paths and shares to which a stack's services write."""
    names = set[str]()
    for service in list_services(state, stack):
        names.update(list_written_volumes(state, service))
    volumes = [state.volumes[name].value for name in sorted(names) if name in state.volumes]
    return [volume for volume in volumes if not is_scratch_volume(usage, volume)]


def _is_of_further_replica(volume: Volume) -> bool:
    """Return whether a clone, which has one replica of each service, lacks a counterpart of a volume."""
    return volume.slot > 1 or (not volume.service and "~" in volume.name)


def _build_operations(inputs: ReconcileInput, copies: Mapping[str, Volume], snapshot: str) -> Iterator[NewOperation]:
    """Yield the joint operations. Each has one placement group, and one node that has the snapshots."""
    usage = VolumeUsage(inputs.state)
    batches = defaultdict[tuple[str, NodeId], list[Volume]](list)
    for name, copy in copies.items():
        group = usage.group_of(volumes=(name,)).volumes[0]
        batches[group, copy.node].append(inputs.state.volumes[name].value)
    for (_, holder), volumes in batches.items():
        names = {volume.name: snapshot for volume in volumes}
        origins = {volume.name: copies[volume.name].ref for volume in volumes}
        source = RestoreSource(kind=RestoreSourceKind.SNAPSHOT, node=holder, names=names, origins=origins)
        yield build_restore(inputs, volumes, source, is_joint=True)
