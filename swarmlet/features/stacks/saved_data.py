"""Find a stack's data as it was at an earlier time or deployment, and the deployment that belongs to that data.

Data is saved in two ways: as the snapshots that a deployment takes before it starts, and as *points in time*, the
periodic snapshots of btrfs volumes. Every function raises `AdmissionError` rather than return a part of what was asked
for.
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

    # If the history has a gap here, the next deployment that it still has is not the one that replaced this one.
    successor = later[0]
    kept_positions = {kept.position for kept in inputs.state.list_activated_deployments(stack)}
    if not kept_positions.issuperset(range(deployment.position, successor.position)):
        raise refuse(stack, f"no longer has the deployment after {number}: pass --at to choose a time")
    if successor.snapshots:
        return [_find_snapshot(inputs, successor, name) for name in successor.snapshots]

    points = _find_points(inputs, stack, successor.applied_at)
    # A point from before the end of a migration does not have the deployment's data.
    settled_at = deployment.ended_at if deployment.changed else deployment.applied_at
    if min(point.taken_at for point in points) < settled_at:
        raise refuse(stack, f"has no snapshot of the data of deployment {number}: pass --at to choose a time")
    return points


def find_data_at(inputs: ReconcileInput, stack: StackName, at: float) -> tuple[Deployment, list[SavedVolume]]:
    """Return the newest saved data from no later than a Unix time, and the deployment that ran on it."""
    state = inputs.state
    # Each placement group has its own points in time. The oldest of the chosen points decides on the deployment.
    taken_at = min(point.taken_at for point in _find_points(inputs, stack, at))
    deployment = _find_deployment_at(inputs, stack, taken_at)

    # A point from the middle of a migration fits neither release, so go back to the data of the preceding deployment.
    converted_at = min(deployment.ended_at or inf, deployment.applied_at + CONVERSION_S_MAX)
    may_be_half_converted = bool(deployment.changed) and taken_at < converted_at
    has_predecessor = deployment.position > 1
    if may_be_half_converted and has_predecessor:
        just_before_activation = deployment.activated_at - 1e-3
        predecessor = _find_deployment_at(inputs, stack, just_before_activation)
        return predecessor, find_data_of(inputs, predecessor)

    # The points of another group may be newer, but must not be from after the next deploy.
    later_start_times = [later.applied_at for later in list_later_deployments(state, deployment)]
    until = min([at, *later_start_times])
    return deployment, _find_points(inputs, stack, until)


def list_unsaved_volumes(state: ClusterState, stack: StackName, saved: Sequence[SavedVolume]) -> Iterator[str]:
    """Yield the names of a stack's volumes and host paths that are not among the saved ones."""
    saved_names = {part.volume.name for part in saved}
    usage = VolumeUsage(state)
    for volume in sorted(state.volumes_of_stack(stack), key=lambda volume: volume.name):
        if not volume.is_provisioned or volume.name in saved_names:
            continue
        users = list(usage.services_of(volume))
        # A migration that uses its database's image has an anonymous volume, but no data in it.
        if volume.service:
            users = [service for service in users if not has_completed(state, service)]
        if users:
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
    """Return an available copy of the snapshot that a deployment took of the volume `name`."""
    ref = deployment.snapshots[name]
    stored = inputs.state.volumes.get(name)
    # A volume that was removed and created again has the same name, but another id.
    if stored is None or stored.value.id != ref.volume:
        raise refuse(deployment.stack, f"no longer has the volume {name}, whose snapshot went with it")
    volume = stored.value

    # Prefer the volume's own node, but accept any other that reports the snapshot.
    for node in (volume.node, *sorted(inputs.state.nodes)):
        report = live_report(inputs, node, volume)
        if report is None:
            continue
        for info in report.snapshots:
            if info.name == ref.name:
                return SavedVolume(volume, info.name, node, info.created_at)
    cause = "it has expired, or its node is away: see 'swarmlet volume ls --snapshots', or pass --at"
    raise refuse(deployment.stack, f"cannot read the snapshot {ref.name} of volume {name}; {cause}")


def _find_points(inputs: ReconcileInput, stack: StackName, at: float) -> list[SavedVolume]:
    """Return the newest point in time of each placement group that takes them."""
    groups = [group for group in list_volume_groups(inputs.state, stack) if all(map(_has_points, group))]
    if not groups:
        remedy = "write 'x-swarmlet: {btrfs: true}' under its volumes, or see 'swarmlet backup ls'"
        raise refuse(stack, f"has neither a snapshot nor points in time for that: {remedy}")
    points = []
    for group in groups:
        points += _find_group_point(inputs, stack, group, at)
    return points


def _has_points(volume: Volume) -> bool:
    """Return whether a volume takes periodic snapshots."""
    # The two classes differ while a conversion is pending.
    is_btrfs = volume.volume_class is VolumeClass.BTRFS
    should_be_btrfs = volume.options.volume_class is VolumeClass.BTRFS
    return is_btrfs and should_be_btrfs and volume.options.keep_snapshots_s > 0


def _find_group_point(
    inputs: ReconcileInput, stack: StackName, group: Sequence[Volume], at: float
) -> list[SavedVolume]:
    """Return the newest point, no later than `at`, that a single node has of all volumes in a placement group."""
    first = group[0]  # the volumes of a group share one node
    if not is_available(inputs, first.node):  # its points may be newer than any other node's
        raise refuse(stack, f"has volume {first.name} on {node_name(inputs.state, first.node)}, which is not up")

    # A point is usable only on a node that has it for every volume.
    volume_counts = Counter[tuple[int, NodeId]]()
    for node in inputs.state.nodes:
        for volume in group:
            if report := live_report(inputs, node, volume):
                volume_counts.update((point, node) for point in set(report.points))
    complete_points = sorted(point_on_node for point_on_node, count in volume_counts.items() if count == len(group))

    for point, node in reversed(complete_points):
        if point <= at:
            return [SavedVolume(volume, f"{POINT_SNAPSHOT_PREFIX}{point}", node, point) for volume in group]

    oldest = "it has none yet"
    if complete_points:
        oldest_point, _ = complete_points[0]
        oldest = f"its oldest is from {format_time(oldest_point, 'second')}"
    cause = f"{oldest}. If it has failed over since, older ones are on its former node"
    raise refuse(stack, f"has no point in time of volume {first.name} at {format_time(at, 'second')}: {cause}")
