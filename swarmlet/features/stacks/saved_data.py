"""Find a stack's data as it was at an earlier time or deployment, and the deployment that belongs to that data.

Every function raises `AdmissionError` rather than return a part of what was asked for.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple

from swarmlet.features.volumes.core.cluster import is_available, live_report, node_name
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import VolumeUsage
from swarmlet.model.volumes import POINT_SNAPSHOT_PREFIX, Volume, VolumeClass
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import has_completed, list_volume_groups
from swarmlet.workloads.controllers.stacks.rollback import list_later_deployments, refuse, require_activated

CONVERSION_S_MAX = 900.0
"""For how long after a deploy its data may be half converted, if the deploy has not ended sooner."""


class SavedVolume(NamedTuple):
    """A snapshot of a volume on an available node."""

    volume: Volume
    snapshot: str
    node: NodeId
    taken_at: float


def find_data_of(inputs: ReconcileInput, deployment: Deployment) -> list[SavedVolume]:
    """Return the data as a deployment left it: the snapshot before its successor, or else its last point in time."""
    stack = deployment.stack
    number = deployment.number
    later = list_later_deployments(inputs.state, deployment)
    if not later:
        raise refuse(stack, f"has not changed since deployment {number}: pass --at to choose a time")
    kept_positions = {kept.position for kept in inputs.state.list_activated_deployments(stack)}
    if not kept_positions.issuperset(range(deployment.position, later[0].position)):
        raise refuse(stack, f"no longer has the deployment after {number}: pass --at to choose a time")
    if later[0].snapshots:
        return [_find_snapshot(inputs, later[0], name) for name in later[0].snapshots]
    points = _find_points(inputs, stack, later[0].applied_at)
    # A point from before the end of a migration does not have the deployment's data.
    settled_at = deployment.ended_at if deployment.data_writers else deployment.applied_at
    if min(point.taken_at for point in points) < settled_at:
        raise refuse(stack, f"has no snapshot of the data of deployment {number}: pass --at to choose a time")
    return points


def find_data_at(inputs: ReconcileInput, stack: StackName, at: float) -> tuple[Deployment, list[SavedVolume]]:
    """Return the newest saved data from no later than a Unix time, and the deployment that ran on it."""
    state = inputs.state
    taken_at = min(point.taken_at for point in _find_points(inputs, stack, at))
    deployment = _find_deployment_at(inputs, stack, taken_at)
    converted_at = min(deployment.ended_at or inf, deployment.applied_at + CONVERSION_S_MAX)
    if deployment.data_writers and taken_at < converted_at and deployment.position > 1:
        before = _find_deployment_at(inputs, stack, deployment.activated_at - 1e-3)
        return before, find_data_of(inputs, before)
    # The points of another group may be newer, but must not be from after the next deploy.
    until = min([at, *(later.applied_at for later in list_later_deployments(state, deployment))])
    return deployment, _find_points(inputs, stack, until)


def list_unsaved_volumes(state: ClusterState, stack: StackName, saved: Sequence[SavedVolume]) -> Iterator[str]:
    """Yield the names of a stack's volumes and host paths that are not among the saved ones."""
    names, usage = {part.volume.name for part in saved}, VolumeUsage(state)
    for volume in sorted(state.volumes_of_stack(stack), key=lambda volume: volume.name):
        # A migration that uses its database's image has an anonymous volume, but no data in it.
        users = (
            service for service in usage.services_of(volume) if not (volume.service and has_completed(state, service))
        )
        if volume.is_provisioned and volume.name not in names and any(users):
            yield volume.path or volume.name


def _find_deployment_at(inputs: ReconcileInput, stack: StackName, at: float) -> Deployment:
    """Return the deployment whose services ran at a Unix time."""
    activated = inputs.state.list_activated_deployments(stack)
    started_before = [deployment for deployment in activated if 0 < deployment.applied_at <= at]
    if started_before:
        candidate = started_before[-1]
        # If its successor has been pruned from the history, that one may have been running by then.
        has_successor = any(other.position == candidate.position + 1 for other in activated)
        if has_successor or candidate is activated[-1]:
            return require_activated(inputs.state, stack, candidate.number, inputs.now)
    raise refuse(stack, f"no longer has the deployment that ran at {format_time(at, 'second')}: choose a later time")


def _find_snapshot(inputs: ReconcileInput, deployment: Deployment, name: str) -> SavedVolume:
    ref, stored = deployment.snapshots[name], inputs.state.volumes.get(name)
    if stored is None or stored.value.id != ref.volume:
        raise refuse(deployment.stack, f"no longer has the volume {name}, whose snapshot went with it")
    volume = stored.value
    for node in (volume.node, *sorted(inputs.state.nodes)):
        report = live_report(inputs, node, volume)
        for info in report.snapshots if report else ():
            if info.name == ref.name:
                return SavedVolume(volume, info.name, node, info.created_at)
    cause = "it has expired, or its node is away: see 'swarmlet volume ls --snapshots', or pass --at"
    raise refuse(deployment.stack, f"cannot read the snapshot {ref.name} of volume {name}; {cause}")


def _find_points(inputs: ReconcileInput, stack: StackName, at: float) -> list[SavedVolume]:
    """Return the newest point in time of each placement group that takes them."""
    groups = [group for group in list_volume_groups(inputs.state, stack) if all(map(_has_points, group))]
    if not groups:
        remedy = "write 'x-swarmlet: {btrfs: true}' under its volumes, or see 'swarmlet volume backup ls'"
        raise refuse(stack, f"has neither a snapshot nor points in time for that: {remedy}")
    return [point for group in groups for point in _find_group_point(inputs, stack, group, at)]


def _has_points(volume: Volume) -> bool:
    options = volume.options
    return volume.volume_class is options.volume_class is VolumeClass.BTRFS and options.keep_snapshots_s > 0


def _find_group_point(
    inputs: ReconcileInput, stack: StackName, group: Sequence[Volume], at: float
) -> list[SavedVolume]:
    first, holders = group[0], Counter[tuple[int, NodeId]]()
    if not is_available(inputs, first.node):  # its points may be newer than any other node's
        raise refuse(stack, f"has volume {first.name} on {node_name(inputs.state, first.node)}, which is not up")
    for node in inputs.state.nodes:
        reports = filter(None, (live_report(inputs, node, volume) for volume in group))
        holders.update((point, node) for report in reports for point in set(report.points))
    complete = sorted(place for place, count in holders.items() if count == len(group))
    if earlier := [(point, node) for point, node in complete if point <= at]:
        point, node = earlier[-1]
        return [SavedVolume(volume, f"{POINT_SNAPSHOT_PREFIX}{point}", node, point) for volume in group]
    oldest = f"its oldest is from {format_time(complete[0][0], 'second')}" if complete else "it has none yet"
    cause = f"{oldest}. If it has failed over since, older ones are on its former node"
    raise refuse(stack, f"has no point in time of volume {first.name} at {format_time(at, 'second')}: {cause}")
