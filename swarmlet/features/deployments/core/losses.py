"""Say what a restore loses and what it leaves as it is, so that the user knows both before confirming it."""

from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.features.deployments.core.timeline import RestorePoint
from swarmlet.features.volumes.core.cluster import is_data_lost, node_name
from swarmlet.model.databases import DatabaseKind, identify_image
from swarmlet.model.deployments import DeploymentStatus, RestorePointKind
from swarmlet.model.quantities import format_duration, format_name_list, format_time
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage, list_stack_volumes, list_written_volumes
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import list_services


class UncoveredData(NamedTuple):
    """The data that the restored services write to, but that is no part of the restore point."""

    unchanged: list[str]
    """The volumes, host paths and shares that keep their present content."""
    absent: list[str]
    """The volumes that no longer exist, and are created empty."""
    emptied: list[Volume]
    """The lost volumes that were empty or have opted out. They get an empty copy, so that their services can start."""
    lost: list[Volume]
    """The other lost volumes, for which their services will wait."""
    later: list[Volume]
    """The anonymous volumes that a later image has declared. They stay with their services."""
    names: list[str]
    """The names of all these volumes, including those of the host paths."""


def find_uncovered_data(inputs: ReconcileInput, after: ClusterState, point: RestorePoint) -> UncoveredData:
    """Return the data that a restore point lacks. `after` is the state with the restored services."""
    state = inputs.state
    present_names = set[str]()
    for claims in VolumeUsage(state).claims.values():
        present_names.update(claim.name for claim in claims)

    written_claims = {}
    for replica, claims in VolumeUsage(after).claims.items():
        service = after.services[replica.service].value
        for claim in claims if service.stack == point.stack else ():
            # A migration that uses its database's image has an anonymous volume, but no data in it.
            is_scratch = claim.is_anonymous and is_init_service(service.spec)
            if not (claim.mount.read_only or is_scratch or claim.name in point.volumes):
                written_claims[claim.name] = claim

    uncovered = UncoveredData([], [], [], [], [], sorted(written_claims))
    for name, claim in sorted(written_claims.items()):
        volume = state.volumes[name].value if name in state.volumes else None
        if claim.host_path or claim.mount.is_shared:
            uncovered.unchanged.append(claim.host_path or name)
        elif volume is None or not volume.is_provisioned:
            # A present service may never have run, as a scheduled job. Its volume has then lost nothing.
            if name not in present_names:
                uncovered.absent.append(name)
        elif claim.is_anonymous and volume.created_at > point.taken_at and not is_data_lost(inputs, volume):
            uncovered.later.append(volume)
        elif volume.stack != point.stack or not is_data_lost(inputs, volume):
            uncovered.unchanged.append(name)
        elif _was_removed_empty(state, volume) or _has_opted_out(volume, point.kind):
            uncovered.emptied.append(volume)
        else:
            uncovered.lost.append(volume)
    return uncovered


def describe_losses(
    inputs: ReconcileInput, after: ClusterState, point: RestorePoint, uncovered: UncoveredData
) -> Iterator[str]:
    """Yield everything that a restore in place loses or does not restore."""
    state = inputs.state
    age = format_duration(inputs.now - point.taken_at)
    yield f"Everything written since {format_time(point.taken_at, 'second')} is lost. That is {age} of writes."
    yield from _describe_replaced_volumes(inputs, point)
    yield from describe_flaws(after, point)

    if uncovered.unchanged:
        names = ", ".join(uncovered.unchanged)
        yield f"This data is NOT restored, and may not fit the restored data: {names}."
    for volume in uncovered.later:
        yield f"The volume {volume.name} did not exist then. It stays mounted at {volume.target}, with what it has now."
    if empty_names := [*uncovered.absent, *(volume.name for volume in uncovered.emptied)]:
        yield f"These volumes were not saved, and start EMPTY: {', '.join(empty_names)}."
    for volume in uncovered.lost:
        yield (
            f"The volume {volume.name} was not saved, and its data is lost, so its services will wait. "
            f"See 'swarmlet volume inspect {volume.name}'."
        )

    # Without a digest, a release under the same name replaces the earlier image, as a build in a node's Podman does.
    reused_images = _list_images(after, point) & _list_images(state, point)
    if unpinned := sorted(image for image in reused_images if "@" not in image):
        yield f"These images are not pinned to a digest, so they may be NEWER than the data: {', '.join(unpinned)}."

    restored_names = {service.spec.name for service in list_services(after, point.stack)}
    present_names = {service.spec.name for service in list_services(state, point.stack)}
    if removed_names := sorted(present_names - restored_names):
        yield f"These services are removed: {', '.join(removed_names)}."

    usage = VolumeUsage(after)
    for volume in list_stack_volumes(state, point.stack):
        if volume.name not in point.volumes and not usage.services_of(volume):
            yield (
                f"The newer volume {volume.name} is detached and keeps its present data. A deploy that mounts it again "
                f"finds that data, unless you run 'swarmlet volume rm {volume.name}' first."
            )


def describe_flaws(after: ClusterState, point: RestorePoint) -> Iterator[str]:
    """Yield the ways in which a restore point differs from the data that its services saw. They affect a copy too."""
    assert point.deployment is not None
    number = point.deployment.number
    if point.is_mid_rollout:
        yield f"Deployment {number} had not finished its rollout then, so the data may be half migrated."
    elif point.status is DeploymentStatus.FAILED:
        yield f"Deployment {number} had failed by then, so it may fail again, and the data may be half migrated."

    for name, part in point.volumes.items():
        if part.backup and part.backup.doubt:
            yield f"The backup {part.source} of {name} is suspect: {part.backup.doubt.rstrip('.')}."
        if part.may_lack_writes:
            yield f"The snapshot of {name} may lack writes, since a database had failed to save them to disk."

    dumped_names = [name for name, part in point.volumes.items() if part.backup and part.backup.method.is_dump]
    if dumped_names and len(point.volumes) > 1:
        yield f"The dump of {format_name_list(dumped_names)} is older than the other volumes, and lacks later writes."

    # A dump has everything, and replaced data is from stopped services. All else is like the disk after a power cut.
    if point.kind is RestorePointKind.REPLACED:
        return
    copied_names = point.volumes.keys() - dumped_names
    for service in list_services(after, point.stack):
        if is_init_service(service.spec) or copied_names.isdisjoint(list_written_volumes(after, service)):
            continue
        kind = identify_image(service.spec.template.image)
        if kind is DatabaseKind.POSTGRES:
            yield f"{service.spec.name} recovers as after a power cut, which EMPTIES any unlogged tables."
        # Redis is asked to save before a snapshot or a backup, but not before each point in time.
        elif kind is DatabaseKind.REDIS and point.kind is RestorePointKind.POINT:
            yield f"{service.spec.name} gets only the keys that it had saved to disk by then."


def _describe_replaced_volumes(inputs: ReconcileInput, point: RestorePoint) -> Iterator[str]:
    """Yield what the replacement means for a node that is away, and for other stacks that mount the volumes."""
    state = inputs.state
    usage = VolumeUsage(state)
    lost_nodes = set[str]()
    for name in point.volumes:
        if name not in state.volumes:
            continue
        volume = state.volumes[name].value
        if is_data_lost(inputs, volume):
            lost_nodes.add(node_name(state, volume.node))
        other_services = [service.id for service in usage.services_of(volume) if service.stack != point.stack]
        if other_services:
            yield f"The volume {name} is also replaced for {format_name_list(other_services)}, whose code stays."
    for node in sorted(lost_nodes):
        yield f"The present data on {node} is out of reach, and is given up. Make sure that nothing still runs there."


def _list_images(state: ClusterState, point: RestorePoint) -> set[str]:
    return {service.spec.template.image for service in list_services(state, point.stack)}


def _was_removed_empty(state: ClusterState, volume: Volume) -> bool:
    """Return whether a volume was empty, and its node is gone for good. A node that returns may have later writes."""
    return volume.is_empty and volume.node not in state.nodes


def _has_opted_out(volume: Volume, kind: RestorePointKind) -> bool:
    if kind is RestorePointKind.BACKUP:
        return volume.options.is_left_out_of_backups
    return not volume.options.has_snapshots
